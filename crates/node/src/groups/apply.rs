//! Applies committed log entries to a member's rows.
//!
//! An entry that the member executed as leader is already applied if its commit marker exists, and then only the marker
//! is deleted. The current leader needs nothing else. A deposed leader uses the markers to determine which of its local
//! commits succeeded.
//!
//! Invariant: rows, markers and the applied index change in one transaction, so each entry is applied exactly once.

use super::driver::{Driver, State};
use super::entry::{Batch, Entry, Mark};
use super::member::Member;
use super::replay::{Copies, Replay};
use super::store::Applied;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::Branch;
use atoll_protocol::group::Progress;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time for which batches accumulate while no caller waits for them. Each round costs the member a flush.
const GATHER: Duration = Duration::from_millis(40);
/// Delay before retrying after an error.
const RETRY: Duration = Duration::from_millis(100);
/// Interval between checkpoint reports to the state machine. Each report triggers a log trim.
const CHECKPOINTS: Duration = Duration::from_secs(1);

/// Applies batches as they are committed. Never returns.
pub(super) async fn run(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut failed_at = None;
    loop {
        let Err(error) = follow(&driver, &member).await;
        if error.kind() == ErrorKind::SiteUnavailable {
            member.suspected.notify_one();
        }
        // A single such error can be caused by an in-flight transaction of an earlier leader or applier that has now
        // committed.
        let may_pass = matches!(error.kind(), ErrorKind::SerializationFailure | ErrorKind::UniqueViolation);
        let applied = driver.look(|state| state.members[&member.id()].applied);
        if failed_at.replace(applied) == Some(applied) || !may_pass {
            driver.change(|state| complain(&driver, state, &member, error));
        }
        sleep(RETRY).await;
    }
}

/// Records why a member cannot apply batches. If its rows conflict with the log and another member has applied those
/// batches, the member is rebuilt.
fn complain(driver: &Driver, state: &mut State, member: &Member, error: Error) {
    let differs =
        matches!(error.kind(), ErrorKind::DataCorrupted | ErrorKind::UndefinedTable | ErrorKind::UndefinedColumn);
    if state.known(member.id()).problem.replace(error.clone()).is_none() {
        tracing::warn!(group = driver.name(), member = member.name, %error, "could not apply the log on a member");
    }
    let applied = state.members[&member.id()].applied;
    let has_donor = state.those(Progress::votes).any(|other| other.problem.is_none() && other.applied > applied);
    if differs && has_donor {
        state.log.differs(member.id());
    }
}

async fn follow(driver: &Driver, member: &Member) -> Result<std::convert::Infallible> {
    let id = member.id();
    abort_left(driver, member).await?;
    let mut applier = Applier::read(member).await?;
    let mut reported = Instant::now();
    driver.change(|state| state.known(id).applied = applier.applied.index);
    loop {
        let Applied { index, checkpoint } = applier.applied;
        let due = |state: &State| Some(state.shown().min(state.log.progress(id)?.matched)).filter(|last| *last > index);
        let last = timeout(CHECKPOINTS, driver.until(due)).await;
        if reported.elapsed() >= CHECKPOINTS {
            driver.change(|state| state.log.checkpointed(id, checkpoint));
            reported = Instant::now();
        }
        if let Ok(last) = last {
            let batches = match driver.look(|state| state.recent(index + 1, last)) {
                Some(batches) => batches,
                None => member.store.batches(index + 1, last).await?,
            };
            applier.apply(&batches).await?;
        }
        driver.change(|state| {
            let known = state.known(id);
            (known.applied, known.problem) = (applier.applied.index, None);
        });
        if last.is_ok_and(|last| last == applier.applied.index) {
            let _ = timeout(GATHER, member.awaited.notified()).await;
        }
    }
}

/// Rolls back the transactions that earlier leaders left prepared on a member. The log contains everything that was
/// committed.
pub(super) async fn abort_left(driver: &Driver, member: &Member) -> Result<()> {
    let (prefix, prepared) = (member.prefix(), member.site.in_doubt().await?);
    // Check this after listing. A serving leader has already done this cleanup, so the prepared transactions are its
    // own.
    if driver.setup.seat.is_taken_by(member.id()) {
        return Ok(());
    }
    for name in prepared.iter().filter(|name| name.as_str().starts_with(&prefix)) {
        member.site.finish(name, false).await?;
    }
    Ok(())
}

/// A member's apply state, which is reloaded after any error.
struct Applier<'a> {
    member: &'a Member,
    applied: Applied,
    copies: Copies,
    /// Commit markers present at startup. A member that was rebuilt from a leader inherits some of that leader's
    /// markers.
    marks: HashSet<Mark>,
}

impl<'a> Applier<'a> {
    async fn read(member: &'a Member) -> Result<Self> {
        let (store, branch) = (&member.store, member.store.read().await?);
        let (applied, marks) = (store.applied(&*branch).await?, store.marks(&*branch).await?);
        Ok(Applier {
            member,
            applied,
            copies: Copies::read(member, &*branch).await?,
            marks: marks.into_iter().collect(),
        })
    }

    /// Applies a non-empty prefix of `batches` in one transaction.
    async fn apply(&mut self, batches: &[Batch]) -> Result<()> {
        let (mut entries, mut to, mut defines) = (vec![], self.applied, false);
        for batch in batches {
            let header = batch.header()?;
            if to != self.applied && (defines || header.defines) {
                break;
            }
            entries.extend(batch.entries()?);
            (to, defines) = (Applied { index: batch.index, checkpoint: header.checkpoint }, header.defines);
        }
        let (member, branch) = (self.member, self.member.store.begin().await?);
        member.store.advance(&*branch, self.applied, to).await?;
        let done = self.done(&*branch, &entries).await?;
        let mut replay = Replay::new(member, &*branch, &mut self.copies);
        for entry in &entries {
            if let Entry::Commit { mark, ops, .. } = entry
                && !done.contains(mark)
            {
                replay.ops(ops).await?;
            }
        }
        replay.flush().await?;
        branch.commit().await?;
        self.applied = to;
        if defines {
            self.copies = Copies::read(member, &*member.store.read().await?).await?;
        }
        Ok(())
    }

    /// Returns and deletes the markers of the entries that are already applied. Afterwards, the original transactions
    /// of the other entries can no longer commit.
    async fn done(&self, branch: &dyn Branch, entries: &[Entry]) -> Result<HashSet<Mark>> {
        let store = &self.member.store;
        let may_be_done = entries.iter().filter_map(|entry| match entry {
            Entry::Commit { mark, at, .. } if *at == self.member.id() || self.marks.contains(mark) => Some(*mark),
            _ => None,
        });
        let mut marks: Vec<Mark> = may_be_done.collect();
        let done: HashSet<Mark> = store.unmark(branch, &marks).await?.into_iter().collect();
        marks.retain(|mark| !done.contains(mark));
        if !marks.is_empty() {
            // Writing the markers waits for transactions that are still in flight.
            store.mark(branch, &marks).await?;
            store.unmark(branch, &marks).await?;
        }
        Ok(done)
    }
}
