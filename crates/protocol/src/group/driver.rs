//! The driver of a replica group's log for one epoch. It orders the batches and replicates them to the group's members.
//!
//! For each member, the caller gets the [next request](Driver::next_request), executes it and [reports the
//! response](Driver::handle_response). Each member has at most one request in flight. The driver does not hold batch
//! contents. The caller must retain proposed batches until they are committed, because they may not be stored on any
//! member yet.
//!
//! Invariants:
//! - Only batches of the current epoch are committed by counting acknowledgements, and only voters count.
//!   Checked in `advance`. Tests: `group_commit.txt`, `group_rebuild.txt`.
//! - A member is admitted only once it has every batch that was in the log when it was aligned.
//!   Checked in `handle_response`. Test: `group_unsure.txt`.
//! - A member never trims batches that it still needs. It also retains the batches that lagging members need, until
//!   those batches expire. Test: `group_trimming.txt`.
//! - A failed request is always followed by a *seal*, in which the member promises to reject older epochs and reports
//!   the state of its log. Test: `group_commit.txt`.
//! - A voter is rebuilt only if the next driver can start without it, or if this driver cannot commit otherwise.
//!   Tests: `group_rebuild.txt`, `group::survives_all_faults`.

use super::{Epoch, History, Index, MemberLog, MemberRole, QuorumConfig};
use crate::election::nomination::Position;
use atoll_model::{SiteId, costly_invariant, invariant, probes};
use std::collections::BTreeMap;

/// A request to a member. The member rejects every request except `Seal` unless it has promised exactly the driver's
/// epoch. The response is then [`MemberResponse::Fenced`] if it promised a later epoch, and [`MemberResponse::Failed`]
/// if an earlier one, as after data loss.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Promise to reject older epochs and report the state of the log. Response: [`MemberResponse::Sealed`].
    Seal,
    /// Drop the batches after `keep`, and store the history.
    Align {
        /// The last batch to retain.
        keep: Index,
        /// The driver's epoch history.
        history: History,
    },
    /// Store batch `first` and any number of its successors up to `last`. Response: [`MemberResponse::Appended`].
    ///
    /// The batches come from memory or from a [source](Driver::source), and each must have the epoch that the
    /// [history](Driver::history) gives for it. The request fails if `first` is currently unavailable.
    Append {
        /// The batch that follows the member's last batch.
        first: Index,
        /// The last batch of the log.
        last: Index,
    },
    /// Drop the batches up to this one.
    Trim(Index),
    /// Become a voter, stop being unsure, and forget [`MemberLog::discarded_through`].
    Admit,
    /// Become blank (without a complete copy of the rows), copy the rows of a donor member as of one of its
    /// checkpoints, start an empty log at that checkpoint, store the history, and become a learner.
    ///
    /// The member retains its promise and stays unchanged until a donor is found. The donor must [follow the
    /// log](Progress::follows), must not have diverged, and must have promised this epoch when its rows are read. Among
    /// such members, the one with the latest checkpoint is used, because the batches after an older checkpoint may have
    /// been trimmed.
    ///
    /// The write that makes the member blank should also store [`Driver::commit_bound`].
    Rebuild(History),
}

/// The outcome of a request to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberResponse {
    /// The member has promised the driver's epoch.
    Sealed(MemberLog),
    /// The member has stored all batches up to this index.
    Appended(Index),
    /// The request succeeded.
    Done,
    /// The outcome of the request is unknown. To mark an idle member as unreachable, the caller reports this response
    /// for a `Seal` that the driver did not request.
    Failed,
    /// The member has promised a later epoch.
    Fenced,
}

/// The replication progress of a member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    stage: Stage,
    /// The member's last known role.
    pub role: MemberRole,
    /// The last batch of the driver's log that the member has acknowledged.
    pub matched: Index,
    /// The last batch that the member has trimmed.
    pub trimmed: Index,
    /// The last batch that the member has applied durably and no longer needs.
    pub checkpoint: Index,
    /// True if the member's rows do not match the log. It stores batches and votes until it can be rebuilt, but serves
    /// no reads and is not used as a donor.
    pub diverged: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Unsealed,
    /// A request failed, and the member has not been sealed again.
    Failed,
    Sealed(MemberLog),
    /// The member's log is a prefix of the driver's. A learner or an unsure member becomes a voter once it has stored
    /// the batch `admission`, because it then has every batch that it may have acknowledged earlier.
    Aligned {
        admission: Index,
    },
    /// The member cannot follow the log and is being rebuilt.
    Rebuilding,
}

