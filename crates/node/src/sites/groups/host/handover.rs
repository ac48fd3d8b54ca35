//! Planned changes of a group's leader or host, as the group's driver carries them out.
//!
//! Invariant: once [`Handover::release`] has succeeded, this node serves no read of the group and has no write of its
//! roster in progress. Test: `leadership_follows_the_first_member_without_failing_transactions`.

use super::supervised::SupervisedGroup;
use super::{drain, roster_store};
use crate::sites::groups::replication::driver::{DriverState, MemberState};
use atoll_model::{SiteId, probes};
use atoll_ports::task::delay_point;
use atoll_protocol::group::Progress;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between checks for whether older transactions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that an optional release waits for the watermarks to be stored.
const OPTIONAL_WATERMARK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a release waits for the last commit outcomes to be logged.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(200);

/// The reason why a handover did not take place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Postponed {
    /// The successor or the home site did not respond in time. No transaction was delayed.
    Unprepared,
    /// The open transactions did not finish in time, and new ones were delayed meanwhile.
    Busy,
}

/// What happens to a handover if open transactions do not finish in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// The handover is abandoned after this time.
    Optional(Duration),
    /// The transactions fail.
    Forced,
}

/// The state of a serving group, as far as it determines where the group can move.
#[derive(Clone, Debug)]
pub(crate) struct Leadership {
    pub(crate) leader: SiteId,
    /// The members of the definition, in their order.
    pub(crate) members: Vec<SiteId>,
    /// Those of `members` that could lead now, each with the time for which it has followed the log. The time is
    /// zero while a member applies the entries of earlier leaders, so that the leadership does not return to it yet.
    pub(crate) candidates: Vec<(SiteId, Duration)>,
    /// True if enough members respond for another driver to open the group.
    pub(crate) can_reopen: bool,
    /// True while a member is rebuilt, which another driver would have to repeat.
    pub(crate) is_rebuilding: bool,
}

/// Hands over the leadership or the hosting of a group.
#[derive(Clone, Copy)]
pub(crate) struct Handover<'a>(pub(crate) &'a SupervisedGroup);

impl<'a> Handover<'a> {
    /// Returns the group's state, or `None` if it has no leader or no quorum.
    pub(crate) fn leadership(self) -> Option<Leadership> {
        let handle = drain::serving_member(self.0)?;
        let setup = self.0.current_setup()?;
        let is_healthy = |member: &&MemberState| member.is_healthy(setup.options.failure_timeout);
        handle.driver.with_state(|state: &DriverState| {
            let voters: Vec<&MemberState> = state.members_where(Progress::votes).filter(is_healthy).collect();
            let candidate = |id: &SiteId| {
                let voter = voters.iter().find(|voter| voter.member.id() == *id && state.lag(voter) == 0)?;
                let uptime = voter.up_since?.elapsed();
                Some((*id, if state.has_applied_barrier(voter) { uptime } else { Duration::ZERO }))
            };
            let config = state.log.config();
            let sealable = voters.iter().filter(|voter| config.members.contains(&voter.member.id())).count();
            let mut rebuilding = state.members_where(|p| p.is_rebuilding() || (p.follows() && !p.votes()));
            let leadership = Leadership {
                leader: handle.member.id(),
                members: setup.members.clone(),
                candidates: setup.members.iter().filter_map(candidate).collect(),
                can_reopen: sealable >= config.seal_quorum(),
                is_rebuilding: rebuilding.next().is_some(),
            };
            state.log.has_quorum().then_some(leadership)
        })
    }

    /// Returns true if no branch is open.
    pub(crate) fn is_idle(self) -> bool {
        drain::serving_member(self.0).is_none_or(|handle| handle.open_branch_count() == 0)
    }

    /// Waits, without delaying any transaction, until the branches that are open now have ended. Returns false if that
    /// takes longer than `limit`.
    pub(crate) async fn wait_for_open_branches(self, limit: Duration) -> bool {
        let Some(handle) = drain::serving_member(self.0) else { return true };
        let newest = handle.open_branch_numbers().into_iter().max();
        let ended = async {
            while handle.open_branch_numbers().into_iter().any(|number| Some(number) <= newest) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(limit, ended).await.is_ok()
    }

    /// Deposes the leader in favor of `member`, under the same driver. Returns false if the handover was abandoned.
    pub(crate) async fn transfer(self, member: SiteId, urgency: Urgency) -> bool {
        *self.0.requested_leader.lock() = Some(member);
        let Some(previous) = drain::serving_member(self.0) else { return true };
        let gate = self.drain(urgency).await;
        if gate.is_none() && urgency != Urgency::Forced {
            probes::rare("groups: a change of the leader was abandoned");
            *self.0.requested_leader.lock() = None;
            return false;
        }
        delay_point("groups: before a drained leader is deposed").await;
        previous.ended.cancel();
        true
    }

    /// Like a forced [`Handover::transfer`], but open transactions have only `limit` to finish. It writes nothing to
    /// the disk of this node or of the leader.
    pub(crate) async fn depose(self, successor: SiteId, limit: Duration) {
        let Some(previous) = drain::serving_member(self.0) else { return };
        *self.0.requested_leader.lock() = Some(successor);
        let _gate = drain::attempt(self.0, limit).await;
        previous.ended.cancel();
    }

    /// Stops the group on this node for good.
    pub(crate) async fn release(self, urgency: Urgency) -> Result<(), Postponed> {
        // Do this before the drain, so that no transaction waits for it. If the home site is slow, the next assignment
        // would be slow too.
        let is_optional = urgency != Urgency::Forced;
        let limit = if is_optional { OPTIONAL_WATERMARK_TIMEOUT } else { roster_store::FINAL_WATERMARK_TIMEOUT };
        if !roster_store::persist_final_watermarks(self.0, limit).await && is_optional {
            return Err(Postponed::Unprepared);
        }
        let gate = self.drain(urgency).await;
        if gate.is_none() && is_optional {
            probes::rare("hosts: a busy group was not released");
            return Err(Postponed::Busy);
        }
        if let Some(handle) = drain::serving_member(self.0) {
            // Otherwise the next leader has to ask the other groups for these outcomes.
            let _ = timeout(OUTCOME_TIMEOUT, handle.flush_outcomes()).await;
        }
        delay_point("hosts: before a drained group stops").await;
        self.0.stopped.cancel();
        drop(gate);
        drop(self.0.roster_lock.lock().await);
        Ok(())
    }

    async fn drain(self, urgency: Urgency) -> Option<drain::ClosedGate<'a>> {
        match urgency {
            Urgency::Optional(limit) => drain::attempt(self.0, limit).await,
            Urgency::Forced => drain::force(self.0).await,
        }
    }
}
