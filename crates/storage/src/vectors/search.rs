//! Returns the rows of a view roughly in the order of their distance from a vector.
//!
//! It searches the graph, and then again with a greater breadth for as long as more rows are requested. The remaining
//! rows come from *passes* over the whole fragment. Each pass keeps a bounded number of the nearest ones.
//!
//! Invariant: each row of the view is returned once, whatever the graph has.
//! Test: `a_search_returns_each_row_once`.

use super::point::{Distance, Point};
use super::registry::Registry;
use super::replica_graph::{Found, ReplicaGraph};
use super::row_graph::Candidate;
use super::source::Source;
use crate::kv::{Scan, Slice, View};
use crate::rows::ScanPlan;
use atoll_model::memory::Reservation;
use atoll_model::vector_search::VectorSearch;
use atoll_model::{Error, Result, Row, Value, effort};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The factor by which the breadth grows from one search of the graph to the next.
const BREADTH_GROWTH: usize = 4;
/// The breadth beyond which a pass is cheaper.
const MAX_BREADTH: usize = 16_384;
/// The number of rows that a pass keeps. Tests need several passes over few rows.
const PASS_ROWS: usize = if cfg!(test) { 100 } else { 1 << 17 };
/// The number of rows that a pass reads in one call.
const STEP_ROWS: usize = 1024;
const MAX_BATCH_ROWS: usize = 1024;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The number of changed rows from which a search wakes the builder.
const WAKING_CHANGES: usize = 8;

/// The origin of the next rows.
enum Stage {
    Graph { graph: Arc<ReplicaGraph>, breadth: usize },
    Pass(Box<Pass>),
    Ended,
}

struct Pass {
    rows: Scan,
    /// The farthest row that an earlier pass has kept.
    after: Option<Candidate>,
    nearest: Vec<Candidate>,
    /// True once a row has been left to the next pass.
    is_incomplete: bool,
}

impl Pass {
    fn keep_nearest(&mut self) {
        if self.nearest.len() > PASS_ROWS {
            self.nearest.select_nth_unstable(PASS_ROWS);
            self.nearest.truncate(PASS_ROWS);
            self.is_incomplete = true;
        }
    }
}

/// A running [search](atoll_model::vector_search).
pub struct NearestRows {
    source: Source,
    registry: Arc<Registry>,
    view: View,
    /// `None` if all distances are undefined.
    origin: Option<Point>,
    /// The columns that follow the distance.
    columns: Vec<usize>,
    batch_rows: usize,
    stage: Stage,
    /// The next rows. The nearest is last.
    queue: Vec<Candidate>,
    /// The keys that the searches of the graph have queued.
    found: BTreeSet<Slice>,
    /// The memory of the candidates, once there is a pass.
    memory: Reservation,
}

impl NearestRows {
    pub(super) fn new(source: Source, registry: Arc<Registry>, view: View, plan: &ScanPlan) -> Result<NearestRows> {
        let invalid = || Error::internal("a scan of a vector index is not a search");
        let search = VectorSearch::from_bound(&plan.lower).ok_or_else(invalid)?;
        let graph = registry.find(&source);
        let mut rows = NearestRows {
            // Any row could have been among the nearest.
            view: view.having_read(&source.span()),
            origin: source.decode(&search.origin),
            columns: plan.columns.get(1..).ok_or_else(invalid)?.to_vec(),
            batch_rows: plan.batch_size.clamp(1, MAX_BATCH_ROWS),
            stage: Stage::Ended,
            queue: Vec::new(),
            found: BTreeSet::new(),
            memory: Reservation::default(),
            source,
            registry,
        };
        let breadth = (search.breadth as usize).max(1);
        rows.stage = graph.map_or_else(|| rows.start_pass(None), |graph| Stage::Graph { graph, breadth });
        Ok(rows)
    }

    /// Returns true if there are no further rows.
    pub fn is_finished(&self) -> bool {
        self.queue.is_empty() && matches!(self.stage, Stage::Ended)
    }

