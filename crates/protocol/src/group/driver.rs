//! The driver of a group's log, for one epoch.
//!
//! Whoever runs it asks for each member what to do [next](Driver::next), does that, and [tells the answer](Driver::answered): one request at a time is under
//! way at a member. The batches themselves are not here: it keeps those that it has proposed until they are committed, as no member may have them.
//!
//! Invariants: a batch is committed by count only if it is of this epoch; only voters count; no member is asked to trim what it, or a member that is waited
//! for, still needs; what has failed is followed by a seal; a voter is built anew only if the next driver can begin without it, or nothing else lets this one commit.

use super::{Epoch, History, Index, MemberLog, Rule, Standing};
use atoll_model::SiteId;
use std::collections::BTreeMap;

/// What a member is to do. Each but `Seal` is refused unless the member has promised exactly the driver's epoch: [`Answer::Fenced`] if it is a later one,
/// [`Answer::Failed`] if an earlier one, as after a loss of its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Promise to refuse older epochs, and tell of the log: [`Answer::Sealed`].
    Seal,
    /// Drop the batches after `keep`, and store the history.
    Align {
        /// The last batch that stays.
        keep: Index,
        /// The driver's.
        history: History,
    },
    /// Store batches: `first`, and as many as is convenient up to `last`. They are taken from memory or from a [source](Driver::source), and
    /// each must be of the epoch that the [history](Driver::history) has for it: [`Answer::Appended`]. If `first` cannot be had now, it has failed.
    Append {
        /// The one that follows the member's last.
        first: Index,
        /// The last of the log.
        last: Index,
    },
    /// Drop the batches up to this one.
    Trim(Index),
    /// Become a voter.
    Admit,
    /// Become blank; get the rows of another member as of a checkpoint of that one's, an empty log that begins there, and the history; become a learner.
    ///
    /// The member keeps its promise, and stays as it is until a donor is found. That one [follows](Progress::follows), does not differ, and has promised this
    /// epoch when its rows are read. It is the one with the latest checkpoint: the batches after another's may be gone.
    Rebuild(History),
}

/// What became of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// It has promised.
    Sealed(MemberLog),
    /// It has the batches up to this one.
    Appended(Index),
    /// It is done.
    Done,
    /// It may have been done or not. As the answer to a `Seal` that was not asked for, it tells of a member that is out of reach with no request under way.
    Failed,
    /// The member has promised a later epoch.
    Fenced,
}

/// How far a member is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    stage: Stage,
    /// What it counts for, as far as is known.
    pub standing: Standing,
    /// It has acknowledged the driver's log up to here.
    pub matched: Index,
    /// It has dropped the batches up to here.
    pub trimmed: Index,
    /// It needs the batches up to here no more.
    pub checkpoint: Index,
    /// Its rows are not what the log says. It stores batches and votes until it can be built anew, and is neither read nor a donor.
    pub differs: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Unsealed,
    /// A request has failed, and it is not sealed again yet.
    Lost,
    Sealed(MemberLog),
    /// Its log is a prefix of the driver's. A learner has all that it may have acknowledged when it has come to `admission`.
    Aligned {
        admission: Index,
    },
    /// It cannot follow the log.
    Rebuilding,
}

impl Progress {
    /// Whether it takes batches.
    pub fn follows(&self) -> bool {
        matches!(self.stage, Stage::Aligned { .. })
    }

    /// Whether it takes batches, and counts for their commit.
    pub fn votes(&self) -> bool {
        self.follows() && self.standing == Standing::Voter
    }

    /// Whether it is being built anew.
    pub fn is_rebuilding(&self) -> bool {
        self.stage == Stage::Rebuilding
    }

    /// Returns true if it answered its seal without data that counts, and has not started to catch up.
    pub fn lacks_data(&self) -> bool {
        self.standing != Standing::Voter && matches!(self.stage, Stage::Sealed(_))
    }

    /// Whether a new driver could count it, as far as is known.
    pub fn is_sealed_voter(&self) -> bool {
        self.standing == Standing::Voter && matches!(self.stage, Stage::Sealed(_) | Stage::Aligned { .. })
    }

