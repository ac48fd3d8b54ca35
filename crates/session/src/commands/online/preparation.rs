//! Runs the first two stages of an online schema change, for any kind of statement.

use super::cleanup;
use crate::commands::{blocking, locks, phase, reindex};
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, Cause, Error, ErrorKind, Footprint, Preparation, PreparationStep, PreparedPart, RelationId, RelationName,
    Result, Routine, RoutineKind, Table, TableChange, TypeKind, Volatility, probes,
};
use atoll_ports::cluster::{Release, TableLock};
use atoll_ports::task::delay_point;
use atoll_query::system::functions;
use atoll_query::{schema, uuids};
use atoll_sql::catalog::functions_named;
use futures::future::BoxFuture;
use std::sync::Arc;

/// Maximum number of times that a statement begins its preparation. DDL that was already waiting for the table when the
/// parts were declared discards them.
const MAX_ATTEMPTS: usize = 5;

/// The preparation of one statement on one table.
pub(super) trait Stages: Sync {
    /// What has been declared.
    type Declared: Send + Sync;

    /// Adds the parts, in a side transaction that has locked the table's definition. The caller hides them.
    fn declare<'a>(&'a self, cx: &'a StatementContext) -> BoxFuture<'a, Result<(Self::Declared, Vec<PreparedPart>)>>;

    /// Does the work, in side transactions of the statement's own.
    fn work<'a>(&'a self, cx: &'a StatementContext, declared: &'a Self::Declared) -> BoxFuture<'a, Result<()>>;
}

/// A preparation that is ready for the switch.
pub(super) struct Completed<T> {
    pub(super) declared: T,
    table: Arc<Table>,
    /// `None` if there are no hidden parts.
    id: Option<u64>,
}

impl<T> Completed<T> {
    pub(super) fn table_id(&self) -> RelationId {
        self.table.id
    }

    /// Returns true if the work still describes the table in a catalog.
    pub(super) fn holds_in(&self, catalog: &Catalog) -> bool {
        catalog.tables().get(&self.table.id).is_some_and(|table| match self.id {
            Some(id) => table.has_preparation(id),
            // Nothing has kept other DDL away. Equal definitions could have had a constraint dropped in between.
            None => Arc::ptr_eq(table, &self.table),
        })
    }

    /// Like [`Completed::holds_in`], for work that needs only the parts to remain.
    pub(super) fn has_parts_in(&self, catalog: &Catalog) -> bool {
        self.id.is_none_or(|id| cleanup::exists(catalog, self.table.id, id))
    }
}

/// Returns true if a table can have hidden parts.
pub(super) fn can_hide_parts(cx: &StatementContext, table: &Table) -> bool {
    let catalog = cx.catalog();
    table.leaderless().is_none()
        && !catalog.topics().contains_key(&table.id)
        && schema::is_embedded(&catalog, table)
        && cx.shared.cluster.maintenance().all_nodes_run(Release::V0_6)
}

/// Returns true if side transactions can make a change of a table for the statement's transaction.
pub(super) fn can_delegate(cx: &StatementContext, table: &Arc<Table>, mut footprint: Footprint) -> bool {
    let catalog = cx.catalog();
    // An update of a co-located row reads its parent.
    footprint.alter(&catalog, catalog.tables().root_of(table).id);
    footprint.alter(&catalog, table.id);
    !cx.txn.options().read_only && !footprint.has_temporary && cx.txn.can_delegate(&footprint)
}

/// Returns true if an expression may have another result in a side transaction, because it calls a routine. That may
/// read what the statement's transaction has written, or use a routine or a type that it has defined. The expression
/// may also use a sequence that this transaction has created or restarted, or ask for the transaction's ID.
pub(super) fn depends_on_own_changes(cx: &StatementContext, expression: &str) -> bool {
    if ["pg_current_xact_id", "txid_current"].iter().any(|name| mentions(expression, name)) {
        return true;
    }
    if !cx.txn.has_writes() {
        return false;
    }
    let own = cx.txn.latest_catalog();
    let committed = cx.shared.cluster.catalog();
    let uses_sequences = ["nextval", "currval", "setval"].iter().any(|name| mentions(expression, name));
    if uses_sequences && own.sequences().changes_since(committed.sequences()).next().is_some() {
        return true;
    }
    if calls_system_function(expression) {
        return true;
    }
    // A new routine can be an overload that existing calls prefer.
    let has_changed_definition =
        own.routines().changes_since(committed.routines()).next().is_some() || has_altered_type(&own, &committed);
    own.routines().values().any(|routine| {
        (has_changed_definition || routine.volatility != Volatility::Immutable) && may_call(expression, routine)
    })
}

/// Like [`depends_on_own_changes`], for an expression that computes a column. Indexes and constraints must trust
/// IMMUTABLE, but a conversion runs only once, and has a defined result even if such a routine reads tables.
pub(super) fn value_depends_on_own_changes(cx: &StatementContext, expression: &str) -> bool {
    cx.txn.has_writes() && cx.txn.latest_catalog().routines().values().any(|routine| may_call(expression, routine))
}

fn may_call(expression: &str, routine: &Routine) -> bool {
    // An expression need not show the casts that it uses.
    routine.kind == RoutineKind::Cast || mentions(expression, routine.name.as_str())
}

