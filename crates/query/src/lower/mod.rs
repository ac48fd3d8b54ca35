//! Lowering: translates the algebra of a query into DataFusion plans, for the batch executor.
//!
//! A query is lowered for each execution, so its parameters and `now()` are constants that can prune fragments. Each
//! largest subtree that the planner has marked and that has a translation becomes a [`Part`]. The row evaluator runs
//! the operators above the parts. Lowering asks the planner for the order of each group of joins, for their build sides
//! and for the estimates that distribute the plan.
//!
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
mod joins;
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

use crate::read::Estimates;
use atoll_sql::algebra::{self, ColumnId, Executor, Relation, Subplan};
use atoll_sql::planner::PartPlanner;
use context::Context;
use datafusion_expr::LogicalPlan;

/// A subtree of a query as a plan that has not been optimized yet.
pub(crate) struct Part<'a> {
    pub(crate) relation: &'a Relation,
    pub(crate) plan: LogicalPlan,
    pub(crate) estimates: Estimates,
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

/// Lowers the subtrees of a physical plan that are marked for the batch executor. `root` is the mark of the whole plan.
/// A subtree that runs once for each row of another is not lowered by itself.
pub(crate) fn parts<'a>(
    plan: &'a algebra::Plan,
    root: Executor,
    planner: PartPlanner<'_>,
    inputs: Inputs<'_>,
) -> Vec<Part<'a>> {
    let mut cx = Context::new(plan, planner, inputs);
    let mut found = Vec::new();
    let mut pending = vec![(&plan.root, root)];
    let all_scans = algebra::scans(&plan.root).len();
    let mut common_tables = Vec::<&algebra::CommonTable>::new();
    while let Some((relation, executor)) = pending.pop().filter(|_| cx.has_budget()) {
        let is_worthwhile = executor == Executor::Batch && !source::is_streaming(relation);
        if let Some(part) = is_worthwhile.then(|| part(&mut cx, relation)).flatten() {
            found.push(Part { has_all_scans: algebra::scans(relation).len() == all_scans, ..part });
            continue;
        }
        relation.for_each_subquery(&mut |query| pending.extend((!query.correlated).then(|| marked(&query.relation))));
        match relation {
            Relation::Join(join) if join.lateral || join.lookup => pending.push(marked(&join.left)),
            Relation::Recursion(recursion) => pending.push(marked(&recursion.initial)),
            Relation::With(input, tables) => {
                common_tables.extend(tables);
                pending.push(marked(input));
            }
            Relation::CommonTableScan { id, correlated: false, .. } => {
                let tables = common_tables.extract_if(.., |table| table.id == *id);
                pending.extend(tables.map(|table| marked(&table.relation)));
            }
            _ => relation.for_each_subplan(&mut |input| pending.push(marked(input))),
        }
    }
    found
}

fn marked(subplan: &Subplan) -> (&Relation, Executor) {
    (&**subplan, subplan.estimate().executor)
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
    let estimates = std::mem::take(&mut cx.estimates);
    Some(Part { relation, plan, estimates, columns, has_all_scans: false, risks_overflow: cx.functions.risks_overflow })
}
