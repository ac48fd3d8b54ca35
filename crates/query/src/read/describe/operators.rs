//! Translates the physical operators of one task into plan nodes.
//!
//! A filter or a projection belongs to the node below it. Operators that only move rows between threads have no node,
//! and neither does the second phase of an aggregate.
//!
//! Invariant: a node has the time of its own operators only, and no estimates yet.

use super::anchors::{self, Anchor};
use super::names::{self, Names, name_at};
use crate::explain::{Actual, Kind, Node, Property, Tree, VARIABLE_WIDTH, abbreviated, column_name, without_alias};
use crate::node_address::address;
use crate::read::profile;
use crate::read::scan::FragmentScanExec;
use crate::read::sites::{self, SiteQueryExec};
use crate::read::table::table_of;
use crate::read::transport::input::ExchangeExec;
use arrow::datatypes::DataType;
use atoll_sql::stack;
use datafusion_common::{JoinSide, JoinType, NullEquality};
use datafusion_expr::{LogicalPlan, Operator};
use datafusion_physical_expr::expressions::{BinaryExpr, Column, InListExpr, Literal};
use datafusion_physical_expr::{PhysicalExprRef, split_conjunction};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, GroupClusteringMode};
use datafusion_physical_plan::empty::EmptyExec;
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion_physical_plan::joins::{HashJoinExec, NestedLoopJoinExec};
use datafusion_physical_plan::limit::GlobalLimitExec;
use datafusion_physical_plan::placeholder_row::PlaceholderRowExec;
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion_physical_plan::streaming::StreamingTableExec;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

type Plan = Arc<dyn ExecutionPlan>;

/// Returns the nodes of a plan, and the names of its columns. `logical` is the plan from which it was created.
pub(in crate::read) fn operators(plan: &Plan, logical: &LogicalPlan, names: Names<'_>) -> (Tree, Vec<String>) {
    let anchors = anchors::anchors(logical);
    let origins = anchors::origins(plan, &anchors);
    let mut translator = Translator { names, anchors, origins, tree: Tree::default() };
    let Described { node, columns, .. } = translator.operator(plan);
    translator.tree.push(node);
    (translator.tree, columns)
}

/// A node that the operators above it can still change.
struct Described {
    node: Node,
    columns: Vec<String>,
    /// For the scan of a table, its alias.
    alias: Option<String>,
    /// For an index scan, the names of the columns that its ranges restrict.
    keys: Vec<String>,
}

impl Described {
    fn new(node: Node, columns: Vec<String>) -> Described {
        Described { node, columns, alias: None, keys: Vec::new() }
    }
}

struct Translator<'a> {
    names: Names<'a>,
    anchors: Vec<Anchor<'a>>,
    origins: HashMap<usize, usize>,
    tree: Tree,
}