impl Progress {
    /// Returns true if the member accepts new batches.
    pub fn follows(&self) -> bool {
        matches!(self.stage, Stage::Aligned { .. })
    }

    /// Returns true if the member accepts new batches and counts toward their commit quorum.
    pub fn votes(&self) -> bool {
        self.follows() && self.role == MemberRole::Voter
    }

    /// Returns true if the member is being rebuilt.
    pub fn is_rebuilding(&self) -> bool {
        self.stage == Stage::Rebuilding
    }

    /// Returns true if the member was sealed as blank or as a learner, and has not started to catch up.
    pub fn lacks_data(&self) -> bool {
        !self.role.is_voter_or_unsure() && matches!(self.stage, Stage::Sealed(_))
    }

    /// Returns true if the member [lacks data](Progress::lacks_data) only because an earlier driver was rebuilding it.
    pub fn has_interrupted_rebuild(&self) -> bool {
        self.lacks_data() && matches!(&self.stage, Stage::Sealed(log) if log.discarded_through.is_some())
    }

    /// Returns true if the member was sealed as unsure, and has neither failed nor been admitted since.
    pub fn is_unsure(&self) -> bool {
        self.role.is_unsure() && matches!(self.stage, Stage::Sealed(_) | Stage::Aligned { .. })
    }

    /// Returns true if, by its last known state, the member would count toward a new driver's seal quorum.
    pub fn is_sealed_voter(&self) -> bool {
        self.role == MemberRole::Voter && matches!(self.stage, Stage::Sealed(_) | Stage::Aligned { .. })
    }

    /// Returns true if the batch may be readable from the member, now or after it is aligned.
    fn may_have(&self, index: Index) -> bool {
        match &self.stage {
            Stage::Unsealed => true,
            Stage::Sealed(log) => log.trimmed < index && index <= log.last,
            Stage::Aligned { .. } => self.trimmed < index && index <= self.matched,
            Stage::Failed | Stage::Rebuilding => false,
        }
    }

    fn start_rebuild(&mut self) {
        *self = Progress { stage: Stage::Rebuilding, diverged: self.diverged, ..Progress::default() };
    }
}

/// The log that the driver has adopted and extends.
#[derive(Clone, Debug)]
struct AdoptedLog {
    history: History,
    /// The member whose log was adopted.
    adopted_from: SiteId,
    /// The first batch of this epoch.
    first_in_epoch: Index,
    last: Index,
    committed: Index,
}

/// A configuration change in progress.
#[derive(Clone, Debug)]
struct ConfigChange {
    next: QuorumConfig,
    /// The first batch that needs a quorum of both configurations, or `None` while new members are still being built.
    joint_from: Option<Index>,
}

/// The state machine that replicates a group's log during one epoch.
#[derive(Clone, Debug)]
pub struct Driver {
    epoch: Epoch,
    config: QuorumConfig,
    change: Option<ConfigChange>,
    members: BTreeMap<SiteId, Progress>,
    log: Option<AdoptedLog>,
    /// Batches up to this index are no longer retained for lagging members.
    expired: Index,
    is_terminated: bool,
    /// The member whose log is adopted even without a quorum.
    recovery_source: Option<SiteId>,
}

impl Driver {
    /// Creates a driver that starts with the `stored` configuration and changes to the `target` one.
    pub fn new(epoch: Epoch, stored: QuorumConfig, target: QuorumConfig) -> Driver {
        let members = stored.members.union(&target.members).map(|member| (*member, Progress::default())).collect();
        let change = (target != stored).then_some(ConfigChange { next: target, joint_from: None });
        Driver {
            epoch,
            config: stored,
            change,
            members,
            log: None,
            expired: 0,
            is_terminated: false,
            recovery_source: None,
        }
    }

