//! What a session needs to know in order to run a statement on the node that has its rows.
//!
//! Invariant: a wrong answer costs only time, because that node declines a statement that needs more.

use super::location;
use super::route::Purpose;
use crate::datums;
use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::row::bound::choices::Choices;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::point_plan::Operation;
use crate::row::route_kind::RouteSet;
use crate::row::state::context::RunContext;
use crate::system::functions;
use atoll_model::{ForeignKey, RelationId, SiteId, Table};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, Command, Expr, ExprKind, Relation};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use std::collections::BTreeSet;

/// The maximum number of rows in a short INSERT.
const MAX_SHORT_ROWS: usize = 16;

/// The maximum number of rows in the result of a shipped run that counts as short.
const MAX_SHORT_RESULT_ROWS: u64 = 256;

/// The highest estimated cost of a small change, in microseconds. The host keeps all its rows in memory.
const MAX_CHANGE_COST: f64 = 20_000.0;

impl RowPlan {
    /// Returns true if the statement changes a table that has rows on another node, or in an external database.
    pub fn changes_remote_table(&self, cluster: &dyn Cluster) -> bool {
        let fragments = self.targets.iter().flat_map(|table| &table.fragments);
        fragments.flat_map(|fragment| &fragment.replicas).any(|site| cluster.sites().supports_query_pushdown(*site))
    }

    /// Returns true if the statement writes or locks rows of a global table, which needs all default groups.
    pub fn changes_global_table(&self) -> bool {
        self.targets.iter().any(|table| table.is_global()) || self.sources.locked.iter().any(|table| table.is_global())
    }

    /// Returns true for an INSERT of a few plain rows that takes values from a sequence.
    pub fn is_short_insert_with_sequence(&self) -> bool {
        let is_short = |operator: &Relation| match operator {
            Relation::Values { rows, .. } => rows.len() <= MAX_SHORT_ROWS,
            _ => matches!(operator, Relation::Unit | Relation::Map(..) | Relation::Project(..) | Relation::Modify(..)),
        };
        let draws = |expr: &Expr| match &expr.kind {
            ExprKind::Call(call) => call.function.name == "nextval",
            kind => matches!(kind, ExprKind::NextIdentity(_)),
        };
        self.algebra.command == Command::Insert
            && self.point.is_none()
            && self.algebra.root.operators().into_iter().all(is_short)
            && self.any_expr(draws)
    }

    /// Returns true if the statement calls a function that needs the node of its session.
    pub fn calls_session_functions(&self) -> bool {
        self.any_call(|call| call.code.is_none() && !functions::runs_on_any_node(call.function.name))
    }

    /// Returns true if the statement scans tables, and is not a point plan.
    pub fn searches_tables(&self) -> bool {
        self.sources.scans > 0 && !self.is_point()
    }

    /// Returns the tables of the locking clauses.
    pub fn locked_tables(&self) -> BTreeSet<RelationId> {
        self.sources.locked.iter().map(|table| table.id).collect()
    }

    /// Returns true for a read by a unique key, and for a lock or a change by primary key that needs no further check.
    /// Such a change locks its row, and the write travels with the next request unless a savepoint prevents that.
    pub fn needs_at_most_one_request(&self, has_savepoint: bool) -> bool {
        let Some(point) = &self.point else {
            return self.planning.choices != Choices::Several && !self.writes_or_locks();
        };
        let table = &*point.table.table;
        match &point.operation {
            Operation::Select(_) | Operation::Insert(..) => true,
            _ if has_savepoint => false,
            Operation::Update(update) => !update.assigns_constrained_column(table),
            Operation::Delete => {
                let has_unique_index = table.indexes.iter().any(|index| index.unique);
                !has_unique_index && self.catalog.tags().references_to(table.id).next().is_none()
            }
        }
    }

