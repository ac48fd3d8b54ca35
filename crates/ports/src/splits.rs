//! Online splitting and merging of fragments, salting of hot keys (spreading a key's rows over several fragments), and
//! the load statistics that drive these operations.
//!
//! Invariant: these operations never change a table's contents. Once started, they continue if the caller disconnects,
//! and they resume after a crash.

use atoll_macros::dyn_async;
use atoll_model::{FragmentId, LayoutRequest, RelationId, RelationName, RepartitionOp, Result, Table, Value};

/// Repartitions tables.
#[dyn_async]
pub trait Splitter: Send + Sync {
    /// Repartitions a root table together with its derived tables, and returns once the new fragments are serving. If a
    /// range split specifies no key, it uses the key that halves the load or, failing that, the key that halves the
    /// rows.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`](atoll_model::Catalog::apply), or the error that aborted the repartition.
    async fn repartition(&self, table: &RelationName, operation: RepartitionOp) -> Result<()>;

    /// Starts to change the layout of a table and its derived tables. Returns the table as the first catalog of the
    /// change defines it.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`](atoll_model::Catalog::apply). `SerializationFailure` if `table` is no longer
    /// the current definition.
    async fn begin_layout_change(&self, table: &Table, request: LayoutRequest) -> Result<Table>;

    /// Waits for the end of the change that [`Splitter::begin_layout_change`] has returned.
    ///
    /// # Errors
    /// The error that ended the change.
    async fn await_layout_change(&self, started: &Table) -> Result<()>;

    /// Cancels the layout change of a table or of a co-located table.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is none.
    async fn cancel_layout_change(&self, table: &RelationName) -> Result<()>;

    /// Tries for a few seconds to spread an empty table before a large load. The caller must hold no lock.
    async fn spread_before_load(&self, table: RelationId);

    /// Splits the currently hot fragments of a table and its co-located tables, or of all tables.
    ///
    /// # Errors
    /// `UndefinedTable`. A failure to split an individual fragment is reported in the result.
    async fn split_hot(&self, table: Option<&RelationName>) -> Result<Vec<HotFragment>>;

    /// Returns the load of every fragment that has had any, summed over all nodes that respond.
    async fn loads(&self) -> Vec<FragmentLoad>;

    /// Resets the load counters on all nodes.
    ///
    /// # Errors
    /// Any error from contacting a node.
    async fn reset_loads(&self) -> Result<()>;
}

/// The load on a fragment. An operation is a key lookup, a row write or a scan.
#[derive(Clone, Debug)]
pub struct FragmentLoad {
    /// The fragment.
    pub fragment: FragmentId,
    /// The number of operations since the fragment was created, the nodes were started or the counters were reset.
    pub operations: u64,
    /// The rate of operations over the last few seconds.
    pub per_second: f64,
    /// The hottest fragmentation key values with their approximate operation counts, hottest first.
    pub hot_keys: Vec<(Vec<Value>, u64)>,
}

/// A hot fragment and the action taken.
#[derive(Clone, Debug)]
pub struct HotFragment {
    /// The table's name.
    pub table: String,
    /// The fragment's name.
    pub fragment: String,
    /// The action taken: `split`, `skipped` or `failed`.
    pub action: &'static str,
    /// The fragment's share of the load, and its target fragments or the reason why it was not split.
    pub detail: String,
}
