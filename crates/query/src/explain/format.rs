//! Writes a plan in PostgreSQL's layout, as text or as JSON.
//!
//! Invariant: without ANALYZE, COSTS and SUMMARY the text has no estimates or times, so tests can compare it.

use super::cost;
use super::property::Layout;
use super::{Actual, ExplainOptions, Input, Kind, Node, Property, Reads, Role, Tree, conjunction, work_fields};
use atoll_model::Catalog;
use atoll_ports::work::WorkCounts;
use atoll_sql::algebra::Cost;
use atoll_sql::stack;
use atoll_sql::syntax::quote_identifier;
use std::time::Duration;

/// The indentation beyond which lines are not indented further, so that the text stays linear in the size of the plan.
const MAX_INDENT: usize = 384;

/// The name and the JSON text of a field.
type Field = (&'static str, String);

/// The contents of an EXPLAIN.
pub(crate) struct Explanation {
    /// The plan, which has at least one node.
    pub tree: Tree,
    pub reads: Reads,
    /// The name of the statement's route.
    pub route: &'static str,
    pub planning: Duration,
    /// Present with ANALYZE.
    pub execution: Option<Duration>,
    /// Present with ANALYZE.
    pub work: Option<WorkCounts>,
    /// The regions whose rows the statement has used under ANALYZE.
    pub regions: Vec<String>,
}

impl Explanation {
    /// Returns the rows of the result. One row holds a whole JSON document, as in PostgreSQL.
    pub(crate) fn lines(&self, options: &ExplainOptions, catalog: &Catalog) -> Vec<String> {
        let writer = Writer { tree: &self.tree, costs: cost::costs(&self.tree), options };
        let root = self.tree.nodes.len() - 1;
        let mut counts = Vec::new();
        let mut times = Vec::new();
        // Released programs read the planning time from every JSON plan.
        if options.summary.unwrap_or(options.analyze || options.json) {
            counts.extend(self.work.into_iter().flat_map(work_fields).map(|(name, count)| (name, count.to_string())));
            times.push(("Planning Time", millis(self.planning, 1)));
            times.extend(self.execution.map(|time| ("Execution Time", millis(time, 1))));
        }
        if !options.json {
            let mut lines = Vec::new();
            writer.text(root, None, &mut lines);
            lines.push(format!("Route: {}", self.route));
            lines.extend(self.reads.lines(catalog, options.analyze));
            lines.extend((!self.regions.is_empty()).then(|| format!("Regions: {}", self.regions.join(", "))));
            lines.extend(counts.into_iter().map(|(name, count)| format!("{name}: {count}")));
            lines.extend(times.into_iter().map(|(name, time)| format!("{name}: {time} ms")));
            return lines;
        }
        let mut document = "[\n  {\n    \"Plan\": ".to_owned();
        writer.json(root, Vec::new(), 4, &mut document);
        let reads =
            [("Fragments", self.reads.fragments_json()), ("Sites", self.reads.sites_json(catalog, options.analyze))];
        let reads = reads.map(|(name, value)| (name, format!("{value:#}").replace('\n', "\n    ")));
        let replicas = self.reads.uses_local_replicas.then(|| ("Replicas", r#""local""#.to_owned()));
        let regions = (!self.regions.is_empty()).then(|| ("Regions", serde_json::json!(self.regions).to_string()));
        let placement = reads.into_iter().chain(replicas).chain(regions);
        for (name, value) in [("Route", quoted(self.route))].into_iter().chain(placement).chain(counts).chain(times) {
            document.push_str(&format!(",\n    \"{name}\": {value}"));
        }
        document.push_str("\n  }\n]");
        vec![document]
    }
}

struct Writer<'a> {
    tree: &'a Tree,
    costs: Vec<Cost>,
    options: &'a ExplainOptions,
}

impl Writer<'_> {
    /// Writes a node and its inputs. `arrow` is the indentation of the node's arrow, which the root lacks.
    fn text(&self, position: usize, arrow: Option<usize>, lines: &mut Vec<String>) {
        let node = &self.tree.nodes[position];
        let indent = arrow.map_or(2, |arrow| arrow + 6);
        let arrow = arrow.map(|arrow| format!("{}->  ", spaces(arrow)));
        let margin = spaces(indent);
        lines.push(format!("{}{}{}", arrow.unwrap_or_default(), heading(node), self.numbers(position)));
        for (property, values) in self.properties(node) {
            let (name, layout) = property.name_and_layout();
            if layout != Layout::Heading {
                lines.push(format!("{margin}{name}: {}", joined(layout, values)));
            }
            if let Some(rows) = self.removed_rows(node).filter(|_| property == Property::Filter) {
                lines.push(format!("{margin}Rows Removed by Filter: {rows}"));
            }
        }
        lines.extend(self.disk_usage(node).map(|size| format!("{margin}Disk Usage: {size}kB")));
        for input in ordered_inputs(node) {
            let arrow = match &input.role {
                Role::Rows => indent,
                Role::InitPlan(name) | Role::SubPlan(name) => {
                    lines.push(format!("{margin}{name}"));
                    indent + 2
                }
            };
            stack::grow(|| self.text(input.node, Some(arrow), lines));
        }
    }

    /// Returns the estimates and the measurements that follow a heading.
    fn numbers(&self, position: usize) -> String {
        let node = &self.tree.nodes[position];
        let Cost { startup, total } = self.costs[position];
        let mut text = String::new();
        if self.options.costs {
            text = format!("  (cost={startup:.2}..{total:.2} rows={:.0} width={})", node.rows, node.width);
        }
        match self.actual(node) {
            None => text,
            Some(Actual { loops: 0, .. }) => format!("{text} (never executed)"),
            Some(Actual { loops, rows, startup, total, .. }) => {
                let time = format!("time={}..{} ", millis(startup, loops), millis(total, loops));
                let time = if self.options.timing { time.as_str() } else { "" };
                format!("{text} (actual {time}rows={} loops={loops})", average(rows, loops))
            }
        }
    }

    /// Writes a node and its inputs. `fields` tell how its parent uses it.
    fn json(&self, position: usize, fields: Vec<Field>, indent: usize, out: &mut String) {
        let node = &self.tree.nodes[position];
        let margin = spaces(indent);
        out.push_str(&format!("{{\n{margin}  \"Node Type\": {}", quoted(node_type(node))));
        for (name, value) in fields.into_iter().chain(self.fields(position)) {
            out.push_str(&format!(",\n{margin}  \"{name}\": {value}"));
        }
        let inputs = ordered_inputs(node);
        let mut is_first = true;
        let has_members = matches!(node.kind, Kind::Append | Kind::MergeAppend | Kind::Exchange { .. });
        for (number, input) in inputs.iter().enumerate() {
            let (relationship, name) = match &input.role {
                Role::InitPlan(name) => ("InitPlan", Some(name)),
                Role::SubPlan(name) => ("SubPlan", Some(name)),
                Role::Rows if has_members => ("Member", None),
                Role::Rows => (if std::mem::take(&mut is_first) { "Outer" } else { "Inner" }, None),
            };
            let mut link = vec![("Parent Relationship", quoted(relationship))];
            link.extend(name.map(|name| ("Subplan Name", quoted(name))));
            let opening = if number == 0 { format!("\n{margin}  \"Plans\": [") } else { String::new() };
            out.push_str(&format!(",{opening}\n{margin}    "));
            stack::grow(|| self.json(input.node, link, indent + 4, out));
        }
        if !inputs.is_empty() {
            out.push_str(&format!("\n{margin}  ]"));
        }
        out.push_str(&format!("\n{margin}}}"));
    }

    fn fields(&self, position: usize) -> Vec<Field> {
        let node = &self.tree.nodes[position];
        let cost = self.costs[position];
        let mut fields = vec![("Detail", quoted(&heading(node)))];
        if self.options.costs {
            fields.push(("Startup Cost", format!("{:.2}", cost.startup)));
            fields.push(("Total Cost", format!("{:.2}", cost.total)));
            fields.push(("Plan Rows", format!("{:.0}", node.rows)));
            fields.push(("Plan Width", node.width.to_string()));
        }
        if let Some(Actual { loops, rows, startup, total, .. }) = self.actual(node) {
            if self.options.timing {
                fields.push(("Actual Startup Time", millis(startup, loops)));
                fields.push(("Actual Total Time", millis(total, loops)));
            }
            fields.push(("Actual Rows", average(rows, loops).to_string()));
            fields.push(("Actual Loops", loops.to_string()));
        }
        for (property, values) in self.properties(node) {
            fields.push(match property.name_and_layout() {
                (name, Layout::List) => (name, serde_json::Value::from(values.to_vec()).to_string()),
                (name, layout) => (name, quoted(&joined(layout, values))),
            });
        }
        fields.extend(self.removed_rows(node).map(|rows| ("Rows Removed by Filter", rows.to_string())));
        fields.extend(self.disk_usage(node).map(|size| ("Disk Usage", size.to_string())));
        fields
    }

    fn properties<'n>(&self, node: &'n Node) -> Vec<(Property, &'n [String])> {
        let all = node.properties.iter().map(|(property, values)| (*property, values.as_slice()));
        all.filter(|(property, _)| self.options.verbose || *property != Property::Output).collect()
    }

    fn actual(&self, node: &Node) -> Option<Actual> {
        node.actual.filter(|_| self.options.analyze)
    }

    fn removed_rows(&self, node: &Node) -> Option<u64> {
        let actual = self.actual(node).filter(|actual| actual.removed_rows > 0)?;
        node.get(Property::Filter).map(|_| average(actual.removed_rows, actual.loops))
    }

    /// Returns the spilled kilobytes, if there are any.
    fn disk_usage(&self, node: &Node) -> Option<u64> {
        self.actual(node).map(|actual| actual.spilled_bytes.div_ceil(1024)).filter(|size| *size > 0)
    }
}

