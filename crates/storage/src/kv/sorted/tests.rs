//! Tests `SortedMap` against `BTreeMap`.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;

type Model = BTreeMap<Vec<u8>, Option<Vec<u8>>>;
type Pairs = Vec<(Vec<u8>, Option<Vec<u8>>)>;

#[derive(Clone, Debug)]
enum Step {
    /// Inserts consecutive keys, given the first key number, the count and the payload length.
    Run(u16, u8, usize),
    Set(Vec<u8>, Option<usize>),
    Remove(Vec<u8>),
}

/// Generates keys of varying length. Many share a prefix, and some are prefixes of others.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => any::<u16>().prop_map(numbered),
        2 => prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 1..7),
        1 => prop::collection::vec(any::<u8>(), 1..40),
    ]
}

fn numbered(n: u16) -> Vec<u8> {
    [&b"table"[..], &n.to_be_bytes()].concat()
}

fn step() -> impl Strategy<Value = Step> {
    // Occasionally generate a record that fills one or more pages.
    let length = || prop_oneof![8 => 0..200usize, 1 => 5_000..50_000usize];
    prop_oneof![
        3 => (any::<u16>(), any::<u8>(), 0..200usize).prop_map(|(from, count, length)| Step::Run(from, count, length)),
        8 => (key(), prop::option::weighted(0.8, length())).prop_map(|(key, length)| Step::Set(key, length)),
        3 => key().prop_map(Step::Remove),
    ]
}

/// Returns a payload that differs from that of the previous step.
fn payload(step_index: usize, length: usize) -> Vec<u8> {
    (0..length).map(|i| (step_index.wrapping_mul(31) + i) as u8).collect()
}

fn pairs<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Pairs {
    entries.map(|(key, payload)| (key.to_vec(), payload.map(<[u8]>::to_vec))).collect()
}

