//! Derives a point plan from the algebra of a statement.
//!
//! Invariant: no expression of a point plan needs the session. Except for the key of a local index, all finish quickly,
//! because the plan shares its thread with other connections.

use super::point_formula::Formula;
use crate::datums;
use crate::row::route_kind::RouteKind;
use crate::row::tables::constraints::{Constraints, ReadColumns};
use crate::row::tables::index_keys::read_columns;
use crate::row::tables::lock_options::lock_options;
use crate::row::tables::sources::Sources;
use crate::row::tables::stored_table::StoredTable;
use crate::schema::Source;
use atoll_model::{Catalog, IndexId, SqlType, Table};
use atoll_ports::site::{LockMode, LockWait};
use atoll_sql::algebra::{
    self, Action, Assignments, BoundKind, ColumnId, Expr, ExprKind, FunctionCall, IndexKind, Limit, Modify, Relation,
    Scan,
};
use atoll_sql::catalog::{self, CastMethod, Volatility};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of rows in an INSERT.
const MAX_ROWS: usize = 4;
/// The operators whose cost is small compared with that of reading their operands, apart from comparisons.
const CHEAP_OPERATORS: [&str; 7] = ["+", "-", "*", "/", "%", "||", "<>"];

/// A point plan.
pub(crate) struct Point {
    pub(crate) table: Arc<StoredTable>,
    pub(crate) access: Access,
    /// The value of each column that `access` searches. Empty for an insert.
    pub(crate) key: Vec<Expr>,
    pub(crate) operation: Operation,
    /// The OFFSET and LIMIT of a query. They read no column.
    pub(crate) limit: Option<Box<Limit>>,
}

/// How a point plan finds its row. A change has [`Access::Key`] or [`Access::RegionalIndex`].
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// By the primary key.
    Key,
    /// By the primary key of a table in which each key has one fragment, with a lock.
    LockedKey(LockMode, LockWait),
    /// By the global index of a unique index, or else of the primary key.
    GlobalIndex(Option<IndexId>),
    /// By a unique index of a table with one fragment.
    LocalIndex(IndexId),
    /// By a unique index of a regional table, or else by its primary key, if the row is in this node's region.
    RegionalIndex(Option<IndexId>),
}

pub(crate) enum Operation {
    /// Returns the columns at these distinct positions.
    Select(Vec<usize>),
    /// Inserts rows that have a value for each visible column.
    Insert(Vec<Vec<Expr>>, Constraints),
    Update(Update),
    Delete,
}

pub(crate) struct Update {
    /// The new values by position.
    pub(crate) values: Vec<(usize, Expr)>,
    /// The same values in the form that a site can evaluate, if all have one.
    pub(crate) formulas: Option<Vec<(usize, Formula)>>,
    /// The columns of the old row that the values read.
    pub(crate) read: ReadColumns,
    pub(crate) constraints: Constraints,
}

impl Update {
    /// Returns true if the update assigns a column of a unique index or of a foreign key.
    pub(crate) fn assigns_constrained_column(&self, table: &Table) -> bool {
        let assigns = |columns: &[atoll_model::ColumnId]| {
            self.values.iter().any(|(position, _)| columns.contains(&table.columns[*position].id))
        };
        table.indexes.iter().any(|index| index.unique && assigns(&index.columns))
            || table.foreign_keys.iter().any(|key| assigns(&key.columns))
    }
}

impl Point {
    /// Returns the point plan of a statement, if it has one.
    pub(crate) fn of(root: &Relation, sources: &Sources, catalog: &Catalog) -> Option<Point> {
        let Relation::Project(input, output) = root else { return None };
        match &**input {
            Relation::Modify(input, modify) if output.is_empty() => {
                change(input, modify, sources, catalog).filter(|point| point.can_run(root))
            }
            _ => query(root, input, output, sources, catalog),
        }
    }

    pub(crate) fn kind(&self) -> RouteKind {
        match self.access {
            Access::Key => RouteKind::Point,
            Access::LockedKey(..) | Access::GlobalIndex(_) | Access::LocalIndex(_) | Access::RegionalIndex(_) => {
                RouteKind::Lookup
            }
        }
    }

