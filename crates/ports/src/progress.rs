//! The progress of long commands, for the views `pg_stat_progress_…`.
//!
//! Invariant: a command is reported only while its [`Progress`] exists, so a failed or cancelled one leaves no row.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Weak};

/// A command that reports its progress.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Command {
    /// ANALYZE.
    Analyze,
    /// COPY.
    Copy {
        /// True for COPY FROM.
        is_from: bool,
        /// True if the data is at a site, and not at the client.
        is_file: bool,
    },
    /// The build of an index.
    Index(IndexCommand),
}

/// A command that builds an index.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum IndexCommand {
    /// CREATE INDEX.
    Create,
    /// CREATE INDEX CONCURRENTLY.
    CreateConcurrently,
    /// REINDEX.
    Reindex,
    /// REINDEX CONCURRENTLY.
    ReindexConcurrently,
}

/// A phase of an index build.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub enum IndexPhase {
    /// Waits for the writers that do not maintain the index.
    WaitingToBuild,
    /// Writes the entries.
    #[default]
    Building,
    /// Waits for writers in order to mark the index as valid.
    WaitingToValidate,
    /// Looks for rows that have no entries.
    Validating,
}

/// How far a command has come. A value that is unknown or does not apply is zero.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ProgressState {
    /// The OID of the table.
    pub relation: u32,
    /// The OID of the index.
    pub index: u32,
    /// The phase of an index build.
    pub phase: IndexPhase,
    /// The bytes that have been read or written.
    pub bytes: u64,
    /// The size of the input files.
    pub total_bytes: u64,
    /// The rows that have been processed.
    pub rows: u64,
    /// The estimated number of rows to process.
    pub total_rows: u64,
    /// The rows that COPY with a WHERE clause has skipped.
    pub excluded_rows: u64,
}

/// A command's handle to its state. The default handle discards updates.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<Mutex<ProgressState>>>);

impl Progress {
    /// Changes the state. This takes a lock, so call it for a batch and not for each row.
    pub fn update(&self, change: impl FnOnce(&mut ProgressState)) {
        if let Some(state) = &self.0 {
            change(&mut state.lock());
        }
    }
}

/// A session's running commands, outermost first. The limit on nested statements bounds their number.
#[derive(Default)]
pub struct RunningCommands(Mutex<Vec<(Command, Weak<Mutex<ProgressState>>)>>);

impl RunningCommands {
    /// Reports a command on the table with this OID, until the handle and its clones are dropped.
    #[must_use]
    pub fn start(&self, command: Command, relation: u32) -> Progress {
        let state = Arc::new(Mutex::new(ProgressState { relation, ..ProgressState::default() }));
        let mut commands = self.0.lock();
        commands.retain(|(_, earlier)| earlier.strong_count() > 0);
        commands.push((command, Arc::downgrade(&state)));
        Progress(Some(state))
    }

    /// Returns the outermost command.
    pub fn report(&self) -> Option<(Command, ProgressState)> {
        let (command, state) = self.0.lock().iter().find_map(|(command, state)| Some((*command, state.upgrade()?)))?;
        let state = *state.lock();
        Some((command, state))
    }
}