impl Translator<'_> {
    fn operator(&mut self, plan: &Plan) -> Described {
        let mut inputs: Vec<Described> = Vec::new();
        for input in plan.children() {
            inputs.push(stack::grow(|| self.operator(input)));
        }
        let origin = self.origins.get(&address(&**plan)).copied();
        let logical = origin.map(|origin| self.anchors[origin].operator);
        let mut own = match inputs.len() {
            0 => self.leaf(plan, logical),
            1 => self.unary(plan, inputs.remove(0), logical),
            2 if plan.name().contains("Join") => {
                let probe = inputs.remove(1);
                self.join(plan, inputs.remove(0), probe)
            }
            _ => {
                let columns = inputs[0].columns.clone();
                let node = self.tree.above(Kind::Append, inputs.into_iter().map(|input| input.node).collect());
                Described::new(counted(node, plan), columns)
            }
        };
        own.node.origin = origin.or(own.node.origin);
        if let (Some(actual), Some(metrics)) = (&mut own.node.actual, plan.metrics()) {
            actual.total += Duration::from_nanos(metrics.elapsed_compute().unwrap_or(0) as u64);
            actual.spilled_bytes += metrics.spilled_bytes().unwrap_or(0) as u64;
        }
        own.node.width = plan.schema().fields().iter().map(|field| width(field.data_type())).sum();
        let skip = plan.downcast_ref::<GlobalLimitExec>().map_or(0, GlobalLimitExec::skip);
        if skip > 0 || plan.fetch().is_some() {
            own = Described::new(self.limit(own.node, skip, plan.fetch()), own.columns);
        }
        own.node.properties.remove(&Property::Output);
        own.node.extend(Property::Output, own.columns.iter().cloned());
        own
    }

    /// Returns a node that passes on the rows of `input`.
    fn passing(&mut self, kind: Kind, input: Node) -> Node {
        let actual = input.actual.map(|own| Actual { loops: own.loops, rows: own.rows, ..Actual::default() });
        Node { actual, ..self.tree.above(kind, vec![input]) }
    }

    /// Several operators in a row can apply the same limit.
    fn limit(&mut self, input: Node, skip: usize, count: Option<usize>) -> Node {
        let (mut node, count) = match input.kind {
            Kind::Limit { skip: 0, count: below } => {
                let remaining = below.map(|rows| rows.saturating_sub(skip));
                (input, count.into_iter().chain(remaining).min())
            }
            _ => (self.passing(Kind::Result, input), count),
        };
        node.kind = Kind::Limit { skip, count };
        if let Some(actual) = &mut node.actual {
            actual.rows = actual.rows.saturating_sub(skip as u64).min(count.unwrap_or(usize::MAX) as u64);
        }
        node
    }

    fn leaf(&self, plan: &Plan, logical: Option<&LogicalPlan>) -> Described {
        let scan = logical.and_then(anchors::as_scan);
        let alias = scan.map(|scan| scan.table_name.table());
        if let Some(stored) = plan.downcast_ref::<FragmentScanExec>() {
            return self.table_scan(plan, stored, alias.unwrap_or(stored.table().name.as_str()));
        }
        let columns = logical.map(|own| self.names.columns(own)).unwrap_or_default();
        let with_rows = |rows: usize| Actual { loops: 1, rows: rows as u64, ..Actual::default() };
        let mut node = Node::new(Kind::Result);
        if let Some(query) = plan.downcast_ref::<SiteQueryExec>() {
            let replaced = scan.and_then(sites::pushed_down_plan).map(|(replaced, _)| replaced);
            node = counted(foreign_scan(query, replaced), plan);
            self.add_runtime_filters(&mut node, query.filters(), &|own: &Column| name_at(&columns, own.index()));
        } else if let Some(exchange) = plan.downcast_ref::<ExchangeExec>() {
            node = counted(Node::new(Kind::Exchange { stage: exchange.input.stage }), plan);
        } else if plan.is::<EmptyExec>() {
            node.set(Property::OneTimeFilter, "false");
            node.actual = Some(with_rows(0));
        } else if plan.is::<PlaceholderRowExec>() {
            node.actual = Some(with_rows(1));
        } else {
            node.kind = if plan.is::<StreamingTableExec>() { Kind::FunctionScan } else { Kind::ValuesScan };
            node.extend(Property::Alias, alias.map(str::to_owned));
            node.actual = profile::actual_rows(plan).map(with_rows);
        }
        Described::new(node, columns)
    }

    fn table_scan(&self, plan: &Plan, scan: &FragmentScanExec, alias: &str) -> Described {
        let table = scan.table();
        let access = &scan.access;
        let mut node = counted(Node::new(Kind::SeqScan), plan);
        if access.index.is_some() || access.is_bounded() {
            node.kind = Kind::IndexScan { is_secondary: access.index.is_some() };
            node.set(Property::ScanDirection, "Forward");
            node.set(Property::IndexName, access.index_name(table));
        }
        node.set(Property::RelationName, table.name.as_str());
        node.set(Property::Alias, alias);
        node.extend(Property::LookupIndex, scan.lookup_path.get().map(|path| path.index_name(table).to_owned()));
        node.read_rows = scan.parts().iter().map(|part| part.statistics.rows as f64).sum();
        // These expressions can read columns that the scan does not return, so their positions mean nothing.
        let by_name = |column: &Column| column_name(None, column.name());
        self.add_runtime_filters(&mut node, &scan.filters, &by_name);
        let keys = access.bounded_columns(table).iter().filter_map(|id| table.position(*id));
        let keys = keys.map(|position| column_name(None, &table.columns[position].name)).collect();
        let schema = plan.schema();
        let columns = schema.fields().iter().map(|field| self.names.column(Some(alias), field.name())).collect();
        let mut own = Described { node, columns, alias: Some(alias.to_owned()), keys };
        if let Some(predicate) = &scan.predicate {
            self.add_conditions(&mut own.node, &own.keys, predicate, &by_name);
        }
        own
    }

    /// Lists the columns that a join or a top-k sort restricts while the query runs.
    fn add_runtime_filters(&self, node: &mut Node, filters: &[PhysicalExprRef], column: &dyn Fn(&Column) -> String) {
        let mut restricted = BTreeSet::<String>::new();
        for filter in filters {
            restricted.extend(filter.children().into_iter().map(|key| self.names.expr(key, column)));
        }
        node.extend(Property::RuntimeFilter, restricted);
    }

    fn add_conditions(
        &self,
        node: &mut Node,
        keys: &[String],
        predicate: &PhysicalExprRef,
        column: &dyn Fn(&Column) -> String,
    ) {
        let is_key = |expr: &PhysicalExprRef| !keys.is_empty() && keys.contains(&self.names.expr(expr, column));
        for condition in split_conjunction(predicate) {
            let property = if is_key_range(condition, &is_key) { Property::IndexCond } else { Property::Filter };
            node.extend(property, [self.names.expr(condition, column)]);
        }
    }

    fn unary(&mut self, plan: &Plan, mut input: Described, logical: Option<&LogicalPlan>) -> Described {
        if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            let columns = projection.expr().iter().map(|own| abbreviated(self.names.over(&own.expr, &input.columns)));
            input.columns = columns.collect();
            input
        } else if let Some(filter) = plan.downcast_ref::<FilterExec>() {
            self.filter(plan, filter, input)
        } else if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
            self.aggregate(plan, aggregate, input)
        } else if let Some(sort) = plan.downcast_ref::<SortExec>() {
            let mut node = counted(self.tree.above(Kind::Sort, vec![input.node]), plan);
            node.extend(Property::SortKey, self.names.sort_keys(sort.expr(), &input.columns));
            Described::new(node, input.columns)
        } else if plan.name() == "UnnestExec" {
            Described::new(counted(self.tree.above(Kind::ProjectSet, vec![input.node]), plan), input.columns)
        } else if plan.name().contains("Window") {
            let calls = logical.map(|own| self.names.columns(own)).unwrap_or_default();
            let count = plan.schema().fields().len().saturating_sub(input.columns.len());
            input.columns.extend_from_slice(&calls[calls.len().saturating_sub(count)..]);
            Described::new(counted(self.tree.above(Kind::WindowAgg, vec![input.node]), plan), input.columns)
        } else {
            if let Some(merge) = plan.downcast_ref::<SortPreservingMergeExec>()
                && input.node.kind == Kind::Append
            {
                input.node.kind = Kind::MergeAppend;
                input.node.extend(Property::SortKey, self.names.sort_keys(merge.expr(), &input.columns));
            }
            input
        }
    }

    fn filter(&mut self, plan: &Plan, filter: &FilterExec, input: Described) -> Described {
        let Described { mut node, mut columns, alias, keys } = input;
        if !node.kind.shows_filter() {
            // The estimate of an anchor is that for the rows after its filters.
            let origin = node.origin.take();
            node = Node { origin, ..self.tree.above(Kind::Result, vec![node]) };
        }
        let column = |own: &Column| without_alias(&name_at(&columns, own.index()), alias.as_deref()).to_owned();
        self.add_conditions(&mut node, &keys, filter.predicate(), &column);
        if let Some(positions) = filter.projection() {
            columns = positions.iter().map(|position| name_at(&columns, *position)).collect();
        }
        Described { node: counted(node, plan), columns, alias, keys }
    }

    fn aggregate(&mut self, plan: &Plan, aggregate: &AggregateExec, input: Described) -> Described {
        let keys = aggregate.group_expr().expr();
        let mut columns = Vec::<String>::new();
        if matches!(aggregate.mode(), AggregateMode::Partial | AggregateMode::Single | AggregateMode::SinglePartitioned)
        {
            columns.extend(keys.iter().map(|(key, _)| abbreviated(self.names.over(key, &input.columns))));
            for call in aggregate.aggr_expr() {
                let arguments = call.expressions();
                let arguments: Vec<String> = arguments.iter().map(|own| self.names.over(own, &input.columns)).collect();
                columns.push(abbreviated(names::aggregate(call.fun().name(), call.is_distinct(), &arguments)));
            }
        } else if input.node.kind == Kind::Aggregate {
            return Described::new(counted(input.node, plan), input.columns);
        } else {
            // The first phase has already named the results.
            columns = input.columns;
        }
        let mut node = counted(self.tree.above(Kind::Aggregate, vec![input.node]), plan);
        let strategy = match aggregate.group_clustering_mode() {
            _ if keys.is_empty() => "Plain",
            GroupClusteringMode::Full => "Sorted",
            _ => "Hashed",
        };
        node.set(Property::Strategy, strategy);
        node.extend(Property::GroupKey, columns.iter().take(keys.len()).cloned());
        Described::new(node, columns)
    }

    /// DataFusion's first input is the build side, which PostgreSQL shows second.
    fn join(&mut self, plan: &Plan, build: Described, probe: Described) -> Described {
        let JoinDetails { kind, keys, equality, filter, projection } = JoinDetails::of(plan);
        let name = |column: &ColumnIndex| match column.side {
            JoinSide::Left => name_at(&build.columns, column.index),
            JoinSide::Right => name_at(&probe.columns, column.index),
            JoinSide::None => "(has match)".to_owned(),
        };
        let (own_kind, inner_kind) =
            if keys.is_empty() { (Kind::NestedLoop, Kind::Materialize) } else { (Kind::HashJoin, Kind::Hash) };
        let inner = self.passing(inner_kind, build.node);
        let mut node = counted(self.tree.above(own_kind, vec![probe.node, inner]), plan);
        node.set(Property::JoinType, join_type(kind));
        for (build_key, probe_key) in keys {
            let outer = self.names.over(probe_key, &probe.columns);
            let inner = self.names.over(build_key, &build.columns);
            node.extend(Property::HashCond, [format!("({outer} {equality} {inner})")]);
        }
        if let Some(filter) = filter {
            let columns: Vec<String> = filter.column_indices().iter().map(name).collect();
            let conditions = split_conjunction(filter.expression()).into_iter();
            node.extend(Property::JoinFilter, conditions.map(|condition| self.names.over(condition, &columns)));
        }
        let inputs = plan.children();
        let (_, all) = build_join_schema(&inputs[0].schema(), &inputs[1].schema(), &kind);
        let columns = match projection {
            Some(positions) => positions.iter().map(|position| name(&all[*position])).collect(),
            None => all.iter().map(name).collect(),
        };
        Described::new(node, columns)
    }
}

