//! The replication task for one member of a replica group. It performs the requests of the log protocol on the member,
//! and runs the member's background tasks while the member follows the log. The task is part of the group's *driver*,
//! which orders the log.
//!
//! Invariants:
//!
//! - At most one request is in flight on a member. Checked in `follow`.
//! - After any failure the member is first *sealed* again, which makes it promise to reject older epochs. Sealing waits
//!   for requests that may still be in flight. Checked in `run`.
//! - A leader that stops following the log is deposed. Test: `member_changes_on_postgresql`.

use super::{apply, probe, rebuild, seal};
use crate::sites::groups::log::log_store::AppliedPosition;
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::log_reader::read_batches;
use crate::sites::groups::replication::member::{Member, REQUEST_TIMEOUT, RETRY_BACKOFF};
use crate::sites::groups::replication::row_limit;
use atoll_model::{Error, ErrorKind, Result, SiteId, costly_invariant, invariant, probes};
use atoll_ports::task::{TaskError, TaskSet, delay_point};
use atoll_ports::ticks;
use atoll_protocol::group::{Index, MemberResponse, MemberRole, Progress, Request};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Interval between deletions of trimmed batches.
const GC_INTERVAL: Duration = Duration::from_secs(1);
/// The growth of a node log from which it is trimmed although the group is in use. A trim occupies all members for a
/// round trip, during which commits wait.
const MIN_TRIM_BATCHES: Index = 1024;
const MIN_TRIM_BYTES: u64 = 16 << 20;
/// Interval at which a member without data is sealed again while the group cannot start, in case its disk has been
/// restored.
const RESEAL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that the intact members have to open the group, before a damaged one is sealed.
const DAMAGED_SEAL_DELAY: Duration = Duration::from_secs(3);
/// A busy group collects batches for a follower that its quorum does not need, for up to this many intervals. A commit
/// waits for at most two of them if another member stalls meanwhile.
const SPARE_FOLLOWER_INTERVALS: u32 = 5;
const SPARE_FOLLOWER_INTERVAL: Duration = Duration::from_millis(10);
/// Number of open branches from which a group counts as busy.
const BUSY_BRANCHES: usize = 3;

/// Runs until the member is removed from the group.
pub(crate) async fn run(driver: Arc<Driver>, id: SiteId) {
    if driver.setup.is_damaged(id) {
        // The member may be alone with batches that it cannot read. The driver could not continue such a log.
        let _ = timeout(DAMAGED_SEAL_DELAY, driver.wait_until(|state| state.log.adopted_from())).await;
    }
    let mut failures = 0;
    loop {
        let member = driver.with_state(|state| state.members[&id].member.clone());
        let started_at = Instant::now();
        let mut background = TaskSet::default();
        let result = follow(&driver, &member, &mut background).await;
        let has_followed = driver.with_state(|state| state.members[&id].up_since.is_some());
        driver.update_state(|state| stop_following(state, id, result.as_ref().err()));
        background.shutdown().await;
        let Err(error) = result else { return };
        let next = driver.with_state(|state| state.log.next_request(id));
        invariant!(matches!(next, None | Some(Request::Seal)), "failed member {id} is sealed before {next:?}");
        failures = if started_at.elapsed() > REQUEST_TIMEOUT { 1 } else { failures + 1 };
        if error.kind() == ErrorKind::QueryCanceled
            && driver.with_state(|state| state.members[&id].is_rebuild_cancelled)
        {
            rebuild::wait_until_resumed(&driver, id).await;
        }
        sleep(RETRY_BACKOFF.after(failures)).await;
        // Reconnect. Idle connections may be dead, and their cached state is invalid if the server has lost its data.
        if (has_followed || error.kind() != ErrorKind::SiteUnavailable)
            && let Ok(reopened) = driver.open_member(id)
        {
            driver.update_state(|state| state.member_mut(id).member = reopened);
        }
    }
}

/// Performs requests until one fails or the member has left the group.
async fn follow(driver: &Arc<Driver>, member: &Arc<Member>, background: &mut TaskSet<Error>) -> Result<()> {
    let id = member.id();
    loop {
        let next = unless_member_fails(background, next_request(driver, id)).await;
        let Some(request) = next.inspect_err(|error| report_failure(driver, member, &Request::Seal, error))? else {
            return Ok(());
        };
        if matches!(request, Request::Rebuild(_)) {
            driver.update_state(|state| stop_following(state, id, None));
            background.shutdown().await;
        }
        let mut applied = None;
        let response = unless_member_fails(background, perform(driver, member, &request, &mut applied)).await;
        let response = response.inspect_err(|error| report_failure(driver, member, &request, error))?;
        let is_spare = is_spare_follower(driver, id, &request, &response);
        let starts_following = matches!(request, Request::Align { .. });
        driver.update_state(|state| {
            if let (Request::Append { first, .. }, Some(progress)) = (&request, state.log.progress(id))
                && progress.follows()
            {
                invariant!(progress.matched + 1 == *first, "member {id} has one request in flight: {progress:?}");
            }
            state.log.handle_response(id, &request, response);
            if let Some(position) = applied {
                state.member_mut(id).advance(position);
            }
            if starts_following {
                let member_state = state.member_mut(id);
                if member_state.problem.take().is_some() {
                    probes::rare("groups: a failed member follows the log again");
                    tracing::info!(group = driver.name(), member = member.name, "a member is following the log again");
                }
                member_state.damage = None;
                member_state.is_unreadable = false;
                member_state.is_blank = false;
                (member_state.session, member_state.up_since) = (driver.stopped.child_token(), Some(Instant::now()));
            }
        });
        if starts_following {
            background.spawn(probe::run(driver.clone(), member.clone()));
            background.spawn(apply::run(driver.clone(), member.clone()));
            background.spawn(row_limit::watch(driver.clone(), member.clone()));
            background.spawn(collect_garbage(driver.clone(), member.clone()));
        }
        if is_spare {
            collect_batches(driver, member).await;
        }
    }
}

