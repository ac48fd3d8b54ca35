//! Chooses the executor of each subtree of a plan.
//!
//! The batch executor reads columns much faster than the row executor reads rows, but it is planned for each run,
//! cannot count on stopping early, and knows only plain indexes. One pass from the leaves estimates each subtree as a
//! *part* for the batch executor, and marks it if that beats the row executor with the parts below.
//!
//! Invariant: the marks only advise. Every operator keeps the decisions that the row executor needs to run it.

use super::context::{Location, Planner};
use super::cost;
use crate::algebra::{
    Access, CommonTableId, Cost, Estimate, Executor, Expr, ExprKind, IndexKind, IndexRead, Join, JoinKind, Path,
    Relation, Scan, Subplan, SubqueryKind,
};
use crate::catalog::TypeId;
use crate::stack;
use crate::types::Datum;
use std::collections::HashMap;

/// The size of a fragment on another node up to which a part searches its indexes, instead of scanning its segments.
const MAX_LOOKUP_FRAGMENT_ROWS: f64 = 65_536.0;
/// The rows that a table on another server may have gained since it last reported its size.
const UNREPORTED_ROWS: f64 = 10_000.0;
/// The factor by which row operators above a part must be cheaper than one larger part. The batch executor suffers
/// less from a wrong estimate.
const MIXED_PLAN_RISK: f64 = 2.0;

/// The result of [`assign`].
pub(super) struct Assignment {
    /// The cost of the plan with its parts.
    pub cost: f64,
    /// What the row executor alone risks in addition to its estimated cost.
    pub risk: f64,
    pub has_parts: bool,
}

/// Returns false if no part can improve a plan for the row executor that has this cost.
pub(super) fn may_pay_off(p: &Planner<'_>, root: &Relation, row_cost: f64) -> bool {
    let is_remote = |operator: &Relation| match operator {
        Relation::Scan(scan) => p.inputs.placements.placement(&scan.table).location >= Location::Remote,
        _ => false,
    };
    row_cost > cost::BATCH_STARTUP || root.operators().into_iter().any(is_remote)
}

/// Marks the parts of a plan of which `rows` rows are read. If `is_forced`, they are as large as possible.
pub(super) fn assign(p: &Planner<'_>, root: &mut Subplan, rows: Option<f64>, is_forced: bool) -> Assignment {
    let keeps_scan_order = root.is_volatile();
    let mut chooser = Chooser { p, is_forced, keeps_scan_order, common_tables: HashMap::new() };
    let demand = Demand { rows, is_result: true, ..Demand::ONCE };
    let row_cost = demand.cost(root.estimate());
    let Assessment { saving, risk, has_parts, .. } = chooser.visit(root, demand);
    Assignment { cost: row_cost + risk - saving, risk, has_parts }
}

/// How a statement reads a relation.
#[derive(Clone, Copy)]
struct Demand {
    /// The number of runs, if no reader stops early.
    runs: f64,
    /// The share of those runs that the row executor is expected to make.
    needed_share: f64,
    /// The number of rows after which a run is likely to stop.
    rows: Option<f64>,
    /// True if the relation runs for each row of another, so that it cannot be a part by itself.
    is_repeated: bool,
    /// True if the rows go to the client, which takes batches as they are.
    is_result: bool,
}

impl Demand {
    const ONCE: Demand = Demand { runs: 1.0, needed_share: 1.0, rows: None, is_repeated: false, is_result: false };

    /// Returns the cost of all runs on the row executor.
    fn cost(self, estimate: Estimate) -> f64 {
        self.runs * self.needed_share * estimate.cost_of_first(self.rows.unwrap_or(f64::INFINITY))
    }

    /// Returns the demand on an input that is read to its end.
    fn whole(self) -> Demand {
        Demand { rows: None, is_result: false, ..self }
    }

    /// Returns the demand on a relation that runs for each of `rows` rows, of which a `share` is read.
    fn repeated(self, rows: f64, share: f64) -> Demand {
        Demand { runs: self.runs * rows, needed_share: self.needed_share * share, is_repeated: true, ..self.whole() }
    }
}