    /// Returns true if the plan's access suits its table, and it can evaluate the expressions of its statement.
    fn can_run(&self, root: &Relation) -> bool {
        let table = &self.table.table;
        let suits_table = match self.access {
            // Without its global index, a lookup by key would ask each fragment in turn.
            Access::Key => self.key.is_empty() || table.global_index(None).is_none() || !table.is_placed_by_values(),
            Access::LockedKey(..) => self.table.is_placed_by_key(),
            Access::GlobalIndex(_) => table.is_placed_by_values(),
            Access::LocalIndex(_) => table.fragments.len() == 1,
            Access::RegionalIndex(None) => !self.table.is_placed_by_key(),
            Access::RegionalIndex(Some(id)) => {
                table.index(id).is_some_and(|index| !table.is_fragment_local(&index.columns))
            }
        };
        let may_take_long = matches!(self.access, Access::LocalIndex(_) | Access::RegionalIndex(_));
        let allows = |call: &FunctionCall| {
            is_cheap_call(call) || (may_take_long && call.function.volatility == Volatility::Immutable)
        };
        suits_table && all_exprs(root, |expr| !expr.may_wait() && has_only_calls(expr, &allows))
    }
}

fn query(
    root: &Relation,
    input: &Relation,
    output: &[ColumnId],
    sources: &Sources,
    catalog: &Catalog,
) -> Option<Point> {
    let query = Unwrapped::of(input, output)?;
    let with_access =
        |query: &Unwrapped<'_>, access| select(query, sources, access).filter(|point| point.can_run(root));
    if let Relation::Lock(input, locks) = query.input {
        let [lock] = locks.as_slice() else { return None };
        let locked = Unwrapped::of(input, &query.output).filter(|locked| locked.limit.is_none())?;
        let (mode, wait) = lock_options(lock.strength, lock.wait);
        return with_access(&Unwrapped { limit: query.limit, ..locked }, Access::LockedKey(mode, wait));
    }
    let (scan, _) = algebra::filtered_scan(query.input)?;
    let table = &sources.find_stored(&scan.table)?.table;
    let global = table.global_indexes.iter().map(|global| Access::GlobalIndex(global.index));
    let is_regional = has_regional_fragments(table, catalog);
    let by_index = |id| if is_regional { Access::RegionalIndex(Some(id)) } else { Access::LocalIndex(id) };
    let local = searchable_indexes(scan).map(by_index);
    let mut accesses = [Access::Key].into_iter().chain(global).chain(local);
    accesses.find_map(|access| with_access(&query, access))
}

fn searchable_indexes(scan: &Scan) -> impl Iterator<Item = IndexId> {
    let is_searchable = |index: &&algebra::Index| {
        index.kind == IndexKind::Entries && index.is_unique && index.keys.iter().all(|key| key.is_exact)
    };
    scan.table.indexes.iter().filter(is_searchable).map(|index| IndexId(index.id))
}

fn has_regional_fragments(table: &Table, catalog: &Catalog) -> bool {
    table.fragments.len() > 1 && catalog.placement().is_regional(table)
}

/// Returns true for an INSERT that would have a point plan if it needed no identity values.
pub(crate) fn is_short_insert(root: &Relation) -> bool {
    let Relation::Project(input, _) = root else { return false };
    matches!(&**input, Relation::Modify(input, modify) if inserted_rows(input, modify).is_some() && !needs_hidden_values(modify))
        && all_exprs(root, is_cheap)
}

/// A query for at most one row, without the operators that only copy its columns, sort it or limit it.
struct Unwrapped<'a> {
    input: &'a Relation,
    /// The columns of `input` that the query returns.
    output: Vec<ColumnId>,
    limit: Option<Box<Limit>>,
}

