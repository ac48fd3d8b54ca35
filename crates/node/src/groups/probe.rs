//! Finds out that a member is lost, by a small durable write: one that answers and cannot flush is of no use.
//!
//! Invariant: the leader is given up for its silence only if another member has answered a later probe. So nobody is blamed for a pause of this process, or
//! of a disk that all share.

use super::driver::{Driver, State};
use super::member::Member;
use atoll_model::{Error, ErrorKind};
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Probes within the group's patience.
const PROBES: u32 = 4;
/// How many times that patience any member may be silent. A follower holds nobody up.
const LONGEST: u32 = 10;
/// Bytes that a busy member is expected to write in a second, at least.
const RATE: f64 = 5e6;

/// Probes a member until it is lost. The answer says how.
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

/// Resolves when a probe is waited for no longer.
async fn given_up(driver: &Driver, member: &Member, sent: Instant) {
    let patience = driver.setup.options.patience;
    sleep(patience).await;
    let is_given_up = |state: &State| {
        let busy = Duration::from_secs_f64(state.backlog(&state.members[&member.id()]) as f64 / RATE);
        let others_answer = state.those(Progress::votes).any(|other| other.heard > Some(sent + patience / 2));
        others_answer && state.leader() == Some(member.id()) && sent.elapsed() >= patience + busy
    };
    // Counted in steps, so that a pause of this process counts as one.
    for _ in 0..LONGEST * 20 {
        if driver.look(is_given_up) {
            return;
        }
        sleep(patience / 20).await;
    }
    let busy = driver.look(|state| state.backlog(&state.members[&member.id()]));
    sleep(Duration::from_secs_f64(busy as f64 / RATE)).await;
}

/// A member has not answered.
pub(super) fn silent(waited: Duration) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("no answer in {} ms", waited.as_millis()))
}
