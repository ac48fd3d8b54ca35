//! Replays the entries of a log table into a member's rows and table definitions.
//!
//! Row images are merged by key, so any number of entries costs one lock call and one write call per fragment. A
//! large transaction is replayed one part at a time.
//!
//! Invariant: the member has a row for a key if and only if the log implies that it should. Otherwise the replica has
//! diverged, and the replay fails instead of overwriting it. Test: `member_changes_on_postgresql`.

use super::driver::{Driver, off_runtime};
use super::log_reader;
use super::member::Member;
use crate::rows;
use crate::sites::groups::log::entry::{Extent, Image, Lock, Op, Part, TransactionWork, corruption_error};
use atoll_model::{Error, ErrorKind, FragmentId, Result, Row, Value, hash_values};
use atoll_ports::site::{Branch, LockMode, LockWait, Replica, RowChange};
use atoll_protocol::group::Index;
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};

/// The number of inserts in one operation of a part that justifies a write call of their own.
const LOAD_ROWS: usize = 512;

/// The replicas that a member stores.
#[derive(Default)]
pub(crate) struct MemberReplicas(pub(crate) BTreeMap<FragmentId, Replica>);

impl MemberReplicas {
    /// Reads the member's replicas through `branch`.
    pub(crate) async fn read(member: &Member, branch: &dyn Branch) -> Result<MemberReplicas> {
        MemberReplicas::from_definitions(member, &member.store.definitions(branch).await?)
    }

    /// Builds the replicas from logged table definitions.
    pub(crate) fn from_definitions(member: &Member, definitions: &[(FragmentId, String)]) -> Result<MemberReplicas> {
        // Share equal definitions, because sites cache a table's layout by pointer.
        let mut replicas = MemberReplicas::default();
        let mut by_definition = HashMap::<&str, Replica>::new();
        for (fragment, table) in definitions {
            let replica = match by_definition.get(table.as_str()) {
                Some(other) => Replica { fragment: *fragment, ..other.clone() },
                None => member.replica_from_log(*fragment, table)?,
            };
            by_definition.insert(table, replica.clone());
            replicas.0.insert(*fragment, replica);
        }
        replicas.0.extend(member.decision_replica().map(|replica| (replica.fragment, replica)));
        Ok(replicas)
    }

    /// Gives a replica the definition of another one if they are equal, as [`MemberReplicas::from_definitions`] does.
    fn share_definition(&self, replica: Replica) -> Replica {
        match self.0.values().find(|other| other.table.id == replica.table.id && other.table == replica.table) {
            Some(other) => Replica { table: other.table.clone(), ..replica },
            None => replica,
        }
    }

    fn get(&self, fragment: FragmentId) -> Result<&Replica> {
        self.0.get(&fragment).ok_or_else(|| corruption_error(format!("fragment {fragment} is missing")))
    }
}

/// Replays entries into one branch.
pub(crate) struct Replay<'a> {
    driver: &'a Driver,
    member: &'a Member,
    branch: &'a dyn Branch,
    replicas: &'a mut MemberReplicas,
    unwritten: BTreeMap<FragmentId, NetChanges>,
    unstored_definitions: BTreeMap<FragmentId, String>,
}

/// The net changes to a fragment's keys, in the order in which the keys were first changed.
#[derive(Default)]
struct NetChanges {
    changes: Vec<NetChange>,
    slots: HashMap<Key, usize>,
}

struct NetChange {
    key: Vec<Value>,
    had_row: bool,
    row: Option<Row>,
}

impl<'a> Replay<'a> {
    /// Starts a replay. `replicas` is updated as DDL is replayed, whether or not the branch commits.
    pub(crate) fn new(
        driver: &'a Driver,
        member: &'a Member,
        branch: &'a dyn Branch,
        replicas: &'a mut MemberReplicas,
    ) -> Self {
        Replay { driver, member, branch, replicas, unwritten: BTreeMap::new(), unstored_definitions: BTreeMap::new() }
    }

