//! A plan in PostgreSQL's vocabulary, as EXPLAIN shows it. Both executors describe their operators as its nodes.
//!
//! Invariant: the inputs of a node precede it in its tree, so the root is the last node.

mod cost;
mod expr;
mod format;
mod options;
mod property;
mod reads;

pub(crate) use expr::{Printer, abbreviated, column_name, conjunction, literal, sort_key, without_alias};
pub(crate) use format::Explanation;
pub use options::ExplainOptions;
pub(crate) use property::Property;
pub(crate) use reads::{Reads, SiteReads, TableFragments, work_fields};

use atoll_sql::algebra::Cost;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The greatest estimate. It keeps the costs of large cross products finite.
const MAX_ESTIMATE: f64 = 1e30;
/// The assumed size of a value whose type has no fixed size, as in PostgreSQL.
pub(crate) const VARIABLE_WIDTH: usize = 32;
/// The assumed selectivity of a condition without a formula.
pub(crate) const UNKNOWN_SELECTIVITY: f64 = 1.0 / 3.0;

/// What a node does.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    #[default]
    Result,
    SeqScan,
    IndexScan {
        /// False for the primary key, which stores the rows themselves.
        is_secondary: bool,
    },
    IndexOnlyScan,
    ForeignScan,
    FunctionScan,
    ValuesScan,
    CteScan,
    WorkTableScan,
    NestedLoop,
    HashJoin,
    Hash,
    Materialize,
    Aggregate,
    Unique,
    WindowAgg,
    Sort,
    IncrementalSort,
    Limit {
        skip: usize,
        count: Option<usize>,
    },
    Append,
    MergeAppend,
    SetOp,
    RecursiveUnion,
    LockRows,
    ModifyTable,
    /// Receives the rows of a stage of a distributed plan.
    Exchange {
        stage: usize,
    },
    ProjectSet,
    MergeJoin,
}

impl Kind {
    /// Returns true if the node reads all its input before it returns a row.
    pub(crate) fn is_blocking(self) -> bool {
        matches!(self, Kind::Hash | Kind::Materialize | Kind::Aggregate | Kind::WindowAgg | Kind::Sort)
    }

    /// Returns true if a condition on the node's rows is shown as its own filter, and not as another node.
    pub(crate) fn shows_filter(self) -> bool {
        use Kind::{Aggregate, CteScan, ForeignScan, FunctionScan, HashJoin, NestedLoop, ValuesScan, WorkTableScan};
        matches!(
            self,
            Kind::SeqScan | Kind::IndexScan { .. } | Kind::IndexOnlyScan | ForeignScan | FunctionScan | ValuesScan
        ) || matches!(
            self,
            Kind::Result | CteScan | WorkTableScan | NestedLoop | HashJoin | Kind::MergeJoin | Aggregate
        )
    }
}

/// One operator, with the filters and projections directly above it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Node {
    pub kind: Kind,
    pub properties: BTreeMap<Property, Vec<String>>,
    pub inputs: Vec<Input>,
    /// The estimated rows of one loop.
    pub rows: f64,
    /// For a scan, the estimated rows before its filter.
    pub read_rows: f64,
    /// The planner's cost of one loop, if it has one for this node.
    #[serde(skip)]
    pub cost: Option<Cost>,
    /// The estimated bytes of a row.
    pub width: usize,
    /// For the batch executor, the number of the logical operator that has the node's estimates.
    pub origin: Option<usize>,
    /// `None` if the node was not measured.
    pub actual: Option<Actual>,
}

/// The link from a node to one of its inputs.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Input {
    /// The position in the tree.
    pub node: usize,
    pub role: Role,
}

/// How a node uses an input.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// A common table or a subquery that runs once, with its name.
    InitPlan(String),
    Rows,
    /// A subquery that runs for each row, with its name.
    SubPlan(String),
}

/// What a node has done in all its loops.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Actual {
    pub loops: u64,
    pub rows: u64,
    /// The time until the first row, and until the end. Both include the inputs.
    pub startup: Duration,
    pub total: Duration,
    /// The rows that the filter has rejected.
    pub removed_rows: u64,
    pub spilled_bytes: u64,
}

impl Actual {
    /// Adds further loops.
    pub(crate) fn add_loops(&mut self, other: Actual) {
        self.loops += other.loops;
        self.rows += other.rows;
        self.startup += other.startup;
        self.total += other.total;
        self.removed_rows += other.removed_rows;
        self.spilled_bytes += other.spilled_bytes;
    }
}

impl Node {
    /// Creates a node with one row and no inputs.
    pub(crate) fn new(kind: Kind) -> Node {
        Node { kind, rows: 1.0, ..Node::default() }
    }

    /// Adds values to a property. Without values, the property stays absent.
    pub(crate) fn extend(&mut self, property: Property, values: impl IntoIterator<Item = String>) {
        for value in values {
            self.properties.entry(property).or_default().push(value);
        }
    }

    pub(crate) fn set(&mut self, property: Property, value: impl Into<String>) {
        self.properties.insert(property, vec![value.into()]);
    }

    /// Returns the first value of a property.
    pub(crate) fn get(&self, property: Property) -> Option<&str> {
        self.properties.get(&property)?.first().map(String::as_str)
    }

    /// Sets the estimate, which is at least 1, as in PostgreSQL.
    pub(crate) fn set_rows(&mut self, rows: f64) {
        self.rows = rows.clamp(1.0, MAX_ESTIMATE);
    }
}

/// The nodes of a plan.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Tree {
    pub nodes: Vec<Node>,
}

impl Tree {
    /// Adds a finished node, and returns a link to it.
    pub(crate) fn push(&mut self, node: Node) -> Input {
        self.nodes.push(node);
        Input { node: self.nodes.len() - 1, role: Role::Rows }
    }

    /// Adds finished nodes, and returns a node above them.
    pub(crate) fn above(&mut self, kind: Kind, inputs: Vec<Node>) -> Node {
        let width = inputs.first().map_or(0, |input| input.width);
        let inputs = inputs.into_iter().map(|input| self.push(input)).collect();
        let mut node = Node { inputs, width, ..Node::new(kind) };
        node.set_rows(self.derived_rows(&node));
        node
    }

    /// Returns the inputs of a node other than its subqueries.
    pub(crate) fn row_inputs<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = (&'a Input, &'a Node)> {
        let inputs = node.inputs.iter().filter(|input| input.role == Role::Rows);
        inputs.filter_map(move |input| Some((input, self.nodes.get(input.node)?)))
    }

    /// Estimates the rows of a node from those of its inputs alone.
    pub(crate) fn derived_rows(&self, node: &Node) -> f64 {
        let greatest = self.row_inputs(node).map(|(_, input)| input.rows).fold(1.0, f64::max);
        match node.kind {
            Kind::Append | Kind::MergeAppend => self.row_inputs(node).map(|(_, input)| input.rows).sum(),
            Kind::Limit { skip, count } => (greatest - skip as f64).min(count.unwrap_or(usize::MAX) as f64),
            Kind::Aggregate if node.get(Property::GroupKey).is_none() => 1.0,
            _ => greatest,
        }
    }
}
