//! The leader's side of [`atoll_protocol::parallel`]: votes, and the responses to inquiries.
//!
//! Invariant: the leader reports the state of a commit only after a barrier that follows the end of its vote.
//! Test: `lost_commit_responses_are_resolved`.

use super::leader::Leader;
use super::record::Record;
use crate::audit;
use crate::cluster::term::Term;
use crate::sites::groups::log::clock::{Awaited, Scope};
use crate::sites::groups::log::entry::parallel_commit;
use crate::sites::groups::replication::driver::DriverState;
use crate::sites::groups::replication::member_handle::BranchGuard;
use atoll_model::{CommitId, CommitOutcome, CommitTime, Error, ErrorKind, ParticipantId, Result, SiteId, VoteStatus};
use atoll_ports::group::{ResolveRequest, ResolveResponse, Vote, VoteRequest};
use atoll_ports::site::{BranchOptions, PreparedName};
use atoll_ports::task::{delay_point, run_to_completion};
use atoll_protocol::group::{Index, Progress};
use atoll_protocol::{Gid, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a request to close a timestamp waits for the commits in progress.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps a vote in progress until it is dropped.
struct Voting(Arc<Leader>, CommitId);

impl Drop for Voting {
    fn drop(&mut self) {
        self.0.gate.lock().leave(self.1);
    }
}

/// Returns a vote that takes no part in a parallel commit, before its proposal is known.
pub(crate) fn sole_vote(floor: CommitTime) -> Vote {
    Vote { floor, proposal: floor, participants: vec![], finished_through: 0 }
}

impl Leader {
    pub(crate) fn term(&self) -> Result<&Arc<Term>> {
        let term = self.handle.driver.setup.node.term.as_ref();
        term.ok_or_else(|| Error::unsupported("the replica groups of a standalone server have no commit timestamps"))
    }

    /// Returns true if the group's commits have timestamps.
    pub(crate) fn uses_timestamps(&self) -> bool {
        self.handle.driver.is_on_nodes
    }

    /// Returns a new value of the timestamp service.
    pub(crate) async fn now(&self) -> Result<CommitTime> {
        let driver = &self.handle.driver;
        let mut request = Box::pin(self.term()?.now());
        driver.stalls.watch(driver.name(), request.as_mut(), || "it has not received a timestamp".to_owned()).await
    }

    /// Returns the floor of a vote, given that of its coordinator. A two-phase commit needs none.
    pub(crate) async fn floor(&self, requested: CommitTime, is_prepare: bool) -> Result<CommitTime> {
        if requested == CommitTime::default() {
            return if is_prepare { Ok(requested) } else { self.now().await };
        }
        // An early floor can be older than this leadership.
        let first = self.first_timestamp.get_or_try_init(|| self.now()).await?;
        Ok(requested.max(*first))
    }

    pub(crate) fn participant(&self) -> ParticipantId {
        ParticipantId(self.handle.member.group().0)
    }

    pub(crate) fn transaction(&self, id: CommitId) -> TransactionId {
        TransactionId::of(self.handle.driver.setup.node.cluster, id)
    }

    /// Returns the name of this group's branch of a parallel commit.
    pub(crate) fn branch_name(&self, id: CommitId) -> Result<PreparedName> {
        PreparedName::new(self.transaction(id).branch(self.participant(), Gid::PARALLEL).to_string())
    }

    /// Returns the vote of a prepare that is unresolved in the log.
    pub(crate) fn logged_vote(state: &DriverState, name: &PreparedName) -> Option<Vote> {
        Some(state.in_doubt.get(name)?.1.ballot.as_ref()?.vote.clone())
    }

    /// See [`Voting::vote`](atoll_ports::site::Voting::vote).
    pub(crate) async fn vote(
        self: Arc<Self>,
        request: VoteRequest,
        branch: BranchGuard,
        mut record: Record,
        options: BranchOptions,
    ) -> Result<CommitTime> {
        let VoteRequest { id, floor, peers, is_parallel, finished_through, allowance } = request;
        record.set_allowance(allowance);
        if !self.gate.lock().enter(id) {
            return Err(Error::new(ErrorKind::SerializationFailure, "commit was rejected because it arrived too late"));
        }
        let voting = Voting(self.clone(), id);
        let leader = self.clone();
        self.handle.driver.with_outcomes(|log| log.kept.release(CommitId { sequence: finished_through, ..id }));
        let logging = run_to_completion(async move {
            let _voting = voting;
            if is_parallel {
                let participants =
                    peers.iter().map(|peer| SiteId(peer.0)).chain([leader.handle.member.group()]).collect();
                let name = leader.branch_name(id)?;
                let vote = Vote { participants, finished_through, ..sole_vote(floor) };
                let proposal = leader.prepare(name, branch, record, options, Some(vote)).await?;
                return Ok(proposal.unwrap_or(floor));
            }
            delay_point("groups: before a sole vote is staged").await;
            let mut staged = leader.stage(branch, record, options, None, Some(sole_vote(floor))).await?;
            delay_point("groups: before a sole vote is logged").await;
            let at = staged.proposal().unwrap_or(floor);
            let was_overtaken = audit::lock().is_some_and(|audit| audit.is_overtaken(leader.transaction(id)));
            staged.commit(&leader, None, Some(at), Some(CommitOutcome { id, at, peers, is_parallel })).await?;
            audit::report(|audit| audit.record_sole_commit(leader.transaction(id), was_overtaken));
            Ok::<_, Error>(at)
        });
        let result = self.handle.unless_stalled(true, logging).await;
        result.unwrap_or_else(|| Err(self.handle.driver.unknown_outcome("too few members responded")))
    }

    /// See [`ReplicaGroup::resolve`](atoll_ports::site::ReplicaGroup::resolve).
    pub(crate) async fn resolve(self: Arc<Self>, request: ResolveRequest) -> Result<ResolveResponse> {
        Ok(match request {
            ResolveRequest::Inquire(id) => ResolveResponse::Status(self.report(id).await?),
            ResolveRequest::Recover(id) => ResolveResponse::Status(self.recover(id).await?),
            ResolveRequest::Outcomes => ResolveResponse::Outcomes(self.unsettled_outcomes().await?),
            ResolveRequest::Close(at) => ResolveResponse::Closed(self.close(at, None).await?),
            ResolveRequest::CloseFor(at, member) => ResolveResponse::Closed(self.close(at, Some(member)).await?),
            ResolveRequest::Origins => ResolveResponse::Origins(self.handle.call(async { Ok(self.origins()) }).await?),
        })
    }

    /// Rejects a late vote, and returns the state of a commit.
    pub(crate) async fn report(&self, id: CommitId) -> Result<VoteStatus> {
        let name = self.branch_name(id)?;
        let has_ended = self.gate.lock().close(id);
        if !has_ended {
            return self.handle.admit().await.map(|()| VoteStatus::Pending);
        }
        self.handle.barrier().await?;
        Ok(self.handle.driver.with_state(|state| match state.outcomes.kept.get(id) {
            Some(at) => VoteStatus::Committed(at),
            None => Leader::logged_vote(state, &name)
                .map_or(VoteStatus::Aborted, |vote| VoteStatus::Prepared(vote.proposal)),
        }))
    }

    async fn unsettled_outcomes(&self) -> Result<Vec<CommitOutcome>> {
        self.handle.barrier().await?;
        self.handle.driver.with_state(|state| {
            if state.in_doubt.keys().any(|name| parallel_commit(name).is_some()) {
                return Err(self.handle.driver.unavailable("it has transactions in doubt"));
            }
            Ok(state.outcomes.kept.unsettled().cloned().collect())
        })
    }

    /// Closes a timestamp for the reads of one member, or of all.
    async fn close(&self, at: CommitTime, reader: Option<SiteId>) -> Result<Index> {
        let driver = &self.handle.driver;
        // Only the driver knows whether the member's log is a part of its own.
        let votes = |id: SiteId| driver.with_state(|state| state.log.progress(id).is_some_and(Progress::votes));
        if !reader.is_none_or(votes) {
            return Err(driver.unavailable("the member does not follow its log"));
        }
        let waited = timeout(CLOSE_TIMEOUT, self.clock.wait(Awaited::Through(at), Scope::Group)).await;
        waited.map_err(|_| driver.unavailable("it has transactions in doubt"))?;
        self.handle.flush_outcomes().await?;
        driver.setup.confirm_lease().await?;
        self.handle.check(Ok(driver.with_state(|state| {
            let committed = state.log.committed();
            let readers = state.members.values().filter(|own| reader.is_none_or(|id| id == own.member.id()));
            let lagging = readers.filter(|member_state| member_state.applied < committed);
            lagging.for_each(|member_state| member_state.member.request_apply());
            committed
        })))
    }
}
