//! Lowering: translates the algebra of a query into DataFusion plans, for the batch executor.
//!
//! A query is lowered for each execution, so its parameters and `now()` are constants that can prune fragments. Each
//! largest subtree that has a translation becomes a [`Part`]. The row evaluator runs the operators above the parts.
//! Throughout this module, `None` means that something has no translation.
//!
//! Invariant: a part returns the rows that the row evaluator would return, or fails. It uses an operation of
//! DataFusion only where that has PostgreSQL's meaning, and calls the evaluator for every other expression.

mod aggregate;
mod arithmetic;
mod batch;
mod codec;
mod collected;
mod comparison;
mod context;
mod decimal;
mod expr;
mod function;
mod index_use;
mod jsonb;
mod jsonb_split;
mod node;
mod operators;
mod primitive;
mod relation;
mod row_aggregate;
mod set_function;
mod shortcut;
mod source;
mod subquery;
mod unify;
mod value;
mod window;
pub(crate) mod wire;

use codec::Codec;
pub(crate) use context::{ComputedTables, Inputs};
pub(crate) use row_aggregate::ignores_order;
pub use wire::LoweredFunctions;

use atoll_sql::algebra::{self, ColumnId, Relation};
use atoll_sql::eval::ScanPreview;
use context::Context;
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan};
use index_use::uses_index;

/// A subtree of a query as a plan that has not been optimized yet.
pub(crate) struct Part<'a> {
    pub(crate) relation: &'a Relation,
    pub(crate) plan: LogicalPlan,
    pub(crate) columns: Vec<PartColumn>,
    /// True if the query reads no table outside this part.
    pub(crate) has_all_scans: bool,
    /// True if a `numeric` may have the decimal form although rare values do not fit it.
    pub(crate) risks_overflow: bool,
}

/// A column of the algebra in the result of a [`Part`].
pub(crate) struct PartColumn {
    pub(crate) id: ColumnId,
    pub(crate) codec: Codec,
    /// The positions of the arrays that the codec reads.
    pub(crate) arrays: Vec<usize>,
}

/// Lowers as much of a query as possible. A subtree that runs once for each row of another is not lowered. A scan
/// is a part by itself only if it is one of `large_scans`.
pub(crate) fn parts<'a>(plan: &'a algebra::Plan, large_scans: &[&algebra::Scan], inputs: Inputs<'_>) -> Vec<Part<'a>> {
    let mut cx = Context::new(plan, inputs);
    let mut found = Vec::new();
    let mut pending = vec![&plan.root];
    let all_scans = algebra::scans(&plan.root).len();
    let mut common_tables = Vec::new();
    while let Some(relation) = pending.pop().filter(|_| cx.has_budget()) {
        let is_worthwhile = match relation {
            Relation::Scan(scan) => large_scans.iter().any(|large| std::ptr::eq(*large, &**scan)),
            _ => !source::is_streaming(relation),
        };
        if let Some(part) = is_worthwhile.then(|| part(&mut cx, relation)).flatten() {
            found.push(Part { has_all_scans: algebra::scans(relation).len() == all_scans, ..part });
            continue;
        }
        relation.for_each_subquery(&mut |query| pending.extend((!query.correlated).then_some(&*query.relation)));
        match relation {
            Relation::Filter(..) if uses_index(relation) => {}
            Relation::Join(join) if join.lateral || join.lookup => pending.push(&join.left),
            Relation::Recursion(recursion) => pending.push(&recursion.initial),
            Relation::With(input, tables) => {
                common_tables.extend(tables);
                pending.push(input);
            }
            Relation::CommonTableScan { id, correlated: false, .. } => {
                pending.extend(common_tables.extract_if(.., |table| table.id == *id).map(|table| &table.relation));
            }
            _ => relation.for_each_input(&mut |input| pending.push(input)),
        }
    }
    found
}

/// A scan and its conditions, from which their rows can be estimated.
pub(crate) struct FilteredScan {
    pub(crate) scan: TableScan,
    /// One entry for each condition. A condition has no translation if it reads another table or a subquery.
    pub(crate) conditions: Vec<Option<Expr>>,
}

/// Lowers scans that the row evaluator runs, each by itself.
pub(crate) fn filtered_scans(
    plan: &algebra::Plan,
    inputs: Inputs<'_>,
    previews: &[ScanPreview<'_>],
) -> Vec<Option<FilteredScan>> {
    let mut cx = Context::new(plan, inputs);
    previews.iter().map(|preview| filtered_scan(&mut cx, preview)).collect()
}

fn filtered_scan(cx: &mut Context<'_>, preview: &ScanPreview<'_>) -> Option<FilteredScan> {
    if preview.scan.table.has_row_version() {
        return None;
    }
    cx.begin_part();
    let node = source::scan(cx, preview.scan)?;
    let mut conditions = Vec::new();
    for condition in &preview.conditions {
        conditions.push(node.scope(cx).condition(&cx.fold(condition)));
    }
    // A projection above the scan computes the IDs of its rows.
    let leaf: &LogicalPlan = &node.plan;
    let LogicalPlan::TableScan(scan) = leaf.inputs().pop().unwrap_or(leaf) else { return None };
    Some(FilteredScan { scan: scan.clone(), conditions })
}

fn part<'a>(cx: &mut Context<'_>, relation: &'a Relation) -> Option<Part<'a>> {
    cx.begin_part();
    let node = relation::closed(cx, relation)?.sorted();
    let mut exprs = Vec::new();
    let mut columns = Vec::new();
    for id in relation.columns() {
        // A scan omits the columns that nothing reads.
        let Some(value) = node.columns.get(&id) else { continue };
        let arrays = value.exprs().map(|expr| value::position_or_push(&mut exprs, expr.clone())).collect();
        columns.push(PartColumn { id, codec: value.codec.clone(), arrays });
    }
    let plan = node::project(node.plan, exprs)?;
    crate::read::check_complexity(&plan).ok()?;
    Some(Part { relation, plan, columns, has_all_scans: false, risks_overflow: cx.functions.risks_overflow })
}