fn ordered_inputs(node: &Node) -> Vec<&Input> {
    let mut inputs: Vec<&Input> = node.inputs.iter().collect();
    inputs.sort_by_key(|input| match input.role {
        Role::InitPlan(_) => 0,
        Role::Rows => 1,
        Role::SubPlan(_) => 2,
    });
    inputs
}

fn node_type(node: &Node) -> &str {
    match node.kind {
        Kind::Result => "Result",
        Kind::SeqScan => "Seq Scan",
        Kind::IndexScan { .. } => "Index Scan",
        Kind::IndexOnlyScan => "Index Only Scan",
        Kind::ForeignScan => "Foreign Scan",
        Kind::FunctionScan => "Function Scan",
        Kind::ValuesScan => "Values Scan",
        Kind::CteScan => "CTE Scan",
        Kind::WorkTableScan => "WorkTable Scan",
        Kind::NestedLoop => "Nested Loop",
        Kind::HashJoin => "Hash Join",
        Kind::MergeJoin => "Merge Join",
        Kind::Hash => "Hash",
        Kind::Materialize => "Materialize",
        Kind::Aggregate => "Aggregate",
        Kind::Unique => "Unique",
        Kind::WindowAgg => "WindowAgg",
        Kind::ProjectSet => "ProjectSet",
        Kind::Sort => "Sort",
        Kind::IncrementalSort => "Incremental Sort",
        Kind::Limit { .. } => "Limit",
        Kind::Append => "Append",
        Kind::MergeAppend => "Merge Append",
        Kind::SetOp => "SetOp",
        Kind::RecursiveUnion => "Recursive Union",
        Kind::LockRows => "LockRows",
        Kind::ModifyTable => "ModifyTable",
        Kind::Exchange { .. } => match node.get(Property::Method) {
            Some("broadcast") => "Broadcast",
            Some("shuffle") => "Shuffle",
            _ => "Gather",
        },
    }
}

