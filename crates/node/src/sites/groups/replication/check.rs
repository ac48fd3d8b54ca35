//! Compares the members of a replica group, for `VERIFY`, for the scrub, and before a table that already exists on the
//! members is adopted.
//!
//! Invariants:
//! - This module commits nothing. Test: `comparison_of_members_commits_nothing`.
//! - Members are compared at the same log index. Checked in `take_at_one_index`.
//! - None of them is ahead of the log then. Test: `members_are_compared_only_after_an_inherited_commit_is_logged`.

use super::driver::{Driver, DriverState};
use super::member::Member;
use super::member_handle::MemberHandle;
use crate::rows::checked_digest;
use crate::sites::groups::replication::tasks::probe::no_response_error;
use crate::sites::groups::replication::tasks::rebuild::open_snapshot;
use atoll_model::{Error, ErrorKind, Result, invariant};
use atoll_ports::digest::Digest;
use atoll_ports::join::{join_all, try_join_all};
use atoll_ports::site::{Branch, Drift, KeyRange, Replica};
use atoll_ports::verify::Finding;
use atoll_protocol::group::Index;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a member has to catch up or respond while commits continue.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a member has to catch up or respond while commits are paused.
const PAUSED_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Prefix of a `VERIFY` finding's detail when the member could not be read.
const NOT_COMPARED: &str = "not compared";
/// The longer prefix if an outage was the cause. The encoding of a [`Drift`] has no other place for that.
const NOT_COMPARED_IN_OUTAGE: &str = "not compared, because it is unavailable";

/// Returns true if a `VERIFY` finding reports that this member of the group could not be read.
pub(crate) fn is_uncompared(finding: &Finding, member: &str) -> bool {
    let subject = finding.object.as_deref().and_then(|object| object.strip_prefix("member "));
    subject == Some(member) && finding.detail.starts_with(NOT_COMPARED)
}

/// Returns true if a group reports only that one of its members is unavailable.
pub(crate) fn is_member_outage(drift: &Drift) -> bool {
    drift.detail.starts_with(NOT_COMPARED_IN_OUTAGE)
}

/// Describes a member that could not be read. One whose disk is full or failing is out of its group, but has no drift.
fn uncompared_detail(error: &Error) -> String {
    let kind = error.kind();
    // The first write that such a disk rejects has an unknown outcome.
    let is_disk_fault = matches!(kind, ErrorKind::DiskFull | ErrorKind::Io | ErrorKind::StatementCompletionUnknown);
    let is_outage = kind.is_outage() || kind.is_conflict() || is_disk_fault;
    format!("{}: {}", if is_outage { NOT_COMPARED_IN_OUTAGE } else { NOT_COMPARED }, error.message())
}

/// Checks that a table to be adopted exists on all members with the same rows.
pub(crate) async fn check_adoption(driver: &Driver, replica: &Replica) -> Result<()> {
    let members = driver.with_state(|state| {
        driver.setup.ordered_members(state).iter().map(|member_state| member_state.member.clone()).collect::<Vec<_>>()
    });
    let committed = driver.with_state(|state| state.log.committed());
    let digest = async |member: &Arc<Member>| {
        let digest = async {
            // The group may have managed this table until recently, so wait for pending entries.
            wait_for_catch_up(driver, member, committed, CATCH_UP_TIMEOUT).await?;
            let member_replica = member.replica(replica);
            member.check_adopted_table(&member_replica).await?.digest(&member_replica, &KeyRange::ALL).await
        };
        digest.await.map_err(|error| member.annotate_error(&error))
    };
    let digests = try_join_all(members.iter().map(digest)).await?;
    let Some(other) = digests.iter().position(|digest| *digest != digests[0]) else { return Ok(()) };
    let first = &members[0].name;
    let second = &members[other].name;
    Err(Error::new(
        ErrorKind::NotInPrerequisiteState,
        format!(
            "the table to be adopted as \"{}\" has different rows on members \"{second}\" and \"{first}\"",
            replica.table.name
        ),
    )
    .detail(format!(
        "The two tables have {} and {} rows, and different checksums.",
        digests[other].rows, digests[0].rows
    ))
    .hint("Stop all writes to the table, and copy it from one member to the others."))
}

async fn wait_for_catch_up(driver: &Driver, member: &Member, index: Index, limit: Duration) -> Result<()> {
    let timed_out = |_| Err(Error::new(ErrorKind::SiteUnavailable, "the member has not caught up with the log"));
    tokio::select! {
        biased;
        applied = timeout(limit, driver.wait_for_apply(member.id(), index)) => applied.unwrap_or_else(timed_out),
        () = driver.wait_until(|state| has_left(state, member).then_some(())) => {
            Err(Error::new(ErrorKind::SiteUnavailable, "the member has left the group"))
        }
    }
}

fn has_left(state: &DriverState, member: &Member) -> bool {
    state.log.progress(member.id()).is_none()
}

/// Snapshots of all members at the same log index, with the leader first.
pub(crate) struct MemberSnapshots {
    driver: Arc<Driver>,
    snapshots: Vec<MemberSnapshot>,
    /// True if the members have changed, or if one has caught up and then missed the short pause.
    deserves_retry: bool,
}

/// A member and its snapshot, or the error that prevented the snapshot.
type MemberSnapshot = (Arc<Member>, Result<Arc<dyn Branch>>);

/// Pauses the creation of batches until it is dropped.
pub(crate) struct CommitPause<'a>(&'a Driver);

