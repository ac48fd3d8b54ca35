//! Slows the attempts of an address that has repeatedly failed to log in as a role.
//!
//! Such attempts take turns. An attempt waits before its credentials are judged, so neither parallel connections nor
//! hanging up early yield faster guesses.
//!
//! Invariants:
//! - A pair of address and role that has not failed never waits. A client thus cannot slow a role at another address.
//! - Memory is bounded, and trying many names does not erase the failures of an address.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The failures after which attempts take turns.
const FREE_FAILURES: u32 = 5;
/// The time between two turns starts here, and doubles with each failure.
const FIRST_INTERVAL: Duration = Duration::from_millis(125);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// No attempt waits longer, so a client gets in although another one at its address keeps failing.
const MAX_WAIT: Duration = Duration::from_secs(8);
/// Further attempts are refused. This limits the rate of guesses, and the connections that they occupy.
const MAX_WAITING: usize = 32;
/// The time without a failure after which the earlier ones are forgotten.
const MEMORY: Duration = Duration::from_secs(600);
const MAX_ADDRESSES: usize = 4096;
const MAX_ROLES_PER_ADDRESS: usize = 32;

/// An address and a role.
#[derive(Clone, Copy)]
pub(super) struct Key {
    network: IpAddr,
    role: u64,
}

/// The recent failures of one key.
struct Record {
    role: u64,
    failures: u32,
    failed_at: Instant,
    next_turn: Instant,
    /// Each [`Turn`] holds a clone.
    queue: Arc<()>,
}

/// An attempt's place in a queue, which it keeps until it has been judged.
#[derive(Default)]
pub(super) struct Turn {
    pub(super) wait: Duration,
    _place: Option<Arc<()>>,
}

impl Record {
    fn interval(&self) -> Duration {
        let doublings = self.failures.checked_sub(FREE_FAILURES);
        doublings.map_or(Duration::ZERO, |count| MAX_INTERVAL.min(FIRST_INTERVAL * (1_u32 << count.min(8))))
    }

    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.failed_at) < MEMORY
    }
}

/// The recent failures at this node.
#[derive(Default)]
pub(super) struct Throttle {
    hasher: RandomState,
    records: Mutex<HashMap<IpAddr, Vec<Record>>>,
}

impl Throttle {
    pub(super) fn key(&self, address: IpAddr, role: &str) -> Key {
        let network = match address.to_canonical() {
            // One host commonly has a whole /64.
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
            address => address,
        };
        // A directory ignores case and surrounding spaces.
        Key { network, role: self.hasher.hash_one(role.trim().to_lowercase()) }
    }

    /// Reserves the next turn. Returns `None` if too many attempts are waiting.
    pub(super) fn take_turn(&self, key: Key, now: Instant) -> Option<Turn> {
        let mut records = self.records.lock();
        let record = records.get_mut(&key.network).and_then(|all| all.iter_mut().find(|own| own.role == key.role));
        let Some(record) = record.filter(|record| record.failures >= FREE_FAILURES && record.is_recent(now)) else {
            return Some(Turn::default());
        };
        if Arc::strong_count(&record.queue) > MAX_WAITING {
            return None;
        }
        let wait = record.next_turn.saturating_duration_since(now).min(MAX_WAIT);
        record.next_turn = now + wait + record.interval();
        Some(Turn { wait, _place: Some(record.queue.clone()) })
    }

    pub(super) fn record_success(&self, key: Key) {
        if let Some(records) = self.records.lock().get_mut(&key.network) {
            records.retain(|record| record.role != key.role);
        }
    }

    pub(super) fn record_failure(&self, key: Key, now: Instant) {
        let mut all = self.records.lock();
        if all.len() >= MAX_ADDRESSES && !all.contains_key(&key.network) {
            forget_older_half(&mut all);
        }
        let records = all.entry(key.network).or_default();
        records.retain(|record| record.is_recent(now));
        let position = records.iter().position(|record| record.role == key.role).unwrap_or_else(|| {
            if records.len() < MAX_ROLES_PER_ADDRESS {
                records.push(Record {
                    role: key.role,
                    failures: 0,
                    failed_at: now,
                    next_turn: now,
                    queue: Arc::default(),
                });
                return records.len() - 1;
            }
            // The role inherits the failures of the record that it replaces, which may have been its own.
            (0..records.len()).min_by_key(|index| records[*index].failures).unwrap_or_default()
        });
        let record = &mut records[position];
        record.role = key.role;
        record.failures = record.failures.saturating_add(1);
        record.failed_at = now;
        record.next_turn = record.next_turn.max(now + record.interval());
    }
}

fn forget_older_half(all: &mut HashMap<IpAddr, Vec<Record>>) {
    let latest = |records: &[Record]| records.iter().map(|record| record.failed_at).max();
    let mut addresses: Vec<_> = all.iter().map(|(address, records)| (latest(records), *address)).collect();
    addresses.sort_unstable();
    for (_, address) in &addresses[..addresses.len() / 2] {
        all.remove(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn key(throttle: &Throttle, address: u32, role: &str) -> Key {
        throttle.key(Ipv4Addr::from_bits(address).into(), role)
    }

    fn wait(throttle: &Throttle, key: Key, now: Instant) -> Option<Duration> {
        throttle.take_turn(key, now).map(|turn| turn.wait)
    }

    #[test]
    fn only_the_failing_pair_takes_turns() {
        let throttle = Throttle::default();
        let now = Instant::now();
        let ann = key(&throttle, 1, "ann");
        for _ in 0..FREE_FAILURES {
            assert_eq!(wait(&throttle, ann, now), Some(Duration::ZERO));
            throttle.record_failure(ann, now);
        }
        assert_eq!(wait(&throttle, ann, now), Some(FIRST_INTERVAL));
        assert_eq!(wait(&throttle, key(&throttle, 1, "ANN "), now), Some(FIRST_INTERVAL * 2));
        let waiting: Vec<Turn> = (0..100).map_while(|_| throttle.take_turn(ann, now)).collect();
        assert_eq!(waiting.len(), MAX_WAITING);
        drop(waiting);
        assert_eq!((0..100).filter_map(|_| wait(&throttle, ann, now)).max(), Some(MAX_WAIT));
        assert_eq!(wait(&throttle, key(&throttle, 2, "ann"), now), Some(Duration::ZERO));
        assert_eq!(wait(&throttle, key(&throttle, 1, "bob"), now), Some(Duration::ZERO));
        throttle.record_success(ann);
        assert_eq!(wait(&throttle, ann, now), Some(Duration::ZERO));
    }

    #[test]
    fn many_names_and_addresses_use_bounded_memory() {
        let throttle = Throttle::default();
        let now = Instant::now();
        let ann = key(&throttle, 0, "ann");
        for round in 0..1000 {
            throttle.record_failure(key(&throttle, 0, &round.to_string()), now);
        }
        throttle.record_failure(ann, now);
        assert_eq!(wait(&throttle, ann, now), Some(MAX_INTERVAL));
        assert_eq!(wait(&throttle, key(&throttle, 0, "bob"), now), Some(Duration::ZERO));
        assert_eq!(throttle.records.lock()[&ann.network].len(), MAX_ROLES_PER_ADDRESS);
        for address in 1..10_000 {
            throttle.record_failure(key(&throttle, address, "ann"), now);
        }
        assert!(throttle.records.lock().len() <= MAX_ADDRESSES);
    }
}