    /// Returns the definitions that were replayed on a member with a node log. Only an export stores them there.
    pub(crate) fn into_unstored_definitions(self) -> Vec<(FragmentId, String)> {
        self.unstored_definitions.into_iter().collect()
    }

    /// Replays a transaction's operations. Row changes are buffered until [`Replay::flush`].
    pub(crate) async fn replay_commit(&mut self, ops: &[Op]) -> Result<()> {
        for op in ops {
            if let Op::Part(index, extent) = op {
                self.replay_part(*index, *extent).await?;
            }
        }
        self.replay_ops(ops).await
    }

    /// Replays a prepared transaction, and reacquires its locks.
    pub(crate) async fn recreate(&mut self, work: &TransactionWork) -> Result<()> {
        for op in work.ops.iter() {
            if let Op::Part(index, extent) = op {
                let locks = self.replay_part(*index, *extent).await?;
                self.reacquire_locks(&locks).await?;
            }
        }
        self.replay_ops(&work.ops).await?;
        self.flush().await?;
        self.reacquire_locks(&work.locks).await
    }

    /// Writes the changes of a part, and returns its locks.
    async fn replay_part(&mut self, index: Index, extent: Extent) -> Result<Vec<Lock>> {
        let batches = log_reader::read_batches(self.driver, index, index).await?;
        let Part { ops, locks } = off_runtime(move || batches[0].part(extent)).await?;
        for op in ops {
            match op {
                Op::Write(fragment, images) if images.len() >= LOAD_ROWS && self.only_inserts(fragment, &images)? => {
                    self.load(fragment, images).await?
                }
                op => self.replay_ops(&[op]).await?,
            }
        }
        self.flush().await.map(|()| locks)
    }

    fn only_inserts(&self, fragment: FragmentId, images: &[Image]) -> Result<bool> {
        let columns = self.replicas.get(fragment)?.table.columns.len();
        Ok(images.iter().all(|image| matches!(image, Image::Insert(row) if row.len() == columns)))
    }

    /// Writes inserts as the leader did, without copying them or merging them by key.
    async fn load(&mut self, fragment: FragmentId, inserts: Vec<Image>) -> Result<()> {
        self.flush().await?;
        let change = |image| if let Image::Insert(row) = image { Some(RowChange::Insert(row)) } else { None };
        let replica = self.replicas.get(fragment)?;
        let changes = inserts.into_iter().filter_map(change).collect();
        self.branch.apply(replica, changes).await.map_err(|error| map_unique_violation(replica, error))
    }

    /// Replays the operations that are not in parts.
    async fn replay_ops(&mut self, ops: &[Op]) -> Result<()> {
        for op in ops {
            if !matches!(op, Op::Write(..)) {
                self.flush().await?;
            }
            let store = &self.member.store;
            let branch = self.branch;
            match op {
                Op::Write(fragment, images) => self.buffer_images(*fragment, images)?,
                Op::Define { fragment, table, is_new } => {
                    let replica = self.replicas.share_definition(self.member.replica_from_log(*fragment, table)?);
                    let before = if *is_new { None } else { Some(&*self.replicas.get(*fragment)?.table) };
                    branch.define(&replica, before).await?;
                    if self.member.node_log.is_some() {
                        self.unstored_definitions.insert(*fragment, table.clone());
                    } else {
                        store.set_definition(branch, *fragment, Some(table)).await?;
                    }
                    self.replicas.0.insert(*fragment, replica);
                }
                Op::BuildIndex(fragment, index) => {
                    let replica = self.replicas.get(*fragment)?;
                    branch.build_index(replica, *index).await.map_err(|error| map_unique_violation(replica, error))?;
                }
                Op::Part(..) => {}
                Op::Clear(fragment) => branch.clear(self.replicas.get(*fragment)?).await?,
                Op::Purge(fragment) => {
                    self.member.site.purge(*fragment).await?;
                    store.set_definition(branch, *fragment, None).await?;
                    self.replicas.0.remove(fragment);
                }
            }
        }
        Ok(())
    }