    /// Does a bounded amount of work, and returns the next rows. There can be none even if further ones follow.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io` or `OutOfMemory`.
    pub fn next_rows(&mut self) -> Result<Vec<Row>> {
        if self.queue.is_empty() {
            self.stage = match std::mem::replace(&mut self.stage, Stage::Ended) {
                Stage::Graph { graph, breadth } => self.search_graph(graph, breadth)?,
                Stage::Pass(pass) => self.continue_pass(pass)?,
                Stage::Ended => Stage::Ended,
            };
            self.queue.sort_unstable_by(|a, b| b.cmp(a));
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.len() < self.batch_rows
            && bytes < MAX_BATCH_BYTES
            && let Some((distance, key)) = self.queue.pop()
        {
            // A purge deletes rows without logging them.
            let Some(stored) = self.view.get(&key)? else { continue };
            let mut row = vec![Value::Int4(distance.0)];
            for position in &self.columns {
                row.push(self.source.codec.read_column(&self.view, stored.payload(), *position)?);
            }
            bytes += row.iter().map(Value::size).sum::<usize>();
            rows.push(row);
        }
        effort::add_rows_read(rows.len() as u64);
        effort::add_bytes(bytes);
        if rows.len() == self.batch_rows {
            self.batch_rows = MAX_BATCH_ROWS.min(2 * self.batch_rows);
        }
        Ok(rows)
    }

    /// Queues the rows that one search adds, and returns the next stage.
    fn search_graph(&mut self, graph: Arc<ReplicaGraph>, breadth: usize) -> Result<Stage> {
        let origin = self.origin.as_ref().filter(|_| breadth <= MAX_BREADTH);
        let found = origin.and_then(|origin| graph.search(&self.view, origin, breadth));
        let Some(Found { mut nearest, changed, unapplied }) = found else {
            self.registry.wake();
            return Ok(self.start_pass(None));
        };
        if unapplied >= WAKING_CHANGES {
            self.registry.wake();
        }
        // A changed row beyond this distance must wait for the unchanged ones that precede it.
        let horizon = nearest.get(breadth - 1).map(|(distance, _)| *distance);
        nearest.retain(|(_, key)| changed.binary_search(key).is_err());
        for key in changed {
            let Some(row) = self.view.get(&key)? else { continue };
            let distance = self.source.distance(&self.view, &row, self.origin.as_ref())?;
            if distance <= horizon.unwrap_or(Distance::FARTHEST) {
                nearest.push((distance, key));
            }
        }
        nearest.retain(|(_, key)| self.found.insert(key.clone()));
        self.queue = nearest;
        Ok(if horizon.is_some() {
            Stage::Graph { graph, breadth: breadth * BREADTH_GROWTH }
        } else {
            self.start_pass(None)
        })
    }

    fn start_pass(&self, after: Option<Candidate>) -> Stage {
        let rows = self.view.scan_span(&self.source.span());
        Stage::Pass(Box::new(Pass { rows, after, nearest: Vec::new(), is_incomplete: false }))
    }

    /// Reads further rows, and queues the nearest ones at the end. Returns the next stage.
    fn continue_pass(&mut self, mut pass: Box<Pass>) -> Result<Stage> {
        self.memory.try_resize(pass.nearest.capacity() * size_of::<Candidate>())?;
        for _ in 0..STEP_ROWS {
            let Some((key, row)) = pass.rows.next().transpose()? else {
                pass.keep_nearest();
                self.queue = std::mem::take(&mut pass.nearest);
                let farthest = self.queue.iter().max().cloned();
                return Ok(if pass.is_incomplete { self.start_pass(farthest) } else { Stage::Ended });
            };
            if self.found.contains(&key) {
                continue;
            }
            // The key of a scan would keep its whole block in memory.
            let candidate = (self.source.distance(&self.view, &row, self.origin.as_ref())?, Slice::new(&key));
            if pass.after.as_ref().is_none_or(|after| candidate > *after) {
                pass.nearest.push(candidate);
            }
            if pass.nearest.len() == 2 * PASS_ROWS {
                pass.keep_nearest();
            }
        }
        Ok(Stage::Pass(pass))
    }
}