/// Like [`depends_on_own_changes`], for the user-defined types of the values that a statement's expressions read and
/// produce. `result` is the catalog after the statement.
pub(super) fn types_depend_on_own_changes(
    cx: &StatementContext,
    table: &Arc<Table>,
    result: &Catalog,
    expressions: &[String],
) -> bool {
    if expressions.is_empty() || !cx.txn.has_writes() {
        return false;
    }
    let own = cx.txn.latest_catalog();
    let columns = std::iter::once(table).chain(result.tables().get(&table.id)).flat_map(|version| &version.columns);
    let column_types: Vec<RelationId> = columns.filter_map(|column| column.declared?.ty.object()).collect();
    // A row type changes with its table.
    if column_types.iter().any(|id| !own.types().contains_key(id)) {
        return true;
    }
    let is_named = |name: &str| expressions.iter().any(|expression| mentions(expression, name));
    if column_types.is_empty() && !own.types().values().any(|ty| is_named(ty.name.as_str())) {
        return false;
    }
    has_altered_type(&own, &cx.shared.cluster.catalog())
        || own.types().values().any(|ty| match &ty.kind {
            TypeKind::Domain(domain) => domain.checks.iter().any(|check| depends_on_own_changes(cx, &check.expression)),
            _ => false,
        })
}

fn has_altered_type(own: &Catalog, committed: &Catalog) -> bool {
    own.types().changes_since(committed.types()).any(|(_, old, _)| old.is_some())
}

/// Returns true if an expression calls a built-in function that may read tables or the catalog.
fn calls_system_function(expression: &str) -> bool {
    let calls = expression.split_inclusive('(').filter_map(|piece| piece.strip_suffix('('));
    calls
        .filter_map(|before| before.trim_end().rsplit(|character| !is_in_word(character)).next())
        .filter(|name| !matches!(*name, "nextval" | "currval" | "setval" | "uuidv7" | "current_setting" | "age"))
        .flat_map(functions_named)
        .copied()
        .any(functions::exists)
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns false if an expression certainly does not contain a name.
pub(super) fn mentions(expression: &str, name: &str) -> bool {
    if name.chars().all(is_in_word) {
        expression.split(|character| !is_in_word(character)).any(|word| word == name)
    } else {
        // A quote in a name is written twice.
        name.split('"').all(|piece| expression.contains(piece))
    }
}

/// Declares the parts and does the work. Returns `None` if the statement needs something that its transaction has not
/// committed, or if one of its expressions writes to tables.
pub(super) async fn run<S: Stages>(
    cx: &StatementContext,
    table: RelationId,
    stages: &S,
) -> Result<Option<Completed<S::Declared>>> {
    check_locked_tables(cx, table).await?;
    for _ in 0..MAX_ATTEMPTS {
        // A later attempt must not discard the parts of a statement that has got the lock since this one lost it.
        cx.txn.lock_preparation(table, TableLock::Exclusive).await?;
        let (time, random) = uuids::next().as_u64_pair();
        let id = time ^ random;
        cx.view.session.preparations.lock().push((table, id));
        let side = |cx: StatementContext| async move { declare(&cx, table, id, stages).await };
        let completed = match phase::run(cx, side).await {
            // The statement's own transaction reports the error again if it is real.
            Err(error) if cx.txn.has_writes() && !error.kind().is_conflict() && !error.kind().is_outage() => {
                return Ok(None);
            }
            result => result?,
        };
        delay_point("schema change: after the parts are declared").await;
        let result = stages.work(cx, &completed.declared).await;
        if result.as_ref().is_err_and(|error| error.cause() == Cause::SideEffect) {
            return Ok(None);
        }
        if completed.id.is_none() {
            return result.map(|()| Some(completed));
        }
        // DDL that is about to discard the parts holds this lock, or is ahead in its queue.
        let confirm = |cx: StatementContext| async move {
            locks::lock_relations(&cx, &[table]).await?;
            Ok(cleanup::exists(&cx.catalog(), table, id))
        };
        let is_intact = match &result {
            Ok(()) => phase::run(cx, confirm).await?,
            Err(_) => cleanup::exists(&cx.shared.cluster.catalog(), table, id),
        };
        if is_intact {
            delay_point("schema change: before the switch").await;
            return result.map(|()| Some(completed));
        }
        probes::rare("schema change: other DDL has discarded the parts");
    }
    Err(Error::new(ErrorKind::SerializationFailure, "could not prepare the change due to concurrent schema changes")
        .hint("Retry the statement."))
}

/// Applies `atoll.blocking_ddl` to the tables that the transaction has already altered. They stay locked while the
/// statement reads its own table.
async fn check_locked_tables(cx: &StatementContext, table: RelationId) -> Result<()> {
    let locked = altered_tables(cx);
    let table = reindex::current_table(&cx.catalog(), table)?;
    if locked.is_empty() || !blocking::is_large(cx, &table, 0..table.fragments.len()).await {
        return Ok(());
    }
    blocking::check(cx, &locked).await
}

fn altered_tables(cx: &StatementContext) -> Vec<RelationName> {
    let own = cx.txn.latest_catalog();
    let committed = cx.shared.cluster.catalog();
    let mut names = vec![];
    for (id, table) in own.tables().updated_since(committed.tables()) {
        let mut footprint = Footprint::default();
        footprint.alter(&own, *id);
        // Another transaction may have changed the table in between.
        if !cx.txn.can_delegate(&footprint) {
            names.push(table.name.clone());
        }
    }
    names
}

async fn declare<S: Stages>(
    cx: &StatementContext,
    table: RelationId,
    id: u64,
    stages: &S,
) -> Result<Completed<S::Declared>> {
    locks::lock_relations(cx, &[table]).await?;
    // The statement has the preparation lock, so these parts are abandoned.
    locks::discard_preparation(cx, table).await?;
    let (declared, parts) = stages.declare(cx).await?;
    let has_parts = !parts.is_empty();
    if has_parts {
        reindex::alter(cx, table, TableChange::Preparation(PreparationStep::Hide(Preparation { id, parts }))).await?;
    }
    Ok(Completed { declared, table: reindex::current_table(&cx.catalog(), table)?, id: has_parts.then_some(id) })
}
