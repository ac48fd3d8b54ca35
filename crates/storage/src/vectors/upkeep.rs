//! The builder's work on one graph, in short steps.
//!
//! It starts from the graph's file, if there is one, and reads all rows to learn their nodes. It reads them again
//! whenever the log of changed keys has been abandoned. Once most nodes are dead, it copies the others to a *successor*,
//! while the old graph serves the searches. It starts anew in single precision if scaled vectors prove too coarse.

use super::file;
use super::graph::{Graph, NodeId, Precision};
use super::registry::Registry;
use super::replica_graph::{Changes, Contents, ReplicaGraph};
use super::row_graph::RowGraph;
use crate::error::io_error;
use crate::kv::{Store, TrackedRange};
use atoll_model::memory::Reservation;
use atoll_model::vector_search::GraphState;
use atoll_model::{Error, ErrorKind, Result};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

/// The number of nodes that one step links for each thread.
const STEP_NODES: usize = 128;
/// The number of rows that are read between two checks of the limits.
const CHUNK_ROWS: usize = 256;
/// The number of changed keys beyond which the log is abandoned.
const MAX_LOGGED_KEYS: usize = 200_000;
/// The fewest dead nodes for which a graph gets a successor.
const MIN_DEAD_NODES: usize = 128;
/// The fewest new nodes for which a graph is saved: once it is complete, and while further nodes await their links.
const MIN_SAVED_NODES: usize = 256;
const MIN_CHECKPOINT_NODES: usize = 65_536;
/// A saved graph is saved again when it has grown by this fraction (1/8).
const SAVED_GROWTH_DIVISOR: usize = 8;
/// The minimum time between a failure and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// What a step may use.
#[derive(Clone, Copy)]
pub(super) struct StepContext<'a> {
    pub(super) store: &'a Store,
    pub(super) registry: &'a Registry,
    /// The memory that the other graphs leave for this one.
    pub(super) available_bytes: usize,
    /// The number of threads that may link nodes.
    pub(super) threads: usize,
}

impl StepContext<'_> {
    /// Returns the number of nodes that the step links.
    fn nodes(self) -> usize {
        STEP_NODES * self.threads
    }
}

/// A graph without dead nodes that is being built.
struct Successor {
    graph: Graph,
    /// The first node of the old graph that has not been considered.
    next: usize,
}

pub(super) struct Upkeep {
    shared: Arc<ReplicaGraph>,
    path: PathBuf,
    /// The log of changed keys, from before the rows are read.
    log: Option<Arc<TrackedRange>>,
    successor: Option<Successor>,
    /// The precision of a graph that is built from the rows alone.
    precision: Precision,
    /// The number of nodes when the rows had been read. The graph is ready once that many are linked.
    initial_nodes: usize,
    /// The number of nodes in the file.
    saved_nodes: usize,
    /// The memory of the graph and of its successor.
    bytes: usize,
    reservation: Reservation,
    /// After a lack of memory, the memory that each row of the replica needs.
    bytes_per_row: usize,
    retry_at: Option<Instant>,
}

impl Upkeep {
    pub(super) fn new(shared: Arc<ReplicaGraph>, directory: &Path) -> Upkeep {
        Upkeep {
            path: directory.join(shared.source.file_name()),
            shared,
            log: None,
            successor: None,
            precision: Precision::Scaled,
            initial_nodes: 0,
            saved_nodes: 0,
            bytes: 0,
            reservation: Reservation::default(),
            bytes_per_row: 0,
            retry_at: None,
        }
    }

    pub(super) fn serves(&self, graph: &Arc<ReplicaGraph>) -> bool {
        Arc::ptr_eq(&self.shared, graph)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Does some work. Returns true if more may remain.
    pub(super) fn step(&mut self, cx: StepContext<'_>) -> bool {
        if !self.is_due(cx) {
            return false;
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| self.try_step(cx)))
            .unwrap_or_else(|_| Err(Error::panicked("the builder of vector indexes panicked")));
        outcome.unwrap_or_else(|error| {
            self.fail(cx.store, &error);
            false
        })
    }