    /// Lets the driver adopt a log as soon as `survivor` is sealed as a voter, without a quorum. This can lose
    /// committed batches. The caller must report every other member as blank until it is rebuilt.
    pub fn recover_from(&mut self, survivor: SiteId) {
        self.recovery_source = Some(survivor);
    }

    /// Starts a change to `target`, in place of a pending one. Returns false, and changes nothing, if the pending change
    /// has reached its joint phase, or adds a member that `target` lacks.
    pub fn change_to(&mut self, target: QuorumConfig) -> bool {
        let is_kept = |member: &SiteId| self.config.members.contains(member) || target.members.contains(member);
        match &self.change {
            Some(change) if change.next == target => return true,
            // The caller may already be storing the configuration of a joint phase.
            Some(change) if change.joint_from.is_some() || !change.next.members.iter().all(is_kept) => return false,
            _ => {}
        }
        for member in &target.members {
            self.members.entry(*member).or_default();
        }
        self.change = (target != self.config).then_some(ConfigChange { next: target, joint_from: None });
        self.advance();
        true
    }

    /// Returns true if batches need a quorum of two configurations.
    pub fn is_joint(&self) -> bool {
        self.active_configs().count() > 1
    }

    /// Returns the driver's epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the current configuration.
    pub fn config(&self) -> &QuorumConfig {
        &self.config
    }

    /// Returns the progress of a member, or `None` if the site is not a member.
    pub fn progress(&self, member: SiteId) -> Option<&Progress> {
        self.members.get(&member)
    }

    /// Returns true if the driver must be replaced. That is the case if a later driver has started. It is also the case
    /// if the member whose log was adopted failed before that log was committed, and enough other members are available
    /// for a new driver. Without enough members, the driver waits for the failed one, and ends if that member returns
    /// unsure and without the log.
    pub fn is_terminated(&self) -> bool {
        self.is_terminated
    }

    /// Returns the member whose log was adopted, if any. That member has the log up to the batch that was
    /// [last](Driver::last) before the first [`Driver::propose`].
    pub fn adopted_from(&self) -> Option<SiteId> {
        self.log.as_ref().map(|log| log.adopted_from)
    }

    /// Returns the epoch history of the log, or `None` if no log has been adopted.
    pub fn history(&self) -> Option<&History> {
        self.log.as_ref().map(|log| &log.history)
    }

    /// Returns the index of the last batch in the log.
    pub fn last(&self) -> Index {
        self.log.as_ref().map_or(0, |log| log.last)
    }

    /// Returns the last batch that is known to be committed, or 0 until the first batch of this epoch is committed.
    pub fn committed(&self) -> Index {
        self.log.as_ref().map_or(0, |log| log.committed)
    }

    /// Returns a position at or after every batch that is committed so far, or that an earlier driver can still commit.
    pub fn commit_bound(&self) -> Option<Position> {
        let log = self.log.as_ref()?;
        let index = log.committed.max(log.first_in_epoch - 1);
        Some(Position { epoch: log.history.epoch_of(index).unwrap_or(self.epoch), index })
    }

    /// Returns true if enough voters accept batches to commit one.
    pub fn has_quorum(&self) -> bool {
        self.is_quorum(|progress| self.can_commit(progress))
    }

    /// Appends a batch to the log and returns its index. Returns `None` if no log has been adopted or the driver has
    /// terminated.
    pub fn propose(&mut self) -> Option<Index> {
        let log = self.log.as_mut().filter(|_| !self.is_terminated)?;
        log.last += 1;
        Some(log.last)
    }

    /// Returns a member from which the batch can be read.
    pub fn source(&self, index: Index) -> Option<SiteId> {
        let has_batch = |progress: &Progress| progress.follows() && progress.may_have(index);
        self.members.iter().find(|(_, progress)| has_batch(progress)).map(|(member, _)| *member)
    }

    /// Returns the next request for a member, if any.
    pub fn next_request(&self, member: SiteId) -> Option<Request> {
        let progress = self.members.get(&member).filter(|_| !self.is_terminated)?;
        match (&progress.stage, &self.log) {
            (Stage::Unsealed | Stage::Failed, _) => Some(Request::Seal),
            (_, None) => None,
            _ if self.needs_unavailable_batches(progress) => None,
            (Stage::Rebuilding, Some(log)) => Some(Request::Rebuild(log.history.clone())),
            (Stage::Sealed(member_log), Some(log)) => {
                Some(Request::Align { keep: log.common_prefix_end(member_log)?, history: log.history.clone() })
            }
            (Stage::Aligned { admission }, Some(log)) => self.next_request_for_aligned(progress, *admission, log),
        }
    }

