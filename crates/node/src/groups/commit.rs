//! The commit path on a leader: a transaction is logged first and committed locally afterwards.
//!
//! A prepared transaction stays open on the leader and keeps its locks. The log contains everything that a new leader
//! needs to recreate it. Members therefore need their own two-phase commit only for serializable transactions, which a
//! member can reject at commit time.
//!
//! Invariants:
//!
//! - Every step that the leader can reject runs before the entry is logged.
//! - If the local commit fails, the leader is deposed before any client gets a response. The next leader applies the
//!   entry before it serves.
//! - A logged entry is processed to completion, even if no caller waits for it.

use super::driver::{State, to_its_end};
use super::entry::{Entry, Mark, Work};
use super::footprint::Flight;
use super::leader::{Leader, Open, Place, Slot};
use crate::time::wall_clock;
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use atoll_ports::site::{BranchOptions, Finished, Isolation, PreparedName};
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a logged commit waits for a quorum before the client is told that the outcome is unknown.
const COMMIT: Duration = Duration::from_secs(10);
/// Time that a commit waits for a quorum to be available before it is rejected without being logged.
const QUORUM: Duration = Duration::from_secs(2);
/// Maximum apply backlog of the most advanced follower, in bytes, which a failover would have to wait for. Beyond it,
/// each commit is delayed by up to `THROTTLE_DELAY`.
const BACKLOG: u64 = 8 << 20;
const HELD_BACK: Duration = Duration::from_millis(100);

/// A transaction that only needs to be logged in order to commit. Dropping it rolls it back on the leader.
pub(super) struct Staged {
    place: Place,
    branch: Open,
    work: Arc<Work>,
    mark: Mark,
    /// The name under which the transaction may be prepared on the member.
    name: Option<PreparedName>,
    _flight: Flight,
}

impl Leader {
    /// Commits in one phase.
    pub(super) async fn commit(self: Arc<Self>, branch: Open, work: Work, options: BranchOptions) -> Result<Timestamp> {
        let mut staged = self.stage(branch, Arc::new(work), options).await?;
        let committed = timeout(QUORUM + COMMIT, to_its_end(async move { staged.commit(None).await })).await;
        committed.unwrap_or_else(|_| Err(self.place.driver.unknown("too few members responded")))
    }

    /// Runs the first phase of a two-phase commit.
    pub(super) async fn prepare(
        self: Arc<Self>,
        name: PreparedName,
        branch: Open,
        work: Work,
        options: BranchOptions,
    ) -> Result<()> {
        let slot = Slot::default();
        let mut held = slot.clone().lock_owned().await;
        // From here on the transaction is listed as prepared, and a call to finish it waits for the slot.
        self.prepared.lock().insert(name.clone(), slot);
        to_its_end(async move {
            let prepared = async {
                let staged = self.stage(branch, Arc::new(work), options).await?;
                self.place.log(Entry::Prepare(name.clone(), staged.work.clone())).await?;
                *held = Some(staged);
                Ok(())
            };
            let prepared = prepared.await;
            if prepared.is_err() || self.place.over.is_cancelled() {
                self.prepared.lock().remove(&name);
            }
            prepared
        })
        .await
    }

    /// Runs the second phase of a two-phase commit.
    ///
    /// # Errors
    /// `SerializationFailure` if the next leader must finish the transaction.
    pub(super) async fn finish(self: Arc<Self>, name: PreparedName, commit: bool) -> Result<Finished> {
        let slot = self.prepared.lock().get(&name).cloned();
        let driver = self.place.driver.clone();
        let finishing = async {
            let mut held = slot.unwrap_or_default().lock_owned().await;
            to_its_end(async move {
                let Some(staged) = held.as_mut() else { return self.place.check(Ok(Finished::Missing)) };
                if commit {
                    staged.commit(Some(name.clone())).await?;
                } else {
                    self.place.log(Entry::Abort(name.clone())).await?;
                }
                *held = None;
                self.prepared.lock().remove(&name);
                // Wake serializable transactions that may be waiting for this one.
                self.place.driver.change(|_| ());
                Ok(Finished::Now)
            })
            .await
        };
        timeout(QUORUM + COMMIT, finishing)
            .await
            .unwrap_or_else(|_| Err(driver.unavailable("too few members responded")))
    }

