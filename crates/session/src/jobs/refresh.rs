//! Automatic refresh of materialized views.
//!
//! Invariant: a refresh is skipped only if the view's query would certainly read the same rows as last time.

use super::internal::{finish_transaction, run_statement};
use crate::commands::materialized;
use crate::ddl::table_name;
use crate::job_state::RefreshInputs;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{Catalog, ErrorKind, RelationId, RelationName, Result, SiteEngine};
use atoll_query::clock;
use atoll_sql::syntax::tree::Statement;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Delay before retrying a failed refresh.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the views that are due for a refresh. A view created WITH NO DATA is not due until it has been refreshed
/// manually, because its fragments may not have been declared yet.
pub(super) fn due(catalog: &Catalog) -> impl Iterator<Item = RelationId> {
    let now = clock::now();
    let is_due = move |interval: u64, as_of: Option<i64>| {
        let interval = i64::try_from(interval).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        as_of.is_some_and(|as_of| as_of.saturating_add(interval) <= now)
    };
    let views = catalog.materialized.iter();
    views.filter(move |(_, view)| view.refresh.is_some_and(|interval| is_due(interval, view.as_of))).map(|(id, _)| *id)
}

/// Refreshes a view, unless its inputs are unchanged.
pub(super) async fn refresh(engine: Weak<EngineShared>, id: RelationId) {
    let Some(engine) = engine.upgrade() else { return };
    let catalog = engine.cluster.catalog();
    let Some(table) = catalog.tables.get(&id) else { return };
    // Take the fingerprint before running the query, so that concurrent changes trigger the next refresh.
    let inputs = current_inputs(&engine, &catalog, id).await;
    if inputs.is_some() && engine.jobs.refresh_inputs.lock().get(&id) == inputs.as_ref() {
        return;
    }
    match run_refresh(&engine, &catalog, id, &table.name).await {
        Ok(()) => {
            engine.jobs.record_success(id);
            let mut recorded = engine.jobs.refresh_inputs.lock();
            recorded.retain(|id, _| catalog.materialized.contains_key(id));
            match inputs {
                Some(inputs) => recorded.insert(id, inputs),
                None => recorded.remove(&id),
            };
        }
        Err(error) if error.kind() == ErrorKind::AdminShutdown => {}
        Err(error) => {
            if engine.jobs.record_failure(id, &error) {
                tracing::warn!(view = %table.name, %error, "could not refresh materialized view, retrying");
            }
            drop((catalog, engine));
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn run_refresh(engine: &Arc<EngineShared>, catalog: &Catalog, id: RelationId, name: &RelationName) -> Result<()> {
    let mut session = SqlSession::internal(engine, catalog.owner_of(id), id, &format!("refresh of {name}"))?;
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
    let view = catalog.materialized.get(&id)?;
    let mut session = SqlSession::internal(engine, catalog.owner_of(id), id, "").ok()?;
    let cx = session.begin_statement().await.ok()?;
    let (_, plan) = materialized::bind_view(&cx, catalog.owner_of(id), view).ok()?;
    let views = plan.accesses().iter().filter_map(|access| catalog.views.get(&RelationId(access.table.oid)));
    let queries = std::iter::once(&view.query).chain(views.map(|view| &view.query)).cloned().collect();
    let mut inputs = RefreshInputs { versions: vec![], queries };
    for table in plan.dependencies()?.iter().filter_map(|id| catalog.tables.get(id)) {
        for fragment in &table.fragments {
            let is_embedded = |site| catalog.sites.get(site).is_some_and(|site| site.engine == SiteEngine::Embedded);
            if !fragment.replicas.iter().all(is_embedded) {
                return None;
            }
            inputs.versions.push((fragment.id, engine.cluster.sites().statistics(table, fragment.id).change_version));
        }
    }
    Some(inputs)
}
