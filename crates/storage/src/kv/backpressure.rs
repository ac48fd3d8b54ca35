//! Holds back those who write faster than a tree is flushed and compacted. A tree has all tables of a site, and the
//! undo log those of all sites, so this affects only the *heavy* fragments, which have caused the [debt](super::debt).
//! The main measure is the number of overlapping runs in level 0, and the largest writes feel it first:
//!
//! | Above | Effect |
//! |---|---|
//! | [`MAX_PACED_L0_RUNS`](super::compaction::MAX_PACED_L0_RUNS) | Compactions no longer rest, and purges wait |
//! | [`MAX_L0_RUNS_FOR_WRITERS`] | Heavy writers are [slowed](Space::write_delay), and the compactor helps the engine |
//! | [`MAX_L0_RUNS_FOR_INGESTION`] | Large commits wait |
//! | [`MAX_PACED_L0_RUNS_OF_LOADS`](super::compaction::MAX_PACED_L0_RUNS_OF_LOADS) | Compactions no longer rest, even if loads of low priority have added the runs |
//! | [`MAX_L0_RUNS_FOR_YIELDS`](super::compaction::MAX_L0_RUNS_FOR_YIELDS) | Compactions no longer yield |
//! | [`MAX_L0_RUNS_FOR_HEAVY_COMMITS`](super::debt::MAX_L0_RUNS_FOR_HEAVY_COMMITS) | The committer [defers](super::deferred) heavy commits |
//!
//! Memtables that wait for their flush likewise slow heavy writers, and then defer their commits. Light commits go on
//! while the tree [has room](Debt::has_room).
//!
//! Invariants:
//! - The committer never waits for the tree of a site. Test: `crowded_tree_delays_only_its_own_commits`.
//! - A light commit does not wait for a tree that has room.
//!   Tests: `light_commits_pass_until_the_memtable_is_full`, `crowded_undo_log_defers_only_heavy_commits`.

use super::compactor::Compactor;
use super::debt::{Backlog, Debt, DebtAccount, ENTRY_BYTES, MAX_L0_RUNS_FOR_WRITERS, MAX_SEVERITY, entry_bytes};
use super::keys::padded_fragment;
use super::site_writes::SiteWriteSet;
use super::space::Space;
use super::writes::WriteSet;
use atoll_model::probes;
use fjall::{AbstractTree as _, Keyspace};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub(super) const MAX_L0_RUNS_FOR_INGESTION: usize = 10;

/// The shortest and the longest delay of a writer. Small writes have none until the debt is severe.
const MIN_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The bytes that a light commit may write to heavy fragments. All tables share some, such as that of the markers.
const MAX_SHARED_BYTES: u64 = 4 << 10;

/// The shortest wait of a commit that is logged.
pub(super) const MIN_LOGGED_STALL: Duration = Duration::from_secs(1);

impl Backlog {
    pub(super) fn log_stall(self, tree: &Keyspace, waited: Duration) {
        let cause = match self {
            Backlog::Flush => "memtables are not flushed fast enough",
            Backlog::Compaction => "level 0 is not compacted fast enough",
        };
        tracing::warn!(tree = %tree.name(), ?waited, cause, "commit is stalled");
    }
}

impl Space {
    /// Returns the time for which a writer should wait before it locks or inserts `rows` more rows of a fragment.
    #[inline]
    pub fn write_delay(&self, fragment: u32, rows: usize) -> Option<Duration> {
        // A flush or a compaction may have ended since the last commit.
        let delay_in = |account: &DebtAccount| {
            let delay = delay_for(account.measure_again()?.severity(), rows)?;
            let is_heavy = account.writers.lock().is_heavy(self.writer_id(fragment));
            is_heavy.then_some(delay)
        };
        let delay = delay_in(&self.debt).max(delay_in(&self.undo_debt));
        delay.inspect(|_| probes::rare("store: a writer is slowed for a crowded tree"))
    }

    /// Returns true if a large commit would have to wait for a compaction. Its flush may add a run.
    pub fn is_crowded(&self) -> bool {
        self.debt.measure().is_some_and(|debt| debt.level_0_runs >= MAX_L0_RUNS_FOR_INGESTION)
    }

    /// Attributes samples of the tree's writes to the fragment of a key.
    #[cold]
    pub(super) fn record_writer(&self, key: &[u8], samples: u64) {
        self.debt.writers.lock().record(self.writer_id(padded_fragment(key)), samples);
    }

    /// Like [`Space::record_writer`], for the writes of the undo log.
    #[cold]
    pub(super) fn record_undo_writer(&self, key: &[u8], samples: u64) {
        self.undo_debt.writers.lock().record(self.writer_id(padded_fragment(key)), samples);
    }

    fn writer_id(&self, fragment: u32) -> u64 {
        (u64::from(self.index) << 32) | u64::from(fragment)
    }
}

/// Returns the delay of some rows. It starts at a microsecond for each, and doubles with each degree of severity.
fn delay_for(severity: usize, rows: usize) -> Option<Duration> {
    let doublings = severity.min(MAX_SEVERITY).checked_sub(1)?;
    let delay = Duration::from_micros((rows as u64).saturating_mul(1 << doublings));
    let min_delay = probes::threshold("store: shortest delay of a writer", Duration::from_micros(1), MIN_DELAY);
    (delay >= min_delay).then(|| delay.min(MAX_DELAY))
}

