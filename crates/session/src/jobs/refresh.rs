//! Automatic refresh of materialized views.
//!
//! Invariant: a refresh is skipped only if the view's query would certainly have the same result as last time.

use super::internal::{finish_transaction, run_statement};
use super::rounds::{POLL_INTERVAL, next_round};
use crate::commands::materialized;
use crate::ddl::table_name;
use crate::session::SqlSession;
use crate::shared::{EngineShared, MAX_CLOCK_SKEW_MICROS};
use atoll_model::{Catalog, FragmentId, RelationId, RelationName, Result, SiteEngine, clock};
use atoll_ports::supervisor::JobHandle;
use atoll_sql::syntax::tree::Statement;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A fingerprint of the inputs of a view's query.
#[derive(PartialEq)]
struct RefreshInputs {
    /// The modification counter of each fragment that the query reads.
    versions: Vec<(FragmentId, u64)>,
    /// The text of the query and of the views that it uses.
    queries: Vec<String>,
    definitions: UsableDefinitions,
}

/// A catalog that is compared only in the parts on which the result of a query can depend. Its version would not do,
/// because each refresh changes that.
struct UsableDefinitions(Arc<Catalog>);

impl PartialEq for UsableDefinitions {
    fn eq(&self, other: &Self) -> bool {
        let own = &self.0;
        let other = &other.0;
        let own_columns = own.tables().values().map(|table| &table.columns);
        let other_columns = other.tables().values().map(|table| &table.columns);
        Arc::ptr_eq(own, other)
            || (own.routines() == other.routines()
                && own.types() == other.types()
                && own.collations() == other.collations()
                && own.auxiliaries() == other.auxiliaries()
                && own.row_security() == other.row_security()
                && own.view_options() == other.view_options()
                && own.roles() == other.roles()
                && own.access() == other.access()
                && own_columns.eq(other_columns))
    }
}

/// Returns the time of a view's next automatic refresh. A view created WITH NO DATA has none until it has been
/// refreshed manually, because its fragments may not have been declared yet.
pub(super) fn due_at(catalog: &Catalog, id: RelationId) -> Option<i64> {
    let view = catalog.materialized().get(&id)?;
    let interval = i64::try_from(view.refresh?).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    Some(view.as_of?.saturating_add(interval))
}

/// Refreshes a view whenever it is due and its inputs have changed, while this node is the coordinator.
pub(super) async fn run(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    let mut delay = Duration::ZERO;
    let mut last_inputs = None::<RefreshInputs>;
    while let Some(engine) = next_round(&engine, delay).await {
        let catalog = engine.cluster.catalog();
        let (Some(table), Some(due)) = (catalog.tables().get(&id), due_at(&catalog, id)) else { return };
        let mut result = Ok(());
        let now = clock::now();
        // A refresh while the clock was ahead must not postpone the next one.
        let is_ahead = catalog.materialized().get(&id).and_then(|view| view.as_of) > Some(now + MAX_CLOCK_SKEW_MICROS);
        if due <= now || is_ahead {
            job.set_name(table.name.as_str());
            // Take the fingerprint before running the query, so that concurrent changes trigger the next refresh.
            let inputs = Box::pin(current_inputs(&engine, &catalog, id)).await;
            if inputs.is_none() || inputs != last_inputs {
                result = Box::pin(run_refresh(&engine, &catalog, id, &table.name)).await;
            }
            // Equal inputs are replaced too, so that the next comparison is likely to see the same catalog.
            last_inputs = inputs.filter(|_| result.is_ok());
        }
        delay = job.record_round(result, POLL_INTERVAL);
    }
}

async fn run_refresh(engine: &Arc<EngineShared>, catalog: &Catalog, id: RelationId, name: &RelationName) -> Result<()> {
    let mut session = SqlSession::internal(engine, catalog.security().owner_of(id), id, &format!("refresh of {name}"))?;
    let statement =
        Statement::RefreshMaterializedView { name: table_name(catalog, name), concurrently: false, with_data: true };
    let result = run_statement(&mut session, statement, &[]).await;
    finish_transaction(session, result.map(drop)).await
}

/// Returns the current inputs of a view's query, or `None` if this node cannot detect every change to them.
async fn current_inputs(engine: &Arc<EngineShared>, catalog: &Arc<Catalog>, id: RelationId) -> Option<RefreshInputs> {
    if !engine.cluster.nodes().is_empty() {
        return None;
    }
    let view = catalog.materialized().get(&id)?;
    let mut session = SqlSession::internal(engine, catalog.security().owner_of(id), id, "").ok()?;
    let cx = session.begin_statement().await.ok()?;
    let (_, plan) = materialized::bind_view(&cx, catalog.security().owner_of(id), view).ok()?;
    let views = plan.accesses().iter().filter_map(|access| catalog.views().get(&RelationId(access.table.oid)));
    let queries = std::iter::once(&view.query).chain(views.map(|view| &view.query)).cloned().collect();
    let mut inputs = RefreshInputs { versions: vec![], queries, definitions: UsableDefinitions(catalog.clone()) };
    for table in plan.dependencies()?.iter().filter_map(|id| catalog.tables().get(id)) {
        for fragment in &table.fragments {
            let is_embedded = |site| catalog.sites().get(site).is_some_and(|site| site.engine == SiteEngine::Embedded);
            if !fragment.replicas.iter().all(is_embedded) {
                return None;
            }
            inputs.versions.push((fragment.id, engine.cluster.sites().statistics(table, fragment.id).change_version));
        }
    }
    Some(inputs)
}
