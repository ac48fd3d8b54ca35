//! How transactions end at a leader: log first, effect later.
//!
//! A transaction that is prepared stays open at the leader, with its locks, and the log has all that another leader needs to do the same. So members need
//! no two-phase commit of their own, but for serializable transactions, which a member may refuse at their very end.
//!
//! Invariants: whatever the leader can refuse, it has been asked for before the entry is logged. An effect that fails deposes the leader before anybody
//! is answered, and the next one shows the entry before it serves. What is logged is seen through, whether or not anybody waits.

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

/// How long a commit that is in the log waits for a quorum before its client is told that nobody knows.
const COMMIT: Duration = Duration::from_secs(10);
/// How long one that is not waits for there to be a quorum, before it is refused.
const QUORUM: Duration = Duration::from_secs(2);
/// Bytes that the best follower may have yet to apply, which a failover would wait for. Beyond, each commit is held back for so long.
const BACKLOG: u64 = 8 << 20;
const HELD_BACK: Duration = Duration::from_millis(100);

/// A transaction that only the log keeps from committing. Dropping it rolls it back at the leader.
pub(super) struct Staged {
    place: Place,
    branch: Open,
    work: Arc<Work>,
    mark: Mark,
    /// Under which it may be prepared at the member.
    name: Option<PreparedName>,
    _flight: Flight,
}

impl Leader {
    /// Commits in one phase.
    pub(super) async fn commit(self: Arc<Self>, branch: Open, work: Work, options: BranchOptions) -> Result<Timestamp> {
        let mut staged = self.stage(branch, Arc::new(work), options).await?;
        let committed = timeout(QUORUM + COMMIT, to_its_end(async move { staged.commit(None).await })).await;
        committed.unwrap_or_else(|_| Err(self.place.driver.unknown("too few members have answered")))
    }

    /// The first of two phases.
    pub(super) async fn prepare(
        self: Arc<Self>,
        name: PreparedName,
        branch: Open,
        work: Work,
        options: BranchOptions,
    ) -> Result<()> {
        let slot = Slot::default();
        let mut held = slot.clone().lock_owned().await;
        // From here on it is listed, and whoever ends it waits.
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

    /// The second one.
    ///
    /// # Errors
    /// `SerializationFailure`: it is for the next leader to do.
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
                // Serializable transactions may wait for that.
                self.place.driver.change(|_| ());
                Ok(Finished::Now)
            })
            .await
        };
        timeout(QUORUM + COMMIT, finishing)
            .await
            .unwrap_or_else(|_| Err(driver.unavailable("too few members have answered")))
    }

    /// Has the leader take a transaction for good.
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

    /// Waits for commits under way that conflict with a footprint, as for a lock.
    pub(super) async fn enter(&self, footprint: super::footprint::Footprint, options: BranchOptions) -> Result<Flight> {
        let limit = if options.lock_timeout.is_zero() { Duration::MAX } else { options.lock_timeout };
        let late = |_| Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout");
        self.place.ask(async { timeout(limit, self.in_flight.enter(footprint)).await.map_err(late) }).await
    }
}

impl Place {
    /// Logs an entry that has no effect.
    async fn log(&self, entry: Entry) -> Result<()> {
        self.admit().await?;
        self.driver.log(&self.over, Some(entry)).await.map(drop)
    }

    /// Refuses an entry that could not be committed, and holds one back while followers lag.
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
                Finished::Missing => Err(Error::internal(format!("somebody else has ended transaction {name}"))),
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
        // If that fails, it is an orphan.
        runtime.spawn(async move { site.finish(&name, false).await });
    }
}
