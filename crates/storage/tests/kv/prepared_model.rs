//! A model test of several clients that lock, write, prepare and finish transactions, with restarts in between.

use super::{full_scan_plan, open};
use atoll_storage::{LockMode, LockWait, Txn, TxnOptions};
use proptest::prelude::*;
use std::collections::BTreeMap;

const CLIENTS: usize = 3;
const KEYS: u8 = 6;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum Step {
    Lock(usize, u8, LockMode),
    BulkLock(usize, u8, u8),
    /// Writes the key if its lock is available. `None` deletes it.
    Write(usize, u8, Option<u8>),
    Commit(usize),
    Rollback(usize),
    Prepare(usize),
    Finish(prop::sample::Index, bool),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let client = 0..CLIENTS;
    let key = 0..KEYS;
    let mode = prop_oneof![Just(LockMode::Shared), Just(LockMode::Exclusive)];
    prop_oneof![
        4 => (client.clone(), key.clone(), mode).prop_map(|(c, k, m)| Step::Lock(c, k, m)),
        2 => (client.clone(), key.clone(), key.clone()).prop_map(|(c, a, b)| Step::BulkLock(c, a.min(b), a.max(b))),
        8 => (client.clone(), key, any::<Option<u8>>()).prop_map(|(c, k, v)| Step::Write(c, k, v)),
        1 => client.clone().prop_map(Step::Commit),
        1 => client.clone().prop_map(Step::Rollback),
        4 => client.prop_map(Step::Prepare),
        3 => (any::<prop::sample::Index>(), any::<bool>()).prop_map(|(index, commit)| Step::Finish(index, commit)),
        1 => Just(Step::Reopen),
    ]
}

/// The writes and locks of one transaction.
#[derive(Clone, Default, Debug)]
struct ModelTxn {
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    locks: BTreeMap<u8, LockMode>,
}

impl ModelTxn {
    fn allows(&self, key: u8, mode: LockMode) -> bool {
        self.locks.get(&key).is_none_or(|held| *held == LockMode::Shared && mode == LockMode::Shared)
    }

    fn apply(self, to: &mut Map) {
        for (key, value) in self.writes {
            match value {
                Some(value) => drop(to.insert(key, value)),
                None => drop(to.remove(&key)),
            }
        }
    }
}

#[derive(Default)]
struct Model {
    committed: Map,
    open: [ModelTxn; CLIENTS],
    prepared: BTreeMap<String, ModelTxn>,
}

impl Model {
    /// Acquires a lock for `client`. Returns false if it would have to wait.
    fn lock(&mut self, client: usize, key: u8, mode: LockMode) -> bool {
        let others = self.open.iter().enumerate().filter(|(other, _)| *other != client).map(|(_, model_txn)| model_txn);
        let free = others.chain(self.prepared.values()).all(|model_txn| model_txn.allows(key, mode));
        if free {
            let held = self.open[client].locks.entry(key).or_insert(mode);
            *held = (*held).max(mode);
        }
        free
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn prepared_transactions_match_the_model(steps in prop::collection::vec(step(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        let dir = tempfile::tempdir().expect("directory");
        let (mut store, mut space) = open(dir.path()).expect("open");
        let mut clients: Vec<Txn> = (0..CLIENTS).map(|_| store.begin(TxnOptions::default())).collect();
        let mut model = Model::default();
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Lock(client, key, mode) => {
                    let granted = runtime.block_on(clients[client].lock(0, &[key], mode, LockWait::Never)).expect("lock");
                    prop_assert_eq!(granted, model.lock(client, key, mode));
                }
                Step::BulkLock(client, from, to) => {
                    let keys: Vec<[u8; 1]> = (from..=to).map(|key| [key]).collect();
                    let keys: Vec<&[u8]> = keys.iter().map(<[u8; 1]>::as_slice).collect();
                    let granted = runtime.block_on(clients[client].lock_run(0, &keys, LockWait::Never)).expect("lock");
                    prop_assert_eq!(granted, (from..=to).all(|key| model.lock(client, key, LockMode::Exclusive)));
                    // A run that fails may keep any of its keys locked.
                    if !granted {
                        clients[client].rollback();
                        clients[client] = store.begin(TxnOptions::default());
                        model.open[client] = ModelTxn::default();
                    }
                }
                Step::Write(client, key, value) => {
                    let txn = &clients[client];
                    let granted = runtime.block_on(txn.lock(0, &[key], LockMode::Exclusive, LockWait::Never)).expect("lock");
                    prop_assert_eq!(granted, model.lock(client, key, LockMode::Exclusive));
                    if granted {
                        match value {
                            Some(value) => txn.put(&space, &[key], &[value]).expect("put"),
                            None => txn.delete(&space, &[key]).expect("delete"),
                        }
                        model.open[client].writes.insert(vec![key], value.map(|value| vec![value]));
                    }
                }
                Step::Commit(client) => {
                    runtime.block_on(clients[client].commit()).expect("commit");
                    clients[client] = store.begin(TxnOptions::default());
                    std::mem::take(&mut model.open[client]).apply(&mut model.committed);
                }
                Step::Rollback(client) => {
                    clients[client].rollback();
                    clients[client] = store.begin(TxnOptions::default());
                    model.open[client] = ModelTxn::default();
                }
                Step::Prepare(client) => {
                    let name = format!("{number:03}");
                    runtime.block_on(clients[client].prepare(&name)).expect("prepare");
                    clients[client] = store.begin(TxnOptions::default());
                    let model_txn = std::mem::take(&mut model.open[client]);
                    if !model_txn.locks.is_empty() {
                        model.prepared.insert(name, model_txn);
                    }
                }
                Step::Finish(index, commit) => {
                    let names: Vec<String> = model.prepared.keys().cloned().chain(["none".to_owned()]).collect();
                    let name = index.get(&names);
                    let found = runtime.block_on(store.finish(name, commit, 0)).expect("finish");
                    let model_txn = model.prepared.remove(name);
                    prop_assert_eq!(found, model_txn.is_some());
                    if let Some(model_txn) = model_txn.filter(|_| commit) {
                        model_txn.apply(&mut model.committed);
                    }
                }
                Step::Reopen => {
                    clients.clear();
                    drop((space, store));
                    (store, space) = open(dir.path()).expect("reopen");
                    clients.extend((0..CLIENTS).map(|_| store.begin(TxnOptions::default())));
                    model.open = Default::default();
                }
            }
            let names: Vec<String> = store.prepared().into_iter().map(|(name, _)| name.to_string()).collect();
            prop_assert_eq!(names, model.prepared.keys().cloned().collect::<Vec<_>>());
            let found: Map = full_scan_plan(&store.begin(TxnOptions::default()), &space, false).into_iter().collect();
            prop_assert_eq!(&found, &model.committed);
        }
    }
}
