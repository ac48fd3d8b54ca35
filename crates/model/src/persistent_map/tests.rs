//! Compares the map with a `BTreeMap`, and lets other tests count their work on maps.

use super::{PersistentMap, Revision};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

thread_local! {
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

pub(super) fn count_visits(count: usize) {
    VISITS.set(VISITS.get() + count);
}

/// Returns the number of entries that this thread has iterated over, and of nodes that it has compared, since the
/// previous call.
pub(crate) fn take_visits() -> usize {
    VISITS.take()
}

/// Returns a repeatable source of numbers below a limit.
pub(crate) fn random(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut draws = 0u64;
    move |limit| {
        draws += 1;
        BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, draws)) % limit
    }
}

impl Revision for u64 {}

#[test]
fn agrees_with_a_btree_map_in_every_version() {
    for (seed, keys) in [(0, 20), (1, 100), (2, 3000)] {
        let mut below = random(seed);
        let mut versions = vec![(PersistentMap::<u64, u64>::new(), BTreeMap::<u64, u64>::new())];
        for round in 0..150 {
            let (mut map, mut model) = versions[round].clone();
            let start = below(keys);
            let removes = below(3) == 0;
            for offset in 0..below(keys / 4) {
                if removes {
                    assert_eq!(map.remove(&(start + offset)), model.remove(&(start + offset)));
                } else {
                    let key = (start + below(keys / 4)) % keys;
                    let value = below(3);
                    assert_eq!(map.insert(key, value), model.insert(key, value));
                }
            }
            if round == 50 {
                map.values_mut().chain(model.values_mut()).for_each(|value| *value += 1);
            } else if round == 100 {
                map.retain(|_, _| false);
                model.clear();
            }
            assert!(map.len() == model.len() && map.iter().eq(model.iter()), "seed {seed}, round {round}");
            let (base, base_model) = &versions[round.saturating_sub(below(4) as usize)];
            let all: BTreeSet<&u64> = base_model.keys().chain(model.keys()).collect();
            let expected = all.into_iter().map(|key| (key, base_model.get(key), model.get(key)));
            let expected: Vec<_> = expected.filter(|(_, old, new)| old != new).collect();
            assert_eq!(Vec::from_iter(map.changes_since(base)), expected, "seed {seed}, round {round}");
            versions.push((map, model));
        }
    }
}

#[test]
fn finding_a_change_visits_only_its_path() {
    let mut map = PersistentMap::<u64, u64>::new();
    for key in 0..10_000 {
        let base = map.clone();
        map.insert(key * 7919 % 10_000, key);
        take_visits();
        assert_eq!(map.changes_since(&base).len(), 1);
        assert!(take_visits() <= 16);
    }
}