    /// Whether a batch can be read from it, now or when it is aligned.
    fn may_have(&self, index: Index) -> bool {
        match &self.stage {
            Stage::Unsealed => true,
            Stage::Sealed(log) => log.trimmed < index && index <= log.last,
            Stage::Aligned { .. } => self.trimmed < index && index <= self.matched,
            Stage::Lost | Stage::Rebuilding => false,
        }
    }

    fn rebuild(&mut self) {
        *self = Progress { stage: Stage::Rebuilding, differs: self.differs, ..Progress::default() };
    }
}

/// The log that the driver goes on with.
#[derive(Clone, Debug)]
struct Log {
    history: History,
    /// Whose it was.
    adopted_from: SiteId,
    /// The first batch of this epoch.
    opening: Index,
    last: Index,
    committed: Index,
}

/// A change of the rule.
#[derive(Clone, Debug)]
struct Change {
    next: Rule,
    /// The batches from this one on are committed by both rules; `None`: new members are still being built.
    joint_from: Option<Index>,
}

/// The driver.
#[derive(Clone, Debug)]
pub struct Driver {
    epoch: Epoch,
    rule: Rule,
    change: Option<Change>,
    members: BTreeMap<SiteId, Progress>,
    log: Option<Log>,
    /// Members that need batches up to here are not waited for.
    expired: Index,
    is_over: bool,
    /// The member whose log is adopted even without a quorum.
    survivor: Option<SiteId>,
}

impl Driver {
    /// Begins with the rule that is `stored`, and changes over to the one that is `wanted`.
    pub fn new(epoch: Epoch, stored: Rule, wanted: Rule) -> Driver {
        let members = stored.members.union(&wanted.members).map(|member| (*member, Progress::default())).collect();
        let change = (wanted != stored).then_some(Change { next: wanted, joint_from: None });
        Driver { epoch, rule: stored, change, members, log: None, expired: 0, is_over: false, survivor: None }
    }

    /// Lets the driver adopt a log as soon as `survivor` is sealed as a voter, without a quorum. This can lose
    /// committed batches. The caller must report every other member as blank until it is rebuilt.
    pub fn recover_from(&mut self, survivor: SiteId) {
        self.survivor = Some(survivor);
    }

    /// Its epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The rule in force.
    pub fn rule(&self) -> &Rule {
        &self.rule
    }

    /// How far a member is; `None`: it is none.
    pub fn progress(&self, member: SiteId) -> Option<&Progress> {
        self.members.get(&member)
    }

    /// Whether it can do nothing more: a later driver has begun, or the member whose log it has adopted was lost before that was committed, and enough
    /// others are there for a new driver. Without these it waits for that member.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// The member whose log was adopted, once one was. It has that log up to the [last](Driver::last) batch before the first [`Driver::propose`].
    pub fn adopted_from(&self) -> Option<SiteId> {
        self.log.as_ref().map(|log| log.adopted_from)
    }

    /// The history of the log, once one was adopted.
    pub fn history(&self) -> Option<&History> {
        self.log.as_ref().map(|log| &log.history)
    }

    /// The last batch of the log.
    pub fn last(&self) -> Index {
        self.log.as_ref().map_or(0, |log| log.last)
    }

    /// The last batch that is known to be committed: 0 before the first one of this epoch is.
    pub fn committed(&self) -> Index {
        self.log.as_ref().map_or(0, |log| log.committed)
    }

    /// Whether enough members take batches for one to be committed.
    pub fn has_quorum(&self) -> bool {
        self.is_quorum(|progress| self.can_commit(progress))
    }

    /// Adds a batch to the log; `None`: none was adopted yet, or the driver is over.
    pub fn propose(&mut self) -> Option<Index> {
        let log = self.log.as_mut().filter(|_| !self.is_over)?;
        log.last += 1;
        Some(log.last)
    }

