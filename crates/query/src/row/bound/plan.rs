//! A statement that is bound for the row executor.
//!
//! Invariant: a plan is valid for one catalog, one role and one time zone.

use super::choices::{self, Choices};
use super::effects;
use super::history::History;
use super::large_values::LargeValues;
use super::literals::LiteralSettings;
use super::next_values;
use super::point_plan::{self, Point};
use super::program::Programs;
use super::rules::RuleCache;
use super::summary::Summary;
use super::used_objects::{self, UsedObject};
use crate::access::{FilterColumns, Identity, TransitionTable};
use crate::authorization::PrivilegeCheckCache;
use crate::row::rewrites::address_inputs;
use crate::row::rewrites::rounding;
use crate::row::rewrites::set_functions;
use crate::row::rewrites::union_limits;
use crate::row::route_kind::RouteKind;
use crate::row::tables::sources::Sources;
use crate::row::tables::stored_table::StoredTable;
use crate::schema::{Caller, CatalogSchema, Definitions, Source};
use crate::{catalogs, datums};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, SqlType, Table, TriggerEvent, Value, effort};
use atoll_ports::cluster::{CatalogAccess, Cluster, ReadPlacement, TableLock, TableLocks, Transaction};
use atoll_ports::session::{ColumnOrigin, ParameterType, ResultColumn};
use atoll_ports::site::Isolation;
use atoll_sql::algebra::{self, Action, Command, Conversion, Expr, ExprKind, Relation, TableAccess};
use atoll_sql::bind::{Context, Variables};
use atoll_sql::catalog::{TypeId, Volatility};
use atoll_sql::functions::index_terms::Metric;
use atoll_sql::planner;
use atoll_sql::syntax::tree;
use atoll_sql::types::{Datum, Settings, Type};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

/// The most scans among which values are passed to skip fragments. That takes quadratic time.
const MAX_IMPLYING_SCANS: usize = 64;

/// How a statement is bound.
#[derive(Clone, Default)]
pub struct BindOptions<'a> {
    /// The text that the statement was parsed from, for the positions of errors.
    pub text: &'a str,
    /// The parameter types that the client declared. The others are inferred.
    pub declared_types: &'a [Option<ParameterType>],
    /// The table whose rows are [`RunContext::input`](crate::row::RunContext::input).
    pub input: Option<Arc<algebra::Table>>,
    /// The transition tables of the trigger that runs the statement.
    pub transition_tables: &'a [TransitionTable],
    /// The variables and parameters of the routine that runs the statement.
    pub variables: Option<&'a dyn Variables>,
    /// True for a statement of the server, which may write to a materialized view, and ignores triggers and policies.
    pub is_internal: bool,
    /// True for a subscription's change. It can name any schema, ignores policies, and can set identity columns.
    pub is_replicated: bool,
    /// True if the server has written all expressions, so that no user's overload may replace a function or operator.
    pub built_ins_only: bool,
    /// True if ON CONFLICT handles each row as if it had a statement of its own, so that it can update a row twice.
    pub allows_repeated_upserts: bool,
    /// True if the query never runs, as for WITH NO DATA. It may then name materialized views that are not populated.
    pub is_never_run: bool,
    /// True if set-returning SQL functions may be inlined.
    pub inlines_functions: bool,
    /// The IDs that a query returns after its columns, for a [`RowTracker`](crate::row::RowTracker).
    pub row_ids: algebra::RowIds,
    /// What literals are read with. By default, that is the session's zone and the time of each execution.
    pub literals: Option<LiteralSettings>,
}

/// Produces the algebra, given the declared parameter types.
type Bind<'a> = dyn Fn(Context<'_>, &[Option<Type>]) -> Result<algebra::Plan> + 'a;

/// When a statement writes its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteTiming {
    AtEnd,
    WhenBufferIsFull,
    AfterEachRow,
}

/// How a statement changes its tables.
pub(crate) struct Writing {
    /// Present if the statement has ON CONFLICT, and true if it has DO UPDATE.
    pub(crate) updates_on_conflict: Option<bool>,
    /// True if a WITH query changes a table.
    pub(crate) is_in_with: bool,
    /// False if the statement cannot meet a row that it has changed.
    pub(crate) may_meet_rows_twice: bool,
    pub(crate) timing: WriteTiming,
    /// True if the calls of `nextval` for many rows share one block of values.
    pub(crate) reserves_next_values: bool,
    /// True if a change may read further rows of its input before it has applied the earlier ones.
    pub(crate) can_read_ahead: bool,
}

