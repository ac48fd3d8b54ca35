//! Translates the operators of a physical plan into plan nodes, with the planner's estimates.
//!
//! A filter, a projection or a sort that an index makes unnecessary belongs to the node below it.
//!
//! Invariant: each condition is shown once.

use super::scans::{Narrowing, Reduction, ScanAccess, Statement, is_by_distance};
use crate::explain::{
    Actual, Input, Kind, Node, Printer, Property, Role, TableFragments, Tree, VARIABLE_WIDTH, abbreviated, column_name,
    sort_key, without_alias,
};
use crate::node_address::address;
use crate::row::reads::observer::PartSummary;
use atoll_sql::algebra::{
    self, Access, Action, Aggregate, ColumnId, CommonTable, CommonTableId, Estimate, Expr, ExprKind, FunctionCall,
    IndexKind, Join, JoinKind, Modify, Recursion, Relation, Scan, SetOperation, SetOperator, SortKey, Subplan,
    Subquery, Table, TableFunction,
};
use atoll_sql::stack;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};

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
    /// For the scan of a table, its alias.
    alias: Option<String>,
}

impl From<Node> for Described {
    fn from(node: Node) -> Self {
        Described { node, alias: None }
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
    pub lists_outputs: bool,
    pub state: State<'a>,
}

/// What a [`Describer`] has learned from the operators so far.
#[derive(Default)]
pub(super) struct State<'a> {
    names: HashMap<ColumnId, String>,
    /// The number of uses of each alias.
    aliases: HashMap<String, usize>,
    subquery_numbers: RefCell<HashMap<usize, usize>>,
    /// The conditions, and the values of lookups, that scans show as their index conditions.
    indexed: HashSet<usize>,
    /// Each common table, with its node once the row evaluator reads it.
    common_tables: HashMap<CommonTableId, (&'a CommonTable, Option<Input>)>,
    /// The common table that is being described.
    defining: Option<&'a CommonTable>,
    /// For each recursion whose step is being described, its table.
    work_tables: HashMap<CommonTableId, &'a CommonTable>,
    fragments: Vec<(&'a Table, TableFragments)>,
}

impl<'a> Describer<'a> {
    /// Returns the plan, given the estimate of its root, and the row executor's scans of stored tables.
    pub(super) fn describe(mut self, estimate: Estimate) -> (Tree, Vec<(&'a Table, TableFragments)>) {
        let Statement { plan, algebra, .. } = self.statement;
        let mut root = self.relation(&algebra.root, estimate, Narrowing::default()).node;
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

    fn input(&mut self, input: &'a Subplan) -> Described {
        self.narrowed(input, Narrowing::default())
    }

    fn narrowed(&mut self, input: &'a Subplan, narrowing: Narrowing<'a>) -> Described {
        self.relation(input, input.estimate(), narrowing)
    }

    fn relation(&mut self, relation: &'a Relation, estimate: Estimate, narrowing: Narrowing<'a>) -> Described {
        if let Some(mut part) = self.parts.remove(&address(relation)) {
            part.node.cost = Some(estimate.cost);
            self.add_computed_tables(relation, &mut part.node);
            self.state.names.extend(part.names);
            return part.node.into();
        }
        let mut own = stack::grow(|| self.operator(relation, narrowing));
        self.add_subqueries(relation, &mut own.node);
        if !is_part(&own.node) {
            own.node.set_rows(estimate.rows);
            own.node.cost = Some(estimate.cost);
        }
        if let Some(actuals) = self.actuals.filter(|_| !is_part(&own.node)) {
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
        let types = &self.statement.algebra.column_types;
        let width =
            |column: &ColumnId| usize::try_from(types[column.index()].id.info().length).unwrap_or(VARIABLE_WIDTH);
        node.width = columns.iter().map(width).sum();
        if self.lists_outputs {
            node.properties.remove(&Property::Output);
            node.extend(Property::Output, columns.iter().map(|column| self.name(*column).to_owned()));
        }
    }

    fn operator(&mut self, relation: &'a Relation, narrowing: Narrowing<'a>) -> Described {
        match relation {
            Relation::Unit => Node::new(Kind::Result).into(),
            Relation::Scan(scan) => self.scan(scan, &narrowing),
            Relation::Values { columns, rows } => self.values(columns, rows.len()).into(),
            Relation::Functions { calls, ordinality } => self.functions(calls, *ordinality).into(),
            Relation::Filter(input, condition) => self.filter(input, condition, narrowing),
            Relation::Map(input, columns) => {
                let mut own = self.narrowed(input, narrowing.below_map(columns));
                if is_part(&own.node) && columns.iter().any(|(_, expr)| expr.as_column().is_none()) {
                    own = self.passing(Kind::Result, own.node).into();
                }
                self.define(columns);
                own
            }
            Relation::Project(input, _) => self.narrowed(input, narrowing.below_map(&[])),
            Relation::Join(join) => self.join(join).into(),
            Relation::Aggregate(input, aggregate) => self.aggregate(input, aggregate, &narrowing).into(),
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
                self.grouped_by(node, columns).into()
            }
            Relation::Sort(input, keys) => self.sort(input, keys).into(),
            Relation::Limit(input, _) => self.above(Kind::Limit { skip: 0, count: None }, input).into(),
            Relation::Lock(input, _) => self.above(Kind::LockRows, input).into(),
            Relation::SetOperation(operation) => self.set_operation(operation).into(),
            Relation::With(input, tables) => self.with(input, tables),
            Relation::CommonTableScan { id, columns, .. } => self.common_table_scan(*id, columns),
            Relation::Recursion(recursion) => self.recursion(recursion).into(),
            Relation::Modify(input, modify) => self.modify(input, modify).into(),
        }
    }

    fn above(&mut self, kind: Kind, input: &'a Subplan) -> Node {
        let input = self.input(input).node;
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
            self.state.names.insert(*column, name);
        }
    }

    /// Gives columns the names of those of a relation, by position.
    fn rename(&mut self, relation: &Relation, columns: &[ColumnId]) {
        for (source, column) in relation.columns().into_iter().zip(columns) {
            let name = self.name(source).to_owned();
            self.state.names.insert(*column, name);
        }
    }

    fn subquery_name(&self, subquery: &Subquery) -> String {
        let mut numbers = self.state.subquery_numbers.borrow_mut();
        let next = numbers.len() + 1;
        let number = *numbers.entry(address(subquery)).or_insert(next);
        format!("{} {number}", if subquery.correlated { "SubPlan" } else { "InitPlan" })
    }

    fn add_subqueries(&mut self, relation: &'a Relation, node: &mut Node) {
        let mut subqueries = Vec::new();
        relation.for_each_subquery(&mut |subquery| subqueries.push(subquery));
        for subquery in subqueries {
            let name = self.subquery_name(subquery);
            let rows = stack::grow(|| self.input(&subquery.relation)).node;
            let role = if subquery.correlated { Role::SubPlan(name) } else { Role::InitPlan(name) };
            node.inputs.push(Input { role, ..self.tree.push(rows) });
        }
    }

    fn scan(&mut self, scan: &'a Scan, narrowing: &Narrowing<'a>) -> Described {
        let alias = self.alias(scan.alias.as_deref().unwrap_or(&scan.table.name));
        for index in &scan.read {
            self.name_column(scan.columns[*index], &alias, &scan.table.columns[*index].name);
        }
        if scan.identifies_rows {
            self.name_column(scan.row_id, &alias, "ctid");
        }
        let access = ScanAccess::new(scan, narrowing, self.statement.parameters);
        let mut node = self.access(scan, &access, &alias);
        node.set(Property::RelationName, scan.table.name.as_str());
        node.set(Property::Alias, alias.as_str());
        if let Some(sample) = &scan.sample {
            node.set(Property::Sampling, format!("bernoulli ({})", self.print(&sample.percent, None)));
        }
        if let Some(Reduction { table, conditions, kept }) = Reduction::new(self.statement, scan, &narrowing.conditions)
        {
            let fragments = TableFragments {
                table: table.table.clone(),
                alias: alias.clone(),
                global_index: access.global_index(self.statement.plan, scan, &table.table).filter(|_| kept.len() > 1),
                kept,
                total: table.reduce(&[]).len(),
                predicates: conditions.into_iter().map(|condition| self.print(condition, None)).collect(),
            };
            self.state.fragments.push((&*scan.table, fragments));
        }
        Described { node, alias: Some(alias) }
    }

    /// Returns the node of a scan, with its indexes and the conditions that search them.
    fn access(&mut self, scan: &Scan, access: &ScanAccess<'_>, alias: &str) -> Node {
        let mut node = Node::new(Kind::SeqScan);
        if let Some(path) = access.path {
            let indexes = path.indexes(&scan.table);
            let is_secondary = indexes.iter().any(|index| index.kind != IndexKind::Rows);
            node.kind = if access.is_index_only { Kind::IndexOnlyScan } else { Kind::IndexScan { is_secondary } };
            let names: BTreeSet<String> = indexes.iter().map(|index| index.name.as_str().to_owned()).collect();
            node.extend(Property::IndexName, names.into_iter().filter(|name| !name.is_empty()));
            let is_backward =
                path.order.is_backward() || matches!(path.access, Access::Distinct { is_backward: true, .. });
            node.set(Property::ScanDirection, if is_backward { "Backward" } else { "Forward" });
            if let Access::Distinct { read, .. } = path.access {
                let column = scan.columns[scan.table.indexes[read.index].keys[0].column];
                node.set(Property::DistinctKey, without_alias(self.name(column), Some(alias)));
            }
        }
        let searches = [(Property::IndexCond, &access.index_conditions), (Property::HashCond, &access.hash_conditions)];
        for (property, conditions) in searches {
            node.extend(property, conditions.iter().map(|condition| self.print(condition, Some(alias))));
            self.state.indexed.extend(conditions.iter().map(|condition| address(*condition)));
        }
        if let Some((column, value)) = access.key {
            let name = without_alias(self.name(column), Some(alias));
            node.extend(Property::IndexCond, [format!("({name} = {})", self.print(value, None))]);
            self.state.indexed.insert(address(value));
        }
        node
    }

    fn values(&mut self, columns: &[ColumnId], rows: usize) -> Node {
        let mut node = Node::new(Kind::Result);
        let alias = self.alias("*VALUES*");
        for (position, column) in columns.iter().enumerate() {
            self.name_column(*column, &alias, &format!("column{}", position + 1));
        }
        if rows > 1 {
            node.kind = Kind::ValuesScan;
            node.set(Property::Alias, alias);
        }
        node
    }

    fn functions(&mut self, calls: &[TableFunction], ordinality: Option<ColumnId>) -> Node {
        let mut node = Node::new(Kind::FunctionScan);
        for function in calls {
            let name = match &function.expr.kind {
                ExprKind::Call(call) => Printer::function_name(call),
                _ => "expression",
            };
            node.extend(Property::FunctionName, (calls.len() == 1).then(|| name.to_owned()));
            for (position, column) in function.columns.iter().enumerate() {
                let own = if function.expand { format!("column{}", position + 1) } else { name.to_owned() };
                self.name_column(*column, name, &own);
            }
        }
        self.state.names.extend(ordinality.map(|column| (column, "ordinality".to_owned())));
        node
    }

    fn filter(&mut self, input: &'a Subplan, condition: &'a Expr, mut narrowing: Narrowing<'a>) -> Described {
        narrowing.conditions.extend(condition.conjuncts());
        let mut own = self.narrowed(input, narrowing);
        if is_part(&own.node) || !own.node.kind.shows_filter() {
            own = self.passing(Kind::Result, own.node).into();
        }
        for conjunct in condition.conjuncts() {
            self.add_condition(&mut own.node, Property::Filter, conjunct, own.alias.as_deref());
        }
        own
    }

    /// Shows a condition, unless a scan has already done so.
    fn add_condition(&self, node: &mut Node, property: Property, condition: &Expr, alias: Option<&str>) {
        let is_indexed = |expr: &Expr| self.state.indexed.contains(&address(expr));
        if !is_indexed(condition) && !condition.as_equality().is_some_and(|(a, b)| is_indexed(a) || is_indexed(b)) {
            node.extend(property, [self.print(condition, alias)]);
        }
    }

    fn join(&mut self, join: &'a Join) -> Node {
        let repeats = join.lateral || join.lookup;
        let is_indirect = join.lookup && algebra::filtered_scan(&join.right).is_none();
        let narrowing = Narrowing {
            conditions: if repeats { join.condition.conjuncts() } else { Vec::new() },
            key: algebra::lookup_key(&join.right, &join.condition).filter(|_| is_indirect),
        };
        let left = self.input(&join.left).node;
        let right = self.narrowed(&join.right, narrowing).node;
        let keys = if repeats { Vec::new() } else { join.hash_keys().0 };
        let (kind, inner) = match (repeats, keys.is_empty()) {
            (true, _) => (Kind::NestedLoop, right),
            _ if join.merge.is_some() => (Kind::MergeJoin, right),
            (false, true) => (Kind::NestedLoop, self.passing(Kind::Materialize, right)),
            (false, false) => (Kind::HashJoin, self.passing(Kind::Hash, right)),
        };
        let mut node = self.tree.above(kind, vec![left, inner]);
        let keys: HashSet<usize> = keys.into_iter().map(address).collect();
        for conjunct in join.condition.conjuncts() {
            let is_key =
                conjunct.as_equality().is_some_and(|(a, b)| keys.contains(&address(a)) || keys.contains(&address(b)));
            let property = match join.merge {
                Some(key) if is_key && key.is_compared_by(conjunct) => Property::MergeCond,
                None if is_key => Property::HashCond,
                _ => Property::JoinFilter,
            };
            self.add_condition(&mut node, property, conjunct, None);
        }
        let name = match join.kind {
            JoinKind::Inner => "Inner",
            JoinKind::Left => "Left",
            JoinKind::Right => "Right",
            JoinKind::Full => "Full",
        };
        node.set(Property::JoinType, name);
        node
    }

    fn aggregate(&mut self, input: &'a Subplan, aggregate: &Aggregate, narrowing: &Narrowing<'a>) -> Node {
        let below = if aggregate.sets.len() == 1 { narrowing.below_map(&aggregate.keys) } else { Narrowing::default() };
        let strategy = match input.estimate().sorted_keys {
            _ if aggregate.keys.is_empty() => "Plain",
            0 => "Hashed",
            _ => "Sorted",
        };
        let input = self.narrowed(input, below).node;
        self.define(&aggregate.keys);
        for (column, own) in &aggregate.calls {
            let name = self.call(&own.call, own.distinct);
            self.state.names.insert(*column, name);
        }
        self.state.names.extend(aggregate.groupings.iter().map(|(column, _)| (*column, "GROUPING(...)".to_owned())));
        let mut node = self.tree.above(Kind::Aggregate, vec![input]);
        node.set(Property::Strategy, strategy);
        node.extend(Property::GroupKey, aggregate.keys.iter().map(|(column, _)| self.name(*column).to_owned()));
        node
    }

    fn grouped_by(&self, mut node: Node, columns: &[ColumnId]) -> Node {
        node.extend(Property::GroupKey, columns.iter().map(|column| self.name(*column).to_owned()));
        node
    }

    fn sort(&mut self, input: &'a Subplan, keys: &[SortKey]) -> Node {
        let Described { node: mut rows, alias } = self.input(input);
        let sorted_keys = if is_part(&rows) { 0 } else { input.estimate().sorted_keys };
        let mut is_nearest = false;
        input.walk(&mut |operator| is_nearest |= matches!(operator, Relation::Scan(scan) if is_by_distance(scan)));
        if let Some(key) = keys.first().filter(|_| is_nearest && sorted_keys > 0 && alias.is_some()) {
            rows.set(Property::OrderBy, self.print(&key.expr, alias.as_deref()));
        }
        if sorted_keys >= keys.len() {
            return rows;
        }
        let mut node = self.tree.above(if sorted_keys == 0 { Kind::Sort } else { Kind::IncrementalSort }, vec![rows]);
        node.extend(Property::SortKey, keys.iter().map(|key| sort_key(&self.print(&key.expr, None), key.order)));
        node.extend(Property::PresortedKey, keys.iter().take(sorted_keys).map(|key| self.print(&key.expr, None)));
        node
    }

    fn set_operation(&mut self, operation: &'a SetOperation) -> Node {
        let left = self.input(&operation.left).node;
        let right = self.input(&operation.right).node;
        self.rename(&operation.left, &operation.columns);
        let command = match operation.operator {
            SetOperator::Union if operation.all => return self.append(left, right),
            SetOperator::Union => {
                let all = self.append(left, right);
                let node = self.tree.above(Kind::Unique, vec![all]);
                return self.grouped_by(node, &operation.columns);
            }
            SetOperator::Intersect => "Intersect",
            SetOperator::Except => "Except",
        };
        let mut node = self.tree.above(Kind::SetOp, vec![left, right]);
        node.set(Property::Strategy, "Hashed");
        node.set(Property::Command, format!("{command}{}", if operation.all { " All" } else { "" }));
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
        node.cost = None;
        node.inputs.push(self.tree.push(right));
        node
    }

    /// Shows the common tables that the row evaluator runs. The batch executor inlines those that it reads.
    fn with(&mut self, input: &'a Subplan, tables: &'a [CommonTable]) -> Described {
        self.state.common_tables.extend(tables.iter().map(|table| (table.id, (table, None))));
        let mut own = self.input(input);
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
                        .is_some_and(|(table, _)| crate::row::execution::recursions::can_compute(table)) =>
                {
                    self.common_table(*id);
                }
                _ => {}
            }
        }
        node.inputs.extend(own.iter().filter_map(|id| self.state.common_tables.remove(id)?.1));
    }

    /// Describes a common table, unless that has been done.
    fn common_table(&mut self, id: CommonTableId) {
        let Some(&(table, None)) = self.state.common_tables.get(&id) else { return };
        let outer = self.state.defining.replace(table);
        let node = self.input(&table.relation).node;
        self.state.defining = outer;
        let input = Input { role: Role::InitPlan(format!("CTE {}", table.name)), ..self.tree.push(node) };
        self.state.common_tables.insert(id, (table, Some(input)));
    }

    fn common_table_scan(&mut self, id: CommonTableId, columns: &[ColumnId]) -> Described {
        let work_table = self.state.work_tables.get(&id).copied();
        let common_table = self.state.common_tables.get(&id).map(|(table, _)| *table);
        let Some(table) = work_table.or(common_table) else { return Node::new(Kind::CteScan).into() };
        let alias = self.alias(&table.name);
        if work_table.is_none() {
            self.common_table(id);
        }
        let mut node = Node::new(if work_table.is_some() { Kind::WorkTableScan } else { Kind::CteScan });
        for (column, name) in columns.iter().zip(&table.column_names) {
            self.name_column(*column, &alias, name);
        }
        node.set(Property::CteName, table.name.as_str());
        node.set(Property::Alias, alias.as_str());
        Described { node, alias: Some(alias) }
    }

    fn recursion(&mut self, recursion: &'a Recursion) -> Node {
        let initial = self.input(&recursion.initial).node;
        self.rename(&recursion.initial, &recursion.columns);
        if let Some(table) = self.state.defining {
            self.state.work_tables.insert(recursion.id, table);
        }
        let step = self.input(&recursion.step).node;
        self.state.work_tables.remove(&recursion.id);
        self.tree.above(Kind::RecursiveUnion, vec![initial, step])
    }

    fn modify(&mut self, input: &'a Subplan, modify: &Modify) -> Node {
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
