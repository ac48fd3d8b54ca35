//! Translates the operators of the row evaluator into plan nodes, and estimates their rows.
//!
//! A filter, a projection or a sort that an index makes unnecessary belongs to the node below it.
//!
//! Invariant: each condition is shown once, and reduces the estimated rows once.

use super::scans::ScanPlan;
use super::selectivity::DistinctValues;
use crate::explain::{
    Actual, Input, Kind, Node, Printer, Property, Role, TableFragments, Tree, VARIABLE_WIDTH, abbreviated, column_name,
    sort_key, without_alias,
};
use crate::node_address::address;
use crate::row::environment::StatementEnvironment;
use crate::row::observer::PartSummary;
use crate::row::plan::RowPlan;
use atoll_sql::algebra::{
    Action, Aggregate, ColumnId, CommonTable, CommonTableId, Expr, ExprKind, FunctionCall, Join, JoinKind, Limit,
    Modify, Recursion, Relation, Scan, SetOperation, SetOperator, SortKey, Subquery, SubqueryKind, TableFunction,
};
use atoll_sql::types::Datum;
use atoll_sql::{eval, stack};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

/// The assumed rows of a set-returning function, and the assumed iterations of a recursion.
const ASSUMED_FUNCTION_ROWS: f64 = 100.0;
const ASSUMED_ITERATIONS: f64 = 10.0;

/// The statement that is described.
#[derive(Clone, Copy)]
pub(super) struct Statement<'a> {
    pub plan: &'a RowPlan,
    pub parameters: &'a [Datum],
    pub environment: &'a StatementEnvironment,
    pub scans: &'a HashMap<usize, ScanPlan<'a>>,
    /// True if columns are written with the aliases of their tables.
    pub qualifies: bool,
}

/// A relation that the batch executor computes.
pub(super) struct DescribedPart {
    node: Node,
    names: Vec<(ColumnId, String)>,
}

impl DescribedPart {
    pub(super) fn new(mut node: Node, names: &[String], part: &PartSummary) -> Self {
        node.set(Property::Executor, "batches");
        let names = part.columns.iter().filter_map(|(id, position)| Some((*id, names.get(*position)?.clone())));
        DescribedPart { node, names: names.collect() }
    }
}

/// A node that the operators above it can still change.
struct Described {
    node: Node,
    /// The number of leading sort keys by which the rows are already sorted.
    sorted_keys: usize,
    /// For the scan of a table, its alias.
    alias: Option<String>,
    /// The rows for which the last operator evaluates its expressions, if they are more than it returns.
    tested_rows: Option<f64>,
}

impl From<Node> for Described {
    fn from(node: Node) -> Self {
        Described { node, sorted_keys: 0, alias: None, tested_rows: None }
    }
}

/// Describes one statement. Relations, scans, conditions and subqueries are identified by their addresses.
pub(super) struct Describer<'a> {
    pub statement: Statement<'a>,
    /// The finished nodes, beginning with those within `parts`.
    pub tree: Tree,
    pub parts: HashMap<usize, DescribedPart>,
    /// `None` where operators are not measured.
    pub actuals: Option<&'a HashMap<usize, Actual>>,
    /// The relation that runs on the host of a replica group, and the name of that group.
    pub shipped: Option<(usize, String)>,
    pub lists_outputs: bool,
    pub state: State<'a>,
}