    fn next_request_for_aligned(&self, progress: &Progress, admission: Index, log: &AdoptedLog) -> Option<Request> {
        if progress.role != MemberRole::Voter && progress.matched >= admission {
            return Some(Request::Admit);
        }
        let append =
            (progress.matched < log.last).then_some(Request::Append { first: progress.matched + 1, last: log.last });
        let trimmable = self.trimmable_index().min(progress.checkpoint).min(progress.matched);
        invariant!(trimmable <= log.committed, "only committed batches are trimmed, not batch {trimmable}");
        let trim_threshold = probes::threshold("group log: batches before a trim", 1, Self::TRIM_THRESHOLD);
        // Trim periodically even if the member always has batches to append.
        let trim_is_due =
            trimmable > progress.trimmed && (append.is_none() || trimmable - progress.trimmed >= trim_threshold);
        if trim_is_due { Some(Request::Trim(trimmable)) } else { append }
    }

    /// Number of trimmable batches at which trimming takes priority over appending.
    pub const TRIM_THRESHOLD: Index = 1024;

    /// Processes the response to a member's latest request.
    pub fn handle_response(&mut self, member: SiteId, request: &Request, response: MemberResponse) {
        let Some(progress) = self.members.get_mut(&member) else { return };
        match (request, response) {
            (_, MemberResponse::Fenced) => {
                probes::rare("group log: a later driver has fenced this one");
                self.is_terminated = true;
            }
            (Request::Seal, MemberResponse::Sealed(member_log)) => {
                // A member that has lost the write of its admission reports the role that it had before.
                let has_lost_writes = member_log.role.is_unsure()
                    || (member_log.role == MemberRole::Learner && progress.role.is_voter_or_unsure());
                (progress.role, progress.trimmed, progress.matched) = (member_log.role, member_log.trimmed, 0);
                progress.checkpoint = progress.checkpoint.min(member_log.last).max(member_log.trimmed);
                self.is_terminated |=
                    has_lost_writes && self.log.as_ref().is_some_and(|log| log.is_lost_by(member, &member_log));
                progress.stage = Stage::Sealed(member_log);
            }
            // This also applies to a member that is scheduled for a rebuild. Only a seal prevents the failed request
            // from executing after the rebuild.
            (_, MemberResponse::Failed) => progress.stage = Stage::Failed,
            // A rebuild was scheduled while the request was in flight.
            (Request::Align { .. } | Request::Append { .. } | Request::Trim(_) | Request::Admit, _)
                if progress.is_rebuilding() =>
            {
                probes::rare("group log: a response has arrived during a rebuild");
            }
            (Request::Align { keep, .. }, MemberResponse::Done) => {
                let admission = self.log.as_ref().map_or(0, |log| log.admission(progress.role));
                (progress.matched, progress.stage) = (*keep, Stage::Aligned { admission });
            }
            (Request::Append { first, last }, MemberResponse::Appended(stored)) => {
                invariant!((*first..=*last).contains(&stored), "batch {stored} of member {member} is in {request:?}");
                progress.matched = stored;
            }
            (Request::Trim(through), MemberResponse::Done) => progress.trimmed = *through,
            (Request::Admit, MemberResponse::Done) => {
                let is_behind = matches!(progress.stage, Stage::Aligned { admission } if progress.matched < admission);
                invariant!(!is_behind, "member {member} has caught up before it votes: {progress:?}");
                probes::rare("group log: a member was admitted as a voter");
                progress.role = MemberRole::Voter;
            }
            (Request::Rebuild(_), MemberResponse::Done) => {
                (progress.stage, progress.diverged) = (Stage::Unsealed, false)
            }
            _ => progress.stage = Stage::Failed,
        }
        self.advance();
    }

