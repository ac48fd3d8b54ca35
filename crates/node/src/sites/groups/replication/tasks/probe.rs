//! Detects failed members of a replica group. Each probe is a small durable write, because a member that responds but
//! cannot flush is useless.
//!
//! An embedded member is probed without a write, so that an idle cluster does not write, and a store that commits a
//! large load does not appear to have failed. Each node watches its own disk, and gives up its leaderships if the
//! disk is degraded.
//!
//! Invariant: for [`MAX_UNRESPONSIVE_FACTOR`] failure timeouts, the leader is deposed for not responding only if
//! another member has responded to a later probe. A pause of this process, or of a disk that all members share,
//! therefore does not depose it. Test: `leader_keeps_its_role_while_all_members_hang`.

use crate::cluster::term::NodeRequest;
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::member::Member;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::group::LogCommand;
use atoll_ports::ticks;
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Number of probes per failure timeout of the group.
const PROBES_PER_TIMEOUT: u32 = 4;
/// Added time between probes while the leader is resident. No transaction then waits for a failure to be detected.
const RESIDENT_PROBE_DELAY: Duration = Duration::from_millis(850);
/// Maximum time for which any member may be unresponsive, as a multiple of the group's failure timeout. It is long
/// because an unresponsive follower does not block transactions.
const MAX_UNRESPONSIVE_FACTOR: u32 = 10;
/// Minimum expected write rate of a busy member, in bytes per second.
const MIN_WRITE_RATE: f64 = 5e6;

/// Probes a member until it fails, and returns the error.
pub(crate) async fn run(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut count = 0;
    loop {
        let sent = Instant::now();
        let result = tokio::select! {
            result = probe(&driver, &member, count) => result,
            () = probe_deadline(&driver, &member, sent) => Err(no_response_error(sent.elapsed())),
        };
        count = match result {
            Ok(count) => count,
            Err(error) => return error,
        };
        let has_resident_leader = driver.with_state(DriverState::leader).is_some_and(|id| driver.is_resident(id));
        let delay = if has_resident_leader { RESIDENT_PROBE_DELAY } else { Duration::ZERO };
        driver.update_state(|state| {
            let member_state = state.member_mut(member.id());
            let elapsed = sent.elapsed();
            (member_state.last_probe_sent, member_state.probe_delay) = (Some(sent), delay);
            member_state.latency = Some(member_state.latency.map_or(elapsed, |previous| (previous * 7 + elapsed) / 8));
        });
        let interval = driver.setup.options.failure_timeout / PROBES_PER_TIMEOUT + delay;
        let _ = timeout_at(ticks::end_of_pause(Instant::now(), interval), member.probe_requested.notified()).await;
    }
}

/// Probes a member once, and returns its new probe count.
async fn probe(driver: &Driver, member: &Member, count: i64) -> Result<i64> {
    if let Some(log) = &member.node_log {
        return log.execute(driver.epoch, LogCommand::Probe).await.map(|_| count);
    }
    member.store.probe(driver.epoch, count).await
}

/// Resolves when the probe sent at `sent` has timed out.
async fn probe_deadline(driver: &Driver, member: &Member, sent: Instant) {
    let probe_timeout = driver.setup.options.failure_timeout;
    sleep(probe_timeout / 2).await;
    let (is_busy, ()) = tokio::join!(node_responds(driver, member, probe_timeout / 2), sleep(probe_timeout / 2));
    let has_timed_out = |state: &DriverState| {
        let backlog = Duration::from_secs_f64(state.backlog(&state.members[&member.id()]) as f64 / MIN_WRITE_RATE);
        let others_respond =
            state.members_where(Progress::votes).any(|other| other.last_probe_sent > Some(sent + probe_timeout / 2));
        others_respond && state.leader() == Some(member.id()) && sent.elapsed() >= probe_timeout + backlog
    };
    // Sleep in steps, so that a pause of this process counts as only one step.
    for _ in 0..MAX_UNRESPONSIVE_FACTOR * 20 {
        if !is_busy && driver.with_state(has_timed_out) {
            return;
        }
        sleep(probe_timeout / 20).await;
    }
    let backlog = driver.with_state(|state| state.backlog(&state.members[&member.id()]));
    sleep(Duration::from_secs_f64(backlog as f64 / MIN_WRITE_RATE)).await;
}

/// Returns true if a leader is on another node that responds within `limit`. A probe waits behind that node's
/// statements, and this request does not.
async fn node_responds(driver: &Driver, member: &Member, limit: Duration) -> bool {
    let node = driver.latest_setup().catalog.sites().get(&member.id()).and_then(|site| site.node());
    let is_leader = driver.with_state(DriverState::leader) == Some(member.id());
    let Some((term, node)) = driver.setup.node.term.as_ref().zip(node).filter(|_| is_leader) else { return false };
    term.call_with_timeout::<()>(node, &NodeRequest::Ping, limit).await.is_ok()
}

/// Returns the error for a member that did not respond.
pub(crate) fn no_response_error(waited: Duration) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("no response within {} ms", waited.as_millis()))
}
