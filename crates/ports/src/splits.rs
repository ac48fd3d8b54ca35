//! Fragments that are split, merged and salted while they are used, and the load that tells when.
//!
//! Invariant: none of this changes what a table holds; what was begun goes on without the caller, and after a crash.

use atoll_macros::dyn_async;
use atoll_model::{FragmentId, Reshape, Result, Value};

/// What changes the fragments of tables.
#[dyn_async]
pub trait Splitter: Send + Sync {
    /// Changes fragments of a table from which others may be derived, and theirs with them, and returns when the heirs serve. A range that is to be split at no
    /// key is split at the one that halves its load, or else its rows.
    ///
    /// # Errors
    /// Those of [`Catalog::apply`](atoll_model::Catalog::apply); what it was given up for.
    async fn reshape(&self, table: &str, reshape: Reshape) -> Result<()>;

    /// Splits the fragments that are hot now: of a table and those that lie with it, or of all.
    ///
    /// # Errors
    /// `UndefinedTable`. What keeps a single fragment from being split is told in the answer.
    async fn split_hot(&self, table: Option<&str>) -> Result<Vec<HotFragment>>;

    /// The load of the fragments that have had any, over all nodes that answer.
    async fn loads(&self) -> Vec<FragmentLoad>;

    /// Has all nodes count anew.
    ///
    /// # Errors
    /// Those of asking a node.
    async fn reset_loads(&self) -> Result<()>;
}

/// What was asked of a fragment. An operation is a row that is read by its key or written, or a scan.
#[derive(Clone, Debug)]
pub struct FragmentLoad {
    /// The fragment.
    pub fragment: FragmentId,
    /// Since it was made, the nodes were started, or the counts were reset.
    pub operations: u64,
    /// Over the last seconds.
    pub per_second: f64,
    /// The heaviest values of the fragmentation key with about their operations, the heaviest first.
    pub hot_keys: Vec<(Vec<Value>, u64)>,
}

/// A fragment that was found to be hot.
#[derive(Clone, Debug)]
pub struct HotFragment {
    /// Its table.
    pub table: String,
    /// Its name.
    pub fragment: String,
    /// What was done: `split`, `skipped` or `failed`.
    pub action: &'static str,
    /// Its share of the load, and its heirs or why it has none.
    pub detail: String,
}
