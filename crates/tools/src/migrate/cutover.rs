//! Pauses the source's writers, and closes the source to them once the target has caught up.
//!
//! Invariants:
//! - The source itself ends a pause at its limit, even if this process hangs or dies.
//! - The source is closed by the transaction that holds the pause, so no write lies between the last check and that.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll_cli::client::{SYSTEM_SEARCH_PATH, quote_literal};
use atoll_cli::term;
use indicatif::ProgressBar;

use super::connection::{Connection, Error, Result, SOURCE};
use super::messages::step;
use super::migration::{Direction, Migration};
use super::source::{GATE_LOCK, RELATIONS, RETRY_DELAY};

/// The number of times that a step tries to fit into a pause.
pub(super) const MAX_PAUSES: usize = 5;
/// Maximum number of sequences in one statement.
const MAX_SEQUENCES: usize = 100;

/// A transaction that holds the gate's lock. Dropping it lets the writers continue.
pub(super) struct Pause {
    connection: Connection,
    started_at: Instant,
}

impl Pause {
    /// Runs the transaction's last statements. Returns the length of the pause, or `None` if it may have ended earlier.
    pub(super) async fn end_with(mut self, sql: &str) -> Option<Duration> {
        if self.connection.run(sql).await.is_ok() {
            return Some(self.started_at.elapsed());
        }
        drop(self);
        tokio::time::sleep(RETRY_DELAY).await;
        None
    }
}

pub(super) fn pause_failure() -> Error {
    let hint = "Wait for long transactions to end, or raise --max-pause.";
    Error::Stopped(format!("could not finish within a pause of the source's writes\nHINT:  {hint}"))
}

impl Migration {
    /// Waits until the lag is small, and pauses the writers. Returns `None` if their transactions do not end in time.
    pub(super) async fn pause(&mut self, bar: &ProgressBar) -> Result<Option<Pause>> {
        let half = self.max_pause / 2;
        while self.catch_up(bar).await? > half {}
        let mut connection = Connection::open(SOURCE, &self.source.address).await?;
        let limit = |time: Duration| format!("SET idle_in_transaction_session_timeout = {}", time.as_millis().max(1));
        let lock = format!("SET lock_timeout = {}; SELECT pg_advisory_xact_lock({GATE_LOCK})", half.as_millis());
        let started_at = Instant::now();
        if !connection.run_unless_locked(&format!("BEGIN; {}; {lock}", limit(half))).await? {
            tokio::time::sleep(RETRY_DELAY).await;
            return Ok(None);
        }
        connection.run(&limit(self.max_pause.saturating_sub(started_at.elapsed()))).await?;
        Ok(Some(Pause { connection, started_at }))
    }

    pub(super) async fn cut_over(&mut self) -> Result<()> {
        let bar = step("cutover");
        let mut copied = BTreeSet::new();
        for _ in 0..MAX_PAUSES {
            // This leaves only the busy large objects and sequences for the pause.
            self.copy_large_objects().await?;
            self.copy_sequences(Direction::Forward, &mut copied).await?;
            let Some(pause) = self.pause(&bar).await? else { continue };
            self.check_schema().await?;
            self.catch_up(&bar).await?;
            self.copy_large_objects().await?;
            self.copy_sequences(Direction::Forward, &mut copied).await?;
            if self.state.is_reversible {
                // The source already has all that the target has received so far.
                let slot = quote_literal(&self.state.name);
                self.target.run(&format!("SELECT pg_replication_slot_advance({slot}, pg_current_wal_lsn())")).await?;
            }
            if let Some(length) = pause.end_with("SELECT setval('atoll_migration.closed', 1); COMMIT").await {
                drop(bar);
                term::eprint_line(format_args!("Writes paused for {:.2} s.", length.as_secs_f64()));
                return Ok(());
            }
        }
        Err(pause_failure())
    }

    /// Copies the values of the sequences. `copied` has the calls that the last time has left in effect, which are not
    /// repeated.
    pub(super) async fn copy_sequences(&mut self, direction: Direction, copied: &mut BTreeSet<String>) -> Result<()> {
        let names = self.source.column(&format!("{RELATIONS} SELECT name FROM relations WHERE relkind = 'S'")).await?;
        let (from, to) = self.ends(direction);
        let earlier = std::mem::take(copied);
        for chunk in names.chunks(MAX_SEQUENCES) {
            let call = "format('setval(%L, %L, %L)'";
            let read =
                |name: &String| format!("SELECT {call}, {}, last_value, is_called) FROM {name}", quote_literal(name));
            let sql = chunk.iter().map(read).collect::<Vec<_>>().join(" UNION ALL ");
            let mut calls = from.column(&sql).await?;
            copied.extend(calls.iter().cloned());
            calls.retain(|call| !earlier.contains(call));
            if !calls.is_empty() {
                to.run(&format!("SELECT {}", calls.join(", "))).await?;
            }
        }
        Ok(())
    }

    /// Fills the materialized views that have rows in the source.
    pub(super) async fn refresh_views(&mut self, direction: Direction) -> Result<()> {
        let sql = format!("{RELATIONS} SELECT name FROM relations WHERE relkind = 'm' AND relispopulated");
        let mut views = self.source.column(&sql).await?;
        // The dump creates each view after those that it reads.
        views.sort_by_cached_key(|view| self.state.script.find(&format!("CREATE MATERIALIZED VIEW {view} ")));
        let bar = step("refresh");
        bar.set_length(views.len() as u64);
        let (_, to) = self.ends(direction);
        // The functions that a view calls may rely on the default path.
        to.run("RESET search_path").await?;
        for view in views {
            to.run(&format!("REFRESH MATERIALIZED VIEW {view}")).await?;
            bar.inc(1);
        }
        to.run(&format!("SET search_path = {SYSTEM_SEARCH_PATH}")).await
    }
}