/// What the planner can decide for a statement, and the physical plans that it has made.
pub(crate) struct Planning {
    /// True for a statement that may read enough rows to need the batch executor.
    pub(crate) may_be_large: bool,
    pub(crate) choices: Choices,
    /// True if the values of the parameters can decide whether a partial index applies.
    pub(crate) needs_proofs: bool,
    pub(crate) programs: Programs,
}

/// How a statement exposes the IDs and the `ctid` of rows.
pub(crate) struct Addresses {
    /// The IDs that follow the result columns.
    pub(crate) row_ids: Vec<algebra::ReturnedId>,
    /// The result columns that can have a `ctid` which is too long for a client.
    pub(crate) long_outputs: Vec<usize>,
    /// True if a condition has a range of `ctid` that no scan checks.
    pub(crate) has_hidden_range: OnceLock<bool>,
}

/// A bound statement, with the physical plans that its runs have needed.
pub struct RowPlan {
    // What the statement was bound with.
    /// The definitions that the statement was bound with.
    pub definitions: Arc<Definitions>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) identity: Identity,
    pub(crate) settings: Settings,
    /// The part of [`BindOptions::literals`] on which the plan depends.
    pub literals: Option<LiteralSettings>,

    // Who may run it.
    /// See [`BindOptions::is_replicated`].
    pub(crate) is_replicated: bool,
    /// True if the server has written the statement, which can run as [`Principal::Server`](crate::row::Principal).
    pub(crate) is_written_by_server: bool,
    /// The functions whose queries the plan contains in place of their calls. It has accesses if there are any.
    pub inlined_functions: Vec<RelationId>,
    pub(crate) privilege_check: PrivilegeCheckCache,
    used_objects: OnceLock<Vec<UsedObject>>,

    // What its client sends and receives.
    /// The types in which clients send the parameters.
    pub parameter_types: Vec<SqlType>,
    /// The parameter types that the client declared.
    pub declared_types: Vec<Option<ParameterType>>,
    /// The result columns.
    pub columns: Arc<[ResultColumn]>,
    pub(crate) addresses: Addresses,

    // What it does.
    /// The operators, before the planner has chosen how they run.
    pub algebra: Arc<algebra::Plan>,
    pub(crate) sources: Sources,
    /// The tables that the statement changes.
    pub targets: Vec<Arc<Table>>,
    pub(crate) writing: Writing,
    /// True if the statement has a locking clause.
    pub locks_rows: bool,
    /// True if the statement calls a function that changes something or waits, so that it must run only once.
    pub has_effects: bool,
    /// True if it consumes the changes of a replication slot, which a second attempt would miss.
    pub(crate) consumes_changes: bool,
    pub(crate) summary: Arc<Summary>,
    pub(crate) large_values: LargeValues,

    // How it runs.
    pub(crate) point: Option<Point>,
    pub(crate) planning: Planning,
    pub(crate) history: History,
}

impl RowPlan {
    /// Binds a query or a change.
    ///
    /// # Errors
    /// Those of the binder, and those for a relation that the statement cannot read, change or lock.
    pub fn bind(
        statement: &tree::Dml,
        definitions: &Arc<Definitions>,
        identity: &Identity,
        options: BindOptions<'_>,
    ) -> Result<RowPlan> {
        RowPlan::new(definitions, identity, options, &|context, declared| context.statement(statement, declared))
    }

    /// Binds expressions as a query with one row. They are converted as for assignments to `types`.
    ///
    /// # Errors
    /// Those of the binder.
    pub fn arguments(
        exprs: &[tree::Expr],
        types: &[Type],
        definitions: &Arc<Definitions>,
        identity: &Identity,
        options: BindOptions<'_>,
    ) -> Result<RowPlan> {
        RowPlan::new(definitions, identity, options, &|context, declared| context.arguments(exprs, types, declared))
    }

    /// Binds the server's plan for work on stored rows that no statement describes. It supplies only the definitions.
    ///
    /// # Errors
    /// Those of the binder.
    pub fn empty(definitions: &Arc<Definitions>, identity: &Identity) -> Result<Arc<RowPlan>> {
        let query = tree::Query::from(tree::Select::default());
        let options = BindOptions { built_ins_only: true, ..BindOptions::default() };
        RowPlan::bind(&query.into(), definitions, identity, options).map(Arc::new)
    }