fn scan_range(map: &SortedMap, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Pairs {
    let cursor = Cursor::new(Arc::new(map.clone()), lower, upper);
    let to_owned = |(key, payload): (Slice, Option<Slice>)| (key.to_vec(), payload.map(|payload| payload.to_vec()));
    if reverse { cursor.rev().map(to_owned).collect() } else { cursor.map(to_owned).collect() }
}

fn expected(model: &Model, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> Pairs {
    let above = |key: &[u8]| match lower {
        Bound::Included(bound) => key >= bound,
        Bound::Excluded(bound) => key > bound,
        Bound::Unbounded => true,
    };
    let below = |key: &[u8]| match upper {
        Bound::Included(bound) => key <= bound,
        Bound::Excluded(bound) => key < bound,
        Bound::Unbounded => true,
    };
    model.iter().filter(|(key, _)| above(key) && below(key)).map(|(k, v)| (k.clone(), v.clone())).collect()
}

fn set(map: &mut SortedMap, model: &mut Model, key: Vec<u8>, payload: Option<Vec<u8>>) {
    map.set(&key, payload.as_deref());
    model.insert(key, payload);
}

/// Asserts the map's internal invariants.
fn check(map: &SortedMap) {
    let mut bytes = 0;
    for (index, DirectoryEntry { fence_key, page }) in map.pages.iter().enumerate() {
        assert!(!page.slots.is_empty(), "page {index} is empty");
        assert!(index == 0 || fence_key.as_ref() <= page.first_key(), "page {index} begins before its fence");
        assert!(
            index == 0 || map.pages[index - 1].page.last_key() < fence_key.as_ref(),
            "page {index} has its fence too low"
        );
        assert!(page.records.len() <= PAGE_BYTES || page.slots.len() == 1, "page {index} is too large");
        let live: usize = page.entries().map(|(key, payload)| key.len() + payload.map_or(0, <[u8]>::len)).sum();
        assert_eq!(live + page.garbage, page.records.len(), "garbage of page {index}");
        bytes += page.bytes();
    }
    assert_eq!(map.bytes(), bytes);
}

#[test]
fn page_is_filled_only_with_keys_that_belong_at_its_end() {
    let mut map = SortedMap::default();
    let mut model = Model::new();
    let mut excluded = SortedMap::default();
    let excluded_numbers = [700, 701, 2500];
    for number in excluded_numbers {
        excluded.set(&numbered(number), None);
    }
    // The keys ascend, repeat, fill a gap below existing pages, and then replace existing keys.
    let numbers = (2000..4000).chain([3999, 3999]).chain(0..3000);
    let pending: Vec<(Vec<u8>, Vec<u8>)> =
        numbers.enumerate().map(|(index, number)| (numbered(number), payload(index, 50))).collect();
    let entries: Vec<NewEntry<'_>> = pending.iter().map(|(key, payload)| (&key[..], &payload[..])).collect();
    let mut rest = &entries[..];
    let mut filled = 0;
    while let Some(&(key, payload)) = rest.split_off_first() {
        if !excluded.contains(key) {
            set(&mut map, &mut model, key.to_vec(), Some(payload.to_vec()));
        }
        let bytes = map.bytes();
        let count = map.fill_page(rest, &excluded);
        assert_eq!(map.bytes(), bytes);
        model.extend(rest[..count].iter().map(|&(key, payload)| (key.to_vec(), Some(payload.to_vec()))));
        rest = &rest[count..];
        filled += count;
    }
    check(&map);
    assert!(filled > 1500, "{filled}");
    assert_eq!(map.len(), 4000 - excluded_numbers.len());
    assert_eq!(pairs(map.iter()), expected(&model, Bound::Unbounded, Bound::Unbounded));
    for (key, payload) in &model {
        assert_eq!(map.get(key), Some(payload.as_deref()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// Covers sequential and single writes, removals, lookups, ranges in both directions, `parts`, and isolation of
    /// clones.
    #[test]
    fn behaves_as_a_map(
        steps in prop::collection::vec(step(), 1..150),
        snapshot_step in 0..150usize,
        ranges in prop::collection::vec((key(), key()), 8),
        count in 1..9usize,
    ) {
        let mut map = SortedMap::default();
        let mut model = Model::new();
        let mut snapshot = None;
        for (step_index, step) in steps.into_iter().enumerate() {
            if step_index == snapshot_step {
                snapshot = Some((map.clone(), model.clone()));
            }
            match step {
                Step::Run(from, count, length) => {
                    for n in from..from.saturating_add(count.into()) {
                        set(&mut map, &mut model, numbered(n), Some(payload(step_index, length)));
                    }
                }
                Step::Set(key, length) => {
                    set(&mut map, &mut model, key, length.map(|length| payload(step_index, length)));
                }
                Step::Remove(key) => {
                    map.remove(&key);
                    model.remove(&key);
                }
            }
            check(&map);
        }
        let (snapshot, snapshot_model) = snapshot.unwrap_or_else(|| (map.clone(), model.clone()));
        for (map, model) in [(&map, &model), (&snapshot, &snapshot_model)] {
            let all: Pairs = model.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
            prop_assert_eq!(map.len(), all.len());
            prop_assert_eq!(map.is_empty(), all.is_empty());
            prop_assert_eq!(map.first_key(), all.first().map(|(key, _)| key.as_slice()));
            prop_assert_eq!(map.last_key(), all.last().map(|(key, _)| key.as_slice()));
            prop_assert_eq!(&pairs(map.iter()), &all);
            let parts: Vec<Pairs> = map.parts(count).map(pairs).collect();
            prop_assert!(parts.len() <= count);
            prop_assert_eq!(parts.concat(), all);
            for (key, _) in &ranges {
                prop_assert_eq!(map.get(key), model.get(key).map(Option::as_deref));
                prop_assert_eq!(map.contains(key), model.contains_key(key));
            }
            for (key, payload) in model {
                prop_assert_eq!(map.get(key), Some(payload.as_deref()));
                prop_assert!(map.contains(key));
            }
            // The bounds include existing keys, absent keys and inverted ranges.
            for (a, b) in &ranges {
                for lower in [Bound::Included(a.as_slice()), Bound::Excluded(a), Bound::Unbounded] {
                    for upper in [Bound::Included(b.as_slice()), Bound::Excluded(b), Bound::Unbounded] {
                        let mut expected_pairs = expected(model, lower, upper);
                        prop_assert_eq!(&scan_range(map, lower, upper, false), &expected_pairs);
                        expected_pairs.reverse();
                        prop_assert_eq!(&scan_range(map, lower, upper, true), &expected_pairs);
                    }
                }
            }
        }
    }
}