/// What is known about a subtree. The costs cover all its runs.
#[derive(Clone, Copy, Default)]
struct Assessment {
    /// The cost within a part. It is infinite if the subtree is not expected to have a translation.
    batch_cost: f64,
    /// What the parts in the subtree save.
    saving: f64,
    /// See [`Assignment::risk`].
    risk: f64,
    has_parts: bool,
    /// True if a scan searches an index on computed values, which the batch executor would compute for every row.
    needs_row_executor: bool,
    /// True if a repeated scan is better left to its lookups.
    has_cheap_lookups: bool,
}

impl Assessment {
    fn add(&mut self, input: Assessment) {
        self.batch_cost += input.batch_cost;
        self.saving += input.saving;
        self.risk += input.risk;
        self.has_parts |= input.has_parts;
        self.needs_row_executor |= input.needs_row_executor;
        self.has_cheap_lookups |= input.has_cheap_lookups;
    }
}

struct Chooser<'p, 'a> {
    p: &'p Planner<'a>,
    is_forced: bool,
    /// True if the effects of a function could reveal the order of a table's rows.
    keeps_scan_order: bool,
    /// What a part takes on by inlining each common table.
    common_tables: HashMap<CommonTableId, Assessment>,
}

impl Chooser<'_, '_> {
    fn visit(&mut self, subplan: &mut Subplan, demand: Demand) -> Assessment {
        let estimate = subplan.estimate();
        if let Relation::Scan(scan) = &**subplan {
            let (own, whole_table) = self.scan(scan, estimate, demand);
            return match whole_table {
                Some(part_cost) => mark(subplan, own, demand, part_cost),
                None => own,
            };
        }
        let own = stack::grow(|| self.operator(subplan, demand));
        let conversion = if demand.is_result { 0.0 } else { estimate.rows * cost::CONVERTED_ROW };
        let part_cost = cost::BATCH_STARTUP + own.batch_cost + conversion;
        let mixed_cost = (demand.cost(estimate) + own.risk - own.saving).max(0.0);
        let margin = if own.has_parts { MIXED_PLAN_RISK } else { 1.0 };
        // A part does not deliver the order that an operator above it counts on.
        let is_cheaper = part_cost < mixed_cost * margin && estimate.sorted_keys == 0;
        if (is_cheaper || self.is_forced) && !own.needs_row_executor && !demand.is_repeated {
            return mark(subplan, own, demand, if part_cost.is_finite() { part_cost } else { mixed_cost });
        }
        if own.has_parts {
            set_cost(subplan, mixed_cost);
        }
        own
    }

