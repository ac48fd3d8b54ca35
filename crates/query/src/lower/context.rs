//! The state that lowering keeps for one query: its constants, generated names and the remaining work.
//!
//! Invariant: the work for a query is bounded, however often its common tables are inlined or its subtrees are tried.

use super::function::{Functions, SharedEnvironment};
use crate::read::Estimates;
use crate::schema::Definitions;
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, ColumnId, CommonTable, CommonTableId, Relation};
use atoll_sql::eval::{Constants, SessionCall};
use atoll_sql::planner::PartPlanner;
use atoll_sql::types::{Datum, Type};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Maximum number of operators that are visited for one query.
const MAX_OPERATORS: usize = 20_000;
/// Maximum number of operators in one part. DataFusion's planning time grows faster than the plan.
const MAX_PART_OPERATORS: usize = 1_000;
/// Maximum number of subquery values in one part. Each adds a join that carries the columns of all earlier ones.
const MAX_PART_SUBQUERIES: usize = 64;
/// Maximum nesting of the operators in one part. DataFusion's operators call each other recursively.
const MAX_DEPTH: usize = 96;

/// The columns of the common tables that the evaluator has computed before lowering.
pub(crate) type ComputedTables = HashMap<CommonTableId, Vec<Vec<Datum>>>;

/// What one execution of a query is lowered with.
pub(crate) struct Inputs<'a> {
    pub(crate) definitions: &'a Definitions,
    pub(crate) parameters: Arc<[Datum]>,
    pub(crate) environment: SharedEnvironment,
    pub(crate) session: &'a SessionCall<'a>,
    pub(crate) cluster: &'a dyn Cluster,
    /// True if work can be pushed down to the site of one of the query's tables.
    pub(crate) reads_remote_site: bool,
    pub(crate) computed_tables: ComputedTables,
}

pub(super) struct Context<'a> {
    pub inputs: Inputs<'a>,
    pub planner: PartPlanner<'a>,
    /// The planner's estimates for the current part.
    pub estimates: Estimates,
    pub functions: Functions,
    pub column_types: &'a [Type],
    /// The addresses of the joins whose rows may come in any order.
    pub unordered_joins: HashSet<usize>,
    common_tables: HashMap<CommonTableId, &'a CommonTable>,
    /// The number of references to each common table.
    references: HashMap<CommonTableId, usize>,
    table_names: HashSet<String>,
    generated_names: usize,
    next_column: u32,
    operators: usize,
    part_operators: usize,
    part_subqueries: usize,
    depth: usize,
}

impl<'a> Context<'a> {
    pub fn new(plan: &'a algebra::Plan, planner: PartPlanner<'a>, inputs: Inputs<'a>) -> Self {
        let mut common_tables = HashMap::new();
        let mut references = HashMap::new();
        let mut has_aggregate = false;
        for operator in plan.root.operators() {
            match operator {
                Relation::With(_, tables) => common_tables.extend(tables.iter().map(|table| (table.id, table))),
                Relation::CommonTableScan { id, .. } => *references.entry(*id).or_default() += 1,
                Relation::Aggregate(..) => has_aggregate = true,
                _ => {}
            }
        }
        Context {
            functions: Functions::new(inputs.environment.clone(), has_aggregate),
            inputs,
            planner,
            estimates: Estimates::default(),
            column_types: &plan.column_types,
            unordered_joins: HashSet::new(),
            common_tables,
            references,
            table_names: HashSet::new(),
            generated_names: 0,
            next_column: plan.column_types.len() as u32,
            operators: 0,
            part_operators: 0,
            part_subqueries: 0,
            depth: 0,
        }
    }

    pub fn begin_part(&mut self) {
        self.estimates = Estimates::default();
        self.table_names.clear();
        self.unordered_joins.clear();
        (self.generated_names, self.part_operators, self.part_subqueries) = (0, 0, 0);
    }

    /// Counts a subquery value. Returns false if the part has too many.
    pub fn admit_subquery(&mut self) -> bool {
        self.part_subqueries += 1;
        self.part_subqueries <= MAX_PART_SUBQUERIES
    }

    pub fn has_budget(&self) -> bool {
        self.operators < MAX_OPERATORS && self.inputs.environment.check_interrupt().is_ok()
    }

    /// Lowers one operator with `work`, unless that exceeds a limit.
    pub fn nested<T>(&mut self, work: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        self.below(1, work)
    }

    /// Like [`Context::nested`], for a chain of several operators.
    pub fn below<T>(&mut self, operators: usize, work: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        self.operators += operators;
        self.part_operators += operators;
        self.depth += operators;
        let fits = self.depth <= MAX_DEPTH && self.part_operators <= MAX_PART_OPERATORS && self.has_budget();
        let result = fits.then(|| work(self)).flatten();
        self.depth -= operators;
        result
    }

    /// Returns a common table and the number of references to it.
    pub fn common_table(&self, id: CommonTableId) -> Option<(&'a CommonTable, usize)> {
        Some((self.common_tables.get(&id)?, *self.references.get(&id)?))
    }

    /// Returns a copy of an expression in which the constant parts are values.
    pub fn fold(&self, expr: &algebra::Expr) -> algebra::Expr {
        let Inputs { parameters, environment, session, .. } = &self.inputs;
        let mut expr = expr.clone();
        Constants { parameters, environment: &**environment, session }.fold(&mut expr);
        expr
    }

    /// Returns the value of a constant integer expression, unless it is NULL or negative.
    pub fn count(&self, expr: &algebra::Expr) -> Option<i64> {
        self.fold(expr).as_constant()?.try_get().filter(|count| *count >= 0)
    }

    /// Returns the ID of a column that the algebra does not have.
    pub fn new_column(&mut self) -> ColumnId {
        self.next_column += 1;
        ColumnId(self.next_column - 1)
    }

    /// Returns a name for a computed column.
    pub fn new_name(&mut self) -> String {
        self.generated_names += 1;
        format!("#{}", self.generated_names)
    }

    /// Returns a name that no other table of the part has.
    pub fn table_name(&mut self, preferred: &str) -> String {
        let mut name = preferred.to_owned();
        let mut number = 0;
        while !self.table_names.insert(name.clone()) {
            number += 1;
            name = format!("{preferred}_{number}");
        }
        name
    }
}