    async fn reacquire_locks(&self, locks: &[Lock]) -> Result<()> {
        for lock in locks {
            match lock {
                Lock::Rows(fragment, keys, mode) => {
                    self.branch.lock(self.replicas.get(*fragment)?, keys, *mode, LockWait::Wait).await?;
                }
                Lock::Value(fragment, index, values, mode) => {
                    let replica = self.replicas.get(*fragment)?;
                    // The transaction may have dropped the index afterwards.
                    if index.is_none_or(|index| replica.table.index(index).is_some()) {
                        self.branch.find_unique(replica, *index, values, *mode).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn buffer_images(&mut self, fragment: FragmentId, images: &[Image]) -> Result<()> {
        let table = &self.replicas.get(fragment)?.table;
        let NetChanges { changes: net_changes, slots } = self.unwritten.entry(fragment).or_default();
        let positions = table.key_positions();
        for image in images {
            let (key, row) = match image {
                Image::Insert(row) | Image::Replace(row) if row.len() == table.columns.len() => {
                    (positions.iter().map(|position| row[*position].clone()).collect(), Some(row.clone()))
                }
                Image::Delete(key) => (key.clone(), None),
                _ => return Err(corruption_error(format!("table \"{}\" has different columns", table.name))),
            };
            let slot = *slots.entry(Key(Vec::clone(&key))).or_insert(net_changes.len());
            match net_changes.get_mut(slot) {
                Some(change) => change.row = row,
                None => net_changes.push(NetChange { key, had_row: !matches!(image, Image::Insert(_)), row }),
            }
        }
        Ok(())
    }

    /// Writes the buffered row changes.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        // An update must not conflict with the key-share lock of another prepared transaction.
        let mode = if self.member.is_embedded() { LockMode::NoKeyExclusive } else { LockMode::Exclusive };
        for (fragment, NetChanges { changes: net_changes, .. }) in std::mem::take(&mut self.unwritten) {
            let replica = self.replicas.get(fragment)?;
            let missing_row = || corruption_error(format!("a row of table \"{}\" is missing", replica.table.name));
            let keys: Vec<_> =
                net_changes.iter().filter(|change| change.had_row).map(|change| change.key.clone()).collect();
            let locked = match keys.is_empty() {
                true => vec![],
                false => self.branch.lock(replica, &keys, mode, LockWait::Wait).await?,
            };
            let mut current_rows = locked.into_iter().map(|locked| locked.row);
            let mut changes = vec![];
            for NetChange { had_row, row, .. } in net_changes {
                let old = had_row.then(|| current_rows.next().flatten().ok_or_else(missing_row)).transpose()?;
                changes.extend(match (old, row) {
                    (Some(old), Some(new)) => Some(RowChange::Update { old, new }),
                    (Some(old), None) => Some(RowChange::Delete(old)),
                    (None, new) => new.map(RowChange::Insert),
                });
            }
            self.branch.apply(replica, changes).await.map_err(|error| map_unique_violation(replica, error))?;
        }
        Ok(())
    }
}

/// Reports a unique violation as corruption, because a replica that matches the leader accepts everything that the
/// leader accepted.
fn map_unique_violation(replica: &Replica, error: Error) -> Error {
    match error.kind() {
        ErrorKind::UniqueViolation => corruption_error(format!("table \"{}\" has an extra row", replica.table.name)),
        _ => error,
    }
}

/// A key that is compared as sites compare it: positive and negative zero are equal, and so are all NaNs.
#[derive(Clone)]
pub(crate) struct Key(pub(crate) Vec<Value>);

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.0 == other.0 || rows::same_values(&self.0, &other.0)
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(hash_values(&self.0.iter().collect::<Vec<_>>()));
    }
}
