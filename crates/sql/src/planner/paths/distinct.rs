//! Finds the rows that DISTINCT, or GROUP BY without aggregates, can do without.
//!
//! Invariant: a row is omitted only for another row of its group that does not follow it in the sort below the
//! operator. The operator, its sort and its filters stay in the plan, so a scan may always return more rows.
//! Test: `omitted_rows_do_not_change_the_result`.

use crate::algebra::{self, Access, ColumnId, Expr, IndexRead, Order, Relation, Scan, SortKey};
use crate::planner::context::{Goal, Planner};

/// The rows of one table, of which an operator keeps only the first in each group.
pub(super) struct Groups<'g> {
    pub scan: &'g Scan,
    /// The conditions of the filters directly above the scan. There are no other filters.
    pub conditions: Vec<&'g Expr>,
    /// The values that form the groups.
    keys: Vec<Expr>,
    /// The order that decides which row is the first.
    order: Vec<SortKey>,
}

impl<'g> Groups<'g> {
    /// Returns `None` unless the operator drops duplicates, and its input only filters, computes and sorts.
    pub fn of(p: &Planner<'_>, operator: &'g Relation) -> Option<Self> {
        let reference = |column: &ColumnId| Expr::column(*column, p.column_types[column.index()].clone());
        let (mut input, keys): (&'g Relation, Vec<Expr>) = match operator {
            Relation::Distinct(input, columns) => (&**input, columns.iter().map(reference).collect()),
            Relation::Aggregate(input, aggregate) if aggregate.calls.is_empty() => {
                (&**input, aggregate.keys.iter().map(|(_, key)| key.clone()).collect())
            }
            _ => return None,
        };
        // A goal translates its order for the input of each map. Here the sort keys follow those of the groups.
        let key_count = keys.len();
        let order = keys.into_iter().map(|expr| SortKey { expr, order: Order::default() }).collect();
        let mut goal = Goal { order, ..Goal::all(1.0) };
        loop {
            input = match input {
                Relation::Project(below, _) => &**below,
                Relation::Map(below, columns) => {
                    goal = p.below_map(&goal, columns);
                    &**below
                }
                Relation::Sort(below, sort_keys) if goal.order.len() == key_count => {
                    goal.order.extend_from_slice(sort_keys);
                    &**below
                }
                _ => break,
            };
        }
        let (scan, conditions) = algebra::filtered_scan(input).filter(|_| !operator.has_effects())?;
        let order = goal.order.split_off(key_count);
        let keys = goal.order.into_iter().map(|key| key.expr).collect();
        Some(Groups { scan, conditions, keys, order })
    }

    /// Returns true if the groups are formed by a column, so that the rows with one value in it are in one group.
    pub fn are_formed_by(&self, column: usize) -> bool {
        self.keys.iter().any(|key| key.reads(|_| true))
            && self.keys.iter().all(|key| algebra::is_determined_by(self.scan, column, key))
    }

    /// Returns the access that finds the first row of each range of a read, unless the index has another order.
    pub fn access(&self, read: IndexRead) -> Option<Access> {
        let table = &*self.scan.table;
        let index = &table.indexes[read.index];
        let (fixed, free) = index.keys.split_at(read.equalities);
        let is_constant = |expr: &Expr| {
            let mut exact = fixed.iter().filter(|key| key.is_exact && !key.is_computed);
            exact.any(|key| algebra::is_determined_by(self.scan, key.column, expr))
        };
        let free = free.iter().map(|key| (key.is_ordered && !key.is_computed).then_some(key.sort_column));
        let mut stored_order = free.chain(index.tie_order.iter().copied().map(Some));
        let wanted: Vec<&SortKey> = self.order.iter().filter(|key| !is_constant(&key.expr)).collect();
        let is_backward = wanted.first().is_some_and(|key| key.order.descending);
        let mut separates_nulls = false;
        for (nth, key) in wanted.into_iter().enumerate() {
            let column = stored_order.next().flatten()?;
            let is_stored = algebra::searched_value(self.scan, &[], &key.expr, &[]) == Some(column);
            if !is_stored || key.order.descending != is_backward {
                return None;
            }
            let has_nulls = !(table.columns.get(column)?.not_null || (nth == 0 && read.has_range));
            if has_nulls && !key.order.follows(is_backward) {
                // A later key would need two ranges for each value of the keys before it.
                if nth > 0 || read.equalities == index.keys.len() {
                    return None;
                }
                separates_nulls = true;
            }
        }
        Some(Access::Distinct { read, is_backward, separates_nulls })
    }
}