    /// A member from which a batch can be read.
    pub fn source(&self, index: Index) -> Option<SiteId> {
        let has = |progress: &Progress| progress.follows() && progress.may_have(index);
        self.members.iter().find(|(_, progress)| has(progress)).map(|(member, _)| *member)
    }

    /// What a member is to do now.
    pub fn next(&self, member: SiteId) -> Option<Request> {
        let progress = self.members.get(&member).filter(|_| !self.is_over)?;
        match (&progress.stage, &self.log) {
            (Stage::Unsealed | Stage::Lost, _) => Some(Request::Seal),
            (_, None) => None,
            _ if self.is_stranded(progress) => None,
            (Stage::Rebuilding, Some(log)) => Some(Request::Rebuild(log.history.clone())),
            (Stage::Sealed(theirs), Some(log)) => {
                Some(Request::Align { keep: log.agreement(theirs)?, history: log.history.clone() })
            }
            (Stage::Aligned { admission }, Some(log)) => self.next_of_aligned(progress, *admission, log),
        }
    }

    fn next_of_aligned(&self, progress: &Progress, admission: Index, log: &Log) -> Option<Request> {
        if progress.standing == Standing::Learner && progress.matched >= admission {
            return Some(Request::Admit);
        }
        let append =
            (progress.matched < log.last).then_some(Request::Append { first: progress.matched + 1, last: log.last });
        let spare = self.spare().min(progress.checkpoint).min(progress.matched);
        // A member that never runs out of batches to store trims all the same.
        let is_due = spare > progress.trimmed && (append.is_none() || spare - progress.trimmed >= Self::TRIM);
        if is_due { Some(Request::Trim(spare)) } else { append }
    }

    /// So many batches are trimmed although others wait to be stored.
    pub const TRIM: Index = 1024;

    /// Takes note of what became of the request that a member was given last.
    pub fn answered(&mut self, member: SiteId, request: &Request, answer: Answer) {
        let Some(progress) = self.members.get_mut(&member) else { return };
        match (request, answer) {
            (_, Answer::Fenced) => self.is_over = true,
            (Request::Seal, Answer::Sealed(theirs)) => {
                (progress.standing, progress.trimmed, progress.matched) = (theirs.standing, theirs.trimmed, 0);
                progress.checkpoint = progress.checkpoint.min(theirs.last).max(theirs.trimmed);
                progress.stage = Stage::Sealed(theirs);
            }
            // Also before a `Rebuild`: only a seal keeps the request from being carried out after that.
            (_, Answer::Failed) => progress.stage = Stage::Lost,
            // It was given up while the request was under way.
            (Request::Align { .. } | Request::Append { .. } | Request::Trim(_) | Request::Admit, _)
                if progress.is_rebuilding() => {}
            (Request::Align { keep, .. }, Answer::Done) => {
                let admission = self.log.as_ref().map_or(0, |log| log.last.max(log.opening));
                (progress.matched, progress.stage) = (*keep, Stage::Aligned { admission });
            }
            (Request::Append { .. }, Answer::Appended(last)) => progress.matched = last,
            (Request::Trim(through), Answer::Done) => progress.trimmed = *through,
            (Request::Admit, Answer::Done) => progress.standing = Standing::Voter,
            (Request::Rebuild(_), Answer::Done) => (progress.stage, progress.differs) = (Stage::Unsealed, false),
            _ => progress.stage = Stage::Lost,
        }
        self.advance();
    }

    /// A member has applied the batches up to this one, durably, and needs none of them any more.
    ///
    /// A checkpoint from before a `Rebuild` must not be told after the answer to the `Seal` that follows it: the new rows may be older.
    pub fn checkpointed(&mut self, member: SiteId, checkpoint: Index) {
        if let Some(progress) = self.members.get_mut(&member) {
            progress.checkpoint = checkpoint;
        }
    }

    /// The rows of a member are not what the log says: it is built anew as soon as the group can spare it, and [differs](Progress::differs) until then.
    pub fn differs(&mut self, member: SiteId) {
        if let Some(progress) = self.members.get_mut(&member).filter(|progress| progress.standing != Standing::Blank) {
            progress.differs = true;
            self.advance();
        }
    }

