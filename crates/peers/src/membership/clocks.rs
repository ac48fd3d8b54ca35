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
use atoll_model::{NodeId, Result, clock};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Offset in milliseconds above which a clock counts as wrong. It exceeds any plausible round-trip error.
const SKEW_WARNING_MILLIS: i64 = 5000;

/// Offset in milliseconds below which a wrong clock counts as correct again.
const SKEW_RECOVERED_MILLIS: i64 = 2000;

/// The distance from the median, in microseconds, within which this node's clock is taken as the cluster's time.
const TRUSTED_SKEW_MICROS: u64 = 1_000_000;

/// How long a peer's time counts toward the median.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(60);

const HINT: &str =
    "Set the clock and synchronize it with NTP (chrony or systemd-timesyncd). Until then, now() is wrong on this node.";

/// Monitors the offsets between the peers' clocks and this node's.
#[derive(Debug)]
pub(super) struct ClockMonitor {
    /// How long the clock must be wrong before a warning is logged. It is long enough for all peers to have responded.
    warning_delay: Duration,
    offsets: Mutex<ClockOffsets>,
}

#[derive(Debug, Default)]
struct ClockOffsets {
    /// The last measured offset of each peer in milliseconds, positive if the peer is ahead.
    offset_by_peer: BTreeMap<NodeId, i64>,
    /// The last time of each peer in milliseconds, and when it was received.
    samples: BTreeMap<NodeId, (i64, Instant)>,
    /// The time since which this node's clock has been wrong.
    skewed_since: Option<Instant>,
    /// True if the warning has been logged.
    has_warned: bool,
}

/// Encodes this node's current time for a peer.
///
/// # Errors
/// Fails only if encoding fails, which cannot happen in practice.
pub(super) fn encode_current_time() -> Result<Bytes> {
    wire::encode(&now())
}