    /// Creates a plan from the algebra that `bind` produces for the declared parameter types.
    ///
    /// # Errors
    /// As for [`RowPlan::bind`].
    pub fn new(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        options: BindOptions<'_>,
        bind: &Bind<'_>,
    ) -> Result<RowPlan> {
        // A routine can bind a statement in each iteration of a loop.
        effort::add_steps(effort::BINDING);
        let is_replicated = options.is_replicated;
        let schema = if is_replicated {
            CatalogSchema::stored(definitions, identity.database)
        } else {
            CatalogSchema::new(definitions, identity)
        };
        let schema = options.input.into_iter().fold(schema, CatalogSchema::with_input);
        let caller = Caller { identity, transition_tables: options.transition_tables, is_replicated };
        let schema =
            schema.for_role((!options.is_internal).then_some(caller)).with_built_ins_only(options.built_ins_only);
        let schema = options.variables.into_iter().fold(schema, |schema, variables| schema.with_variables(variables));
        let schema = schema.with_fixed_literals(options.literals.is_some());
        let settings = Settings::with_zone(&identity.zone);
        let fixed_settings = options.literals.as_ref().map(LiteralSettings::for_binder);
        let declared: Vec<_> =
            options.declared_types.iter().map(|ty| declared_type(ty.as_ref()?, definitions)).collect();
        let context =
            Context { schema: &schema, settings: fixed_settings.as_ref().unwrap_or(&settings), text: options.text };
        let mut algebra = bind(context, &declared)?;
        let literals = options.literals.and_then(|literals| literals.needed_for(schema.literal_dependency()));
        let inlined_functions = if options.inlines_functions {
            set_functions::inline(&mut algebra, definitions, identity)
        } else {
            Vec::new()
        };
        rounding::round_assignments(&mut algebra.root, definitions.catalog(), options.text)?;
        let long_outputs = address_inputs::expand_inputs(&mut algebra, definitions.catalog())?;
        let row_ids = algebra.return_row_ids(options.row_ids);
        if algebra.accesses.iter().any(|access| catalogs::has_keys(&access.table)) {
            catalogs::expose_keys(&mut algebra.root);
        }
        algebra.optimize();
        union_limits::limit_inputs(&mut algebra.root, &algebra.column_types);
        check_system_time_tables(&algebra, definitions)?;
        let mut sources = Sources::default();
        let mut targets = Vec::<Arc<Table>>::new();
        let mut locks_rows = false;
        let mut updates_on_conflict = None;
        let mut changes = 0;
        for operator in algebra.root.operators() {
            match operator {
                Relation::Scan(scan) => {
                    if !options.is_never_run {
                        definitions.check_populated(&scan.table)?;
                    }
                    sources.add_scan(&scan.table, definitions)?;
                }
                Relation::Modify(_, modify) if modify.table.view.is_some() => changes += 1,
                Relation::Modify(_, modify) => {
                    changes += 1;
                    let table = sources.add_target(modify, definitions, options.is_internal)?;
                    if targets.iter().all(|target| target.id != table.id) {
                        targets.push(table);
                    }
                    if let [(_, Action::Insert(_, Some(clause)))] = modify.actions.as_slice() {
                        updates_on_conflict = updates_on_conflict.max(Some(clause.update.is_some()));
                    }
                }
                Relation::Lock(_, locks) => {
                    locks.iter().try_for_each(|lock| sources.add_lock(&lock.table, definitions))?;
                    locks_rows |= !locks.is_empty();
                }
                _ => {}
            }
        }
        if (2..=MAX_IMPLYING_SCANS).contains(&sources.scans)
            && sources.stored_tables().any(|stored| stored.table.fragments.len() > 1)
        {
            algebra.imply_bounds(&|table, index| sources.find_stored(table).is_some_and(|own| own.is_placed_by(index)));
        }
        let parameter_type = |(index, ty): (usize, _)| match options.declared_types.get(index) {
            Some(Some(ParameterType::Stored(declared))) => declared.without_second_digits(),
            _ => datums::parameter_type(ty),
        };
        sources.name_objects(definitions, identity);
        let summary = Arc::new(Summary::of(&algebra.root, RuleCache::new(definitions, identity, options.is_internal)));
        let is_indirect = |access: &TableAccess| !targets.is_empty() && (access.is_barrier || access.view.is_some());
        let is_plain = row_ids.is_empty() && !summary.needs_frame() && !algebra.accesses.iter().any(is_indirect);
        let point = Point::of(&algebra.root, &sources, definitions.catalog())
            .filter(|_| is_plain && algebra.system_times.is_empty());
        // The write reads each row again when it locks it.
        let deletes = summary.rules.targets.iter().any(|(.., event)| *event == TriggerEvent::Delete);
        if deletes && !summary.locks_ahead() && point.is_none() {
            algebra::remove_unused_deleted_values(&mut algebra.root);
        }
        let is_by_key = point.as_ref().is_some_and(|point| point.kind() == RouteKind::Point);
        let mut plan = RowPlan {
            columns: algebra.output.iter().flatten().map(|column| result_column(column, definitions)).collect(),
            parameter_types: algebra.parameters.iter().enumerate().map(parameter_type).collect(),
            declared_types: options.declared_types.to_vec(),
            catalog: definitions.catalog().clone(),
            definitions: definitions.clone(),
            identity: identity.clone(),
            is_replicated,
            is_written_by_server: options.is_internal || is_replicated || options.built_ins_only,
            privilege_check: PrivilegeCheckCache::default(),
            used_objects: OnceLock::new(),
            has_effects: false,
            consumes_changes: false,
            writing: Writing {
                updates_on_conflict,
                is_in_with: changes > usize::from(algebra.command != Command::Select),
                may_meet_rows_twice: changes > 0 && may_meet_rows_twice(&algebra.root),
                timing: WriteTiming::AtEnd,
                reserves_next_values: false,
                can_read_ahead: true,
            },
            addresses: Addresses { row_ids, long_outputs, has_hidden_range: OnceLock::new() },
            planning: Planning {
                may_be_large: false,
                choices: Choices::Several,
                needs_proofs: false,
                programs: Programs::default(),
            },
            history: History::new(is_by_key || (is_plain && point_plan::is_short_insert(&algebra.root))),
            large_values: LargeValues::of(&algebra.root, &sources, summary.rules.catalog(), |modify| {
                summary.triggered_columns(modify)
            }),
            summary,
            literals,
            inlined_functions,
            point,
            algebra: Arc::new(algebra),
            settings,
            sources,
            targets,
            locks_rows,
        };
        plan.has_effects = plan.any_call(effects::has_effects);
        plan.consumes_changes =
            plan.has_effects && plan.any_call(|call| call.function.name.starts_with("pg_logical_slot_get_"));
        plan.has_effects |= plan.summary.calls_volatile_routines;
        let runs_other_code = plan.summary.calls_routines || plan.summary.has_early_triggers;
        if plan.writes() {
            plan.writing.can_read_ahead = effects::can_read_ahead(&plan.algebra.root, runs_other_code);
        }
        if plan.has_effects && plan.writes() {
            plan.writing.reserves_next_values =
                plan.writing.can_read_ahead && !runs_other_code && next_values::can_share_block(&plan.algebra.root);
        }
        let is_bounded = plan.is_point() || choices::is_bounded(&plan.algebra.root, &plan.sources);
        // The two executors give a row different IDs, so two changes would not recognize it.
        plan.planning.may_be_large =
            !is_bounded && !plan.locks_rows && !plan.writing.is_in_with && plan.allows_batches();
        plan.planning.choices = Choices::of(&plan.algebra.root, &plan.sources, is_bounded);
        plan.planning.needs_proofs =
            plan.planning.choices == Choices::Several && planner::needs_proofs(&plan.algebra.root);
        let repeats_upserts = options.allows_repeated_upserts && updates_on_conflict == Some(true);
        if can_write_early(&plan, repeats_upserts) {
            plan.writing.timing =
                if repeats_upserts { WriteTiming::AfterEachRow } else { WriteTiming::WhenBufferIsFull };
        }
        Ok(plan)
    }

