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
//!
//! A member is also stale if it no longer has a value that an earlier probe wrote. An unsure member that knows of its
//! loss only catches up. After an operator has accepted a data loss, every member is stale whose log was last written
//! in an earlier epoch.

use super::roster::{Roster, Watermarks};
use crate::sites::groups::log::log_store::Inspection;
use atoll_model::SiteId;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{self, Epoch, Index, MemberLog, MemberRole};
use parking_lot::Mutex;

/// Decides which members are stale.
pub(crate) struct RollbackDetector {
    watermarks: Mutex<Watermarks>,
    /// See [`Roster::loss_accepted`].
    loss_accepted: Epoch,
    /// The member from which this driver continues after data loss was accepted.
    survivor: Option<SiteId>,
}

impl RollbackDetector {
    /// Creates a detector. `watermarks` are those of this process's previous driver, which may be newer than the
    /// roster's.
    pub(crate) fn new(roster: &Roster, mut watermarks: Watermarks, survivor: Option<SiteId>) -> Self {
        for (member, position) in &roster.watermarks {
            raise_watermark(&mut watermarks, *member, *position);
        }
        RollbackDetector { watermarks: Mutex::new(watermarks), loss_accepted: roster.loss_accepted, survivor }
    }

    /// Raises the watermarks to the members' acknowledged positions and returns them.
    pub(crate) fn update(&self, log: &group::Driver, members: impl Iterator<Item = SiteId>) -> Watermarks {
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
    pub(crate) fn is_stale(&self, member: SiteId, log: &MemberLog) -> bool {
        // An unsure member that knows what it has lost only has to catch up.
        let lacks = |watermark: &Position| log.position() < *watermark && log.role.last_lost() < watermark.index;
        let is_behind = self.watermarks.lock().get(&member).is_some_and(lacks);
        (is_behind && log.role.is_voter_or_unsure()) || self.is_discarded(member, log)
    }

    /// Returns true if a member counts toward the quorum that opens the group.
    pub(crate) fn is_intact(&self, member: SiteId, found: &Inspection) -> bool {
        found.log.role == MemberRole::Voter && !found.is_marked_stale && !self.is_stale(member, &found.log)
    }

    /// Returns true if an operator has accepted a data loss since the driver of `epoch` ran.
    pub(crate) fn precedes_loss(&self, epoch: Epoch) -> bool {
        epoch < self.loss_accepted
    }

    /// Returns true if an operator discarded this log by accepting data loss.
    pub(crate) fn is_discarded(&self, member: SiteId, log: &MemberLog) -> bool {
        self.survivor != Some(member) && log.history.epoch_of(Index::MAX).unwrap_or(0) < self.loss_accepted
    }
}

fn raise_watermark(watermarks: &mut Watermarks, member: SiteId, position: Position) {
    let watermark = watermarks.entry(member).or_default();
    *watermark = position.max(*watermark);
}

#[cfg(test)]
mod tests {
    use atoll_protocol::group::History;

    use super::*;
    use atoll_protocol::group::QuorumConfig;

    fn voter(epoch: Epoch, last: Index) -> MemberLog {
        let history = History::default().continued(0, 0, epoch);
        MemberLog { role: MemberRole::Voter, history, last, ..MemberLog::default() }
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
        let unsure = |last_lost| MemberLog { role: MemberRole::Unsure { last_lost }, ..voter(5, 18) };
        assert!(detector.is_stale(SiteId(1), &unsure(19)));
        assert!(!detector.is_stale(SiteId(1), &unsure(20)));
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