    /// Runs every step that the leader can reject, so that the transaction is certain to be committable.
    pub(super) async fn stage(&self, branch: Open, work: Arc<Work>, options: BranchOptions) -> Result<Staged> {
        let (place, mark) = (self.place.clone(), self.place.driver.mark());
        let flight = self.enter(work.footprint.clone(), options).await?;
        place.ask(place.member.store.mark(&*branch, &[mark])).await?;
        let mut staged = Staged { place, branch, work, mark, name: None, _flight: flight };
        if options.isolation == Isolation::Serializable {
            let name = PreparedName::new(format!("{}{}_{}", staged.place.member.prefix(), mark.epoch, mark.number))?;
            let name = &*staged.name.insert(name);
            staged.place.claim(name, true);
            staged.place.ask(staged.branch.prepare(name)).await?;
        }
        Ok(staged)
    }

    /// Waits for in-flight commits that conflict with `footprint`, subject to the lock timeout.
    pub(super) async fn enter(&self, footprint: super::footprint::Footprint, options: BranchOptions) -> Result<Flight> {
        let limit = if options.lock_timeout.is_zero() { Duration::MAX } else { options.lock_timeout };
        let late = |_| Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout");
        self.place.ask(async { timeout(limit, self.in_flight.enter(footprint)).await.map_err(late) }).await
    }
}

impl Place {
    /// Logs an entry that does not change any rows.
    async fn log(&self, entry: Entry) -> Result<()> {
        self.admit().await?;
        self.driver.log(&self.over, Some(entry)).await.map(drop)
    }

    /// Rejects an entry if there is no quorum, and delays it while the followers lag.
    async fn admit(&self) -> Result<()> {
        let driver = &self.driver;
        let is_keeping_up = |state: &State| {
            let followers = state.those(Progress::votes).filter(|known| known.member.id() != self.member.id());
            followers.map(|known| state.backlog(known)).min().is_none_or(|backlog| backlog <= BACKLOG)
        };
        if driver.look(|state| state.log.has_quorum() && is_keeping_up(state)) {
            return Ok(());
        }
        let _ = timeout(HELD_BACK, driver.until(|state| is_keeping_up(state).then_some(()))).await;
        let quorum = timeout(QUORUM, driver.until(|state| state.log.has_quorum().then_some(()))).await;
        quorum.map_err(|_| driver.unavailable(driver.look(super::status::too_few)))
    }
}

impl Staged {
    async fn commit(&mut self, resolves: Option<PreparedName>) -> Result<Timestamp> {
        let Staged { place, branch, work, mark, name, .. } = self;
        place.admit().await?;
        let entry = Entry::Commit { mark: *mark, at: place.member.id(), ops: work.ops.clone(), resolves };
        let _logged = place.driver.log(&place.over, Some(entry)).await?;
        let now = || Timestamp(wall_clock().cast_unsigned());
        let effect = async {
            let Some(name) = name else { return branch.commit().await };
            match place.member.site.finish(name, true).await? {
                Finished::Now => Ok(now()),
                Finished::Missing => {
                    Err(Error::internal(format!("prepared transaction {name} was resolved by another session")))
                }
            }
        };
        match place.over.run_until_cancelled(effect).await {
            Some(Ok(timestamp)) => {
                name.take().inspect(|name| place.claim(name, false));
                return Ok(timestamp);
            }
            Some(Err(error)) => place.depose(&error),
            None => {}
        }
        Ok(now())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let (Some(name), Ok(runtime)) = (self.name.take(), tokio::runtime::Handle::try_current()) else { return };
        self.place.claim(&name, false);
        let site = self.place.member.site.clone();
        // If this fails, the transaction is cleaned up later as an orphan.
        runtime.spawn(async move { site.finish(&name, false).await });
    }
}