struct JoinDetails<'p> {
    kind: JoinType,
    /// The expressions of the build side and of the probe side.
    keys: &'p [(PhysicalExprRef, PhysicalExprRef)],
    /// The operator between them.
    equality: &'static str,
    filter: Option<&'p JoinFilter>,
    projection: Option<&'p [usize]>,
}

impl<'p> JoinDetails<'p> {
    fn of(plan: &'p Plan) -> Self {
        let cross = JoinDetails { kind: JoinType::Inner, keys: &[], equality: "=", filter: None, projection: None };
        if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
            let equality =
                if join.null_equality == NullEquality::NullEqualsNull { "IS NOT DISTINCT FROM" } else { "=" };
            let projection = join.projection.as_deref();
            JoinDetails { kind: join.join_type, keys: join.on(), equality, filter: join.filter(), projection }
        } else if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() {
            let projection = join.projection().as_deref();
            JoinDetails { kind: *join.join_type(), filter: join.filter(), projection, ..cross }
        } else {
            cross
        }
    }
}

/// Names the type of a join whose inputs are shown in the opposite order.
fn join_type(kind: JoinType) -> &'static str {
    match kind {
        JoinType::Inner => "Inner",
        JoinType::Full => "Full",
        JoinType::Right => "Left",
        JoinType::Left => "Right",
        JoinType::RightSemi => "Semi",
        JoinType::LeftSemi => "Right Semi",
        JoinType::RightAnti => "Anti",
        JoinType::LeftAnti => "Right Anti",
        JoinType::RightMark => "Mark",
        JoinType::LeftMark => "Right Mark",
    }
}

