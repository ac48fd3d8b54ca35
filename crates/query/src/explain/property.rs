//! The properties of plan nodes.
//!
//! Invariant: a property that PostgreSQL also has keeps its name and its type in JSON.

use serde::{Deserialize, Serialize};

/// A property, in the order in which properties are shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Property {
    Method,
    Strategy,
    Operation,
    Command,
    JoinType,
    ScanDirection,
    IndexName,
    RelationName,
    CteName,
    FunctionName,
    Alias,
    Output,
    ConflictResolution,
    Sampling,
    SortKey,
    PresortedKey,
    GroupKey,
    IndexCond,
    OrderBy,
    HashCond,
    MergeCond,
    JoinFilter,
    OneTimeFilter,
    Filter,
    RuntimeFilter,
    LookupIndex,
    Relations,
    Site,
    RemoteSql,
    NotPushedDown,
    Stage,
    Nodes,
    ShippedTo,
    Executor,
    DistinctKey,
}

/// How the values of a property are shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// One value, which the text format has in the node's heading.
    Heading,
    /// One text, with commas between the values.
    Text,
    /// One text, with AND between the values.
    Conditions,
    /// An array in JSON.
    List,
}

impl Property {
    pub(super) fn name_and_layout(self) -> (&'static str, Layout) {
        match self {
            Property::Method => ("Method", Layout::Heading),
            Property::Strategy => ("Strategy", Layout::Heading),
            Property::Operation => ("Operation", Layout::Heading),
            Property::Command => ("Command", Layout::Heading),
            Property::JoinType => ("Join Type", Layout::Heading),
            Property::ScanDirection => ("Scan Direction", Layout::Heading),
            Property::IndexName => ("Index Name", Layout::Heading),
            Property::RelationName => ("Relation Name", Layout::Heading),
            Property::CteName => ("CTE Name", Layout::Heading),
            Property::FunctionName => ("Function Name", Layout::Heading),
            Property::Alias => ("Alias", Layout::Heading),
            Property::Output => ("Output", Layout::List),
            Property::ConflictResolution => ("Conflict Resolution", Layout::Text),
            Property::Sampling => ("Sampling", Layout::Text),
            Property::SortKey => ("Sort Key", Layout::List),
            Property::PresortedKey => ("Presorted Key", Layout::List),
            Property::GroupKey => ("Group Key", Layout::List),
            Property::IndexCond => ("Index Cond", Layout::Conditions),
            Property::OrderBy => ("Order By", Layout::Text),
            Property::HashCond => ("Hash Cond", Layout::Conditions),
            Property::MergeCond => ("Merge Cond", Layout::Conditions),
            Property::JoinFilter => ("Join Filter", Layout::Conditions),
            Property::OneTimeFilter => ("One-Time Filter", Layout::Conditions),
            Property::Filter => ("Filter", Layout::Conditions),
            Property::RuntimeFilter => ("Runtime Filter", Layout::List),
            Property::LookupIndex => ("Lookup Index", Layout::Text),
            Property::Relations => ("Relations", Layout::Text),
            Property::Site => ("Site", Layout::Text),
            Property::RemoteSql => ("Remote SQL", Layout::Text),
            Property::NotPushedDown => ("Not Pushed Down", Layout::Text),
            Property::Stage => ("Stage", Layout::Text),
            Property::Nodes => ("Nodes", Layout::Text),
            Property::ShippedTo => ("Shipped To", Layout::Text),
            Property::Executor => ("Executor", Layout::Text),
            Property::DistinctKey => ("Distinct Key", Layout::Text),
        }
    }
}