/// Delays the next append of a spare follower while the other members commit promptly and no caller needs its rows.
async fn collect_batches(driver: &Driver, member: &Member) {
    for _ in 0..SPARE_FOLLOWER_INTERVALS {
        let last = driver.with_state(|state| state.log.last());
        let is_requested = timeout(SPARE_FOLLOWER_INTERVAL, member.append_requested.notified()).await.is_ok();
        if is_requested || driver.with_state(|state| state.log.committed() < last) {
            return;
        }
    }
}

/// Returns true if a busy group has committed an append before this follower's response, and the follower keeps up.
fn is_spare_follower(driver: &Driver, id: SiteId, request: &Request, response: &MemberResponse) -> bool {
    let Request::Append { last, .. } = *request else { return false };
    let is_late = |state: &DriverState| {
        state.log.committed() >= last
            && state.leader() != Some(id)
            && state.log.progress(id).is_some_and(Progress::votes)
    };
    driver.is_on_nodes
        && *response == MemberResponse::Appended(last)
        && driver.with_state(is_late)
        && driver.setup.leader.open_branch_count() >= BUSY_BRANCHES
}

/// Runs `work`, unless a background task first reports that the member has failed.
async fn unless_member_fails<T>(background: &mut TaskSet<Error>, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        result = work => result,
        Some(failure) = background.join_next() => Err(failure.unwrap_or_else(TaskError::into_error)),
    }
}

/// Waits for the member's next request. Returns `None` if it has left the group.
async fn next_request(driver: &Driver, id: SiteId) -> Result<Option<Request>> {
    if driver.with_state(|state| state.log.adopted_from().is_none() && state.lacks_data(id))
        && timeout(RESEAL_INTERVAL, driver.wait_until(|state| state.log.adopted_from())).await.is_err()
    {
        return Ok(Some(Request::Seal));
    }
    loop {
        let pending_request = |state: &DriverState| match state.log.next_request(id) {
            Some(request) => Some(Some(Some(request))),
            None if state.log.progress(id).is_none() => Some(Some(None)),
            None => state.is_batch_due(id).then_some(None),
        };
        if let Some(request) = driver.wait_until(pending_request).await {
            return Ok(request);
        }
        let create_batch = |state: &mut DriverState| {
            if state.is_batch_due(id) { state.create_batches(driver.setup.options.max_log) } else { Ok(()) }
        };
        driver.update_state(create_batch).inspect_err(|_| driver.stopped.cancel())?;
    }
}

/// Performs a request. Sets `applied` if an append reports the position of the member.
async fn perform(
    driver: &Driver,
    member: &Member,
    request: &Request,
    applied: &mut Option<AppliedPosition>,
) -> Result<MemberResponse> {
    let store = member.log();
    let epoch = driver.epoch;
    let operation = async {
        match request {
            Request::Seal => {
                member.site.check_member().await?;
                if !driver.uses_node_log && !store.exists().await? {
                    store.create(epoch, MemberRole::Blank).await?;
                }
                return seal::seal(driver, member).await.map(MemberResponse::Sealed);
            }
            Request::Append { first, last } => {
                let batches = read_batches(driver, *first, *last).await?;
                costly_invariant!(
                    batches.iter().zip(*first..).all(|(batch, index)| batch.index == index && index <= *last),
                    "an append has consecutive batches from {first} to at most {last}"
                );
                delay_point("groups: before an append").await;
                let limit = driver.with_state(DriverState::apply_limit);
                *applied = store.append(epoch, &batches, limit).await?;
                delay_point("groups: after an append").await;
                return Ok(MemberResponse::Appended(first + batches.len() as Index - 1));
            }
            Request::Align { keep, history } => {
                seal::check_overwrite(driver, member, history).await?;
                delay_point("groups: before a log is aligned").await;
                let AppliedPosition { index, checkpoint } = store.align(epoch, *keep, history.clone()).await?;
                // Record the position before the member can be nominated. A crash may have lowered it.
                driver.update_state(|state| {
                    let member_state = state.member_mut(member.id());
                    (member_state.applied, member_state.checkpoint) = (index, checkpoint);
                    if driver.uses_node_log {
                        state.log.record_checkpoint(member.id(), checkpoint);
                    }
                });
            }
            Request::Trim(through) => store.trim(epoch, *through).await?,
            Request::Admit => {
                delay_point("groups: before a member is admitted").await;
                store.set_role(epoch, MemberRole::Voter).await?;
            }
            Request::Rebuild(history) => {
                seal::check_overwrite(driver, member, history).await?;
                Box::pin(rebuild::run(driver, member, history)).await?;
            }
        }
        Ok(MemberResponse::Done)
    };
    let limit = if matches!(request, Request::Rebuild(_)) { Duration::MAX } else { REQUEST_TIMEOUT };
    timeout(limit, operation).await.unwrap_or_else(|_| Err(probe::no_response_error(limit)))
}