fn foreign_scan(query: &SiteQueryExec, replaced: Option<&LogicalPlan>) -> Node {
    let mut node = Node::new(Kind::ForeignScan);
    let mut tables = Vec::<(&str, &str)>::new();
    for scan in replaced.map(anchors::scans).unwrap_or_default() {
        tables.extend(table_of(scan).map(|stored| (stored.table.name.as_str(), scan.table_name.table())));
    }
    if let [(table, alias)] = tables[..] {
        node.set(Property::RelationName, table);
        node.set(Property::Alias, alias);
    } else {
        let name =
            |(table, alias): (&str, &str)| if table == alias { table.to_owned() } else { format!("{table} {alias}") };
        node.extend(Property::Relations, tables.into_iter().map(name));
    }
    node.set(Property::Site, query.site_name());
    node.set(Property::RemoteSql, query.statement());
    node.extend(Property::NotPushedDown, query.reason_not_pushed().map(str::to_owned));
    node
}

/// Gives a node the rows of an operator. An operator that was never started has no metrics.
fn counted(mut node: Node, plan: &Plan) -> Node {
    let has_run = plan.metrics().is_some_and(|metrics| metrics.iter().next().is_some());
    let actual = node.actual.get_or_insert_default();
    (actual.loops, actual.rows) = (u64::from(has_run), profile::actual_rows(plan).unwrap_or(0) as u64);
    node
}

/// Returns true if a condition compares a column of the index with constants.
fn is_key_range(condition: &PhysicalExprRef, is_key: &dyn Fn(&PhysicalExprRef) -> bool) -> bool {
    if let Some(list) = condition.downcast_ref::<InListExpr>() {
        return !list.negated() && is_key(list.expr());
    }
    let Some(binary) = condition.downcast_ref::<BinaryExpr>() else { return is_key(condition) };
    let left = binary.left();
    let right = binary.right();
    match binary.op() {
        Operator::Or => stack::grow(|| is_key_range(left, is_key) && is_key_range(right, is_key)),
        Operator::Eq | Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq => {
            (right.is::<Literal>() && is_key(left)) || (left.is::<Literal>() && is_key(right))
        }
        _ => false,
    }
}

fn width(ty: &DataType) -> usize {
    if *ty == DataType::Boolean { 1 } else { ty.primitive_width().unwrap_or(VARIABLE_WIDTH) }
}
