//! Invariants of a replica group that are checked after every step and at the end of a run.
//!
//! Invariant: the [`Oracle`] derives logs from the members and from proposals, never from a driver's history.

use super::member::{Member, SentRequest};
use super::{GroupSimulation, InjectedBug, SITES, site};
use atoll_protocol::group::{Epoch, Index, MemberResponse, MemberRole, Progress, QuorumConfig, Request};
use std::collections::BTreeMap;

/// The global record of what happened, which no simulated component can see.
#[derive(Default)]
pub(crate) struct Oracle {
    /// For each driver that adopted a log, that log and the length that the driver reported as committed.
    logs: BTreeMap<Epoch, (Vec<Epoch>, usize)>,
    pub(crate) committed: Vec<Epoch>,
    /// For each member, the latest epoch that it has promised in response to a `Seal` request since it last lost its
    /// data.
    pub(crate) promises: [Epoch; SITES],
}

pub(crate) fn ensure(holds: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message()) }
}

impl Oracle {
    pub(crate) fn record_adoption(&mut self, epoch: Epoch, log: Vec<Epoch>) -> Result<(), String> {
        for (earlier, (other, committed)) in self.logs.range(..epoch) {
            ensure(log.starts_with(&other[..*committed]), || lost_batch_message(*earlier, epoch))?;
        }
        self.logs.insert(epoch, (log, 0));
        Ok(())
    }

    pub(crate) fn record_proposal(&mut self, epoch: Epoch, index: Index) -> Result<(), String> {
        let (log, _) = self.logs.get_mut(&epoch).ok_or("a batch was proposed before a log was adopted")?;
        log.push(epoch);
        ensure(log.len() as Index == index, || format!("driver {epoch} proposes {index} as batch {}", log.len()))
    }

    pub(crate) fn record_commit(&mut self, epoch: Epoch, through: Index) -> Result<(), String> {
        let through = through as usize;
        let Some((_, committed)) = self.logs.get_mut(&epoch).filter(|(_, previous)| *previous < through) else {
            return Ok(());
        };
        *committed = through;
        let batches = self.logs[&epoch].0.get(..through).ok_or("more batches are committed than were proposed")?;
        for (later, (other, _)) in self.logs.range(epoch + 1..) {
            ensure(other.starts_with(batches), || lost_batch_message(epoch, *later))?;
        }
        ensure(batches.iter().zip(&self.committed).all(|(a, b)| a == b), || "a committed batch has changed".into())?;
        self.committed.extend(batches.iter().skip(self.committed.len()));
        Ok(())
    }

    pub(crate) fn check(&self, id: usize, member: &Member) -> Result<(), String> {
        let Member { log, history, trimmed, checkpoint, .. } = member;
        let applied = log
            .get(..*checkpoint as usize)
            .ok_or_else(|| format!("member {id} dropped batches that it has applied"))?;
        ensure(self.committed.starts_with(applied), || format!("member {id} applied uncommitted batches"))?;
        ensure(trimmed <= checkpoint, || format!("member {id} trimmed batches that it has not applied"))?;
        let Some(epoch) = log.last() else { return Ok(()) };
        let matches = self.logs.get(epoch).is_some_and(|(other, _)| other.starts_with(log));
        ensure(matches, || format!("logs do not match: member {id} has {log:?}"))?;
        // A learner's history may start after its donor's checkpoint.
        let matches_history =
            history.epoch_of(member.last()).map_or(member.role != MemberRole::Voter, |recorded| recorded == *epoch);
        ensure(matches_history, || format!("logs do not match their history: member {id} has {log:?} and {history:?}"))
    }
}

fn lost_batch_message(committer: Epoch, adopter: Epoch) -> String {
    format!(
        "a committed batch is lost: driver {adopter} adopted a log that lacks a batch committed by driver {committer}"
    )
}