    /// Records that a member has durably applied all batches up to `checkpoint` and no longer needs them.
    ///
    /// A checkpoint from before a `Rebuild` must not be reported after the response to the following `Seal`, because
    /// the new rows may be older.
    pub fn record_checkpoint(&mut self, member: SiteId, checkpoint: Index) {
        if let Some(progress) = self.members.get_mut(&member) {
            progress.checkpoint = checkpoint;
        }
    }

    /// Marks a member whose rows do not match the log as [diverged](Progress::diverged). The member is rebuilt as soon
    /// as the other members form the required quorums without it.
    pub fn mark_diverged(&mut self, member: SiteId) {
        if let Some(progress) = self.members.get_mut(&member).filter(|progress| progress.role != MemberRole::Blank) {
            progress.diverged = true;
            self.advance();
        }
    }

    /// Starts to rebuild a member. Returns false, and changes nothing, if the member is down or is currently needed for
    /// a quorum.
    pub fn rebuild(&mut self, member: SiteId) -> bool {
        let Some(progress) = self.members.get_mut(&member) else { return false };
        if progress.is_rebuilding() {
            return true;
        }
        let was_diverged = std::mem::replace(&mut progress.diverged, true);
        let can_start = self.should_rebuild(member);
        if can_start {
            self.advance();
        } else {
            self.members.entry(member).and_modify(|progress| progress.diverged = was_diverged);
        }
        can_start
    }

    /// Returns the voters outside `lost` that have stored the log through `index`, if that batch is committed and they
    /// alone can both commit and start the next driver.
    pub fn survivors(&self, lost: &[SiteId], index: Index) -> Option<Vec<SiteId>> {
        let is_complete = |progress: &Progress| progress.votes() && !progress.diverged && progress.matched >= index;
        let survives = |member: SiteId| !lost.contains(&member) && self.members.get(&member).is_some_and(is_complete);
        let suffice =
            |config: &QuorumConfig| config.count(survives) >= config.commit_quorum().max(config.seal_quorum());
        let is_safe = !self.is_terminated && self.committed() >= index.max(1) && self.active_configs().all(suffice);
        is_safe.then(|| self.members.keys().copied().filter(|member| survives(*member)).collect())
    }

    /// Stops retaining batches up to `through` for lagging members.
    pub fn expire(&mut self, through: Index) {
        self.expired = self.expired.max(through);
    }

    /// Returns the new configuration once the whole log is committed under it. The caller must then store it.
    pub fn config_to_store(&self) -> Option<&QuorumConfig> {
        let change = self.change.as_ref().filter(|_| !self.is_terminated)?;
        (self.committed() >= change.joint_from?).then_some(&change.next)
    }

    /// Returns true if the configuration change is waiting for a batch to be [proposed](Driver::propose).
    pub fn needs_batch(&self) -> bool {
        self.change.as_ref().and_then(|change| change.joint_from).is_some_and(|from| self.last() < from)
    }

    /// Records that the [new configuration](Driver::config_to_store) is stored durably, and removes the members that
    /// are not part of it.
    pub fn mark_config_stored(&mut self) {
        let Some(change) = self.change.take() else { return };
        self.members.retain(|member, _| change.next.members.contains(member));
        self.config = change.next;
        self.advance();
    }

    /// Updates the driver's state from the members' progress: adopts a log, advances the commit index and schedules
    /// rebuilds.
    fn advance(&mut self) {
        if self.log.is_none() {
            self.log = self.adopt();
        }
        let Some(&AdoptedLog { adopted_from, first_in_epoch, last, .. }) = self.log.as_ref() else { return };
        if self.is_ready_for_change()
            && let Some(change) = &mut self.change
        {
            change.joint_from = Some(last + 1);
        }
        let quorum_index =
            self.quorum_index(|progress| if progress.role == MemberRole::Voter { progress.matched } else { 0 });
        costly_invariant!(self.is_replicated(quorum_index), "batch {quorum_index} survives the tolerated failures");
        if let Some(log) = self.log.as_mut().filter(|_| quorum_index >= first_in_epoch) {
            let is_proposed = quorum_index <= last && log.history.epoch_of(quorum_index) == Some(self.epoch);
            invariant!(is_proposed, "a driver counts only its own batches, not batch {quorum_index} of {log:?}");
            log.committed = log.committed.max(quorum_index);
        }
        // Decide one member at a time, because each rebuild leaves fewer voters.
        while let Some(member) = self.members.keys().copied().find(|member| self.should_rebuild(*member)) {
            self.members.entry(member).and_modify(Progress::start_rebuild);
        }
        let source = self.members.get(&adopted_from);
        let source_is_lost = source.is_some_and(|progress| !progress.is_sealed_voter() && !progress.is_unsure());
        self.is_terminated |= self.committed() == 0 && source_is_lost && self.can_seal_without(adopted_from);
    }