    /// Starts to rebuild a member. Returns false, and changes nothing, if it is down or the group cannot spare it now.
    pub fn rebuild(&mut self, member: SiteId) -> bool {
        let Some(progress) = self.members.get_mut(&member) else { return false };
        if progress.is_rebuilding() {
            return true;
        }
        let differed = std::mem::replace(&mut progress.differs, true);
        let can_start = self.is_to_be_rebuilt(member);
        if can_start {
            self.advance();
        } else {
            self.members.entry(member).and_modify(|progress| progress.differs = differed);
        }
        can_start
    }

    /// Batches up to this one are kept no longer for members that lag.
    pub fn expire(&mut self, through: Index) {
        self.expired = self.expired.max(through);
    }

    /// The rule that is to be stored now, as the whole log is committed by it.
    pub fn rule_to_store(&self) -> Option<&Rule> {
        let change = self.change.as_ref().filter(|_| !self.is_over)?;
        (self.committed() >= change.joint_from?).then_some(&change.next)
    }

    /// Whether the change of the rule waits for a batch to be [proposed](Driver::propose).
    pub fn wants_batch(&self) -> bool {
        self.change.as_ref().and_then(|change| change.joint_from).is_some_and(|from| self.last() < from)
    }

    /// The [rule](Driver::rule_to_store) is stored, durably. Those who are not part of it are members no more.
    pub fn rule_stored(&mut self) {
        let Some(change) = self.change.take() else { return };
        self.members.retain(|member, _| change.next.members.contains(member));
        self.rule = change.next;
        self.advance();
    }

    /// Draws the conclusions of what members have said.
    fn advance(&mut self) {
        if self.log.is_none() {
            self.log = self.adopt();
        }
        let Some(&Log { adopted_from, opening, last, .. }) = self.log.as_ref() else { return };
        if self.is_ready_for_change()
            && let Some(change) = &mut self.change
        {
            change.joint_from = Some(last + 1);
        }
        let reached = self.reached(|progress| if progress.standing == Standing::Voter { progress.matched } else { 0 });
        if let Some(log) = self.log.as_mut().filter(|_| reached >= opening) {
            log.committed = log.committed.max(reached);
        }
        // One at a time: each leaves fewer voters for the next.
        while let Some(member) = self.members.keys().copied().find(|member| self.is_to_be_rebuilt(*member)) {
            self.members.entry(member).and_modify(Progress::rebuild);
        }
        let is_lost = self.members.get(&adopted_from).is_some_and(|progress| !progress.is_sealed_voter());
        self.is_over |= self.committed() == 0 && is_lost && self.can_seal_without(adopted_from);
    }

    /// Whether the joint phase can begin. Any earlier, commits would stop, or a rule be stored by which no driver can begin.
    fn is_ready_for_change(&self) -> bool {
        let Some(Change { next, joint_from: None }) = &self.change else { return false };
        let can_commit = |member| self.members.get(&member).is_some_and(|progress| self.can_commit(progress));
        next.members.difference(&self.rule.members).all(|member| can_commit(*member))
            && next.count(can_commit) >= next.commit_quorum()
            && next.count(|member| self.is_sealed_voter(member)) >= next.seal_quorum()
    }

    /// Whether a member needs batches that are gone.
    fn is_stranded(&self, progress: &Progress) -> bool {
        match (&progress.stage, &self.log) {
            (Stage::Sealed(theirs), Some(log)) => log.agreement(theirs).is_none(),
            (Stage::Aligned { .. }, _) => {
                let needed = progress.matched + 1;
                self.members.values().any(|other| other.votes() && other.trimmed >= needed)
                    && !self.members.values().any(|other| other.may_have(needed))
            }
            _ => false,
        }
    }

