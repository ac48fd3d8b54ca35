//! The thread that builds all graphs of a store, and keeps them up to date. The graphs take turns.

use super::registry::Registry;
use super::replica_graph::ReplicaGraph;
use super::source::GraphKey;
use super::upkeep::{StepContext, Upkeep};
use crate::kv::Store;
use atoll_scheduler::{BulkThread, has_short_work};
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// What the graphs of a store may use.
pub struct GraphLimits {
    /// Returns the memory for all graphs, in bytes.
    pub memory: fn() -> usize,
    /// The number of threads that link nodes while no short work runs. Otherwise one does.
    pub threads: usize,
}

pub(super) struct Builder {
    store: Arc<Store>,
    registry: Arc<Registry>,
    directory: PathBuf,
    limits: GraphLimits,
    upkeeps: BTreeMap<GraphKey, Upkeep>,
}

impl Builder {
    pub(super) fn new(store: Arc<Store>, registry: Arc<Registry>, directory: PathBuf, limits: GraphLimits) -> Builder {
        Builder { store, registry, directory, limits, upkeeps: BTreeMap::new() }
    }

    /// Works until the registry is stopped.
    pub(super) fn run(mut self) {
        let mut thread = BulkThread::enter();
        while !self.registry.is_stopped() {
            if let Some(graphs) = self.registry.take_new() {
                self.adopt(graphs);
            }
            thread.resume();
            let threads = if has_short_work(Instant::now()) { 1 } else { self.limits.threads };
            let is_busy = self.step_all(threads);
            self.registry.pause(thread.yield_and_plan_rest());
            if !is_busy {
                self.registry.wait_for_work();
            }
        }
        for upkeep in self.upkeeps.values_mut() {
            upkeep.close(&self.store);
        }
    }

    /// Returns true if some graph may need more work.
    fn step_all(&mut self, threads: usize) -> bool {
        let mut used_bytes: usize = self.upkeeps.values().map(Upkeep::bytes).sum();
        let mut is_busy = false;
        for upkeep in self.upkeeps.values_mut() {
            used_bytes -= upkeep.bytes();
            let available_bytes = (self.limits.memory)().saturating_sub(used_bytes);
            let cx = StepContext { store: &self.store, registry: &self.registry, available_bytes, threads };
            is_busy |= upkeep.step(cx);
            used_bytes += upkeep.bytes();
        }
        is_busy
    }

    /// Starts to work on these graphs, and removes all others with their files.
    fn adopt(&mut self, graphs: BTreeMap<GraphKey, Arc<ReplicaGraph>>) {
        for (key, mut upkeep) in std::mem::take(&mut self.upkeeps) {
            if graphs.get(&key).is_some_and(|graph| upkeep.serves(graph)) {
                self.upkeeps.insert(key, upkeep);
            } else {
                upkeep.close(&self.store);
            }
        }
        for (key, graph) in graphs {
            self.upkeeps.entry(key).or_insert_with(|| Upkeep::new(graph, &self.directory));
        }
        let needed: HashSet<&Path> = self.upkeeps.values().map(Upkeep::path).collect();
        // The directory exists only after the first save.
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for file in files.filter(|file| !needed.contains(file.as_path())) {
            if let Err(error) = fs::remove_file(&file) {
                tracing::warn!(file = %file.display(), %error, "could not remove the file of a dropped vector index");
            }
        }
    }
}
