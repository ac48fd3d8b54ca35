//! The committer's list of the [ingestions](Ingestion) whose builds have started, and that may still commit.
//!
//! Invariant: an ingestion learns of every commit after the snapshot from which its build starts.
//! Test: `build_that_another_commit_overwrites_still_wins`.

use super::ingest::Builder;
use super::ingestion::{BuildFailure, Ingestion};
use super::shared::Shared;
use super::writes::WriteSet;
use atoll_model::{Error, ErrorKind, Result, probes};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

/// The number of builds that run at the same time.
const MAX_RUNNING_BUILDS: usize = 4;

/// The size that the undo records of a build may have, however much disk space is free.
const MAX_UNDO_BYTES: u64 = 1 << 40;

/// Dropping it waits for the builds, because they keep the LSM engine open.
#[derive(Default)]
pub(super) struct Builds {
    /// Oldest first, each with its stamp.
    started: Vec<(u64, Weak<Ingestion>)>,
    /// Those that requests of the current round wait for. A request that gets no turn asks again.
    wanted: Vec<Arc<Ingestion>>,
    threads: Vec<JoinHandle<()>>,
}

impl Builds {
    /// Returns true if a transaction's ingestion is built, or if it needs none.
    ///
    /// # Errors
    /// That of the build. Another call builds again.
    pub(super) fn advance_commit(&mut self, shared: &Shared, writes: &mut WriteSet) -> Result<bool> {
        let Some(ingestion) = writes.plan_ingestion(&shared.write_limits) else { return Ok(true) };
        // If the build has just failed, the next call plans another.
        let result = self.advance(&ingestion).map(|_| ingestion.built().is_some());
        result.inspect_err(|_| writes.discard_ingestion())
    }

    /// Returns true if there is nothing more to wait for.
    ///
    /// # Errors
    /// That of the build.
    pub(super) fn advance(&mut self, ingestion: &Arc<Ingestion>) -> Result<bool> {
        if ingestion.outcome.get().is_some() || ingestion.is_abandoned() {
            return ingestion.error().map_or(Ok(true), Err);
        }
        if !ingestion.is_started() && !self.wanted.iter().any(|other| Arc::ptr_eq(other, ingestion)) {
            self.wanted.push(ingestion.clone());
        }
        Ok(false)
    }

    /// Returns the ingestions that may start now.
    pub(super) fn take_startable(&mut self) -> Vec<Arc<Ingestion>> {
        let mut startable = std::mem::take(&mut self.wanted);
        if !startable.is_empty() {
            self.threads.retain(|thread| !thread.is_finished());
            let max_running = probes::threshold("store: running builds", 1, MAX_RUNNING_BUILDS);
            startable.truncate(max_running.saturating_sub(self.threads.len()));
        }
        startable
    }

    /// Starts a build. All accepted commits must be published, and a durable clock lease must cover the stamp.
    pub(super) fn start(&mut self, shared: &Shared, ingestion: &Arc<Ingestion>, stamp: u64, free_bytes: u64) {
        ingestion.stamp.get_or_init(|| stamp);
        self.started.push((stamp, Arc::downgrade(ingestion)));
        let max_undo_bytes = probes::threshold("store: bytes of the undo records of a build", 1 << 10, MAX_UNDO_BYTES);
        let builder = Builder {
            ingestion: ingestion.clone(),
            stamp,
            db: shared.db.clone(),
            compactor: shared.compactor.clone(),
            compactions: shared.compactions.clone(),
            metadata: shared.metadata.clone(),
            undo: shared.undo.keyspace.clone(),
            undo_room: max_undo_bytes.min(free_bytes.saturating_sub(shared.options.disk_reserve) / 2),
        };
        let before = shared.published.load_full();
        match thread::Builder::new().name("atoll-ingest".into()).spawn(move || builder.run(before)) {
            Ok(thread) => self.threads.push(thread),
            Err(error) => {
                let error = Error::new(ErrorKind::Io, format!("could not start a thread for a large commit: {error}"));
                ingestion.outcome.get_or_init(|| Err(BuildFailure::Failed(error)));
            }
        }
    }

    /// Tells the other ingestions about a commit that has been accepted.
    pub(super) fn record_commit(&mut self, writes: &WriteSet) {
        self.started.retain(|(_, ingestion)| {
            let Some(ingestion) = ingestion.upgrade().filter(|ingestion| !ingestion.is_abandoned()) else {
                return false;
            };
            if !writes.ingestion().is_some_and(|own| Arc::ptr_eq(own, &ingestion)) {
                ingestion.record_commit(writes.parts());
            }
            true
        });
    }

    /// Returns the lowest generation of the undo log that an ingestion may still add to the list.
    pub(super) fn first_generation(&self) -> u64 {
        self.started.first().map_or(u64::MAX, |(stamp, _)| *stamp)
    }
}

impl Drop for Builds {
    fn drop(&mut self) {
        self.started.iter().filter_map(|(_, ingestion)| ingestion.upgrade()).for_each(|ingestion| ingestion.abandon());
        // The threads catch their own panics.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