/// Decides which commits of one round must wait for a tree.
#[derive(Default)]
pub(super) struct Admission {
    /// The size of the light commits that have passed a backlog. The memtables do not show them yet.
    passed_bytes: u64,
}

impl Admission {
    /// Returns the tree for which a commit must wait, if there is one.
    ///
    /// # Errors
    /// Fails if a flush or a compaction has failed.
    #[inline]
    pub(super) fn check(
        &mut self,
        compactor: &Arc<Compactor>,
        writes: &WriteSet,
    ) -> fjall::Result<Option<(Keyspace, Backlog)>> {
        let mut passed_bytes = self.passed_bytes;
        for part in writes.parts() {
            let account = &part.space.debt;
            if let Some(debt) = account.measure()
                && let Some(backlog) = check_part(compactor, account, debt, writes, part, &mut passed_bytes)?
            {
                return Ok(Some((account.keyspace.clone(), backlog)));
            }
            // The committer measures the undo log whenever it writes to it.
            let account = &*part.space.undo_debt;
            if let Some(debt) = account.measure_again()
                && let Some(backlog) = check_part(compactor, account, debt, writes, part, &mut passed_bytes)?
            {
                return Ok(Some((account.keyspace.clone(), backlog)));
            }
        }
        self.passed_bytes = passed_bytes;
        Ok(None)
    }
}

/// Returns the backlog for which the writes to one site must wait. If they pass one, adds their size to `passed_bytes`.
#[cold]
fn check_part(
    compactor: &Arc<Compactor>,
    account: &DebtAccount,
    debt: Debt,
    writes: &WriteSet,
    part: &SiteWriteSet,
    passed_bytes: &mut u64,
) -> fjall::Result<Option<Backlog>> {
    let Some(backlog) = relieve(compactor, account, debt)? else { return Ok(None) };
    let bytes = *passed_bytes + part.map.bytes() as u64 + part.map.len() as u64 * ENTRY_BYTES;
    if !debt.has_room(bytes) || !is_light(account, writes, part) {
        return Ok(Some(backlog));
    }
    probes::rare("store: a light commit passes a crowded tree");
    *passed_bytes = bytes;
    Ok(None)
}

/// Returns true if the writes to a site neither add a run nor belong to heavy fragments, apart from a few shared keys.
fn is_light(account: &DebtAccount, writes: &WriteSet, part: &SiteWriteSet) -> bool {
    if writes.ingestion().is_some() || !part.layers.is_empty() {
        return false;
    }
    let space = &part.space;
    let mut writers = account.writers.lock();
    let mut is_heavy = |fragment: u32| writers.is_heavy(space.writer_id(fragment));
    let mut with_rows = writes.deltas().keys().filter(|(index, _)| *index == space.index).peekable();
    if with_rows.peek().is_some() && with_rows.all(|(_, fragment)| is_heavy(*fragment)) {
        return false;
    }
    let mut heavy_bytes = 0;
    for (key, payload) in part.map.iter() {
        if is_heavy(padded_fragment(key)) {
            heavy_bytes += entry_bytes(key, payload);
        }
        if heavy_bytes > MAX_SHARED_BYTES {
            return false;
        }
    }
    true
}

/// Starts the compaction that a debt calls for, and returns the backlog.
///
/// # Errors
/// Fails if there is a backlog, and a flush or a compaction has failed.
fn relieve(compactor: &Arc<Compactor>, account: &DebtAccount, debt: Debt) -> fjall::Result<Option<Backlog>> {
    if debt.level_0_runs > MAX_L0_RUNS_FOR_WRITERS {
        compactor.request(&account.keyspace);
    }
    let backlog = debt.backlog();
    if backlog.is_some() {
        compactor.check()?;
    }
    Ok(backlog)
}

/// Waits until one of the trees that all sites share can take this many bytes.
///
/// # Errors
/// Fails if a flush or a compaction has failed.
pub(super) fn wait_for_room(compactor: &Arc<Compactor>, account: &DebtAccount, bytes: u64) -> fjall::Result<()> {
    let mut stalled_since = None;
    let mut log_after = MIN_LOGGED_STALL;
    while let Some(debt) = account.measure()
        && let Some(backlog) = relieve(compactor, account, debt)?
        && !debt.has_room(bytes)
    {
        let waited = stalled_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= log_after {
            backlog.log_stall(&account.keyspace, waited);
            log_after = 2 * waited;
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns true if a tree has more than `runs` runs in level 0, so that the caller must wait and call again.
///
/// # Errors
/// Fails if a flush or a compaction has failed.
pub(super) fn relieve_level_0(compactor: &Arc<Compactor>, keyspace: &Keyspace, runs: usize) -> fjall::Result<bool> {
    let is_crowded = keyspace.tree.l0_run_count() > runs;
    if is_crowded {
        compactor.check()?;
        compactor.request(keyspace);
    }
    Ok(is_crowded)
}

#[cfg(test)]
mod tests;