impl<'a> Unwrapped<'a> {
    fn of(mut input: &'a Relation, output: &[ColumnId]) -> Option<Unwrapped<'a>> {
        let mut output = output.to_vec();
        let mut limit: Option<Box<Limit>> = None;
        let is_simple =
            |limit: &Limit| limit.offset.iter().chain(&limit.count).all(|expr| expr.is_constant() && is_cheap(expr));
        loop {
            match input {
                Relation::Map(below, columns) => {
                    for (column, expr) in columns.iter().rev() {
                        let source = expr.as_column()?;
                        output.iter_mut().filter(|own| *own == column).for_each(|own| *own = source);
                    }
                    input = below;
                }
                Relation::Sort(below, keys) if keys.iter().all(|key| key.expr.as_column().is_some()) => input = below,
                Relation::Limit(below, own) if limit.is_none() && is_simple(own) => {
                    limit = Some(own.clone());
                    input = below;
                }
                _ => return Some(Unwrapped { input, output, limit }),
            }
        }
    }
}

fn select(query: &Unwrapped<'_>, sources: &Sources, access: Access) -> Option<Point> {
    let index = match access {
        Access::Key | Access::LockedKey(..) => None,
        Access::GlobalIndex(index) | Access::RegionalIndex(index) => index,
        Access::LocalIndex(index) => Some(index),
    };
    let (scan, table, key) = keyed_scan(query.input, sources, index)?;
    let mut positions = Vec::new();
    for column in &query.output {
        let position = table.visible[scan.columns.iter().position(|own| own == column)?];
        if positions.contains(&position) {
            return None;
        }
        positions.push(position);
    }
    Some(Point { table, access, key, operation: Operation::Select(positions), limit: query.limit.clone() })
}

fn change(input: &Relation, modify: &Modify, sources: &Sources, catalog: &Catalog) -> Option<Point> {
    if !modify.generated.is_empty() || !modify.row_checks.is_empty() || needs_hidden_values(modify) {
        return None;
    }
    if let Some(rows) = inserted_rows(input, modify) {
        let operation = Operation::Insert(rows.to_vec(), Constraints::of(modify));
        let table = sources.find_stored(&modify.table)?.clone();
        return Some(Point { table, access: Access::Key, key: Vec::new(), operation, limit: None });
    }
    let (scan, _) = algebra::filtered_scan(input)?;
    let is_regional = has_regional_fragments(&sources.find_stored(&scan.table)?.table, catalog);
    let by_index = |index: Option<IndexId>| Some((index, keyed_scan(input, sources, index)?));
    let (index, (scan, table, key)) =
        by_index(None).or_else(|| searchable_indexes(scan).filter(|_| is_regional).map(Some).find_map(by_index))?;
    let operation = match modify.actions.as_slice() {
        [(None, Action::Update(assignments))] => Operation::Update(update(assignments, modify, scan, &table)?),
        [(None, Action::Delete)] => Operation::Delete,
        _ => return None,
    };
    if is_regional && (index.is_some() || !table.is_placed_by_key()) {
        return Some(Point { table, access: Access::RegionalIndex(index), key, operation, limit: None });
    }
    // Locking a key in several fragments pays off only for counters, whose updates would often have to start again.
    let is_counter = matches!(&operation, Operation::Update(update) if update.formulas.is_some());
    (table.is_placed_by_key() || is_counter).then_some(Point {
        table,
        access: Access::Key,
        key,
        operation,
        limit: None,
    })
}

/// Returns true if the hidden columns of an index must be computed for the change.
fn needs_hidden_values(modify: &Modify) -> bool {
    let computed = &modify.table.computed;
    let is_read = |column: &usize| computed.indexes.iter().any(|index| read_columns(index).contains(column));
    modify.actions.iter().any(|(_, action)| match action {
        Action::Delete | Action::Nothing => false,
        _ if computed.error.is_some() || !computed.partition_keys.is_empty() => true,
        Action::Update(assignments) => assignments.values.iter().any(|(column, _)| is_read(column)),
        Action::Insert(..) => !computed.indexes.is_empty(),
    })
}

fn update(assignments: &Assignments, modify: &Modify, scan: &Scan, table: &StoredTable) -> Option<Update> {
    let values: Vec<(usize, Expr)> =
        assignments.values.iter().map(|(index, value)| (table.visible[*index], value.clone())).collect();
    if !assignments.shared.is_empty() || values.iter().any(|(position, _)| table.key.contains(position)) {
        return None;
    }
    Some(Update {
        formulas: values.iter().map(|(at, value)| Some((*at, Formula::of(value, &scan.columns, table)?))).collect(),
        read: ReadColumns::new(&scan.columns, values.iter().map(|(_, value)| value)),
        constraints: Constraints::of(modify),
        values,
    })
}

/// Returns the rows of a short `INSERT … VALUES` without ON CONFLICT.
fn inserted_rows<'a>(input: &'a Relation, modify: &'a Modify) -> Option<&'a [Vec<Expr>]> {
    let [(None, Action::Insert(row, None))] = modify.actions.as_slice() else { return None };
    match input {
        Relation::Unit => Some(std::slice::from_ref(row)),
        Relation::Values { columns, rows } if rows.len() <= MAX_ROWS => {
            row.iter().map(Expr::as_column).eq(columns.iter().copied().map(Some)).then_some(rows.as_slice())
        }
        _ => None,
    }
}

/// Returns the scan, the table and the key of a relation whose only conditions give one value to each column of a unique
/// index, or else of the primary key.
fn keyed_scan<'a>(
    relation: &'a Relation,
    sources: &Sources,
    index: Option<IndexId>,
) -> Option<(&'a Scan, Arc<StoredTable>, Vec<Expr>)> {
    let (scan, conditions) = algebra::filtered_scan(relation).filter(|(scan, _)| scan.sample.is_none())?;
    let Ok(Source::Table(_)) = sources.source(&scan.table) else { return None };
    let table = sources.find_stored(&scan.table).filter(|table| table.names.is_none())?;
    let positions: Vec<usize> = match index {
        Some(id) => {
            let index = table.table.index(id).filter(|index| index.unique && index.hidden.is_empty())?;
            index.columns.iter().filter_map(|column| table.table.position(*column)).collect()
        }
        None => table.key.clone(),
    };
    // An index can have a column twice.
    let distinct: BTreeSet<&usize> = positions.iter().collect();
    if conditions.iter().map(|condition| condition.conjuncts().len()).sum::<usize>() != distinct.len() {
        return None;
    }
    // Equal `jsonb` values, such as 1 and 1.0, have different keys on some sites.
    let mut key = positions.iter().map(|position| &table.table.columns[*position]);
    if key.any(|column| datums::element_type(&column.ty).base() == SqlType::Jsonb || !column.has_stored_equality()) {
        return None;
    }
    let bounds = algebra::bounds(scan, &conditions, &mut Expr::is_constant);
    let value_at = |position: &usize| match &bounds.iter().find(|bound| table.visible[bound.column] == *position)?.kind
    {
        BoundKind::OneOf(values) if values.len() == 1 => Some(values[0].clone()),
        _ => None,
    };
    let key = positions.iter().map(value_at).collect::<Option<_>>()?;
    Some((scan, table.clone(), key))
}

fn all_exprs(root: &Relation, test: impl Fn(&Expr) -> bool) -> bool {
    let mut holds = true;
    root.walk_exprs(&mut |expr| holds = holds && test(expr));
    holds
}

fn is_cheap(expr: &Expr) -> bool {
    has_only_calls(expr, &is_cheap_call)
}

/// Returns true if an expression has no subquery or assignment, and only calls that are allowed.
fn has_only_calls(expr: &Expr, allows: &dyn Fn(&FunctionCall) -> bool) -> bool {
    !expr.any(&mut |part| match &part.kind {
        ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) => !allows(call),
        kind => matches!(kind, ExprKind::Subquery(_) | ExprKind::Assign(..)),
    })
}

fn is_cheap_call(call: &FunctionCall) -> bool {
    let function = call.function;
    let is_cast =
        |from| catalog::cast(from, function.result).is_some_and(|cast| cast.method == CastMethod::Function(function));
    let is_operator = |name: &&str| catalog::operators_named(name).iter().any(|operator| operator.function == function);
    call.code.is_some()
        && function.volatility != Volatility::Volatile
        && (call.comparison().is_some()
            || function.arguments.first().copied().is_none_or(is_cast)
            || CHEAP_OPERATORS.iter().any(is_operator))
}