    /// Returns true if the plan is valid for this catalog and session.
    pub fn is_valid_for(&self, catalog: &Arc<Catalog>, identity: &Identity) -> bool {
        Arc::ptr_eq(catalog, &self.catalog) && self.identity == *identity
    }

    /// Returns the settings of the literals, unless the statement's text and the session determine their values.
    pub fn earlier_literals(&self) -> Option<&LiteralSettings> {
        self.literals.as_ref().filter(|literals| !literals.are_current(&self.identity.zone))
    }

    /// Returns true if the statement has a point plan of the kind [`RouteKind::Point`], which is never declined.
    pub fn is_point(&self) -> bool {
        self.point.as_ref().is_some_and(|point| point.kind() == RouteKind::Point)
    }

    /// Returns true if the next run is unlikely to delay the other connections of its thread.
    pub fn is_likely_short(&self) -> bool {
        self.history.is_always_short || (self.sources.count_their_effort() && self.history.is_likely_short())
    }

    /// Returns false if only the row executor keeps the guarantees of the statement's routines, triggers or policies.
    pub(crate) fn allows_batches(&self) -> bool {
        // The batch executor gives a row another ID, from which `ctid` cannot be derived.
        let reads_address =
            !self.addresses.row_ids.is_empty() || self.any_expr(|expr| algebra::addressed_row(expr).is_some());
        !reads_address
            && self.sources.versioned.is_empty()
            && self.summary.allows_batches()
            && self.algebra.can_reorder_conditions()
    }