    fn is_due(&mut self, cx: StepContext<'_>) -> bool {
        let Some(retry_at) = self.retry_at else { return true };
        let source = &self.shared.source;
        let rows = cx.store.fragment_size(&source.space, source.fragment).rows as usize;
        let is_due = retry_at <= Instant::now() && rows.saturating_mul(self.bytes_per_row) <= cx.available_bytes;
        if is_due {
            self.retry_at = None;
            self.bytes_per_row = 0;
        }
        is_due
    }

    fn try_step(&mut self, cx: StepContext<'_>) -> Result<bool> {
        let shared = self.shared.clone();
        if !self.log.as_ref().is_some_and(|log| log.is_open()) {
            self.read_rows(cx)?;
        }
        self.apply_changes(cx)?;
        let is_replacing = self.advance_successor(cx)?;
        let contents = shared.contents.read();
        let graph = contents.rows.graph();
        graph.link_next(cx.nodes(), cx.threads);
        if graph.is_too_coarse() {
            drop(contents);
            self.precision = Precision::Single;
            self.close(cx.store);
            self.remove_file();
            return Ok(true);
        }
        self.save_if_due(cx.store, graph);
        if graph.linked_count() >= self.initial_nodes {
            *shared.state.lock() = GraphState::Ready;
        }
        Ok(graph.linked_count() < graph.node_count() || is_replacing)
    }

    /// Finds the nodes of all rows. Searches read the rows themselves meanwhile.
    fn read_rows(&mut self, cx: StepContext<'_>) -> Result<()> {
        let shared = self.shared.clone();
        let source = &shared.source;
        *shared.state.lock() = GraphState::Building;
        let kept = self.take_contents(cx.store).rows.into_graph();
        let mut rows = RowGraph::new(if kept.node_count() > 0 { kept } else { self.load(cx) });
        // Each write is in the log or in the view, because a commit round separates the two.
        let log = TrackedRange::new(cx.store.await_round()?, source.space.clone());
        cx.store.tracker().register(log.clone(), source.span(), MAX_LOGGED_KEYS);
        self.log = Some(log.clone());
        cx.store.await_round()?;
        let view = cx.store.view(source.space.clone());
        for (number, entry) in view.scan_span(&source.span()).enumerate() {
            let (key, row) = entry?;
            rows.set(&key, source.point(&view, &row)?);
            if number.is_multiple_of(CHUNK_ROWS) {
                self.check_limits(cx, &rows)?;
            }
        }
        self.check_limits(cx, &rows)?;
        self.initial_nodes = rows.graph().node_count();
        *shared.contents.write() = Contents { rows, changes: Some(Changes::new(log, view.timestamp())) };
        Ok(())
    }

