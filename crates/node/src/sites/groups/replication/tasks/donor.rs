//! Chooses the *donor*, the member from which another one is rebuilt, and paces the reads from it.

use crate::sites::groups::replication::driver::{Driver, DriverState, MemberState};
use crate::sites::groups::replication::member::Member;
use atoll_model::{ErrorKind, Result, probes};
use atoll_ports::scheduler;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Returns the best donor and its session, or `None` if the caller must wait for one.
///
/// # Errors
/// If no candidate can be read. Waiting for that to change would keep the log from being trimmed.
pub(super) fn choose_donor(state: &DriverState) -> Option<Result<(Arc<Member>, CancellationToken)>> {
    let candidates = state.members_where(|progress| progress.votes() && !progress.diverged);
    // Prefer a follower if one is about as current as the leader.
    let rank = |candidate: &&MemberState| {
        let is_follower = state.leader() != Some(candidate.member.id());
        (!candidate.is_unreadable, candidate.damage.is_none(), Reverse(state.lag(candidate)), is_follower)
    };
    let best = candidates.filter(|candidate| candidate.problem.is_none()).max_by_key(rank)?;
    Some(match best.damage.as_ref().filter(|_| best.is_unreadable) {
        Some(damage) => Err(best.member.annotate_error(damage).context("no member can be copied")),
        None => Ok((best.member.clone(), best.session.clone())),
    })
}

/// Returns the result of a read from a donor. Damage counts against the donor, and not against the new member.
pub(super) fn check_donor<T>(driver: &Driver, donor: &Member, read: Result<T>) -> Result<T> {
    read.inspect_err(|error| {
        if matches!(error.kind(), ErrorKind::StoreDamaged | ErrorKind::DataCorrupted) {
            driver.record_damage(donor, error);
            driver.update_state(|state| state.member_mut(donor.id()).is_unreadable = true);
        }
    })
}

/// Pauses after a step that has copied `bytes`. The rate is not limited while commits wait for the rebuild, or once the
/// log exceeds `max_log`. No member trims its log during a rebuild, so a slow one could fill all their disks.
pub(super) async fn pause_after(driver: &Driver, worked: Duration, bytes: usize) {
    scheduler::pace(worked).await;
    if driver.with_state(DriverState::exceeds_max_log) {
        probes::rare("groups: a long log lifts the rate limit of a rebuild");
    } else if driver.with_state(|state| state.log.has_quorum()) {
        driver.setup.node.copy_limiter.pause_after(bytes).await;
    }
}