    /// Returns true if the statement may compare an `xmin` with the ID of its transaction.
    pub(crate) fn compares_versions_with_id(&self) -> bool {
        self.summary.asks_for_id && !self.sources.versioned.is_empty()
    }

    /// Returns a table whose `xmin` the statement or its triggers read, but which lacks it in a transaction's catalog.
    pub fn table_without_versions(&self, txn: &dyn CatalogAccess) -> Option<Arc<Table>> {
        let needed = self.sources.versioned.iter().chain(&self.summary.versioned);
        let mut tables = needed.filter_map(|id| txn.catalog().tables().get(id).cloned());
        tables.find(|table| table.row_version_position().is_none())
    }

    /// Returns true if the statement changes a table or a view.
    pub fn writes(&self) -> bool {
        self.algebra.command != Command::Select || self.writing.is_in_with
    }

    /// Returns true if the statement has routines, triggers or a view's check option for updated rows. Its changes then
    /// lock all their rows before they compute the first.
    pub fn locks_ahead(&self) -> bool {
        self.summary.locks_ahead()
    }

    /// Returns true if the statement reads the past, or a system view, whose rows can depend on the session.
    pub fn needs_own_node(&self) -> bool {
        self.sources.has_system_table() || !self.algebra.system_times.is_empty()
    }

    /// Returns true if the statement reads a system view.
    pub fn reads_system_view(&self) -> bool {
        self.sources.has_system_table()
    }

    /// Returns the relations that the statement reads or changes, and the routines that it calls.
    pub fn objects(&self) -> BTreeSet<RelationId> {
        let mut objects = self.summary.scanned.clone();
        objects.extend(self.targets.iter().map(|table| table.id));
        objects.extend(self.summary.triggered.iter().map(|(relation, ..)| *relation));
        objects.extend(self.algebra.procedure.iter().map(|call| RelationId(call.routine.oid)));
        objects.extend(&self.summary.routines);
        objects
    }

    /// Returns the tables and views that the statement uses, also through views and foreign keys.
    pub fn used_objects(&self) -> &[UsedObject] {
        self.used_objects.get_or_init(|| used_objects::of(self.accesses(), &self.definitions))
    }

    /// Returns true if the statement calls a routine that may write.
    pub fn calls_volatile_routines(&self) -> bool {
        self.summary.calls_volatile_routines
    }

    /// Returns true if the statement changes a table, locks rows, or calls a routine that may do either.
    pub fn writes_or_locks(&self) -> bool {
        self.writes() || self.locks_rows || self.summary.calls_volatile_routines
    }

    /// Returns true if a routine may run within the statement, also as a trigger.
    pub fn may_call_routines(&self) -> bool {
        self.summary.needs_frame()
    }

    /// Returns false if an index or the layout of a scanned table is newer than the transaction's snapshot. Only the
    /// scans of the row executor on this node can avoid them.
    pub(crate) fn can_use_all_indexes(&self, txn: &dyn CatalogAccess) -> bool {
        self.scanned_tables().all(|table| {
            txn.earlier_layout(table).is_none()
                && table.valid_indexes().all(|index| txn.can_use_index(table.id, index.id))
        })
    }

