//! Detects failed members with a small durable write, because a member that responds but cannot flush is useless.
//!
//! Invariant: the leader is deposed for not responding only if another member has responded to a later probe. A pause
//! of this process, or of a disk that all members share, therefore does not depose it.

use super::driver::{Driver, State};
use super::member::Member;
use atoll_model::{Error, ErrorKind};
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Number of probes per group timeout.
const PROBES: u32 = 4;
/// Time for which any member may be unresponsive, as a multiple of the group timeout. It is long because a follower
/// blocks nothing.
const LONGEST: u32 = 10;
/// Minimum expected write rate of a busy member, in bytes per second.
const RATE: f64 = 5e6;

/// Probes a member until it fails, and returns the error.
pub(super) async fn run(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    let mut count = 0;
    loop {
        let sent = Instant::now();
        let answered = tokio::select! {
            answered = member.store.probe(driver.epoch, count) => answered,
            () = given_up(&driver, &member, sent) => Err(silent(sent.elapsed())),
        };
        count = match answered {
            Ok(count) => count,
            Err(error) => return error,
        };
        driver.change(|state| {
            let (known, took) = (state.known(member.id()), sent.elapsed());
            known.heard = Some(sent);
            known.latency = Some(known.latency.map_or(took, |before| (before * 7 + took) / 8));
        });
        let _ = timeout(driver.setup.options.patience / PROBES, member.suspected.notified()).await;
    }
}

/// Resolves when the probe sent at `sent` has timed out.
async fn given_up(driver: &Driver, member: &Member, sent: Instant) {
    let patience = driver.setup.options.patience;
    sleep(patience).await;
    let is_given_up = |state: &State| {
        let busy = Duration::from_secs_f64(state.backlog(&state.members[&member.id()]) as f64 / RATE);
        let others_answer = state.those(Progress::votes).any(|other| other.heard > Some(sent + patience / 2));
        others_answer && state.leader() == Some(member.id()) && sent.elapsed() >= patience + busy
    };
    // Sleep in steps, so that a pause of this process counts as only one step.
    for _ in 0..LONGEST * 20 {
        if driver.look(is_given_up) {
            return;
        }
        sleep(patience / 20).await;
    }
    let busy = driver.look(|state| state.backlog(&state.members[&member.id()]));
    sleep(Duration::from_secs_f64(busy as f64 / RATE)).await;
}

/// Returns the error for a member that did not respond.
pub(super) fn silent(waited: Duration) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("no response within {} ms", waited.as_millis()))
}