    /// Returns true if, in every active configuration, more voters have stored a batch than may fail.
    fn is_replicated(&self, index: Index) -> bool {
        let has_stored = |progress: &Progress| progress.role == MemberRole::Voter && progress.matched >= index;
        let is_copy = |member: SiteId| self.members.get(&member).is_some_and(has_stored);
        index == 0 || self.active_configs().all(|config| config.count(is_copy) > config.failures)
    }

    /// Returns true if the joint phase can start. Starting earlier would stall commits, or store a configuration under
    /// which no driver can start.
    fn is_ready_for_change(&self) -> bool {
        let Some(ConfigChange { next, joint_from: None }) = &self.change else { return false };
        let can_commit = |member| self.members.get(&member).is_some_and(|progress| self.can_commit(progress));
        next.members.difference(&self.config.members).all(|member| can_commit(*member))
            && next.count(can_commit) >= next.commit_quorum()
            && next.count(|member| self.is_sealed_voter(member)) >= next.seal_quorum()
    }

    /// Returns true if the member needs batches that are no longer available.
    fn needs_unavailable_batches(&self, progress: &Progress) -> bool {
        match (&progress.stage, &self.log) {
            (Stage::Sealed(member_log), Some(log)) => log.common_prefix_end(member_log).is_none(),
            (Stage::Aligned { .. }, _) => {
                let needed = progress.matched + 1;
                self.members.values().any(|other| other.votes() && other.trimmed >= needed)
                    && !self.members.values().any(|other| other.may_have(needed))
            }
            _ => false,
        }
    }

    /// Returns true if the member should be rebuilt now. A voter that is being rebuilt counts as failed until it is
    /// admitted again. If there were more such voters than the group tolerates failures, the next driver would need
    /// all members.
    fn should_rebuild(&self, member: SiteId) -> bool {
        let Some(progress) = self.members.get(&member) else { return false };
        let needs_unavailable_batches = self.needs_unavailable_batches(progress);
        if !progress.role.is_voter_or_unsure() {
            return needs_unavailable_batches || (progress.diverged && progress.follows());
        }
        if needs_unavailable_batches {
            let will_commit = |other: &Progress| {
                other.stage != Stage::Failed
                    && (!other.role.is_voter_or_unsure() || !self.needs_unavailable_batches(other))
            };
            let has_donor = self.members.values().any(|other| self.can_commit(other));
            // Unsure members are part of no seal quorum, so two of them could wait for each other forever.
            let is_spare = progress.role.is_unsure() && self.committed() > 0;
            return self.can_seal_without(member) || (has_donor && (is_spare || !self.is_quorum(will_commit)));
        }
        let can_commit = |other| other != member && self.members.get(&other).is_some_and(|p| self.can_commit(p));
        // Before the first commit, the member may hold the only copy of the adopted log.
        progress.diverged
            && progress.follows()
            && self.committed() > 0
            && self.can_seal_without(member)
            && self.active_configs().all(|config| config.count(can_commit) >= config.commit_quorum())
    }

    fn can_commit(&self, progress: &Progress) -> bool {
        progress.votes() && !self.needs_unavailable_batches(progress)
    }

    fn is_sealed_voter(&self, member: SiteId) -> bool {
        self.members.get(&member).is_some_and(Progress::is_sealed_voter)
    }

    fn can_seal_without(&self, member: SiteId) -> bool {
        self.active_configs()
            .all(|config| config.count(|other| other != member && self.is_sealed_voter(other)) >= config.seal_quorum())
    }

