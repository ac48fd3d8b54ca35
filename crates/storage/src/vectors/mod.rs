//! Vector indexes: graphs in memory that find the rows near a vector. Rows remain the source of truth, so commits,
//! replication and backups know nothing of the graphs, and a lost one is built again.
//!
//! The committer logs the keys that are written in a replica that has a graph. One thread, the *builder*, reads their
//! rows and updates the graph (`upkeep`). A search takes candidates from the graph, compares the rows of the logged keys
//! and of its transaction's writes one by one, and reads each result from its own view (`search`).
//!
//! Invariant: a graph only decides the order in which a search returns the rows of its view.

mod builder;
mod file;
mod graph;
mod point;
mod product;
mod registry;
mod replica_graph;
mod row_graph;
mod search;
mod source;
#[cfg(test)]
mod tests;
mod upkeep;

pub use builder::GraphLimits;
pub use search::NearestRows;

use crate::kv::{Space, Store, View};
use crate::rows::ScanPlan;
use crate::segments::ReplicaRef;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{Error, ErrorKind, Result, VectorIndex};
use builder::Builder;
use parking_lot::Mutex;
use registry::Registry;
use source::Source;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// The directory of the files in a data directory.
pub const DIRECTORY: &str = "vectors";

/// The vector indexes of a store. Dropping it stops the builder and waits for it.
pub struct VectorIndexes {
    registry: Arc<Registry>,
    directory: PathBuf,
    /// Present until the store has a graph or a file.
    unstarted: Mutex<Option<Builder>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl VectorIndexes {
    /// Starts without graphs.
    pub fn new(store: Arc<Store>, limits: GraphLimits) -> VectorIndexes {
        let registry = Arc::new(Registry::default());
        let directory = store.dir().join(DIRECTORY);
        let builder = Builder::new(store, registry.clone(), directory.clone(), limits);
        VectorIndexes { registry, directory, unstarted: Mutex::new(Some(builder)), thread: Mutex::new(None) }
    }

    /// Builds graphs for the vector indexes of these replicas in the background, and removes all other graphs.
    ///
    /// # Errors
    /// `Io` if the builder cannot be started.
    pub fn declare(&self, replicas: &[ReplicaRef<'_>]) -> Result<()> {
        let mut sources = Vec::new();
        for replica in replicas {
            for index in replica.codec.table().vector_indexes() {
                sources.push(Source::new(*replica, index)?);
            }
        }
        let has_graphs = !sources.is_empty();
        self.registry.declare(sources);
        let unstarted = self.unstarted.lock().take_if(|_| has_graphs || self.directory.exists());
        let Some(builder) = unstarted else { return Ok(()) };
        let thread = thread::Builder::new().name("atoll-vectors".into()).spawn(move || builder.run());
        let failed =
            |error| Error::new(ErrorKind::Io, format!("could not start the builder of vector indexes: {error}"));
        *self.thread.lock() = Some(thread.map_err(failed)?);
        Ok(())
    }

    /// Starts the [search](atoll_model::vector_search) in the lower bound of a plan. `view` must be a view of the
    /// replica's space. Without a graph that is close to that view, the search is exact.
    ///
    /// # Errors
    /// `Internal` if the plan has no search.
    pub fn search(
        &self,
        replica: ReplicaRef<'_>,
        index: VectorIndex,
        view: View,
        plan: &ScanPlan,
    ) -> Result<NearestRows> {
        NearestRows::new(Source::new(replica, index)?, self.registry.clone(), view, plan)
    }

    /// Describes the graphs of a site.
    pub fn statuses(&self, space: &Space) -> Vec<GraphStatus> {
        let graphs = self.registry.all();
        graphs.iter().filter(|graph| graph.source.space.index == space.index).map(|graph| graph.status()).collect()
    }
}

impl Drop for VectorIndexes {
    fn drop(&mut self) {
        self.registry.stop();
        if let Some(thread) = self.thread.get_mut().take() {
            // The builder catches the panics of its steps.
            let _ = thread.join();
        }
    }
}
