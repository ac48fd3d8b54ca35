//! The policy for splits by size: a state machine without I/O that chooses the next fragment to split.
//!
//! A split that succeeds replaces its fragment, so a fragment that is measured again after an attempt was not split.
//!
//! Invariants:
//!
//! - A site is the source of at most one such split at a time.
//! - The pause after an attempt doubles each time, so a fragment that cannot be split delays no other for long.

use atoll_model::{FragmentId, SiteId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Bounds on the pause between the end of an attempt and the next one on the same fragment.
const MIN_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(3600);

/// What a fragment is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// Its split could begin now.
    Ready,
    /// Another change of its table, or a site that is down, prevents a split.
    Blocked,
    /// It is being split by size.
    Splitting,
}

/// A fragment that exceeds the threshold.
#[derive(Clone, Debug)]
pub(super) struct LargeFragment {
    pub(super) id: FragmentId,
    pub(super) bytes: u64,
    pub(super) sites: Vec<SiteId>,
    pub(super) readiness: Readiness,
}

/// The conditions for another attempt on a fragment.
#[derive(Default)]
struct Retry {
    pause: Duration,
    /// The last time at which the previous attempt was seen running.
    since: Duration,
    min_bytes: u64,
}

/// The earlier attempts on the fragments that are still large. Times are relative to an arbitrary origin.
#[derive(Default)]
pub(super) struct GrowthPolicy {
    retries: BTreeMap<FragmentId, Retry>,
}

impl GrowthPolicy {
    /// Returns the largest of all large fragments whose split may begin, unless `max_running` splits are in progress.
    pub(super) fn choose<'a>(
        &mut self,
        now: Duration,
        fragments: &'a [LargeFragment],
        max_running: usize,
    ) -> Option<&'a LargeFragment> {
        self.retries.retain(|id, _| fragments.iter().any(|fragment| fragment.id == *id));
        let running: Vec<_> = fragments.iter().filter(|fragment| fragment.readiness == Readiness::Splitting).collect();
        for fragment in &running {
            self.retries.entry(fragment.id).or_default().since = now;
        }
        if running.len() >= max_running {
            return None;
        }
        let busy_sites: BTreeSet<SiteId> = running.iter().flat_map(|fragment| &fragment.sites).copied().collect();
        let may_begin = |fragment: &LargeFragment| {
            let is_due = |retry: &Retry| now >= retry.since + retry.pause && fragment.bytes >= retry.min_bytes;
            fragment.readiness == Readiness::Ready
                && !fragment.sites.iter().any(|site| busy_sites.contains(site))
                && self.retries.get(&fragment.id).is_none_or(is_due)
        };
        fragments.iter().filter(|fragment| may_begin(fragment)).max_by_key(|fragment| fragment.bytes)
    }

    /// Records that the split of a fragment has begun, or has failed to.
    pub(super) fn record_attempt(&mut self, now: Duration, fragment: FragmentId) {
        let retry = self.retries.entry(fragment).or_default();
        retry.pause = (retry.pause * 2).clamp(MIN_PAUSE, MAX_PAUSE);
        retry.since = now;
    }

    /// Records that a split would not divide a fragment's rows. Finding that out takes a scan, which is repeated only
    /// after the fragment has grown by half.
    pub(super) fn record_indivisible(&mut self, fragment: &LargeFragment) {
        self.retries.entry(fragment.id).or_default().min_bytes = fragment.bytes.saturating_add(fragment.bytes / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::Readiness::{Blocked, Ready, Splitting};
    use super::*;

    fn large(id: u32, bytes: u64, site: u32, readiness: Readiness) -> LargeFragment {
        LargeFragment { id: FragmentId(id), bytes, sites: vec![SiteId(site)], readiness }
    }

    fn choose(policy: &mut GrowthPolicy, second: u64, fragments: &[LargeFragment]) -> Option<u32> {
        policy.choose(Duration::from_secs(second), fragments, 2).map(|fragment| fragment.id.0)
    }

    #[test]
    fn largest_fragment_of_an_idle_site_goes_first() {
        let policy = &mut GrowthPolicy::default();
        let mut fragments = vec![large(1, 50, 1, Ready), large(2, 70, 2, Ready), large(3, 90, 3, Blocked)];
        assert_eq!(choose(policy, 0, &fragments), Some(2));
        fragments.push(large(4, 60, 2, Splitting));
        assert_eq!(choose(policy, 0, &fragments), Some(1));
        fragments.push(large(5, 60, 4, Splitting));
        assert_eq!(choose(policy, 0, &fragments), None);
    }

    #[test]
    fn pause_doubles_and_starts_at_the_end_of_an_attempt() {
        let policy = &mut GrowthPolicy::default();
        let ready = [large(1, 50, 1, Ready)];
        policy.record_attempt(Duration::ZERO, FragmentId(1));
        assert_eq!([9, 10].map(|second| choose(policy, second, &ready)), [None, Some(1)]);
        policy.record_attempt(Duration::from_secs(10), FragmentId(1));
        assert_eq!(choose(policy, 500, &[large(1, 50, 1, Splitting)]), None);
        assert_eq!([519, 520].map(|second| choose(policy, second, &ready)), [None, Some(1)]);
        assert_eq!(choose(policy, 521, &[]), None);
        assert!(policy.retries.is_empty());
    }

    #[test]
    fn indivisible_fragment_waits_until_it_has_grown() {
        let policy = &mut GrowthPolicy::default();
        policy.record_indivisible(&large(1, 100, 1, Ready));
        assert_eq!([149, 150].map(|bytes| choose(policy, 9000, &[large(1, bytes, 1, Ready)])), [None, Some(1)]);
    }
}