impl<'a> CommitPause<'a> {
    /// Returns the index of the last batch, and the pause.
    pub(crate) fn begin(driver: &'a Driver) -> (Index, Self) {
        driver.update_state(|state| {
            state.pause(driver.setup.options.max_log);
            (state.log.last(), CommitPause(driver))
        })
    }
}

impl Drop for CommitPause<'_> {
    fn drop(&mut self) {
        self.0.update_state(|state| state.pauses -= 1);
    }
}

impl MemberSnapshots {
    /// # Errors
    /// If the group cannot resolve a commit of an earlier leader in time, or this node no longer serves the group.
    pub(crate) async fn take(handle: &MemberHandle) -> Result<MemberSnapshots> {
        let driver = &*handle.driver;
        let recovered = driver.wait_until(|state| (!state.may_former_leader_be_ahead()).then_some(()));
        let in_time = handle.call(async { Ok(timeout(CATCH_UP_TIMEOUT, recovered).await) }).await?;
        in_time.map_err(|_| driver.unavailable("a transaction is in doubt"))?;
        // A pause does not stop the commits of another node that has taken over the group.
        let attempt = || handle.call(async { Ok(Self::take_at_one_index(handle).await) });
        let first = attempt().await?;
        if !first.deserves_retry {
            return Ok(first);
        }
        drop(first);
        attempt().await
    }

    /// Waits for the members to catch up, and then briefly pauses commits to take the snapshots.
    async fn take_at_one_index(handle: &MemberHandle) -> MemberSnapshots {
        let driver = &*handle.driver;
        let members_and_commit_index = |state: &DriverState| {
            (
                driver.setup.ordered_members(state).iter().map(|member_state| member_state.member.clone()).collect(),
                state.log.committed(),
            )
        };
        let (mut members, committed): (Vec<Arc<Member>>, _) = driver.with_state(members_and_commit_index);
        members.sort_by_key(|member| member.id() != handle.member.id());
        let caught_up_result =
            join_all(members.iter().map(|member| wait_for_catch_up(driver, member, committed, CATCH_UP_TIMEOUT))).await;
        let (last, _pause) = CommitPause::begin(driver);
        let take = async |(member, caught_up_result): (&Arc<Member>, &Result<()>)| {
            caught_up_result.clone()?;
            wait_for_catch_up(driver, member, last, PAUSED_CATCH_UP_TIMEOUT).await?;
            timeout(PAUSED_CATCH_UP_TIMEOUT, open_snapshot(member))
                .await
                .unwrap_or_else(|_| Err(no_response_error(PAUSED_CATCH_UP_TIMEOUT)))
        };
        let snapshots = join_all(members.iter().zip(&caught_up_result).map(take)).await;
        invariant!(driver.with_state(|state| state.log.last()) == last, "no batch is logged during a pause");
        let mut outcomes = caught_up_result.iter().zip(&snapshots);
        let has_missed_pause = outcomes.any(|(caught_up, snapshot)| caught_up.is_ok() && snapshot.is_err());
        let mut snapshots: Vec<MemberSnapshot> = members.into_iter().zip(snapshots).collect();
        // A member that has left may have lost its rows before its snapshot.
        driver.with_state(|state| snapshots.retain(|(member, _)| !has_left(state, member)));
        let deserves_retry = has_missed_pause || snapshots.len() < caught_up_result.len();
        MemberSnapshots { driver: handle.driver.clone(), snapshots, deserves_retry }
    }

    /// Returns each member's digest of a replica. Omits members that cannot be read because they have left.
    pub(crate) async fn digests(&self, replica: &Replica) -> Vec<(Arc<Member>, Result<Digest>)> {
        let digest = async |(member, snapshot): &MemberSnapshot| {
            checked_digest(&*snapshot.clone()?, &member.replica(replica)).await
        };
        let digests = join_all(self.snapshots.iter().map(digest)).await;
        let mut readings: Vec<_> = self.snapshots.iter().map(|(member, _)| member.clone()).zip(digests).collect();
        self.driver.with_state(|state| readings.retain(|(member, digest)| digest.is_ok() || !has_left(state, member)));
        readings
    }

    /// Returns a finding for each member whose replica cannot be read or differs from the most common content among the
    /// members.
    pub(crate) async fn differences(&self, replica: &Replica) -> Vec<Drift> {
        let digests = self.digests(replica).await;
        let readable = || digests.iter().filter_map(|(member, digest)| Some((member, *digest.as_ref().ok()?)));
        let count_equal = |digest: Digest| readable().filter(|(_, other)| *other == digest).count();
        let most_common = readable().min_by_key(|(_, digest)| std::cmp::Reverse(count_equal(*digest)));
        let difference = |(member, digest): &(Arc<Member>, Result<Digest>)| {
            let detail = match (digest, most_common) {
                (Err(error), _) => uncompared_detail(error),
                (Ok(actual), Some((other, expected))) if *actual != expected => {
                    format!(
                        "its {} rows differ from the {} rows of member \"{}\"",
                        actual.rows, expected.rows, other.name
                    )
                }
                (Ok(_), _) => return None,
            };
            Some(Drift { object: format!("member {}", member.name), detail, readable: true })
        };
        digests.iter().filter_map(difference).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_with_a_full_or_failing_disk_is_unavailable() {
        for (kind, expected) in [
            (ErrorKind::DiskFull, true),
            (ErrorKind::Io, true),
            (ErrorKind::StatementCompletionUnknown, true),
            (ErrorKind::SerializationFailure, true),
            (ErrorKind::DataCorrupted, false),
        ] {
            let detail = uncompared_detail(&Error::new(kind, "failed"));
            assert_eq!(is_member_outage(&Drift { object: "member m".into(), detail, readable: true }), expected);
        }
    }
}