    /// Returns the graph in the file, or else an empty one.
    fn load(&mut self, cx: StepContext<'_>) -> Graph {
        let index = self.shared.source.index;
        let may_continue = |graph: &Graph| graph.bytes() <= cx.available_bytes && !cx.registry.is_stopped();
        let loaded = file::load(&self.path, index, &may_continue).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %self.path.display(), %error, "could not read a vector index; building it again");
            }
            None
        });
        let graph = loaded.unwrap_or_else(|| Graph::new(index, self.precision));
        self.saved_nodes = graph.node_count();
        graph
    }

    /// Gives the changed rows their current nodes.
    fn apply_changes(&mut self, cx: StepContext<'_>) -> Result<()> {
        let Some(log) = self.log.clone().filter(|log| log.changed_keys() > 0) else { return Ok(()) };
        let shared = self.shared.clone();
        let source = &shared.source;
        let view = cx.store.view(source.space.clone());
        // The next step notices an abandoned log.
        let Some(keys) = log.written_after(&source.span(), 0, u64::MAX) else { return Ok(()) };
        for chunk in keys.chunks(CHUNK_ROWS) {
            let mut points = Vec::with_capacity(chunk.len());
            for key in chunk {
                points.push(view.get(key)?.map_or(Ok(None), |row| source.point(&view, &row))?);
            }
            let mut contents = shared.contents.write();
            chunk.iter().zip(points).for_each(|(key, point)| contents.rows.set(key, point));
            self.check_limits(cx, &contents.rows)?;
        }
        if let Some(changes) = &mut shared.contents.write().changes {
            changes.advance(view.timestamp(), keys);
        }
        cx.store.tracker().forget(&log, view.timestamp());
        Ok(())
    }

    /// Starts, continues or completes the replacement of a graph whose nodes are mostly dead. Returns true if it has
    /// worked.
    fn advance_successor(&mut self, cx: StepContext<'_>) -> Result<bool> {
        let shared = self.shared.clone();
        let contents = shared.contents.read();
        let rows = &contents.rows;
        let node_count = rows.graph().node_count();
        if self.successor.is_none() && node_count - rows.live_nodes() <= rows.live_nodes().max(MIN_DEAD_NODES) {
            return Ok(false);
        }
        let start = || Successor { graph: Graph::new(shared.source.index, rows.graph().precision()), next: 0 };
        let Successor { mut graph, next } = self.successor.take().unwrap_or_else(start);
        let mut live = (next..node_count).filter(|id| rows.is_live(*id as NodeId));
        for id in live.by_ref().take(cx.nodes()) {
            graph.add(rows.graph().point(id as NodeId).clone());
        }
        graph.link_next(cx.nodes(), cx.threads);
        if let Some(next) = live.next() {
            self.successor = Some(Successor { graph, next });
            return self.check_limits(cx, rows).map(|()| true);
        }
        let replacement = rows.copied_to(graph);
        drop(contents);
        self.count_memory(replacement.bytes());
        self.initial_nodes = self.initial_nodes.min(replacement.graph().node_count());
        self.remove_file();
        // The old graph is freed after the lock.
        let old = std::mem::replace(&mut shared.contents.write().rows, replacement);
        drop(old);
        Ok(true)
    }

    fn save_if_due(&mut self, store: &Store, graph: &Graph) {
        let linked = graph.linked_count();
        let needed = if linked == graph.node_count() {
            MIN_SAVED_NODES.max(self.saved_nodes / SAVED_GROWTH_DIVISOR)
        } else {
            MIN_CHECKPOINT_NODES.max(self.saved_nodes)
        };
        if linked < self.saved_nodes + needed {
            return;
        }
        // After a failure, only further growth causes another attempt.
        self.saved_nodes = linked;
        let save = |()| {
            self.path.parent().map_or(Ok(()), fs::create_dir_all).map_err(|e| io_error("creating", &self.path, &e))?;
            file::save(&self.path, self.shared.source.index, graph).map_err(|e| io_error("writing", &self.path, &e))
        };
        if let Err(error) = store.check_free_space(graph.bytes() as u64).and_then(save) {
            tracing::warn!(%error, "could not save a vector index; a restart will build it again");
        }
    }

    /// Counts the memory of the graph, which has grown.
    fn check_limits(&mut self, cx: StepContext<'_>, rows: &RowGraph) -> Result<()> {
        if cx.registry.is_stopped() {
            return Err(Error::new(ErrorKind::AdminShutdown, "the store is closing"));
        }
        let bytes = rows.bytes() + self.successor.as_ref().map_or(0, |successor| successor.graph.bytes());
        if bytes > cx.available_bytes {
            self.bytes_per_row = rows.bytes_per_row();
            let message = format!("the graph needs more than the {} MiB that remain", cx.available_bytes >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message));
        }
        self.count_memory(bytes);
        Ok(())
    }

    fn count_memory(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.reservation.resize(bytes);
    }

    fn fail(&mut self, store: &Store, error: &Error) {
        self.close(store);
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
        let lacks_memory = error.kind() == ErrorKind::OutOfMemory;
        if lacks_memory {
            // The next attempt must not start with dead nodes.
            self.remove_file();
        }
        if error.kind() != ErrorKind::AdminShutdown {
            let table = &self.shared.source.codec.table().name;
            tracing::warn!(%error, %table, "could not build a vector index; searches read all rows instead");
        }
        *self.shared.state.lock() = if lacks_memory { GraphState::OutOfMemory } else { GraphState::Failed };
    }

    fn remove_file(&mut self) {
        self.saved_nodes = 0;
        // A small graph has no file, and an outdated file does no harm.
        let _ = fs::remove_file(&self.path);
    }

    /// Frees the graph, and stops logging the changes of its rows.
    pub(super) fn close(&mut self, store: &Store) {
        self.take_contents(store);
        self.count_memory(0);
    }

    fn take_contents(&mut self, store: &Store) -> Contents {
        if let Some(log) = self.log.take() {
            store.tracker().abandon(&log);
        }
        self.successor = None;
        std::mem::replace(&mut *self.shared.contents.write(), Contents::empty(self.shared.source.index))
    }
}
