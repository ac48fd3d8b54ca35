//! The progress of long commands, for the views `atoll.progress` and `pg_stat_progress_…`.
//!
//! Invariant: a command is reported only while its [`Progress`] exists, so it leaves no row after its statement.

use crate::rare_mutex::RareMutex;
use atoll_model::{RelationId, clock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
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

/// What a session's long work does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkKind {
    /// It reads or changes rows.
    Statement,
    /// It changes the definition of a table.
    SchemaChange,
}

/// How far a session's long work has come. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkReport {
    /// The kind of the outermost work.
    pub kind: WorkKind,
    /// The OID of the table, or zero.
    pub relation: u32,
    /// Its counts.
    pub phase: PhaseReport,
}

/// How far the current phase of some work has come. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PhaseReport {
    /// The name, if the work has given one.
    pub name: Option<String>,
    /// The time since the counts began.
    pub micros: u64,
    /// The rows that have been processed.
    pub rows: u64,
    /// The estimated number of rows to process, or zero.
    pub total_rows: u64,
}

/// What a task does. Nodes exchange it, so add new variants at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TaskKind {
    /// It rebuilds a member of a replica group.
    Rebuild {
        /// The name of the replica group.
        group: String,
        /// The name of the member.
        member: String,
    },
    /// It builds the global index that has this entry table.
    GlobalIndex(RelationId),
}

/// Long work that belongs to no session. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TaskReport {
    /// What the task does.
    pub kind: TaskKind,
    /// The start, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// Its counts.
    pub phase: PhaseReport,
}

/// The long work of a node. Nodes exchange it, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeWork {
    /// The work that sessions have reported, by process ID.
    pub sessions: BTreeMap<i32, WorkReport>,
    /// The rebuilds of members in the groups that the node hosts, and the coordinator's builds of global indexes.
    pub tasks: Vec<TaskReport>,
}

struct Tracked {
    state: ProgressState,
    phase: Option<&'static str>,
    /// In microseconds since the Unix epoch.
    phase_started_at: i64,
}

impl Tracked {
    fn shared(relation: u32) -> Arc<Mutex<Tracked>> {
        let state = ProgressState { relation, ..ProgressState::default() };
        Arc::new(Mutex::new(Tracked { state, phase: None, phase_started_at: clock::now() }))
    }

    fn report(&self) -> PhaseReport {
        let ProgressState { rows, total_rows, bytes, total_bytes, .. } = self.state;
        // COPY knows only the size of its files.
        let extrapolated = (u128::from(rows) * u128::from(total_bytes)).checked_div(u128::from(bytes));
        PhaseReport {
            name: self.phase.map(str::to_owned),
            micros: u64::try_from(clock::now() - self.phase_started_at).unwrap_or(0),
            rows,
            total_rows: total_rows.max(extrapolated.and_then(|rows| u64::try_from(rows).ok()).unwrap_or(0)),
        }
    }
}

/// A command's handle to its state. The default handle discards updates.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<Mutex<Tracked>>>);

tokio::task_local! {
    static CURRENT: Progress;
}

impl Progress {
    /// Runs work whose lower layers report to this handle.
    pub async fn scope<T>(&self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self.clone(), work).await
    }

    /// Returns the handle of the enclosing [scope](Progress::scope), or else the default.
    pub fn current() -> Progress {
        CURRENT.try_with(Progress::clone).unwrap_or_default()
    }

    /// Changes the state. This takes a lock, so call it for a batch and not for each row.
    pub fn update(&self, change: impl FnOnce(&mut ProgressState)) {
        if let Some(tracked) = &self.0 {
            change(&mut tracked.lock().state);
        }
    }

    /// Starts a phase that will process about `total_rows`, or an unknown number if that is zero.
    pub fn begin_phase(&self, phase: &'static str, total_rows: u64) {
        self.set_phase(phase);
        if let Some(tracked) = &self.0 {
            let mut tracked = tracked.lock();
            tracked.phase_started_at = clock::now();
            tracked.state.rows = 0;
            tracked.state.total_rows = total_rows;
        }
    }

    /// Renames the phase, and keeps its counts.
    pub fn set_phase(&self, phase: &'static str) {
        if let Some(tracked) = &self.0 {
            tracked.lock().phase = Some(phase);
        }
    }

    /// Counts a batch of processed rows.
    pub fn add_rows(&self, rows: u64) {
        self.update(|state| state.rows += rows);
    }
}

struct Running {
    kind: WorkKind,
    /// Set if a view of PostgreSQL shows the work.
    command: Option<Command>,
    tracked: Weak<Mutex<Tracked>>,
}

/// A session's running commands.
#[derive(Default)]
pub struct RunningCommands {
    /// Outermost first. The limit on nested statements bounds their number.
    running: Mutex<Vec<Running>>,
    /// The command that has done its work, and whose statement may still commit it.
    finishing: RareMutex<Progress>,
}

