//! Finds the indexes, the index conditions and the fragments of a scan of the row executor.
//!
//! Invariant: the scan's paths are bound to its conditions by the code that a run uses.

use crate::row::bound::plan::RowPlan;
use crate::row::scan;
use crate::row::state::environment::StatementEnvironment;
use crate::row::tables::stored_table::StoredTable;
use crate::schema::Source;
use atoll_model::Table;
use atoll_sql::algebra::{self, Access, BoundPath, ColumnId, Expr, Path, Scan};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The statement that is described.
#[derive(Clone, Copy)]
pub(super) struct Statement<'a> {
    pub plan: &'a RowPlan,
    /// The physical plan.
    pub algebra: &'a algebra::Plan,
    pub parameters: &'a [Datum],
    pub environment: &'a StatementEnvironment,
    /// True if columns are written with the aliases of their tables.
    pub qualifies: bool,
}

/// What the operators above a scan let it search for.
#[derive(Default)]
pub(super) struct Narrowing<'a> {
    /// The conjuncts of the filters and of the join directly above.
    pub conditions: Vec<&'a Expr>,
    /// The column and the value that a join looks up through a view or a subquery.
    pub key: Option<(ColumnId, &'a Expr)>,
}

impl<'a> Narrowing<'a> {
    /// Returns what passes through an operator that computes these columns.
    pub fn below_map(&self, columns: &[(ColumnId, Expr)]) -> Narrowing<'a> {
        let source = |key: ColumnId, (column, expr): &(ColumnId, Expr)| {
            expr.as_column().filter(|_| *column == key).unwrap_or(key)
        };
        let key = self.key.map(|(key, value)| (columns.iter().rev().fold(key, source), value));
        Narrowing { conditions: Vec::new(), key }
    }
}

/// How a scan finds its rows.
pub(super) struct ScanAccess<'a> {
    /// `None` for a scan of all rows.
    pub path: Option<&'a Path>,
    /// True if it reads the entries of an index without their rows.
    pub is_index_only: bool,
    /// The conditions by which it searches its indexes.
    pub index_conditions: Vec<&'a Expr>,
    /// The conditions by which each run searches a temporary index of those rows.
    pub hash_conditions: Vec<&'a Expr>,
    /// See [`Narrowing::key`].
    pub key: Option<(ColumnId, &'a Expr)>,
}

impl<'a> ScanAccess<'a> {
    pub fn new(scan: &'a Scan, narrowing: &Narrowing<'a>, parameters: &[Datum]) -> Self {
        let is_outer = |column: ColumnId| column != scan.row_id && !scan.columns.contains(&column);
        let is_hashed = scan.hashed_rows.is_some();
        let (mut hash_conditions, mut index_conditions): (Vec<&'a Expr>, Vec<&'a Expr>) =
            narrowing.conditions.iter().copied().partition(|condition| is_hashed && condition.reads(is_outer));
        hash_conditions.retain(|condition| condition.as_equality().is_some());
        let bound = BoundPath::new(scan, &index_conditions, parameters);
        let is_by_distance = is_by_distance(scan);
        let follows_bounds = !is_by_distance || bound.position == Some(0);
        index_conditions.retain(|condition| follows_bounds && bound.searches_by(condition));
        let key = narrowing.key.filter(|(column, _)| scan.columns.contains(column));
        let path = if key.is_some() || is_by_distance { scan.paths.first() } else { bound.path() };
        let path = path.filter(|path| !path.indexes(&scan.table).is_empty());
        let is_index_only = key.is_none() && !is_by_distance && bound.is_index_only();
        ScanAccess { path, is_index_only, index_conditions, hash_conditions, key: key.filter(|_| path.is_some()) }
    }

    /// Returns the name of the complete global index whose values the scan searches for.
    pub fn global_index(&self, plan: &RowPlan, scan: &Scan, table: &Arc<Table>) -> Option<String> {
        let Access::Index(read) = self.path?.access else { return None };
        let (entries, keys) = plan.global_keys(table, &scan.table.indexes[read.index])?;
        (read.equalities >= keys).then(|| entries.name().to_owned())
    }
}

/// Returns true if a scan is planned to deliver its rows in the order of a distance.
pub(super) fn is_by_distance(scan: &Scan) -> bool {
    scan.paths.first().is_some_and(|path| path.order.is_by_distance)
}

/// The fragments of a stored table that remain after the conditions with constant values.
pub(super) struct Reduction<'a> {
    pub table: &'a Arc<StoredTable>,
    pub conditions: Vec<&'a Expr>,
    /// The positions of the fragments.
    pub kept: Vec<usize>,
}

impl<'a> Reduction<'a> {
    /// Returns `None` unless the table is stored on sites.
    pub fn new(statement: Statement<'a>, scan: &'a Scan, conditions: &[&'a Expr]) -> Option<Self> {
        let Statement { plan, parameters, environment, .. } = statement;
        let (Source::Table(_) | Source::Fragment(..)) = plan.source(&scan.table).ok()? else { return None };
        let table = plan.find_table(&scan.table)?;
        let mut restrictions = Vec::new();
        for bound in scan.implied.iter().map(algebra::ImpliedBound::bound) {
            let restriction = eval::constant_restriction(&bound.kind, parameters, environment);
            restrictions.extend(restriction.map(|restriction| (bound.column, restriction)));
        }
        let mut reducing = Vec::<&'a Expr>::new();
        for bound in algebra::index_bounds(scan, conditions, parameters) {
            let restriction = eval::constant_restriction(&bound.kind, parameters, environment);
            if restriction.is_some() || scan.implied.iter().any(|implied| implied.column == bound.column) {
                restrictions.extend(restriction.map(|restriction| (bound.column, restriction)));
                reducing.extend(conditions.iter().copied().filter(|condition| bound.stems_from(condition)));
            }
        }
        let mut conditions = conditions.to_vec();
        conditions.retain(|condition| reducing.iter().any(|own| std::ptr::eq(*own, *condition)));
        Some(Reduction { table, conditions, kept: table.reduce(&scan::domains(table, &restrictions)) })
    }
}
