//! A model test that compares a single client's operations with a sorted map.

use super::{full_scan_plan, options};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Bound;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    Delete(u8),
    /// Writes enough new keys to be ingested as separate LSM tables.
    Load,
    Savepoint,
    RollbackTo(u8),
    Commit,
    Rollback,
    Scan(u8, u8, bool),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..20u8, any::<u8>()).prop_map(|(k, v)| Step::Put(k, v)),
        3 => (0..20u8).prop_map(Step::Delete),
        1 => Just(Step::Load),
        2 => Just(Step::Savepoint),
        2 => any::<u8>().prop_map(Step::RollbackTo),
        2 => Just(Step::Commit),
        1 => Just(Step::Rollback),
        3 => (0..20u8, 0..20u8, any::<bool>()).prop_map(|(a, b, r)| Step::Scan(a, b, r)),
        1 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// Compares writes, savepoints, scans in both directions, commits and restarts with a sorted map.
    #[test]
    fn behaves_as_a_map(steps in prop::collection::vec(step(), 1..120), memory_limit in prop::sample::select(vec![1 << 20, 1 << 30])) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        let dir = tempfile::tempdir().expect("directory");
        // With the low memory limit, loads spill to disk.
        let open = |dir| {
            let store = Store::open(dir, StoreOptions { transaction_bytes: memory_limit, ..options() })?;
            store.space("main").map(|space| (store, space))
        };
        let (mut store, mut space) = open(dir.path()).expect("open");
        let mut txn = store.begin(TxnOptions::default());
        let mut committed = Map::new();
        let mut model = committed.clone();
        let mut savepoints: Vec<(u64, Map)> = Vec::new();
        let mut loads = 0;
        for step in steps {
            match step {
                Step::Put(k, v) => {
                    txn.put(&space, &[k], &[v]).expect("put");
                    model.insert(vec![k], vec![v]);
                }
                Step::Delete(k) => {
                    txn.delete(&space, &[k]).expect("delete");
                    model.remove(&vec![k]);
                }
                Step::Load => {
                    loads += 1;
                    for n in 0..1_500u16 {
                        let key = [&[19, loads][..], &n.to_be_bytes()].concat();
                        txn.put_new(&space, &key, &[loads; 250]).expect("put");
                        model.insert(key, vec![loads; 250]);
                    }
                }
                Step::Savepoint => savepoints.push((txn.savepoint(), model.clone())),
                Step::RollbackTo(n) if !savepoints.is_empty() => {
                    savepoints.truncate(usize::from(n) % savepoints.len() + 1);
                    let (savepoint, saved_model) = savepoints.last().expect("there should be a savepoint");
                    txn.rollback_to(*savepoint);
                    model = saved_model.clone();
                }
                Step::RollbackTo(_) => {}
                Step::Commit => {
                    runtime.block_on(txn.commit()).expect("commit");
                    committed = model.clone();
                    txn = store.begin(TxnOptions::default());
                    savepoints.clear();
                }
                Step::Rollback => {
                    txn.rollback();
                    model = committed.clone();
                    txn = store.begin(TxnOptions::default());
                    savepoints.clear();
                }
                Step::Scan(a, b, reverse) => {
                    let actual: Vec<_> = txn
                        .scan(&space, Bound::Included(&[a]), Bound::Excluded(&[b]), reverse)
                        .map(|e| e.map(|(k, v)| (k.to_vec(), v.payload().to_vec())).expect("scan"))
                        .collect();
                    let mut expected: Vec<_> = model
                        .iter()
                        .filter(|(k, _)| k[0] >= a && k[0] < b)
                        .map(|(k, v)| (k.clone(), v.clone()))
                        .collect();
                    if reverse {
                        expected.reverse();
                    }
                    prop_assert_eq!(actual, expected);
                }
                Step::Reopen => {
                    drop(txn);
                    drop(space);
                    drop(store);
                    (store, space) = open(dir.path()).expect("reopen");
                    txn = store.begin(TxnOptions::default());
                    model = committed.clone();
                    savepoints.clear();
                }
            }
            for k in 0..20u8 {
                let actual = txn.get(&space, &[k]).expect("get").map(|v| v.payload().to_vec());
                prop_assert_eq!(actual.as_ref(), model.get(&vec![k]));
            }
        }
        let forward: Vec<_> = model.into_iter().collect();
        prop_assert_eq!(full_scan_plan(&txn, &space, false), forward.clone());
        prop_assert_eq!(full_scan_plan(&txn, &space, true), forward.into_iter().rev().collect::<Vec<_>>());
    }
}