impl RunningCommands {
    /// Reports a command on the table with this OID, until the handle and its clones are dropped.
    #[must_use]
    pub fn start(&self, command: Command, relation: u32) -> Progress {
        let (kind, phase) = match command {
            Command::Analyze => (WorkKind::Statement, "sampling rows"),
            Command::Copy { .. } => (WorkKind::Statement, "copying rows"),
            Command::Index(_) => (WorkKind::SchemaChange, "building index"),
        };
        let progress = self.register(kind, Some(command), relation);
        progress.set_phase(phase);
        progress
    }

    /// Like [`RunningCommands::start`], for work that only `atoll.progress` shows.
    #[must_use]
    pub fn start_work(&self, kind: WorkKind, relation: u32) -> Progress {
        self.register(kind, None, relation)
    }

    fn register(&self, kind: WorkKind, command: Option<Command>, relation: u32) -> Progress {
        self.end_statement();
        let tracked = Tracked::shared(relation);
        let mut running = self.running.lock();
        running.retain(|earlier| earlier.tracked.strong_count() > 0);
        running.push(Running { kind, command, tracked: Arc::downgrade(&tracked) });
        Progress(Some(tracked))
    }

    /// Goes on reporting a command until its statement has ended, or other work starts.
    pub fn keep_until_commit(&self, progress: Progress) {
        if progress.0.is_some() {
            progress.set_phase("committing");
            *self.finishing.lock() = progress;
        }
    }

    /// Stops reporting the command that was [kept](RunningCommands::keep_until_commit).
    pub fn end_statement(&self) {
        self.finishing.if_used(std::mem::take);
    }

    /// Returns the outermost command that a view of PostgreSQL shows.
    pub fn report(&self) -> Option<(Command, ProgressState)> {
        let (command, tracked) =
            self.running.lock().iter().find_map(|own| Some((own.command?, own.tracked.upgrade()?)))?;
        let state = tracked.lock().state;
        Some((command, state))
    }

    /// Returns the state of the innermost work.
    pub fn report_work(&self) -> Option<WorkReport> {
        let running = self.running.lock();
        let kind = running.iter().find(|own| own.tracked.strong_count() > 0)?.kind;
        let tracked = running.iter().rev().find_map(|own| own.tracked.upgrade())?;
        let tracked = tracked.lock();
        let mut phase = tracked.report();
        if matches!(tracked.state.phase, IndexPhase::WaitingToBuild | IndexPhase::WaitingToValidate) {
            phase.name = Some("waiting for writers".to_owned());
        }
        Some(WorkReport { kind, relation: tracked.state.relation, phase })
    }
}

struct RunningTask {
    kind: TaskKind,
    started_at: i64,
    tracked: Weak<Mutex<Tracked>>,
}

/// Running tasks that belong to no session. Their owner bounds their number.
#[derive(Default)]
pub struct RunningTasks(Mutex<Vec<RunningTask>>);

impl RunningTasks {
    /// Reports a task until the handle and its clones are dropped.
    #[must_use]
    pub fn start(&self, kind: TaskKind) -> Progress {
        let tracked = Tracked::shared(0);
        let mut running = self.0.lock();
        running.retain(|earlier| earlier.tracked.strong_count() > 0);
        running.push(RunningTask { kind, started_at: clock::now(), tracked: Arc::downgrade(&tracked) });
        Progress(Some(tracked))
    }

    /// Returns the state of each task.
    pub fn report(&self) -> Vec<TaskReport> {
        let report = |task: &RunningTask| {
            let tracked = task.tracked.upgrade()?;
            let phase = tracked.lock().report();
            Some(TaskReport { kind: task.kind.clone(), started_at: task.started_at, phase })
        };
        self.0.lock().iter().filter_map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_work_is_reported_until_it_ends() {
        let commands = RunningCommands::default();
        let shown =
            || commands.report_work().map(|work| (work.kind, work.phase.name, work.phase.rows, work.phase.total_rows));
        let outer = commands.start_work(WorkKind::SchemaChange, 1);
        outer.begin_phase("outer", 10);
        outer.add_rows(4);
        assert!(commands.report().is_none());
        let inner = commands.start(Command::Analyze, 2);
        inner.begin_phase("inner", 0);
        assert_eq!(shown(), Some((WorkKind::SchemaChange, Some("inner".into()), 0, 0)));
        assert_eq!(commands.report().map(|(_, state)| state.relation), Some(2));
        drop(inner);
        commands.keep_until_commit(outer);
        assert_eq!(shown(), Some((WorkKind::SchemaChange, Some("committing".into()), 4, 10)));
        commands.end_statement();
        assert_eq!(shown(), None);
    }
}