    /// A voter that is built anew is as good as lost until it is admitted: with more than t of these, no driver could ever begin again.
    fn is_to_be_rebuilt(&self, member: SiteId) -> bool {
        let Some(progress) = self.members.get(&member) else { return false };
        let is_stranded = self.is_stranded(progress);
        if progress.standing != Standing::Voter {
            return is_stranded || (progress.differs && progress.follows());
        }
        if is_stranded {
            let will_commit = |other: &Progress| {
                other.stage != Stage::Lost && (other.standing != Standing::Voter || !self.is_stranded(other))
            };
            let has_donor = self.members.values().any(|other| self.can_commit(other));
            return self.can_seal_without(member) || (has_donor && !self.is_quorum(will_commit));
        }
        let can_commit = |other| other != member && self.members.get(&other).is_some_and(|p| self.can_commit(p));
        // Before the first commit it may be alone in having the adopted log.
        progress.differs
            && progress.follows()
            && self.committed() > 0
            && self.can_seal_without(member)
            && self.rules().all(|rule| rule.count(can_commit) >= rule.commit_quorum())
    }

    fn can_commit(&self, progress: &Progress) -> bool {
        progress.votes() && !self.is_stranded(progress)
    }

    fn is_sealed_voter(&self, member: SiteId) -> bool {
        self.members.get(&member).is_some_and(Progress::is_sealed_voter)
    }

    fn can_seal_without(&self, member: SiteId) -> bool {
        self.rules()
            .all(|rule| rule.count(|other| other != member && self.is_sealed_voter(other)) >= rule.seal_quorum())
    }

    /// The latest log of a quorum of sealed voters.
    fn adopt(&self) -> Option<Log> {
        let sealed = self.rule.members.iter().filter_map(|member| match &self.members.get(member)?.stage {
            Stage::Sealed(log) if log.standing == Standing::Voter => Some((*member, log)),
            _ => None,
        });
        let has_survivor = sealed.clone().any(|(member, _)| Some(member) == self.survivor);
        if !has_survivor && sealed.clone().count() < self.rule.seal_quorum() {
            return None;
        }
        // The history has to reach as far back as anybody's batches do.
        let trimmed = sealed.clone().map(|(_, log)| log.trimmed).min()?;
        let (adopted_from, log) = sealed.max_by_key(|(_, log)| (log.position(), std::cmp::Reverse(log.trimmed)))?;
        let history = log.history.continued(trimmed, log.last, self.epoch);
        Some(Log { history, adopted_from, opening: log.last + 1, last: log.last, committed: 0 })
    }

    /// The rules that commit. The next driver finds one of them stored.
    fn rules(&self) -> impl Iterator<Item = &Rule> {
        let joint = self.change.iter().filter(|change| change.joint_from.is_some());
        joint.map(|change| &change.next).chain([&self.rule])
    }

    /// The greatest value that a quorum has reached, by each rule that commits.
    fn reached(&self, value: impl Fn(&Progress) -> Index) -> Index {
        let of = |member| self.members.get(&member).map_or(0, &value);
        self.rules().map(|rule| rule.reached(of)).min().unwrap_or(0)
    }

    /// Whether such members are enough for a commit.
    fn is_quorum(&self, is_such: impl Fn(&Progress) -> bool) -> bool {
        self.reached(|progress| Index::from(is_such(progress))) > 0
    }

    /// The last batch that no member is kept waiting for.
    fn spare(&self) -> Index {
        if self.members.values().any(Progress::is_rebuilding) {
            // It will go on from a checkpoint that is not known yet.
            return 0;
        }
        let needed = self.members.values().map(|progress| progress.checkpoint).min().unwrap_or(0);
        let applied =
            self.reached(|progress| if progress.standing == Standing::Voter { progress.checkpoint } else { 0 });
        needed.max(self.expired).min(applied).min(self.committed())
    }
}

impl Log {
    /// Up to where a member's log is part of this one; `None`: it cannot go on from there.
    fn agreement(&self, theirs: &MemberLog) -> Option<Index> {
        let agreement = self.history.agreement(&theirs.history, theirs.last.min(self.last));
        agreement.filter(|keep| theirs.standing != Standing::Blank && *keep >= theirs.trimmed)
    }
}