    /// Returns true for a point plan that changes one row, and needs only the fragment of that row's key.
    pub fn changes_one_fragment(&self) -> bool {
        let Some(point) = self.point.as_ref().filter(|point| point.table.is_placed_by_key()) else { return false };
        let table = &*point.table.table;
        let is_co_located = |child: &Table, key: &ForeignKey| {
            let parent = self.catalog.tables().get(&key.parent);
            parent.is_some_and(|parent| {
                (parent.is_global() && !table.is_global())
                    || self.catalog.placement().is_foreign_key_co_located(child, parent, key)
            })
        };
        let has_local_indexes = || {
            let mut unique = table.indexes.iter().filter(|index| index.unique);
            table.global_indexes.is_empty() && unique.all(|index| table.is_fragment_local(&index.columns))
        };
        match &point.operation {
            Operation::Select(_) => false,
            Operation::Insert(rows, _) => {
                rows.len() == 1 && has_local_indexes() && table.foreign_keys.iter().all(|key| is_co_located(table, key))
            }
            Operation::Update(update) => !update.assigns_constrained_column(table),
            Operation::Delete => {
                let mut references = self.catalog.tags().references_to(table.id);
                has_local_indexes() && references.all(|(child, key)| is_co_located(child, key))
            }
        }
    }

    /// Returns true for an UPDATE or a DELETE that usually writes only in the fragments that it scans.
    pub fn changes_only_found_rows(&self) -> bool {
        let has_no_entries = || self.targets.iter().all(|table| table.global_indexes.is_empty());
        let command = self.algebra.command;
        self.searches_tables()
            && !self.writing.is_in_with
            && (command == Command::Update || (command == Command::Delete && has_no_entries()))
    }

    /// Returns the only site that a run needs, unless the run is better off on the session's node. That can stream a
    /// large result, and write a large change in pieces. `known` is the site of all tables, if they have one.
    pub fn site_of_small_run(&self, cx: &RunContext, parameters: &[Datum], known: Option<SiteId>) -> Option<SiteId> {
        let executors = self.executors(cx, Purpose::Statement, RouteSet::default());
        let program = self.hosted_program(cx, parameters, executors.into());
        let is_small = if self.writes() {
            !program.uses_batches && program.estimate.cost.total <= MAX_CHANGE_COST
        } else {
            !program.uses_batches || program.algebra.root.operators().into_iter().any(repeats_lookups)
        };
        if !is_small {
            return None;
        }
        known.or_else(|| match location::sites_of_run(self, cx, &program, parameters).as_slice() {
            [site] => Some(*site),
            _ => None,
        })
    }

    /// Records a run on another node that has returned or changed this many rows. They are the only work of this node.
    pub fn record_shipped_run(&self, rows: u64) {
        self.history.record_steps(if rows <= MAX_SHORT_RESULT_ROWS { 0 } else { u64::MAX });
    }

    /// Returns the only site of the row of a plan that [changes one fragment](RowPlan::changes_one_fragment), in a
    /// transaction that began at `now`.
    pub fn site_of_changed_row(&self, parameters: &[Datum], now: i64, interrupt: &Interrupt) -> Option<SiteId> {
        let point = self.point.as_ref().filter(|_| self.is_point())?;
        let stored = &point.table;
        let environment = DetachedEnvironment::new(self.settings_at(now), now, interrupt);
        let mut key = Vec::with_capacity(stored.key.len());
        for (offset, position) in stored.key.iter().enumerate() {
            let expr: &Expr = match &point.operation {
                Operation::Insert(rows, _) => {
                    rows.first()?.get(stored.visible.iter().position(|own| own == position)?)?
                }
                _ => point.key.get(offset)?,
            };
            let value = eval::evaluate_constant(expr, parameters, &environment).ok()?;
            key.push(datums::equal_stored(&value, &stored.table.columns[*position].ty)?);
        }
        let fragment = &stored.table.fragments[stored.fragments_of(&key).next()?];
        let [site] = fragment.replicas.as_slice() else { return None };
        (fragment.joining.is_empty() && stored.table.target_fragments().is_empty()).then_some(*site)
    }
}

/// Returns true for an operator that reads tables again and again, which no pushdown can reduce to one request.
fn repeats_lookups(operator: &Relation) -> bool {
    match operator {
        Relation::Join(join) => join.lateral && !algebra::scans(&join.right).is_empty(),
        Relation::Recursion(recursion) => !algebra::scans(&recursion.step).is_empty(),
        _ => false,
    }
}