/// What a [`Describer`] has learned from the operators so far.
#[derive(Default)]
pub(super) struct State<'a> {
    names: HashMap<ColumnId, String>,
    distinct: DistinctValues,
    /// The number of uses of each alias.
    aliases: HashMap<String, usize>,
    subquery_numbers: RefCell<HashMap<usize, usize>>,
    /// The conditions, and the values of lookups, that scans show as their index conditions.
    indexed: HashSet<usize>,
    /// The conditions that the estimates of scans include.
    estimated: HashSet<usize>,
    /// Each common table, with its node once the row evaluator reads it.
    common_tables: HashMap<CommonTableId, (&'a CommonTable, Option<Input>)>,
    /// The common table that is being described.
    defining: Option<&'a CommonTable>,
    /// For each recursion whose step is being described, its table and the rows of one iteration.
    work_tables: HashMap<CommonTableId, (&'a CommonTable, f64)>,
    fragments: Vec<(&'a ScanPlan<'a>, TableFragments)>,
}

impl<'a> Describer<'a> {
    /// Creates a describer for a statement that runs on this node's row executor alone.
    pub(super) fn new(statement: Statement<'a>) -> Self {
        let tree = Tree::default();
        let parts = HashMap::new();
        let state = State::default();
        Describer { statement, tree, parts, actuals: None, shipped: None, lists_outputs: false, state }
    }

    /// Returns the plan, and the row executor's scans of stored tables.
    pub(super) fn describe(mut self) -> (Tree, Vec<(&'a ScanPlan<'a>, TableFragments)>) {
        let plan = self.statement.plan;
        let mut root = self.relation(&plan.algebra.root).node;
        if !plan.returns_rows() {
            (root.rows, root.width) = (0.0, 0);
            root.actual = root.actual.map(|actual| Actual { rows: 0, ..actual });
            root.properties.remove(&Property::Output);
        }
        if !is_part(&root) {
            root.set(Property::Executor, "rows");
        }
        self.tree.push(root);
        (self.tree, self.state.fragments)
    }

    fn relation(&mut self, relation: &'a Relation) -> Described {
        if let Some(mut part) = self.parts.remove(&address(relation)) {
            self.add_computed_tables(relation, &mut part.node);
            self.state.names.extend(part.names);
            return part.node.into();
        }
        let actuals = self.actuals;
        let group = self.shipped.take_if(|(part, _)| *part == address(relation));
        // The host does not measure its operators.
        self.actuals = actuals.filter(|_| group.is_none());
        let mut own = stack::grow(|| self.operator(relation));
        self.add_subqueries(relation, &mut own);
        self.actuals = actuals;
        own.node.extend(Property::ShippedTo, group.map(|(_, name)| name));
        if let Some(actuals) = actuals.filter(|_| !is_part(&own.node)) {
            let below = own.node.actual;
            let mut actual = actuals.get(&address(relation)).copied().unwrap_or_default();
            actual.removed_rows = match (below, relation) {
                (Some(below), Relation::Filter(..)) => below.removed_rows + below.rows.saturating_sub(actual.rows),
                _ => below.map_or(0, |below| below.removed_rows),
            };
            own.node.actual = Some(actual);
        }
        self.set_outputs(relation, &mut own.node);
        own
    }

    fn set_outputs(&self, relation: &Relation, node: &mut Node) {
        // A scan does not name the columns that nothing reads.
        let mut columns = relation.columns();
        columns.retain(|column| self.state.names.contains_key(column));
        let types = &self.statement.plan.algebra.column_types;
        let width =
            |column: &ColumnId| usize::try_from(types[column.index()].id.info().length).unwrap_or(VARIABLE_WIDTH);
        node.width = columns.iter().map(width).sum();
        if self.lists_outputs {
            node.properties.remove(&Property::Output);
            node.extend(Property::Output, columns.iter().map(|column| self.name(*column).to_owned()));
        }
    }

    fn operator(&mut self, relation: &'a Relation) -> Described {
        match relation {
            Relation::Unit => Node::new(Kind::Result).into(),
            Relation::Scan(scan) => self.scan(scan),
            Relation::Values { columns, rows } => self.values(columns, rows.len()).into(),
            Relation::Functions { calls, ordinality } => self.functions(calls, *ordinality).into(),
            Relation::Filter(input, condition) => self.filter(input, condition),
            Relation::Map(input, columns) => {
                let mut own = self.relation(input);
                if is_part(&own.node) && columns.iter().any(|(_, expr)| expr.as_column().is_none()) {
                    own = self.passing(Kind::Result, own.node).into();
                }
                self.define(columns);
                own
            }
            Relation::Project(input, _) => self.relation(input),
            Relation::Join(join) => self.join(join),
            Relation::Aggregate(input, aggregate) => self.aggregate(input, aggregate).into(),
            Relation::Window(input, window) => {
                let node = self.above(Kind::WindowAgg, input);
                for (column, own) in &window.calls {
                    let name = format!("{} OVER (?)", self.call(&own.call, false));
                    self.state.names.insert(*column, name);
                }
                node.into()
            }
            Relation::Distinct(input, columns) => {
                let node = self.above(Kind::Unique, input);
                self.with_distinct_rows(node, columns).into()
            }
            Relation::Sort(input, keys) => self.sort(input, keys).into(),
            Relation::Limit(input, limit) => self.above(self.limit(limit), input).into(),
            Relation::Lock(input, _) => self.above(Kind::LockRows, input).into(),
            Relation::SetOperation(operation) => self.set_operation(operation).into(),
            Relation::With(input, tables) => self.with(input, tables),
            Relation::CommonTableScan { id, columns, .. } => self.common_table_scan(*id, columns),
            Relation::Recursion(recursion) => self.recursion(recursion).into(),
            Relation::Modify(input, modify) => self.modify(input, modify).into(),
        }
    }

    fn above(&mut self, kind: Kind, input: &'a Relation) -> Node {
        let input = self.relation(input).node;
        self.tree.above(kind, vec![input])
    }

    /// Returns a node that passes on the rows of `input`.
    fn passing(&mut self, kind: Kind, input: Node) -> Node {
        let actual = input.actual.map(|own| {
            let startup = if kind.is_blocking() { own.total } else { own.startup };
            Actual { startup, removed_rows: 0, spilled_bytes: 0, ..own }
        });
        Node { actual, ..self.tree.above(kind, vec![input]) }
    }

    fn name(&self, column: ColumnId) -> &str {
        self.state.names.get(&column).map_or("?column?", String::as_str)
    }

    fn name_column(&mut self, column: ColumnId, alias: &str, name: &str) {
        self.state.names.insert(column, column_name(self.statement.qualifies.then_some(alias), name));
    }

    /// Returns an alias that no other source of rows has.
    fn alias(&mut self, preferred: &str) -> String {
        let uses = self.state.aliases.entry(preferred.to_owned()).or_default();
        *uses += 1;
        if *uses == 1 { preferred.to_owned() } else { format!("{preferred}_{}", *uses - 1) }
    }

    /// Writes an expression. The columns of the table with the alias `own` need no alias.
    fn print(&self, expr: &Expr, own: Option<&str>) -> String {
        let column = |column: ColumnId| without_alias(self.name(column), own).to_owned();
        let subquery = |subquery: &Subquery| self.subquery_name(subquery);
        let Statement { parameters, environment, .. } = self.statement;
        Printer { parameters, settings: &environment.settings, column: &column, subquery: &subquery }.print(expr)
    }

    /// Writes a call of an aggregate or a window function.
    fn call(&self, call: &FunctionCall, distinct: bool) -> String {
        let name = Printer::function_name(call);
        let arguments: Vec<String> = call.arguments.iter().map(|argument| self.print(argument, None)).collect();
        let prefix = match name {
            "count" if arguments.is_empty() => "*",
            _ if distinct => "DISTINCT ",
            _ => "",
        };
        abbreviated(format!("{name}({prefix}{})", arguments.join(", ")))
    }

    fn define(&mut self, columns: &[(ColumnId, Expr)]) {
        for (column, expr) in columns {
            let name = abbreviated(self.print(expr, None));
            let distinct = self.state.distinct.of(expr);
            self.state.names.insert(*column, name);
            self.state.distinct.0.insert(*column, distinct);
        }
    }

    /// Gives columns the names of those of a relation, by position.
    fn rename(&mut self, relation: &Relation, columns: &[ColumnId]) {
        for (source, column) in relation.columns().into_iter().zip(columns) {
            let name = self.name(source).to_owned();
            self.state.names.insert(*column, name);
        }
    }

    fn constant(&self, expr: &Expr) -> Option<Datum> {
        eval::constant_value(expr, self.statement.parameters, self.statement.environment)
    }

    fn integer(&self, expr: &Expr) -> Option<i64> {
        self.constant(expr)?.get::<i64>().ok()
    }

    fn subquery_name(&self, subquery: &Subquery) -> String {
        let mut numbers = self.state.subquery_numbers.borrow_mut();
        let next = numbers.len() + 1;
        let number = *numbers.entry(address(subquery)).or_insert(next);
        format!("{} {number}", if subquery.correlated { "SubPlan" } else { "InitPlan" })
    }

    fn add_subqueries(&mut self, relation: &'a Relation, own: &mut Described) {
        let mut subqueries = Vec::new();
        let tested_rows = own.tested_rows.take().unwrap_or(own.node.rows);
        relation.for_each_subquery(&mut |subquery| subqueries.push(subquery));
        for subquery in subqueries {
            let name = self.subquery_name(subquery);
            let node = stack::grow(|| self.relation(&subquery.relation)).node;
            let share = if subquery.kind == SubqueryKind::Exists { 1.0 / node.rows } else { 1.0 };
            let (role, runs) =
                if subquery.correlated { (Role::SubPlan(name), tested_rows) } else { (Role::InitPlan(name), 1.0) };
            own.node.inputs.push(Input { role, loops: runs * share, ..self.tree.push(node) });
        }
    }

    fn scan(&mut self, scan: &'a Scan) -> Described {
        let alias = self.alias(scan.alias.as_deref().unwrap_or(&scan.table.name));
        for index in &scan.read {
            self.name_column(scan.columns[*index], &alias, &scan.table.columns[*index].name);
        }
        if scan.identifies_rows {
            self.name_column(scan.row_id, &alias, "ctid");
        }
        let mut own = Described::from(Node::new(Kind::SeqScan));
        own.node.set(Property::RelationName, scan.table.name.as_str());
        own.node.set(Property::Alias, alias.as_str());
        if let Some(plan) = self.statement.scans.get(&address(scan)) {
            self.add_access(&mut own, plan, &alias);
        }
        if let Some(sample) = &scan.sample {
            let percent = self.constant(&sample.percent).and_then(|value| value.get::<f64>().ok());
            let rows = own.node.rows * percent.filter(|own| (0.0..=100.0).contains(own)).unwrap_or(100.0) / 100.0;
            own.node.set_rows(rows);
            own.node.set(Property::Sampling, format!("bernoulli ({})", self.print(&sample.percent, None)));
        }
        Described { alias: Some(alias), ..own }
    }

    fn add_access(&mut self, own: &mut Described, plan: &'a ScanPlan<'a>, alias: &str) {
        self.state.distinct.0.extend(plan.distinct.iter().copied());
        self.state.estimated.extend(plan.estimated.iter().map(|position| address(plan.conditions[*position])));
        let node = &mut own.node;
        node.set_rows(plan.rows);
        node.read_rows = plan.read_rows;
        let Some(access) = &plan.access else { return };
        if let Some((names, is_secondary)) = &access.index {
            node.kind = Kind::IndexScan { is_secondary: *is_secondary };
            node.extend(Property::IndexName, names.iter().cloned());
            node.set(Property::ScanDirection, if access.is_backward { "Backward" } else { "Forward" });
        }
        let mut share = 1.0_f64;
        for condition in access.index_conditions.iter().map(|position| plan.conditions[*position]) {
            node.extend(Property::IndexCond, [self.print(condition, Some(alias))]);
            self.state.indexed.insert(address(condition));
            if self.state.estimated.insert(address(condition)) {
                share *= self.state.distinct.selectivity(condition);
            }
        }
        if let Some((column, value)) = access.join_key {
            let name = without_alias(self.name(column), Some(alias));
            node.extend(Property::IndexCond, [format!("({name} = {})", self.print(value, None))]);
            self.state.indexed.insert(address(value));
            share /= self.state.distinct.of_column(column);
        }
        let max_rows = access.max_rows.map_or(f64::MAX, |rows| rows as f64);
        node.set_rows((plan.rows * share).min(max_rows));
        node.read_rows = (plan.read_rows * share).min(max_rows);
        own.sorted_keys = access.sorted_keys;
        let predicates = access.pruning_conditions.iter().map(|position| self.print(plan.conditions[*position], None));
        let fragments = TableFragments {
            table: access.table.clone(),
            alias: alias.to_owned(),
            kept: access.kept.clone(),
            total: access.fragments,
            predicates: predicates.collect(),
        };
        self.state.fragments.push((plan, fragments));
    }

    fn values(&mut self, columns: &[ColumnId], rows: usize) -> Node {
        let mut node = Node::new(Kind::Result);
        let alias = self.alias("*VALUES*");
        for (position, column) in columns.iter().enumerate() {
            self.name_column(*column, &alias, &format!("column{}", position + 1));
        }
        if rows > 1 {
            (node.kind, node.read_rows) = (Kind::ValuesScan, rows as f64);
            node.set(Property::Alias, alias);
            node.set_rows(rows as f64);
        }
        node
    }

    fn functions(&mut self, calls: &[TableFunction], ordinality: Option<ColumnId>) -> Node {
        let mut node = Node::new(Kind::FunctionScan);
        for function in calls {
            let (name, rows) = match &function.expr.kind {
                ExprKind::Call(call) => (Printer::function_name(call), self.function_rows(call)),
                _ => ("expression", 1.0),
            };
            node.set_rows(node.rows.max(rows));
            node.extend(Property::FunctionName, (calls.len() == 1).then(|| name.to_owned()));
            for (position, column) in function.columns.iter().enumerate() {
                let own = if function.expand { format!("column{}", position + 1) } else { name.to_owned() };
                self.name_column(*column, name, &own);
            }
        }
        self.state.names.extend(ordinality.map(|column| (column, "ordinality".to_owned())));
        node.read_rows = node.rows;
        node
    }

    fn function_rows(&self, call: &FunctionCall) -> f64 {
        let integers: Option<Vec<i64>> = call.arguments.iter().map(|argument| self.integer(argument)).collect();
        let length = |first: i64, last: i64, step: i64| ((last as f64 - first as f64) / step as f64).floor() + 1.0;
        match (Printer::function_name(call), integers.as_deref()) {
            ("generate_series", Some(&[first, last])) => length(first, last, 1),
            ("generate_series", Some(&[first, last, step])) if step != 0 => length(first, last, step),
            _ if call.function.returns_set => ASSUMED_FUNCTION_ROWS,
            _ => 1.0,
        }
    }

    fn filter(&mut self, input: &'a Relation, condition: &'a Expr) -> Described {
        let mut own = self.relation(input);
        if is_part(&own.node) || !own.node.kind.shows_filter() {
            own = Described { sorted_keys: own.sorted_keys, ..Described::from(self.passing(Kind::Result, own.node)) };
        }
        let tested_rows = own.node.rows;
        for conjunct in condition.conjuncts() {
            self.add_condition(&mut own.node, Property::Filter, conjunct, own.alias.as_deref());
        }
        Described { tested_rows: Some(tested_rows), ..own }
    }

    /// Shows a condition and reduces the rows, unless a scan has already done so.
    fn add_condition(&self, node: &mut Node, property: Property, condition: &Expr, alias: Option<&str>) {
        let is_indexed = |expr: &Expr| self.state.indexed.contains(&address(expr));
        if is_indexed(condition) || condition.as_equality().is_some_and(|(a, b)| is_indexed(a) || is_indexed(b)) {
            return;
        }
        node.extend(property, [self.print(condition, alias)]);
        if !self.state.estimated.contains(&address(condition)) {
            node.set_rows(node.rows * self.state.distinct.selectivity(condition));
        }
    }

    fn join(&mut self, join: &'a Join) -> Described {
        let Described { node: left, sorted_keys, .. } = self.relation(&join.left);
        let right = self.relation(&join.right).node;
        let left_rows = left.rows;
        let right_rows = right.rows;
        let repeats = join.lateral || join.lookup;
        let keys = if repeats { Vec::new() } else { eval::hash_keys(join).0 };
        let (kind, inner) = match (repeats, keys.is_empty()) {
            (true, _) => (Kind::NestedLoop, right),
            (false, true) => (Kind::NestedLoop, self.passing(Kind::Materialize, right)),
            (false, false) => (Kind::HashJoin, self.passing(Kind::Hash, right)),
        };
        let mut node = self.tree.above(kind, vec![left, inner]);
        node.inputs[1].loops = if repeats { left_rows } else { 1.0 };
        node.set_rows(left_rows * right_rows);
        let keys: HashSet<usize> = keys.into_iter().map(address).collect();
        for conjunct in join.condition.conjuncts() {
            let is_key =
                conjunct.as_equality().is_some_and(|(a, b)| keys.contains(&address(a)) || keys.contains(&address(b)));
            let property = if is_key { Property::HashCond } else { Property::JoinFilter };
            self.add_condition(&mut node, property, conjunct, None);
        }
        let (name, preserved) = match join.kind {
            JoinKind::Inner => ("Inner", 1.0),
            JoinKind::Left => ("Left", left_rows),
            JoinKind::Right => ("Right", right_rows),
            JoinKind::Full => ("Full", left_rows.max(right_rows)),
        };
        node.set(Property::JoinType, name);
        node.set_rows(node.rows.max(preserved));
        Described { sorted_keys, ..Described::from(node) }
    }

    fn aggregate(&mut self, input: &'a Relation, aggregate: &Aggregate) -> Node {
        let input = self.relation(input).node;
        self.define(&aggregate.keys);
        for (column, own) in &aggregate.calls {
            let name = self.call(&own.call, own.distinct);
            self.state.names.insert(*column, name);
        }
        self.state.names.extend(aggregate.groupings.iter().map(|(column, _)| (*column, "GROUPING(...)".to_owned())));
        let groups = |set: &Vec<usize>| {
            let counts = set.iter().map(|key| self.state.distinct.of_column(aggregate.keys[*key].0));
            counts.product::<f64>().min(input.rows)
        };
        let rows: f64 = aggregate.sets.iter().map(groups).sum();
        let mut node = self.tree.above(Kind::Aggregate, vec![input]);
        node.set(Property::Strategy, if aggregate.keys.is_empty() { "Plain" } else { "Hashed" });
        node.extend(Property::GroupKey, aggregate.keys.iter().map(|(column, _)| self.name(*column).to_owned()));
        node.set_rows(rows);
        node
    }

    fn with_distinct_rows(&self, mut node: Node, columns: &[ColumnId]) -> Node {
        let combinations: f64 = columns.iter().map(|column| self.state.distinct.of_column(*column)).product();
        node.set_rows(node.rows.min(combinations));
        node.extend(Property::GroupKey, columns.iter().map(|column| self.name(*column).to_owned()));
        node
    }

    fn sort(&mut self, input: &'a Relation, keys: &[SortKey]) -> Node {
        let Described { node: input, sorted_keys, .. } = self.relation(input);
        if sorted_keys == keys.len() {
            return input;
        }
        let mut node = self.tree.above(if sorted_keys == 0 { Kind::Sort } else { Kind::IncrementalSort }, vec![input]);
        node.extend(Property::SortKey, keys.iter().map(|key| sort_key(&self.print(&key.expr, None), key.order)));
        node.extend(Property::PresortedKey, keys.iter().take(sorted_keys).map(|key| self.print(&key.expr, None)));
        node
    }

    fn limit(&self, limit: &Limit) -> Kind {
        let rows = |expr: &Expr| usize::try_from(self.integer(expr)?).ok();
        Kind::Limit {
            skip: limit.offset.as_ref().and_then(rows).unwrap_or(0),
            count: limit.count.as_ref().and_then(rows),
        }
    }

    fn set_operation(&mut self, operation: &'a SetOperation) -> Node {
        let left = self.relation(&operation.left).node;
        let right = self.relation(&operation.right).node;
        self.rename(&operation.left, &operation.columns);
        let (command, rows) = match operation.operator {
            SetOperator::Union if operation.all => return self.append(left, right),
            SetOperator::Union => {
                let all = self.append(left, right);
                let node = self.tree.above(Kind::Unique, vec![all]);
                return self.with_distinct_rows(node, &operation.columns);
            }
            SetOperator::Intersect => ("Intersect", left.rows.min(right.rows)),
            SetOperator::Except => ("Except", left.rows),
        };
        let mut node = self.tree.above(Kind::SetOp, vec![left, right]);
        node.set(Property::Strategy, "Hashed");
        node.set(Property::Command, format!("{command}{}", if operation.all { " All" } else { "" }));
        node.set_rows(rows);
        node
    }

    /// A chain of unions becomes one node.
    fn append(&mut self, left: Node, right: Node) -> Node {
        let mut node =
            if left.kind == Kind::Append && !is_part(&left) { left } else { self.passing(Kind::Append, left) };
        if let (Some(sum), Some(other)) = (&mut node.actual, right.actual) {
            sum.rows += other.rows;
            sum.total += other.total;
        }
        node.set_rows(node.rows + right.rows);
        node.inputs.push(self.tree.push(right));
        node
    }

    /// Shows the common tables that the row evaluator runs. The batch executor inlines those that it reads.
    fn with(&mut self, input: &'a Relation, tables: &'a [CommonTable]) -> Described {
        self.state.common_tables.extend(tables.iter().map(|table| (table.id, (table, None))));
        let mut own = self.relation(input);
        for table in tables.iter().filter(|table| table.modifies) {
            self.common_table(table.id);
        }
        for table in tables {
            own.node.inputs.extend(self.state.common_tables.remove(&table.id).and_then(|(_, input)| input));
        }
        own
    }

    /// Describes the recursions that the row executor computes for a part.
    fn add_computed_tables(&mut self, part: &'a Relation, node: &mut Node) {
        let mut own = Vec::<CommonTableId>::new();
        for operator in part.operators() {
            match operator {
                Relation::With(_, tables) => {
                    self.state.common_tables.extend(tables.iter().map(|table| (table.id, (table, None))));
                    own.extend(tables.iter().map(|table| table.id));
                }
                Relation::CommonTableScan { id, correlated: false, .. }
                    if self
                        .state
                        .common_tables
                        .get(id)
                        .is_some_and(|(table, _)| crate::row::recursions::can_compute(table)) =>
                {
                    self.common_table(*id);
                }
                _ => {}
            }
        }
        node.inputs.extend(own.iter().filter_map(|id| self.state.common_tables.remove(id)?.1));
    }

    /// Returns the rows of a common table. The first call describes it.
    fn common_table(&mut self, id: CommonTableId) -> f64 {
        let Some((table, described)) = self.state.common_tables.get(&id).cloned() else { return 1.0 };
        let input = described.unwrap_or_else(|| {
            let outer = self.state.defining.replace(table);
            let node = self.relation(&table.relation).node;
            self.state.defining = outer;
            Input { role: Role::InitPlan(format!("CTE {}", table.name)), ..self.tree.push(node) }
        });
        let rows = self.tree.nodes[input.node].rows;
        self.state.common_tables.insert(id, (table, Some(input)));
        rows
    }

    fn common_table_scan(&mut self, id: CommonTableId, columns: &[ColumnId]) -> Described {
        let work_table = self.state.work_tables.get(&id).copied();
        let common_table = self.state.common_tables.get(&id).map(|(table, _)| *table);
        let Some(table) = work_table.map(|(table, _)| table).or(common_table) else {
            return Node::new(Kind::CteScan).into();
        };
        let alias = self.alias(&table.name);
        let (kind, rows) = match work_table {
            Some((_, rows)) => (Kind::WorkTableScan, rows),
            None => (Kind::CteScan, self.common_table(id)),
        };
        let mut node = Node { rows, read_rows: rows, ..Node::new(kind) };
        for (column, name) in columns.iter().zip(&table.column_names) {
            self.name_column(*column, &alias, name);
        }
        node.set(Property::CteName, table.name.as_str());
        node.set(Property::Alias, alias.as_str());
        Described { alias: Some(alias), ..Described::from(node) }
    }

    fn recursion(&mut self, recursion: &'a Recursion) -> Node {
        let initial = self.relation(&recursion.initial).node;
        self.rename(&recursion.initial, &recursion.columns);
        if let Some(table) = self.state.defining {
            self.state.work_tables.insert(recursion.id, (table, initial.rows));
        }
        let step = self.relation(&recursion.step).node;
        self.state.work_tables.remove(&recursion.id);
        let rows = initial.rows + step.rows * ASSUMED_ITERATIONS;
        let mut node = self.tree.above(Kind::RecursiveUnion, vec![initial, step]);
        node.inputs[1].loops = ASSUMED_ITERATIONS;
        node.set_rows(rows);
        node
    }

    fn modify(&mut self, input: &'a Relation, modify: &Modify) -> Node {
        let mut node = self.above(Kind::ModifyTable, input);
        let operation = match modify.actions.as_slice() {
            [(None, Action::Insert(_, on_conflict))] => {
                let resolution =
                    on_conflict.as_ref().map(|clause| if clause.update.is_some() { "UPDATE" } else { "NOTHING" });
                node.extend(Property::ConflictResolution, resolution.map(str::to_owned));
                "Insert"
            }
            [(None, Action::Update(_))] => "Update",
            [(None, Action::Delete)] => "Delete",
            _ => "Merge",
        };
        node.set(Property::Operation, operation);
        node.set(Property::RelationName, modify.table.name.as_str());
        for (column, definition) in modify.new_row.iter().zip(&modify.table.columns) {
            self.name_column(*column, &modify.table.name, &definition.name);
        }
        node
    }
}

/// Returns true for the top node of a relation that the batch executor computes.
fn is_part(node: &Node) -> bool {
    node.get(Property::Executor).is_some()
}