/// Reports a failed request to the state machine.
fn report_failure(driver: &Driver, member: &Member, request: &Request, error: &Error) {
    let response =
        if error.kind() == ErrorKind::CoordinatorChanged { MemberResponse::Fenced } else { MemberResponse::Failed };
    let is_new_error = driver.update_state(|state| {
        if response == MemberResponse::Fenced {
            state.fenced_by = Some(member.name.clone());
        }
        state.log.handle_response(member.id(), request, response);
        state.members[&member.id()].problem.as_ref().is_none_or(|previous| previous.kind() != error.kind())
    });
    if !is_new_error || driver.stopped.is_cancelled() {
        return;
    }
    // The connection to a node reports its failure, unless the node has left cleanly.
    if driver.is_on_nodes && error.kind() == ErrorKind::SiteUnavailable {
        tracing::info!(group = driver.name(), member = member.name, %error, "a member is unavailable");
    } else {
        tracing::warn!(group = driver.name(), member = member.name, %error, "could not replicate the log to a member");
    }
}

/// Records that a member has stopped following the log.
fn stop_following(state: &mut DriverState, id: SiteId, cause: Option<&Error>) {
    if let Some(leader_state) = state.leader_state.as_ref().filter(|leader_state| leader_state.member == id) {
        leader_state.ended.cancel();
    }
    let member_state = state.member_mut(id);
    member_state.session.cancel();
    member_state.crashes += u32::from(member_state.up_since.take().is_some() && cause.is_some());
    member_state.last_probe_sent = None;
    match cause {
        Some(error) => member_state.problem = Some(error.clone()),
        None => member_state.applied = 0,
    }
}

/// Lets the protocol trim the batches that a member has applied. The member keeps them until its rows are durable.
fn report_checkpoint(driver: &Driver, id: SiteId) {
    let unreported = |state: &DriverState| {
        let checkpoint = state.members[&id].checkpoint;
        let progress = state.log.progress(id)?;
        (progress.follows() && checkpoint > progress.checkpoint).then_some(checkpoint)
    };
    if let Some(checkpoint) = driver.with_state(unreported) {
        driver.update_state(|state| state.log.record_checkpoint(id, checkpoint));
    }
}

/// The end of the log, and the bytes that this driver has written up to there.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct LogEnd {
    index: Index,
    bytes: u64,
}

impl LogEnd {
    fn of(state: &DriverState) -> LogEnd {
        LogEnd { index: state.log.last(), bytes: state.written_bytes }
    }

    fn is_far_beyond(self, earlier: LogEnd, max_log: u64) -> bool {
        let min_batches = probes::threshold("groups: batches before a busy log is trimmed", 1, MIN_TRIM_BATCHES);
        self.index >= earlier.index + min_batches || self.bytes >= earlier.bytes + MIN_TRIM_BYTES.min(max_log / 16)
    }
}

/// Deletes trimmed batches in the background, so that appends do not wait for it. Never returns.
async fn collect_garbage(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut collected = 0;
    let mut previous_end = LogEnd::default();
    let mut end_at_report = LogEnd::default();
    loop {
        ticks::pause(probes::threshold("groups: interval between trims", GC_INTERVAL / 4, GC_INTERVAL)).await;
        if driver.with_state(DriverState::has_obsolete_parts) {
            // This fails only if the driver has stopped.
            let _ = driver.barrier().await;
        }
        if driver.uses_node_log {
            let end = driver.with_state(LogEnd::of);
            if end == previous_end || end.is_far_beyond(end_at_report, driver.setup.options.max_log) {
                report_checkpoint(&driver, member.id());
                end_at_report = end;
            }
            previous_end = end;
            continue;
        }
        let trimmed = driver.with_state(|state| state.log.progress(member.id()).map_or(0, |progress| progress.trimmed));
        while collected < trimmed {
            match member.store.collect_garbage(collected).await {
                Ok(through) => collected = through,
                Err(error) => {
                    tracing::debug!(group = driver.name(), member = member.name, %error, "could not delete trimmed log batches");
                    break;
                }
            }
        }
    }
}
