//! Detects members of a replica group that were rolled back to an older state. Also detects commits that are missing
//! from the log that the group's *driver* (the task that orders the log) adopted at startup.
//!
//! A member's *watermark* is the last committed position that it acknowledged. A driver tracks it exactly, and every
//! few seconds stores it in the roster (the group's stored membership state) for later drivers. A member is *stale* if
//! its log ends before its watermark, or if its store is marked as restored. The protocol treats a stale member as
//! *blank*, like one without data: it does not count towards any quorum and is rebuilt.
//!
//! Invariant: if a member has applied a commit that is missing from the adopted log, the member is not changed until an
//! operator accepts the data loss. Test: `restores_on_postgresql`.

use super::driver::Driver;
use super::entry::{CommitMarker, Entry};
use super::member::Member;
use super::store::Inspection;
use super::votes::parallel_commit;
use super::{Roster, switch};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{self, Epoch, History, Index, MemberLog, MemberRole};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The watermark of each member that has one.
pub(super) type Watermarks = BTreeMap<SiteId, Position>;

/// Decides which members are stale.
pub(super) struct RollbackDetector {
    watermarks: Mutex<Watermarks>,
    /// See [`Roster::loss_accepted`].
    loss_accepted: Epoch,
    /// The member from which this driver continues after data loss was accepted.
    survivor: Option<SiteId>,
}

impl RollbackDetector {
    /// Creates a detector. `watermarks` are those of this process's previous driver, which may be newer than the
    /// roster's.
    pub(super) fn new(roster: &Roster, mut watermarks: Watermarks, survivor: Option<SiteId>) -> Self {
        for (member, position) in &roster.watermarks {
            raise_watermark(&mut watermarks, *member, *position);
        }
        RollbackDetector { watermarks: Mutex::new(watermarks), loss_accepted: roster.loss_accepted, survivor }
    }

    /// Raises the watermarks to the members' acknowledged positions and returns them.
    pub(super) fn update(&self, log: &group::Driver, members: impl Iterator<Item = SiteId>) -> Watermarks {
        let mut watermarks = self.watermarks.lock();
        watermarks.retain(|member, _| log.progress(*member).is_some());
        for member in members {
            let index = log.progress(member).map_or(0, |progress| progress.matched.min(log.committed()));
            if let Some(epoch) = log.history().and_then(|history| history.epoch_of(index)).filter(|_| index > 0) {
                raise_watermark(&mut watermarks, member, Position { epoch, index });
            }
        }
        watermarks.clone()
    }

    /// Returns true if a member with this log must be rebuilt before it can vote again.
    pub(super) fn is_stale(&self, member: SiteId, log: &MemberLog) -> bool {
        let is_behind = self.watermarks.lock().get(&member).is_some_and(|watermark| log.position() < *watermark);
        (is_behind && log.role == MemberRole::Voter) || self.is_discarded(member, log)
    }

    /// Returns true if a member counts toward the quorum that opens the group.
    pub(super) fn is_intact(&self, member: SiteId, found: &Inspection) -> bool {
        found.log.role == MemberRole::Voter && !found.is_marked_stale && !self.is_stale(member, &found.log)
    }

    /// Returns true if an operator discarded this log by accepting data loss.
    fn is_discarded(&self, member: SiteId, log: &MemberLog) -> bool {
        self.survivor != Some(member) && log.history.epoch_of(Index::MAX).unwrap_or(0) < self.loss_accepted
    }
}

fn raise_watermark(watermarks: &mut Watermarks, member: SiteId, position: Position) {
    let watermark = watermarks.entry(member).or_default();
    *watermark = position.max(*watermark);
}

/// Seals a member (makes it promise to reject older epochs) and returns its log. A stale member is reported as blank.
pub(super) async fn seal(driver: &Driver, member: &Member) -> Result<MemberLog> {
    let (store, id) = (member.log(), member.id());
    let (log, is_marked) = match store.seal(driver.epoch).await {
        Err(error) if error.kind() == ErrorKind::CoordinatorChanged => {
            let promised = store.inspect().await?.epoch;
            // While this host serves the group and has a lease, no later host exists, so the member's higher epoch must
            // date from before a restore.
            if driver.setup.confirm_lease().await.is_ok() {
                driver.epochs.advance_past(id, promised);
            }
            return Err(error);
        }
        sealed => sealed?,
    };
    driver.epochs.record_sealed(id);
    if log.role == MemberRole::Blank {
        switch::check_not_converted(driver, member).await?;
    }
    // Save the watermarks first, because the state machine resets the member's acknowledged position when it receives
    // this log.
    driver.update_watermarks();
    if log.role == MemberRole::Blank || !(is_marked || driver.rollbacks.is_stale(id, &log)) {
        return Ok(log);
    }
    if !driver.with_state(|state| state.lacks_data(id)) {
        tracing::warn!(group = driver.name(), member = member.name, "a member has stale data and must be rebuilt");
    }
    Ok(MemberLog::default())
}

