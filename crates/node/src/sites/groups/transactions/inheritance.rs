//! Spares a new leader the import of a large prepare, for which the whole group would wait.
//!
//! The other groups of a parallel commit can usually tell its verdict at once. The nominee then logs the outcome, and
//! its member applies it like a follower, from the build that it already has.
//!
//! Invariant: the nominee serves only after it has applied that outcome, so the rows need no locks meanwhile.
//! Test: `failover_does_not_import_a_large_prepare_again`.

use super::inquiry::Inquiry;
use super::leader::Leader;
use crate::audit;
use crate::cluster::term::term_ended;
use crate::sites::groups::log::entry::{Ballot, Entry, TransactionWork, parallel_commit};
use crate::sites::groups::replication::member_handle::MemberHandle;
use atoll_model::{CommitId, ParticipantId, Result, VoteStatus, probes};
use atoll_ports::group::LoggedCommit;
use atoll_ports::site::PreparedName;
use atoll_ports::task::delay_point;
use atoll_protocol::parallel::{Tally, Verdict};
use std::time::Duration;

/// The time that a nominee waits for the other groups. They may need a leader too, or be waiting for this one.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(1);

impl Leader {
    /// Resolves a large prepare of an earlier leader. Returns false if it must be inherited instead.
    pub(crate) async fn try_resolve_large(&self, name: &PreparedName, work: &TransactionWork) -> Result<bool> {
        let MemberHandle { driver, member, .. } = &self.handle;
        let ballot = work.parallel_ballot().filter(|_| work.first_part().is_some());
        let Some((id, ballot)) = parallel_commit(name).zip(ballot) else { return Ok(false) };
        let verdict = self.handle.call(async { Ok(self.find_verdict(id, ballot).await.ok()) }).await?;
        let Some(verdict) = verdict else { return Ok(false) };
        probes::rare("groups: a nominee resolves a large prepare");
        delay_point("groups: before a nominee logs a verdict").await;
        let Verdict::Commit(at) = verdict else {
            self.handle.log(Entry::Abort(name.clone())).await?;
            audit::report(|audit| audit.record_branch(name, false, None));
            return Ok(true);
        };
        let entry = Entry::Commit {
            marker: ballot.marker,
            origin: LoggedCommit::ANY_ORIGIN,
            ops: work.ops.clone(),
            resolves: Some(name.clone()),
            last_piece: work.last_piece.clone(),
            at: Some(at),
            outcome: work.parallel_outcome(member.group(), name, at),
        };
        let index = self.handle.log(entry).await?;
        audit::report(|audit| audit.record_branch(name, true, Some(at)));
        self.clock.raise(at);
        self.handle.call(driver.wait_for_apply(member.id(), index)).await?;
        Ok(true)
    }

    /// The caller must have committed a barrier, so that this group's vote is final.
    async fn find_verdict(&self, id: CommitId, ballot: &Ballot) -> Result<Verdict> {
        let node = &self.handle.driver.setup.node;
        let mut tally = Tally::new(ballot.vote.participants.iter().map(|group| ParticipantId(group.0)));
        tally.record(self.participant(), VoteStatus::Prepared(ballot.vote.proposal));
        let inquiry = Inquiry {
            sites: node.sites.upgrade().ok_or_else(term_ended)?,
            home: node.home.clone(),
            term: self.term()?.clone(),
            transaction: self.transaction(id),
        };
        inquiry.decide(tally, INQUIRY_TIMEOUT).await
    }
}