/// Returns the Unix time in milliseconds.
fn now() -> i64 {
    clock::now() / 1000
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl ClockMonitor {
    /// Creates a monitor for a cluster with the given heartbeat interval.
    pub(super) fn new(heartbeat: Duration) -> ClockMonitor {
        // Allow one heartbeat round, plus time for the responses.
        ClockMonitor { warning_delay: heartbeat * 3 / 2, offsets: Mutex::default() }
    }

    /// See [`Members::cluster_time`](super::Members::cluster_time).
    pub(super) fn cluster_time(&self) -> u64 {
        self.offsets.lock().cluster_time(clock::now().cast_unsigned(), Instant::now())
    }

    /// Records the time in a peer's response. The last argument is the round-trip time of the request.
    pub(super) fn record_response(&self, node: NodeId, response: &[u8], round_trip: Duration) {
        let Ok(remote_time) = wire::decode::<i64>(response) else { return };
        let one_way_delay = i64::try_from(round_trip.as_millis() / 2).unwrap_or(i64::MAX);
        let mut offsets = self.offsets.lock();
        offsets.offset_by_peer.insert(node, remote_time.saturating_add(one_way_delay).saturating_sub(now()));
        offsets.samples.insert(node, (remote_time.saturating_add(one_way_delay), Instant::now()));
        let peer_offset = offsets.median_offset();
        match offsets.check_transition(Instant::now(), self.warning_delay) {
            Some(true) => {
                let off = Duration::from_secs(peer_offset.unsigned_abs() / 1000);
                let direction = if peer_offset < 0 { "ahead of" } else { "behind" };
                tracing::warn!(hint = HINT, "this node's clock is {off:?} {direction} those of the other nodes");
            }
            Some(false) => tracing::info!("this node's clock is in sync again"),
            None => {}
        }
    }
}

impl ClockOffsets {
    /// Returns `own_time`, or the median of all clocks if that is far from it. The peers' times advance with the
    /// monotonic clock, so a jump of this node's clock is outvoted at once.
    fn cluster_time(&self, own_time: u64, now: Instant) -> u64 {
        let advance = |(millis, received_at): &(i64, Instant)| {
            let age = Some(now - *received_at).filter(|age| *age <= MAX_SAMPLE_AGE)?;
            u64::try_from(*millis).ok()?.checked_mul(1000)?.checked_add(micros(age))
        };
        let mut times: Vec<u64> = self.samples.values().filter_map(advance).chain([own_time]).collect();
        times.sort_unstable();
        // Of two middle values, the lower does less harm, because timestamps never go back.
        let median = times[(times.len() - 1) / 2];
        if median.abs_diff(own_time) <= TRUSTED_SKEW_MICROS { own_time } else { median }
    }

    /// Returns the median offset of the peers. Of two middle values, it uses the one closer to zero.
    fn median_offset(&self) -> i64 {
        let mut ahead: Vec<i64> = self.offset_by_peer.values().copied().collect();
        ahead.sort_unstable();
        let middle = [ahead.len().saturating_sub(1) / 2, ahead.len() / 2];
        middle.iter().filter_map(|index| ahead.get(*index).copied()).min_by_key(|ahead| ahead.abs()).unwrap_or(0)
    }

    /// Returns `Some(true)` when the clock has been wrong for `min_duration`, `Some(false)` when it is correct again,
    /// and `None` if nothing changed.
    fn check_transition(&mut self, now: Instant, min_duration: Duration) -> Option<bool> {
        let is_skewed =
            self.median_offset().abs() > if self.has_warned { SKEW_RECOVERED_MILLIS } else { SKEW_WARNING_MILLIS };
        let since = if is_skewed { *self.skewed_since.get_or_insert(now) } else { now };
        if !is_skewed {
            self.skewed_since = None;
        }
        let should_warn = is_skewed && (self.has_warned || now - since >= min_duration);
        (std::mem::replace(&mut self.has_warned, should_warn) != should_warn).then_some(should_warn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn clock_offsets(ahead: &[i64]) -> ClockOffsets {
        ClockOffsets {
            offset_by_peer: (1..).map(NodeId).zip(ahead.iter().copied()).collect(),
            ..ClockOffsets::default()
        }
    }

    #[test]
    fn offset_is_the_median_of_the_peers() {
        for (peer_offset, expected) in [
            (&[][..], 0),
            // With two nodes, it is impossible to tell which clock is right.
            (&[HOUR], HOUR),
            (&[10, HOUR], 10),
            (&[-HOUR, -HOUR - 3], -HOUR),
            (&[HOUR, -HOUR, -7], -7),
            (&[-HOUR, 0, -HOUR, -HOUR], -HOUR),
        ] {
            assert_eq!(clock_offsets(peer_offset).median_offset(), expected, "{peer_offset:?}");
        }
    }

    #[test]
    fn cluster_time_ignores_one_wrong_clock() {
        let start = Instant::now();
        let time = |own_millis: u64, peers: &[i64]| {
            let samples = (1..).map(NodeId).zip(peers.iter().map(|millis| (*millis, start))).collect();
            let offsets = ClockOffsets { samples, ..ClockOffsets::default() };
            offsets.cluster_time(own_millis * 1000, start + Duration::from_secs(2)) / 1000
        };
        assert_eq!(time(52_007, &[]), 52_007);
        assert_eq!(time(52_007, &[50_000, HOUR]), 52_007);
        assert_eq!(time(900_000, &[50_000, 50_001]), 52_001);
        assert_eq!(time(900_000, &[50_000]), 52_000);
        assert_eq!(time(7, &[50_000, 50_001]), 52_000);
    }

    #[test]
    fn warns_once_about_wrong_clock_and_reports_recovery() {
        const WARNING_DELAY: Duration = Duration::from_secs(7);
        let mut offsets = clock_offsets(&[HOUR]);
        let start = Instant::now();
        let mut observe = |ahead: i64, after: Duration| {
            offsets.offset_by_peer.insert(NodeId(1), ahead);
            offsets.check_transition(start + after, WARNING_DELAY)
        };
        let cases = [
            // So far, only the first peer to respond has been measured.
            (HOUR, Duration::ZERO, None),
            (0, WARNING_DELAY / 2, None),
            (HOUR, WARNING_DELAY, None),
            (HOUR, WARNING_DELAY * 2, Some(true)),
            (SKEW_RECOVERED_MILLIS + 1, WARNING_DELAY * 3, None),
            (0, WARNING_DELAY * 3, Some(false)),
            (SKEW_RECOVERED_MILLIS + 1, WARNING_DELAY * 9, None),
        ];
        for (ahead, after, expected) in cases {
            assert_eq!(observe(ahead, after), expected, "{ahead} ms after {after:?}");
        }
    }

    #[test]
    fn ignores_responses_without_a_time() -> Result<()> {
        let clocks = ClockMonitor::new(Duration::ZERO);
        clocks.record_response(NodeId(1), &[], Duration::ZERO);
        assert!(clocks.offsets.lock().offset_by_peer.is_empty());
        clocks.record_response(NodeId(1), &encode_current_time()?, Duration::ZERO);
        assert!(clocks.offsets.lock().median_offset().abs() < SKEW_WARNING_MILLIS);
        Ok(())
    }
}