    /// Returns the stored tables that the statement scans.
    pub(crate) fn scanned_tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.summary.scanned.iter().filter_map(|id| self.catalog.tables().get(id))
    }

    /// Returns true for a query, and for a change with RETURNING.
    pub fn returns_rows(&self) -> bool {
        self.algebra.output.is_some()
    }

    /// Returns true if a cursor has read all rows before it locks the first. Later statements then do not affect it.
    pub(crate) fn reads_before_locking(&self) -> bool {
        self.locks_rows && algebra::scans(&self.algebra.root).len() == 1 && {
            let operators = self.algebra.root.operators();
            let is_simple = |operator: &&Relation| {
                use Relation::{Filter, Limit, Lock, Map, Project, Scan, Sort};
                matches!(operator, Scan(_) | Filter(..) | Map(..) | Sort(..) | Lock(..) | Limit(..) | Project(..))
            };
            // A scan in the order of a distance consists of several searches.
            operators.iter().all(is_simple) && !self.any_call(|call| Metric::exists(call.function.implementation))
        }
    }

    /// Returns how often a scan has switched from lookups to a hash table since the last call.
    pub fn take_hash_switches(&self) -> u64 {
        self.history.take_hash_switches()
    }

    /// Returns each use of a table or view.
    #[inline]
    pub fn accesses(&self) -> &[TableAccess] {
        &self.algebra.accesses
    }

    /// Locks the statement's tables and views for reading. Returns true after a wait, which makes the snapshot stale.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    pub async fn lock_for_reading(&self, txn: &dyn TableLocks) -> Result<bool> {
        let mut has_waited = false;
        for access in self.accesses() {
            let relation = RelationId(access.table.oid);
            if !txn.try_lock_for_reading(relation) {
                txn.lock_for_reading(relation).await?;
                has_waited = true;
            }
        }
        Ok(has_waited)
    }

    /// Locks the tables of the locking clauses. Call it before the first read, whose snapshot then follows any wait.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`. In `ReadCommitted`, also 40001 before any effect if a table has been redefined.
    pub(crate) async fn lock_tables_of_locking_clauses(&self, txn: &dyn Transaction) -> Result<()> {
        let can_restart = txn.options().isolation == Isolation::ReadCommitted;
        for table in &self.sources.locked {
            match txn.lock_table(table, TableLock::Write).await {
                // The old definition may still serve, which each row lock checks for its own fragment.
                Err(error) if error.is_before_any_effect() && !can_restart => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the tables that a query reads, or `None` if its result can also depend on something else.
    pub fn dependencies(&self) -> Option<BTreeSet<RelationId>> {
        let varies = self.any_expr(varies)
            || self.algebra.root.operators().into_iter().any(has_varying_aggregate)
            || !self.sources.are_all_stored()
            || !self.algebra.system_times.is_empty();
        let scans = algebra::scans(&self.algebra.root);
        let is_repeatable = !varies && !self.writes_or_locks() && scans.iter().all(|(scan, _)| scan.sample.is_none());
        is_repeatable.then(|| scans.iter().map(|(scan, _)| RelationId(scan.table.oid)).collect())
    }

    /// Returns true if clients send a parameter in its own type.
    pub fn is_sent_as_itself(&self, index: usize) -> bool {
        self.parameter_types[index].pg_oid() == self.algebra.parameters[index].id.oid()
    }

    /// Converts parameter values, which have the given types, to those of the plan.
    ///
    /// # Errors
    /// The input errors of the plan's types.
    pub fn parameters(&self, values: &[Value], types: &[SqlType], now: i64) -> Result<Vec<Datum>> {
        if values.len() < self.algebra.parameters.len() {
            let message = format!("there is no parameter ${}", values.len() + 1);
            return Err(Error::new(ErrorKind::UndefinedParameter, message));
        }
        let settings = self.settings_at(now);
        let parameters = values.iter().zip(types).zip(&self.algebra.parameters);
        parameters.map(|((value, from), to)| datums::parameter(value.clone(), from, to, &settings)).collect()
    }

    /// Returns the settings for a transaction that began at `now`, in microseconds since the Unix epoch.
    pub(crate) fn settings_at(&self, now: i64) -> Settings {
        Settings { now: atoll_sql::types::TimestampTz::from_unix_micros(now), ..self.settings.clone() }
    }

    /// Returns true if work can be pushed down to the site of one of the statement's tables.
    pub fn reads_remote_site(&self, cluster: &dyn Cluster) -> bool {
        self.sources.sites.iter().any(|site| cluster.sites().supports_query_pushdown(*site))
    }

    /// Tells a transaction whether it will know all sites of the statement by the first read. `announces_scans` is true
    /// if the executor announces every scan before it starts one.
    pub fn declare_reads(&self, txn: &dyn ReadPlacement, announces_scans: bool) {
        let summary = &self.summary;
        let shares_snapshot = summary.calls_routines || summary.has_early_triggers;
        // A system table may read the tables of large objects.
        let has_hidden_reads = shares_snapshot || self.sources.has_system_table();
        let may_add_sites = has_hidden_reads || (!announces_scans && self.sources.sites.len() > 1);
        if summary.describes_snapshot || (summary.may_scan_again && may_add_sites) {
            txn.set_reads_announced(false);
        } else if self.sources.scans > 0 {
            txn.set_reads_announced(true);
        }
    }

    /// Returns the columns by which the statement filters its tables.
    pub fn filter_columns(&self) -> Vec<FilterColumns> {
        FilterColumns::collect(&self.algebra.root, &self.catalog)
    }

    pub(crate) fn any_call(&self, test: impl Fn(&algebra::FunctionCall) -> bool) -> bool {
        self.any_expr(|expr| matches!(&expr.kind, ExprKind::Call(call) if test(call)))
    }

    /// Returns the source of a table that the statement scans or changes.
    ///
    /// # Errors
    /// XX000 for any other table.
    pub fn source(&self, table: &algebra::Table) -> Result<&Source> {
        self.sources.source(table)
    }

    pub(crate) fn table(&self, table: &algebra::Table) -> Result<&Arc<StoredTable>> {
        self.sources.stored(table)
    }

    /// Like [`Self::table`], for a table whose rows may be generated.
    pub(crate) fn find_table(&self, table: &algebra::Table) -> Option<&Arc<StoredTable>> {
        self.sources.find_stored(table)
    }

    /// Returns true if `test` holds for an expression anywhere in the statement.
    pub(crate) fn any_expr(&self, mut test: impl FnMut(&Expr) -> bool) -> bool {
        let mut found = false;
        for operator in self.algebra.root.operators() {
            operator.for_each_expr(&mut |expr| found = found || expr.any(&mut test));
        }
        found
    }
}

fn result_column(column: &algebra::OutputColumn, definitions: &Definitions) -> ResultColumn {
    let result = datums::result_column(column);
    // Like the binder, `pg_attribute` numbers the visible columns without gaps.
    let origin = column.origin.as_ref().and_then(|(table, index)| {
        table.without_version(&table.columns).get(*index)?;
        Some(ColumnOrigin {
            relation: definitions.class_oid(table)?,
            number: i16::try_from(table.listed_position(*index) + 1).ok()?,
        })
    });
    ResultColumn { is_oid: result.is_oid || catalogs::is_object_id(column), origin, ..result }
}

/// Returns the type of a parameter, or `None` if it is inferred. No client is trusted to have checked a domain.
fn declared_type(declared: &ParameterType, definitions: &Definitions) -> Option<Type> {
    let ty = match declared {
        ParameterType::Stored(ty) => datums::type_of(ty),
        ParameterType::Oid(oid) => definitions.type_of(atoll_model::TypeRef::from_oid(*oid)),
    };
    Some(ty.ok()?.base().without_modifier()).filter(|ty| datums::is_readable(ty) && !ty.has_constraints())
}

/// Returns true if an operation can have another result in a later statement with the same time zone and date style.
fn varies(expr: &Expr) -> bool {
    let is_time = |ty: TypeId| ty.element().unwrap_or(ty).info().category == TypeId::DATE.info().category;
    match &expr.kind {
        ExprKind::Call(call) if call.function.volatility == Volatility::Stable => {
            // These read the clock, or may parse a word such as `today`.
            let reads_clock = call.arguments.is_empty()
                || call.function.name == "age"
                || expr.ty.id == TypeId::TIMETZ
                || expr.ty.id == TypeId::RECORD
                || (call.function.implementation == "sql_json_find" && expr.ty.any(&|part| is_time(part.id)));
            call.code.is_none() || reads_clock || call.function.reads_search_settings()
        }
        ExprKind::Call(call) => call.function.volatility == Volatility::Volatile,
        ExprKind::Any(call) | ExprKind::All(call) => call.function.reads_search_settings(),
        ExprKind::Convert(Conversion::ViaText, _) => expr.ty.any(&|part| is_time(part.id)),
        _ => false,
    }
}

/// Returns true if an operator calls a user-defined aggregate with a function that [`varies`]. The aggregate itself is
/// always declared immutable.
fn has_varying_aggregate(operator: &Relation) -> bool {
    let has_varying_step = |call: &algebra::FunctionCall| {
        let Some(steps) = call.routine.as_ref().and_then(|routine| routine.steps.as_ref()) else { return false };
        [&steps.transition, &steps.finish].into_iter().chain(&steps.inverse).any(|step| step.any(&mut varies))
    };
    match operator {
        Relation::Aggregate(_, aggregate) => aggregate.calls.iter().any(|(_, call)| has_varying_step(&call.call)),
        Relation::Window(_, window) => window.calls.iter().any(|(_, call)| has_varying_step(&call.call)),
        _ => false,
    }
}

/// Rejects the clauses of a plan whose tables keep no history, as far as their definitions show that.
pub(crate) fn check_system_time_tables(plan: &algebra::Plan, definitions: &Definitions) -> Result<()> {
    let catalog = definitions.catalog();
    for table in plan.system_times.iter().flat_map(|clause| &clause.tables) {
        let kind = match definitions.source(table)? {
            Source::Table(own) | Source::Fragment(own, _) if catalog.schemas().is_temporary(own.name.schema()) => {
                "temporary table"
            }
            Source::Broker(_) => "broker topic",
            _ => continue,
        };
        return Err(Error::unsupported(format!("AS OF SYSTEM TIME cannot be applied to {kind} \"{}\"", table.name)));
    }
    Ok(())
}

/// Returns false for a plain INSERT, and for a change that reads its rows with a single scan and nothing else.
fn may_meet_rows_twice(root: &Relation) -> bool {
    let mut scans = 0;
    let mut changes = 0;
    let mut changes_stored_rows = false;
    let mut may_repeat_rows = false;
    for operator in root.operators() {
        match operator {
            Relation::Scan(_) => scans += 1,
            Relation::Modify(_, modify) => {
                let is_upsert = |action: &Action| matches!(action, Action::Insert(_, Some(on)) if on.update.is_some());
                let has_upsert = modify.actions.iter().any(|(_, action)| is_upsert(action));
                changes += 1;
                changes_stored_rows |= has_upsert || modify.old_row.is_some();
                may_repeat_rows |= has_upsert;
            }
            Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) => {}
            _ => may_repeat_rows = true,
        }
    }
    changes_stored_rows && (may_repeat_rows || scans > 1 || changes > 1)
}

/// Returns true for an INSERT whose outcome stays the same if it writes some rows before it has computed the others.
fn can_write_early(plan: &RowPlan, allows_repeated_upserts: bool) -> bool {
    let ([target], Command::Insert) = (plan.targets.as_slice(), plan.algebra.command) else { return false };
    let is_independent = |operator: &Relation| match operator {
        Relation::Scan(scan) if plan.algebra.system_time_of(&scan.table).is_some() => true,
        // A write to a topic also changes the queues of its consumers.
        Relation::Scan(scan) => plan.find_table(&scan.table).is_none_or(|read| {
            let is_queue =
                plan.catalog.topics().get(&target.id).is_some_and(|topic| topic.queue_tables.contains(&read.table.id));
            read.table.id != target.id && !is_queue
        }),
        Relation::Modify(_, modify) => {
            let updates =
                matches!(modify.actions.as_slice(), [(_, Action::Insert(_, Some(on)))] if on.update.is_some());
            let refers_to_itself = target.foreign_keys.iter().any(|key| key.parent == target.id);
            // A write checks the foreign keys, and the code for a later row may add the parent of an earlier one.
            let runs_code = plan.summary.calls_volatile_routines || plan.summary.has_early_triggers;
            let may_add_parents = runs_code && !target.foreign_keys.is_empty();
            allows_repeated_upserts || !(updates || refers_to_itself || may_add_parents)
        }
        _ => true,
    };
    !plan.locks_rows && !plan.writing.is_in_with && plan.algebra.root.operators().into_iter().all(is_independent)
}
