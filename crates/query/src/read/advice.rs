//! The index that would help a query: one over the columns by which it picks rows of a large table that it has to read as a whole.
//!
//! Invariant: what a query looks for is kept apart from what helps, which is asked of the catalog of the day.

use super::predicate::column_of;
use super::table_of;
use crate::pg::functions::definitions::quote_ident;
use atoll_model::{Catalog, ColumnId, RelationId, SYSTEM_SCHEMA};
use atoll_ports::cluster::Cluster;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};

/// Rows from which a table is worth an index.
const LARGE: u64 = 1000;

/// An index pays for a query that gives one in so many of the table's rows.
const SHARE: u64 = 16;

/// Columns of a table that a query compares with constants.
#[derive(Clone, Debug)]
pub struct Search {
    table: RelationId,
    columns: Vec<ColumnId>,
}

impl Search {
    /// Those of an optimized plan.
    pub(crate) fn all(plan: &LogicalPlan) -> Vec<Search> {
        let mut all = vec![];
        // The walk fails only if this function does.
        let _ = plan.apply_with_subqueries(|node| {
            if let LogicalPlan::TableScan(scan) = node
                && let Some(table) = table_of(scan).map(|table| &table.table)
            {
                let compared = scan.filters.iter().filter_map(|filter| match filter {
                    Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }) if !right.any_column_refs() => {
                        column_of(table, left)
                    }
                    Expr::InList(list) if !list.negated => column_of(table, &list.expr),
                    _ => None,
                });
                let mut columns: Vec<ColumnId> = compared.map(|at| table.columns[at].id).collect();
                columns.sort_unstable();
                columns.dedup();
                all.extend((!columns.is_empty()).then_some(Search { table: table.id, columns }));
            }
            Ok(TreeNodeRecursion::Continue)
        });
        all
    }

    /// The statement that makes an index for a query which gives so many rows, if there is none.
    pub(crate) fn advice(&self, rows: u64, catalog: &Catalog, cluster: &dyn Cluster) -> Option<String> {
        let table = catalog.tables.get(&self.table).filter(|table| !table.name.starts_with(SYSTEM_SCHEMA))?;
        let mut orders = table.indexes.iter().map(|index| &index.columns).chain([&table.key]);
        let has_one = orders.any(|order| order.first().is_some_and(|first| self.columns.contains(first)));
        let all: u64 = table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id).rows).sum();
        // A list has told the fragments apart by it already.
        let tells = |id: &&ColumnId| table.fragmentation != atoll_model::Fragmentation::List(**id);
        let positions = self.columns.iter().filter(tells).filter_map(|id| table.position(*id));
        let columns: Vec<_> = positions.map(|at| quote_ident(&table.columns[at].name)).collect();
        let helps = !has_one && !columns.is_empty() && all >= LARGE && rows <= all / SHARE;
        helps.then(|| format!("CREATE INDEX ON {} ({})", quote_ident(&table.name), columns.join(", ")))
    }
}