/// Returns the first line of a node without its numbers.
fn heading(node: &Node) -> String {
    let join_type = node.get(Property::JoinType).filter(|name| *name != "Inner");
    let mut text = match (node.kind, join_type, node.get(Property::Strategy)) {
        (Kind::HashJoin, Some(name), _) => format!("Hash {name} Join"),
        (Kind::MergeJoin, Some(name), _) => format!("Merge {name} Join"),
        (Kind::NestedLoop, Some(name), _) => format!("Nested Loop {name} Join"),
        (Kind::Aggregate, _, Some("Hashed")) => "HashAggregate".to_owned(),
        (Kind::Aggregate, _, Some("Sorted")) => "GroupAggregate".to_owned(),
        (Kind::SetOp, ..) => format!("HashSetOp {}", node.get(Property::Command).unwrap_or_default()),
        _ => node.get(Property::Operation).unwrap_or(node_type(node)).to_owned(),
    };
    if node.get(Property::ScanDirection) == Some("Backward") {
        text.push_str(" Backward");
    }
    if let Some(indexes) = node.properties.get(&Property::IndexName) {
        let names: Vec<_> = indexes.iter().map(|index| quote_identifier(index)).collect();
        text.push_str(&format!(" using {}", names.join(", ")));
    }
    let target = [Property::RelationName, Property::CteName, Property::FunctionName];
    let target = target.into_iter().find_map(|property| node.get(property));
    let alias = node.get(Property::Alias).filter(|alias| Some(*alias) != target);
    let names: Vec<_> = target.into_iter().chain(alias).map(quote_identifier).collect();
    if names.is_empty() { text } else { format!("{text} on {}", names.join(" ")) }
}

fn joined(layout: Layout, values: &[String]) -> String {
    if layout == Layout::Conditions { conjunction(values) } else { values.join(", ") }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn spaces(count: usize) -> String {
    " ".repeat(count.min(MAX_INDENT))
}

fn average(sum: u64, loops: u64) -> u64 {
    (sum + loops / 2) / loops.max(1)
}

/// Returns the milliseconds of one loop.
fn millis(time: Duration, loops: u64) -> String {
    format!("{:.3}", time.as_secs_f64() * 1e3 / loops.max(1) as f64)
}