    /// Returns the latest log of the sealed members, if they include a quorum of voters, or are all the members.
    fn adopt(&self) -> Option<AdoptedLog> {
        let reported = self.config.members.iter().filter_map(|member| match &self.members.get(member)?.stage {
            Stage::Sealed(log) => Some((*member, log)),
            _ => None,
        });
        let sealed = reported.clone().filter(|(_, log)| log.role.is_voter_or_unsure());
        let rank = |log: &MemberLog| (log.position(), log.role == MemberRole::Voter, std::cmp::Reverse(log.trimmed));
        let (adopted_from, log) = sealed.clone().max_by_key(|(_, log)| rank(log))?;
        let voters = sealed.clone().filter(|(_, log)| log.role == MemberRole::Voter);
        let has_survivor = voters.clone().any(|(member, _)| Some(member) == self.recovery_source);
        let has_quorum = voters.count() >= self.config.seal_quorum();
        // A batch that is lost or discarded, and in no other log, may have been committed.
        let has_all = reported.filter(|(_, other)| other.is_covered_by(log)).count() == self.config.members.len();
        if !has_survivor && !has_quorum && !has_all {
            return None;
        }
        costly_invariant!(
            sealed.clone().all(|(_, other)| other.position() <= log.position()),
            "no sealed voter has a later log than the adopted one, {log:?}"
        );
        if !has_quorum && !has_survivor {
            probes::rare("group log: adopted with too few sure voters");
        }
        // The history must cover the oldest batch that any of these members still has.
        let trimmed = sealed.map(|(_, log)| log.trimmed).min()?;
        let history = log.history.continued(trimmed, log.last, self.epoch);
        Some(AdoptedLog { history, adopted_from, first_in_epoch: log.last + 1, last: log.last, committed: 0 })
    }

    /// Returns the configurations whose quorums a commit needs. One of them is the stored configuration, with which the
    /// next driver will start.
    fn active_configs(&self) -> impl Iterator<Item = &QuorumConfig> {
        let joint = self.change.iter().filter(|change| change.joint_from.is_some());
        joint.map(|change| &change.next).chain([&self.config])
    }

    /// Returns the greatest value that a quorum has reached in every active configuration.
    fn quorum_index(&self, value: impl Fn(&Progress) -> Index) -> Index {
        let member_value = |member| self.members.get(&member).map_or(0, &value);
        self.active_configs().map(|config| config.quorum_index(member_value)).min().unwrap_or(0)
    }

    /// Returns true if the members that satisfy `predicate` form a commit quorum.
    fn is_quorum(&self, predicate: impl Fn(&Progress) -> bool) -> bool {
        self.quorum_index(|progress| Index::from(predicate(progress))) > 0
    }

    /// Returns the last batch that no longer has to be retained for any member.
    fn trimmable_index(&self) -> Index {
        if self.members.values().any(Progress::is_rebuilding) {
            // A member that is being rebuilt will resume from a checkpoint that is not known yet.
            return 0;
        }
        let needed = self.members.values().map(|progress| progress.checkpoint).min().unwrap_or(0);
        let applied =
            self.quorum_index(|progress| if progress.role == MemberRole::Voter { progress.checkpoint } else { 0 });
        needed.max(self.expired).min(applied).min(self.committed())
    }
}

impl AdoptedLog {
    /// Returns the batch that a member which is aligned now must store before it votes.
    fn admission(&self, role: MemberRole) -> Index {
        // If all members are unsure, no voter exists that could start the first batch of this epoch.
        if role.is_unsure() { self.last } else { self.last.max(self.first_in_epoch) }
    }

    /// Returns true if a member had the only known copy of this log, and has lost its end.
    fn is_lost_by(&self, member: SiteId, member_log: &MemberLog) -> bool {
        member == self.adopted_from
            && self.committed == 0
            && self.common_prefix_end(member_log).is_none_or(|end| end + 1 < self.first_in_epoch)
    }

    /// Returns the last index at which a member's log matches this one, or `None` if the member cannot resume from
    /// there.
    fn common_prefix_end(&self, member_log: &MemberLog) -> Option<Index> {
        let common_end = self.history.common_prefix_end(&member_log.history, member_log.last.min(self.last));
        common_end.filter(|keep| member_log.role != MemberRole::Blank && *keep >= member_log.trimmed)
    }
}