    /// Assesses a scan. Also returns the cost of reading the whole table in batches, if that is its best way.
    fn scan(&self, scan: &Scan, estimate: Estimate, demand: Demand) -> (Assessment, Option<f64>) {
        let placement = self.p.inputs.placements.placement(&scan.table);
        if placement.location == Location::Generated {
            return (Assessment { batch_cost: f64::INFINITY, ..Assessment::default() }, None);
        }
        let switches = self.p.inputs.switches;
        let path = scan.paths.first().filter(|path| path.is_bounded());
        let search = path.map(|path| Search::of(scan, path));
        let all_rows = self.p.estimator.table_rows(scan);
        // The estimate of a whole scan excludes the pruned fragments.
        let table_rows = if search.is_none() && !demand.is_repeated { estimate.rows } else { all_rows };
        let requests = match placement.location {
            Location::Local => 0.0,
            Location::Remote => {
                cost::ROUND_TRIP + cost::SHARED_REQUEST * placement.fragments as f64 + cost::REMOTE_SCAN
            }
            _ => cost::ROUND_TRIP + cost::SHARED_REQUEST * placement.fragments as f64,
        };
        let row = cost::batch_row(all_rows, scan.read.len());
        // A sharded table that a part joins with outer rows is sent to the join.
        let is_gathered = demand.is_repeated && placement.location == Location::Remote && placement.fragments > 1;
        let row = if is_gathered { row + cost::BATCH_TRANSFERRED_ROW } else { row };
        let column_scan = table_rows * row + cost::penalty(switches.seqscan).total;
        let has_remote_lookups = placement.location == Location::Remote
            && !demand.is_repeated
            && all_rows <= MAX_LOOKUP_FRAGMENT_ROWS * placement.fragments as f64
            && !placement.is_wide_search(estimate.rows, all_rows);
        let reading = match search {
            // A join without an equality compares all pairs of rows.
            Some(Search { has_equality: false, is_computed, .. }) if demand.is_repeated => {
                let pair = if is_computed { cost::BATCH_PREDICATE } else { cost::BATCH_RANGE_TEST };
                column_scan + demand.runs * table_rows * pair
            }
            // A part searches an index on other nodes as well, but with a request for each range.
            Some(Search { is_plain: true, has_equality: true, is_primary: false, .. }) if has_remote_lookups => {
                estimate.cost.total + estimate.rows * cost::CONVERTED_ROW + cost::penalty(switches.indexscan).total
            }
            Some(search @ Search { is_plain: true, .. }) => {
                let fragments = if search.finds_fragment { 1.0 } else { placement.fragments as f64 };
                let lookups = match placement.location {
                    _ if search.is_primary && !search.has_equality => estimate.rows * row,
                    Location::Local => estimate.cost.total + estimate.rows * cost::CONVERTED_ROW,
                    _ => cost::SEEK * fragments + estimate.rows * cost::FETCHED_ROW,
                };
                // Each further fragment tests its segments against all keys of the join.
                let further = if demand.is_repeated { (fragments - 1.0) * cost::keyed_scan(all_rows) } else { 0.0 };
                (column_scan + further).min(demand.runs * lookups + cost::penalty(switches.indexscan).total)
            }
            _ => column_scan,
        };
        let reads_all = search.is_none() && demand.rows.is_none();
        let is_uncertain = reads_all && placement.location >= Location::Remote;
        let risk = if is_uncertain { UNREPORTED_ROWS * (cost::SCANNED_ROW + cost::TRANSFERRED_ROW) } else { 0.0 };
        let each_row = if demand.is_repeated { cost::BATCH_SORTED_ROW } else { cost::CONVERTED_ROW };
        let whole_table = cost::BATCH_STARTUP + requests + column_scan + table_rows * each_row;
        let is_better = if demand.is_repeated {
            whole_table < demand.cost(estimate)
        } else {
            let may_reorder = estimate.sorted_keys == 0 && !scan.identifies_rows && !self.keeps_scan_order;
            reads_all && may_reorder && whole_table + table_rows * placement.transfer_cost() < demand.cost(estimate)
        };
        let own = Assessment {
            batch_cost: cost::BATCH_OPERATOR + requests + reading,
            risk,
            needs_row_executor: !demand.is_repeated && search.is_some_and(|search| search.is_computed),
            has_cheap_lookups: demand.is_repeated && !is_better,
            ..Assessment::default()
        };
        (own, is_better.then_some(whole_table))
    }

    /// Assesses the inputs and the subqueries of an operator, and adds its own work.
    fn operator(&mut self, subplan: &mut Subplan, demand: Demand) -> Assessment {
        let estimate = subplan.estimate();
        let share = demand.rows.map_or(1.0, |rows| (rows / estimate.rows.max(1.0)).min(1.0));
        let mut inputs = Vec::new();
        subplan.for_each_subplan(&mut |input| inputs.push(input.estimate()));
        let demands = self.input_demands(subplan, &inputs, demand, share);
        let mut own = Assessment::default();
        let mut input_rows = 0.0;
        let mut common_tables = common_table_ids(subplan).into_iter();
        let mut position = 0;
        subplan.for_each_subplan_mut(&mut |input| {
            let demand = demands[position];
            let row_cost = demand.cost(inputs[position]);
            let assessment = self.visit(input, demand);
            if let Some(id) = common_tables.next() {
                let batch_cost = (assessment.batch_cost - (row_cost - assessment.saving)).max(0.0);
                let needs_row_executor = assessment.needs_row_executor;
                self.common_tables.insert(id, Assessment { batch_cost, needs_row_executor, ..Assessment::default() });
            }
            own.add(assessment);
            input_rows += demand.runs * inputs[position].rows;
            position += 1;
        });
        let for_each_row = demand.repeated(inputs.first().map_or(1.0, |input| input.rows), share);
        subplan.for_each_expr_mut(&mut |expr| own.add(self.expression(expr, input_rows, for_each_row)));
        let operator: &Relation = subplan;
        match operator {
            // The row executor computes these also within a part.
            Relation::Unit | Relation::Values { .. } | Relation::Functions { .. } | Relation::Recursion(_) => {
                own.batch_cost = demand.runs * (estimate.cost.total + estimate.rows * cost::CONVERTED_ROW);
                own.needs_row_executor = false;
            }
            Relation::CommonTableScan { id, .. } => own.add(self.common_tables.get(id).copied().unwrap_or_default()),
            // A correlated LIMIT becomes a window over whole tables.
            Relation::Limit(..) if demand.is_repeated && own.has_cheap_lookups => own.batch_cost = f64::INFINITY,
            _ => own.batch_cost += self.work(operator, &inputs, input_rows),
        }
        own
    }

