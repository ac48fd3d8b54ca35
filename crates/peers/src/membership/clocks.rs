//! Detects that this node's wall clock is wrong. The response to each membership message contains the peer's time,
//! which is corrected by half the round trip (Cristian, *Probabilistic clock synchronization*, Distributed Computing 3,
//! 1989).
//!
//! No guarantee of the cluster depends on wall clocks. However, a node with a wrong clock returns wrong values for
//! `now()` and may reject valid certificates.
//!
//! Invariant: a node compares its clock with the median of its peers, so a single wrong peer does not trigger a
//! warning.

use crate::wire;
use atoll_model::{NodeId, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// Offset in milliseconds above which a clock counts as wrong. It exceeds any plausible round-trip error.
const OFF: i64 = 5000;

/// Offset in milliseconds below which a wrong clock counts as correct again.
const RIGHT: i64 = 2000;

const HINT: &str =
    "Set the clock and synchronize it with NTP (chrony or systemd-timesyncd). Until then, now() is wrong on this node.";

/// Monitors the offsets between the peers' clocks and this node's.
#[derive(Debug)]
pub(super) struct Clocks {
    /// The time for which the clock must be wrong before a warning, long enough for all peers to have responded.
    all: Duration,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The last measured offset of each peer in milliseconds, positive if the peer is ahead.
    ahead: BTreeMap<NodeId, i64>,
    /// The time since which this node's clock has been wrong.
    off: Option<Instant>,
    /// True if the warning has been logged.
    is_told: bool,
}

/// Encodes this node's current time for a peer.
///
/// # Errors
/// Fails only if encoding fails, which cannot happen in practice.
pub(super) fn answer() -> Result<Bytes> {
    wire::encode(&now())
}

/// Returns the Unix time in milliseconds.
fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

impl Clocks {
    /// Creates a monitor for a cluster with the given heartbeat interval.
    pub(super) fn new(heartbeat: Duration) -> Clocks {
        // Allow one heartbeat round, plus time for the responses.
        Clocks { all: heartbeat * 3 / 2, seen: Mutex::default() }
    }

    /// Records the time in a peer's response, which arrived `after` the request was sent.
    pub(super) fn heard(&self, node: NodeId, answer: &[u8], after: Duration) {
        // Older versions do not send their time.
        let Ok(there) = wire::decode::<i64>(answer) else { return };
        let aged = i64::try_from(after.as_millis() / 2).unwrap_or(i64::MAX);
        let mut seen = self.seen.lock();
        seen.ahead.insert(node, there.saturating_add(aged).saturating_sub(now()));
        let others = seen.others();
        match seen.judge(Instant::now(), self.all) {
            Some(true) => {
                let off = Duration::from_secs(others.unsigned_abs() / 1000);
                let side = if others < 0 { "ahead of" } else { "behind" };
                tracing::warn!(hint = HINT, "this node's clock is {off:?} {side} those of the other nodes");
            }
            Some(false) => tracing::info!("this node's clock is in sync again"),
            None => {}
        }
    }
}

impl Seen {
    /// Returns the median offset of the peers. Of two middle values, it uses the one closer to zero.
    fn others(&self) -> i64 {
        let mut ahead: Vec<i64> = self.ahead.values().copied().collect();
        ahead.sort_unstable();
        let middle = [ahead.len().saturating_sub(1) / 2, ahead.len() / 2];
        middle.iter().filter_map(|at| ahead.get(*at).copied()).min_by_key(|ahead| ahead.abs()).unwrap_or(0)
    }

    /// Returns `Some(true)` when the clock has been wrong for `min_duration`, `Some(false)` when it is correct again,
    /// and `None` if nothing changed.
    fn judge(&mut self, now: Instant, long: Duration) -> Option<bool> {
        let is_off = self.others().abs() > if self.is_told { RIGHT } else { OFF };
        let since = if is_off { *self.off.get_or_insert(now) } else { now };
        if !is_off {
            self.off = None;
        }
        let tells = is_off && (self.is_told || now - since >= long);
        (std::mem::replace(&mut self.is_told, tells) != tells).then_some(tells)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn seen(ahead: &[i64]) -> Seen {
        Seen { ahead: (1..).map(NodeId).zip(ahead.iter().copied()).collect(), ..Seen::default() }
    }

    #[test]
    fn a_node_is_compared_with_most_of_the_others() {
        for (others, expected) in [
            (&[][..], 0),
            // With two nodes, it is impossible to tell which clock is right.
            (&[HOUR], HOUR),
            (&[10, HOUR], 10),
            (&[-HOUR, -HOUR - 3], -HOUR),
            (&[HOUR, -HOUR, -7], -7),
            (&[-HOUR, 0, -HOUR, -HOUR], -HOUR),
        ] {
            assert_eq!(seen(others).others(), expected, "{others:?}");
        }
    }

    #[test]
    fn a_clock_that_is_off_is_told_once_and_forgiven() {
        const ALL: Duration = Duration::from_secs(7);
        let (mut seen, began) = (seen(&[HOUR]), Instant::now());
        let mut judge = |ahead: i64, after: Duration| {
            seen.ahead.insert(NodeId(1), ahead);
            seen.judge(began + after, ALL)
        };
        let told = [
            // So far, only the first peer to respond has been measured.
            (HOUR, Duration::ZERO, None),
            (0, ALL / 2, None),
            (HOUR, ALL, None),
            (HOUR, ALL * 2, Some(true)),
            (RIGHT + 1, ALL * 3, None),
            (0, ALL * 3, Some(false)),
            (RIGHT + 1, ALL * 9, None),
        ];
        for (ahead, after, expected) in told {
            assert_eq!(judge(ahead, after), expected, "{ahead} ms after {after:?}");
        }
    }

    #[test]
    fn nodes_of_earlier_versions_say_nothing() -> Result<()> {
        let clocks = Clocks::new(Duration::ZERO);
        clocks.heard(NodeId(1), &[], Duration::ZERO);
        assert!(clocks.seen.lock().ahead.is_empty());
        clocks.heard(NodeId(1), &answer()?, Duration::ZERO);
        assert!(clocks.seen.lock().others().abs() < OFF);
        Ok(())
    }
}