/// Checks that aligning or rebuilding a member destroys no commit. `adopted` is the history of the driver's log.
///
/// # Errors
/// `DataCorrupted` if it would. The group then stops.
pub(super) async fn check_overwrite(driver: &Driver, member: &Member, adopted: &History) -> Result<()> {
    let inspection = member.log().inspect().await?;
    // If the epoch differs, the member rejects the request anyway.
    if inspection.epoch != driver.epoch
        || inspection.log.role == MemberRole::Blank
        || driver.rollbacks.is_discarded(member.id(), &inspection.log)
        || !has_divergent_commit(driver, member, &inspection, adopted).await?
    {
        return Ok(());
    }
    driver.update_state(|state| state.conflict = Some(member.id()));
    Err(Error::new(ErrorKind::DataCorrupted, "member has committed transactions that are missing from the group's log"))
}

/// Returns true if the member has a batch that is known to be committed and is not in the adopted log.
async fn has_divergent_commit(
    driver: &Driver,
    member: &Member,
    inspection: &Inspection,
    adopted: &History,
) -> Result<bool> {
    let (store, log) = (member.log(), &inspection.log);
    let is_divergent = |index: Index| {
        adopted
            .epoch_of(index)
            .zip(log.history.epoch_of(index))
            .is_some_and(|(adopted_epoch, member_epoch)| adopted_epoch != member_epoch)
    };
    let watermark = driver.update_watermarks().get(&member.id()).copied();
    let acknowledged = watermark
        .filter(|position| position.index <= log.last && log.history.epoch_of(position.index) == Some(position.epoch));
    // Members apply only committed batches.
    if is_divergent(inspection.applied.index) || acknowledged.is_some_and(|position| is_divergent(position.index)) {
        return Ok(true);
    }
    // A leader commits its own transactions before it applies their batches. Each such commit writes a commit marker, a
    // row that proves that the transaction committed there.
    let Some(mut next) = (inspection.applied.index + 1..=log.last).find(|index| is_divergent(*index)) else {
        return Ok(false);
    };
    let markers = store.markers().await?;
    while !markers.is_empty() && next <= log.last {
        for batch in store.batches(next, log.last).await? {
            if batch.entries()?.iter().filter_map(proving_marker).any(|marker| markers.contains(&marker)) {
                return Ok(true);
            }
            next = batch.index + 1;
        }
    }
    Ok(false)
}

/// Returns the marker whose existence proves that an entry was committed. A leader applies a parallel commit after the
/// prepare is committed, but before the outcome is.
fn proving_marker(entry: &Entry) -> Option<CommitMarker> {
    match entry {
        Entry::Commit { marker, resolves, .. } if resolves.as_ref().and_then(parallel_commit).is_none() => {
            Some(*marker)
        }
        Entry::Prepare(_, work) => work.parallel_ballot().map(|ballot| ballot.marker),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_protocol::group::QuorumConfig;

    fn voter(epoch: Epoch, last: Index) -> MemberLog {
        MemberLog { role: MemberRole::Voter, history: History::default().continued(0, 0, epoch), trimmed: 0, last }
    }

    fn roster() -> Roster {
        Roster::new(QuorumConfig { members: [1, 2, 3].map(SiteId).into(), failures: 1 })
    }

    #[test]
    fn voter_behind_its_watermark_is_stale() {
        let watermarks_at = |index| Watermarks::from([(SiteId(1), Position { epoch: 5, index })]);
        let detector =
            RollbackDetector::new(&Roster { watermarks: watermarks_at(10), ..roster() }, watermarks_at(20), None);
        assert!(detector.is_stale(SiteId(1), &voter(5, 19)));
        assert!(detector.is_stale(SiteId(1), &voter(4, 30)));
        assert!(!detector.is_stale(SiteId(1), &voter(5, 20)));
        assert!(!detector.is_stale(SiteId(2), &voter(4, 1)), "a member that only lags is not stale");
    }

    #[test]
    fn accepted_loss_makes_all_but_survivor_stale() {
        let roster = Roster { loss_accepted: 6, ..roster() };
        let detector = RollbackDetector::new(&roster, Watermarks::new(), Some(SiteId(1)));
        assert!(!detector.is_stale(SiteId(1), &voter(5, 10)));
        assert!(detector.is_stale(SiteId(2), &voter(5, 99)));
        assert!(!detector.is_stale(SiteId(2), &voter(6, 11)), "a rebuilt member is not stale");
    }
}