impl GroupSimulation {
    pub(super) fn execute_request(&mut self, member: usize, sent: &SentRequest) -> Result<MemberResponse, String> {
        let response = self.members[member].execute(sent, self.faults.bug);
        let may_have_lost_promise = self.members[member].is_unsure && sent.epoch < self.epoch;
        let promise = &mut self.oracle.promises[member];
        match response {
            MemberResponse::Sealed(_) if may_have_lost_promise => {
                *promise = sent.epoch.max(*promise);
                // The driver finds that a later one has started.
                let is_used = self.faults.bug == InjectedBug::LostPromiseIgnored;
                return Ok(if is_used { response } else { MemberResponse::Failed });
            }
            MemberResponse::Sealed(_) => *promise = sent.epoch.max(*promise),
            MemberResponse::Failed | MemberResponse::Fenced => return Ok(response),
            MemberResponse::Appended(_) | MemberResponse::Done => {}
        }
        ensure(*promise == sent.epoch, || format!("member {member} breaks its promise of {promise}: {sent:?}"))?;
        self.oracle.check(member, &self.members[member])?;
        Ok(response)
    }

    /// Returns true if the member is a voter that is sure, and no rebuild of it is pending.
    pub(super) fn is_stable_voter(&self, member: usize) -> bool {
        self.stays_voter(member) && !self.members[member].is_unsure
    }

    /// Returns true if the member is a voter or unsure, and no rebuild of it is pending.
    pub(super) fn stays_voter(&self, member: usize) -> bool {
        let other = &self.members[member];
        let mut unfenced = self.runtimes.iter().filter(|runtime| runtime.driver.epoch() >= other.promised);
        other.role == MemberRole::Voter
            && !other.delayed.iter().any(|sent| matches!(sent.request, Request::Rebuild(_)))
            && !unfenced.any(|runtime| runtime.progress_matches(member, Progress::is_rebuilding))
    }

    /// Returns true if the members that satisfy `predicate` form a seal quorum, which a new driver needs to start.
    pub(super) fn can_seal(config: &QuorumConfig, predicate: impl Fn(usize) -> bool) -> bool {
        config.members.iter().filter(|member| predicate(member.0 as usize)).count() >= config.seal_quorum()
    }

    /// Checks that another driver could still start after a driver decided to rebuild a voter. The check is waived if
    /// the driver had no alternative or had outdated information.
    pub(super) fn check_voter_rebuild(&mut self, driver_index: usize, has_outdated_role: bool) -> Result<(), String> {
        self.counts.voters_rebuilt += 1;
        let runtime = &self.runtimes[driver_index];
        let can_seal = GroupSimulation::can_seal(&self.stored_config, |member| self.is_stable_voter(member));
        let is_outdated =
            |member| runtime.progress_matches(member, |p| p.role == MemberRole::Voter) && !self.is_stable_voter(member);
        let is_waived = has_outdated_role
            || !runtime.driver.has_quorum()
            || runtime.driver.epoch() < self.epoch
            || (0..SITES).any(is_outdated);
        ensure(is_waived || can_seal, || "a voter that the next driver needs is being rebuilt".into())
    }

    /// Returns a description of why the group has not converged yet, or `None` if it has.
    pub(super) fn convergence_failure(&self, committed_before: usize) -> Option<String> {
        let driver = &self.runtimes.last()?.driver;
        let committed = &self.oracle.committed;
        if committed.len() <= committed_before || driver.committed() < driver.last() {
            return Some("the group does not commit".into());
        }
        if self.stored_config != self.target_config || *driver.config() != self.target_config {
            return Some("the configuration change did not complete".into());
        }
        (0..SITES).filter(|id| self.stored_config.members.contains(&site(*id))).find_map(|id| {
            let member = &self.members[id];
            if member.role != MemberRole::Voter || member.is_unsure || member.diverged || member.log != *committed {
                return Some(format!("member {id} is not a healthy voter with the complete log"));
            }
            (member.trimmed < member.last()).then(|| format!("member {id} does not trim"))
        })
    }
}