    /// Returns the demand on each input of an operator, of whose rows a `share` is read.
    fn input_demands(&self, operator: &Relation, inputs: &[Estimate], demand: Demand, share: f64) -> Vec<Demand> {
        let streamed = |input: &Estimate| Demand { rows: demand.rows.map(|_| input.rows * share), ..demand.whole() };
        let mut demands = vec![demand.whole(); inputs.len()];
        match (operator, inputs) {
            (Relation::Filter(..) | Relation::Map(..) | Relation::Project(..) | Relation::Lock(..), [input]) => {
                demands[0] = streamed(input);
            }
            (Relation::Sort(..), [input]) if input.sorted_keys > 0 => demands[0] = streamed(input),
            (Relation::Limit(_, limit), [input]) if limit.count.is_some() => {
                let (offset, count) = self.p.estimator.limit(limit);
                demands[0].rows = Some(offset + count.unwrap_or(input.rows));
            }
            (Relation::Join(join), [left, _]) => {
                if matches!(join.kind, JoinKind::Inner | JoinKind::Left) {
                    demands[0] = streamed(left);
                }
                if join.lateral || join.lookup {
                    demands[1] = demand.repeated(left.rows, share);
                }
            }
            (Relation::Recursion(_), [initial, _]) => demands[1] = demand.repeated(initial.rows, 1.0),
            _ => {}
        }
        demands
    }

    /// Assesses an expression that is evaluated for `rows` rows, and its subqueries.
    fn expression(&mut self, expr: &mut Expr, rows: f64, for_each_row: Demand) -> Assessment {
        let mut own = Assessment::default();
        expr.walk_mut(&mut |part| match &mut part.kind {
            ExprKind::Constant(_) | ExprKind::Column(_) | ExprKind::Parameter(_) | ExprKind::Operand => {}
            ExprKind::Subquery(subquery) => {
                let demand = if subquery.correlated { for_each_row } else { Demand::ONCE };
                let wanted = (subquery.kind == SubqueryKind::Exists).then_some(1.0);
                own.add(self.visit(&mut subquery.relation, Demand { rows: wanted, ..demand }));
                own.batch_cost += cost::BATCH_JOIN + rows * cost::BATCH_HASHED_ROW;
            }
            ExprKind::Call(call) if call.routine.is_some() => own.batch_cost = f64::INFINITY,
            ExprKind::Any(call) | ExprKind::All(call) => {
                let length = match self.p.estimator.value(&call.arguments[1]) {
                    Some(Datum::Array(array)) => array.elements().len() as f64,
                    _ => 0.0,
                };
                own.batch_cost += length * cost::BATCH_LIST_VALUE + rows * cost::BATCH_HASHED_ROW;
            }
            _ => own.batch_cost += rows * cost::BATCH_OPERATION,
        });
        own
    }

    /// Returns the cost of planning and running an operator in batches, without its expressions.
    fn work(&self, operator: &Relation, inputs: &[Estimate], input_rows: f64) -> f64 {
        let switches = self.p.inputs.switches;
        match operator {
            Relation::Lock(..) | Relation::Modify(..) => f64::INFINITY,
            Relation::Join(join) if compares_all_pairs(join) => {
                let pairs: f64 = inputs.iter().map(|input| input.rows).product();
                cost::BATCH_JOIN + pairs * pair_cost(&join.condition) + cost::penalty(switches.nestloop).total
            }
            Relation::Join(_) => {
                cost::BATCH_JOIN + input_rows * cost::BATCH_HASHED_ROW + cost::penalty(switches.hashjoin).total
            }
            Relation::Sort(..) | Relation::Window(..) => {
                cost::BATCH_OPERATOR + input_rows * cost::BATCH_SORTED_ROW + cost::penalty(switches.sort).total
            }
            Relation::Aggregate(_, aggregate) if aggregate.keys.is_empty() => {
                cost::BATCH_OPERATOR + input_rows * cost::BATCH_OPERATION
            }
            Relation::Aggregate(..) | Relation::Distinct(..) | Relation::SetOperation(_) => {
                cost::BATCH_OPERATOR + input_rows * cost::BATCH_HASHED_ROW
            }
            Relation::Project(..) | Relation::With(..) => 0.0,
            _ => cost::BATCH_OPERATOR,
        }
    }
}

/// How a bounded path searches its indexes.
#[derive(Clone, Copy)]
struct Search {
    has_equality: bool,
    /// True if it reads only the primary key.
    is_primary: bool,
    /// True if it reads one index that the batch executor has too.
    is_plain: bool,
    /// True if it searches terms, vectors, expressions or the keys of a collation.
    is_computed: bool,
    /// True if its equalities determine the fragment of a row.
    finds_fragment: bool,
}

impl Search {
    fn of(scan: &Scan, path: &Path) -> Search {
        let index = |read: &IndexRead| &scan.table.indexes[read.index];
        let is_computed = |read: &IndexRead| {
            let (points, rest) = index(read).keys.split_at(read.equalities);
            let range = rest.first().filter(|_| read.has_range);
            !index(read).kind.is_btree()
                || points.iter().chain(range).any(|key| key.is_computed)
                || range.is_some_and(|key| key.sort_column != key.column)
        };
        let fragment_key = &scan.table.fragment_key.columns;
        let fixes_fragment_key = |read: &IndexRead| {
            let points = &index(read).keys[..read.equalities];
            fragment_key.iter().all(|column| points.iter().any(|key| key.column == *column))
        };
        let reads = path.reads();
        let is_computed = reads.iter().any(is_computed);
        Search {
            has_equality: reads.iter().all(|read| read.equalities > 0 && index(read).kind.is_btree()),
            is_primary: reads.iter().all(|read| index(read).kind == IndexKind::Rows),
            is_plain: !is_computed && matches!(&path.access, Access::Index(read) if index(read).member.is_none()),
            is_computed,
            finds_fragment: !fragment_key.is_empty() && reads.iter().all(fixes_fragment_key),
        }
    }
}

/// Makes a subtree a part. A repeated scan is only marked, for the join that a part would make of its subquery.
fn mark(subplan: &mut Subplan, own: Assessment, demand: Demand, part_cost: f64) -> Assessment {
    subplan.estimate_mut().executor = Executor::Batch;
    if demand.is_repeated {
        return own;
    }
    let saving = demand.cost(subplan.estimate()) + own.risk - part_cost;
    set_cost(subplan, part_cost);
    Assessment { saving, has_parts: true, ..own }
}

fn set_cost(subplan: &mut Subplan, total: f64) {
    let startup = (subplan.estimate().cost.startup + cost::BATCH_STARTUP).min(total);
    subplan.estimate_mut().cost = Cost { startup, total };
}

/// Returns the common tables that an operator defines, which are its first inputs.
fn common_table_ids(operator: &Relation) -> Vec<CommonTableId> {
    match operator {
        Relation::With(_, tables) => tables.iter().map(|table| table.id).collect(),
        _ => Vec::new(),
    }
}

/// Returns the cost of testing a join's condition on one pair of rows in batches.
fn pair_cost(condition: &Expr) -> f64 {
    let is_slow = condition.any(&mut |part| match &part.kind {
        ExprKind::Call(call) => {
            part.ty.id == TypeId::BOOL && !call.function.implementation.starts_with(['<', '=', '>'])
        }
        _ => false,
    });
    if is_slow { cost::BATCH_PREDICATE } else { cost::BATCH_OPERATION }
}

/// Returns true for a join that reads each input once and has no equality. Those of the others are at their scans.
fn compares_all_pairs(join: &Join) -> bool {
    !join.lateral && !join.lookup && join.condition.conjuncts().iter().all(|own| own.as_equality().is_none())
}
