//! Replays log entries into a member's rows and table definitions.
//!
//! Images are merged by key, so any number of entries costs one lock call and one write call per fragment.
//!
//! Invariant: a key has a row if and only if the log expects one. Otherwise the replica has diverged, and the replay
//! fails instead of overwriting it.

use super::entry::{Image, Lock, Op, damaged};
use super::member::Member;
use crate::rows;
use atoll_model::{Error, ErrorKind, FragmentId, Result, Row, Value, hash_values};
use atoll_ports::site::{Branch, LockMode, LockWait, Replica, RowChange};
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};

/// The replicas that a member stores.
#[derive(Default)]
pub(super) struct Copies(pub(super) BTreeMap<FragmentId, Replica>);

impl Copies {
    /// Reads the member's replicas through `branch`.
    pub(super) async fn read(member: &Member, branch: &dyn Branch) -> Result<Copies> {
        Copies::of(member, &member.store.definitions(branch).await?)
    }

    /// Builds the replicas from logged table definitions.
    pub(super) fn of(member: &Member, definitions: &[(FragmentId, String)]) -> Result<Copies> {
        // Share equal definitions, because sites cache a table's layout by pointer.
        let (mut copies, mut known) = (Copies::default(), HashMap::<&str, Replica>::new());
        for (fragment, table) in definitions {
            let copy = match known.get(table.as_str()) {
                Some(other) => Replica { fragment: *fragment, ..other.clone() },
                None => member.copy_by(*fragment, table)?,
            };
            known.insert(table, copy.clone());
            copies.0.insert(*fragment, copy);
        }
        Ok(copies)
    }

    fn get(&self, fragment: FragmentId) -> Result<&Replica> {
        self.0.get(&fragment).ok_or_else(|| damaged(format!("fragment {fragment} is missing")))
    }
}

/// Replays entries into one branch.
pub(super) struct Replay<'a> {
    member: &'a Member,
    branch: &'a dyn Branch,
    copies: &'a mut Copies,
    unwritten: BTreeMap<FragmentId, Sums>,
}

/// The net changes to a fragment's keys, in the order in which the keys were first changed.
#[derive(Default)]
struct Sums {
    sums: Vec<Sum>,
    places: HashMap<Key, usize>,
}

struct Sum {
    key: Vec<Value>,
    had_row: bool,
    row: Option<Row>,
}

impl<'a> Replay<'a> {
    /// Starts a replay. `replicas` is updated as DDL is replayed, whether or not the branch commits.
    pub(super) fn new(member: &'a Member, branch: &'a dyn Branch, copies: &'a mut Copies) -> Self {
        Replay { member, branch, copies, unwritten: BTreeMap::new() }
    }

    /// Replays a transaction's operations. Row changes are buffered until [`Replay::flush`].
    pub(super) async fn ops(&mut self, ops: &[Op]) -> Result<()> {
        for op in ops {
            if !matches!(op, Op::Write(..)) {
                self.flush().await?;
            }
            let (store, branch) = (&self.member.store, self.branch);
            match op {
                Op::Write(fragment, images) => self.add(*fragment, images)?,
                Op::Define { fragment, table, is_new } => {
                    let copy = self.member.copy_by(*fragment, table)?;
                    let before = if *is_new { None } else { Some(&*self.copies.get(*fragment)?.table) };
                    branch.define(&copy, before).await?;
                    store.define(branch, *fragment, Some(table)).await?;
                    self.copies.0.insert(*fragment, copy);
                }
                Op::BuildIndex(fragment, index) => {
                    let copy = self.copies.get(*fragment)?;
                    branch.build_index(copy, *index).await.map_err(|error| too_many(copy, error))?;
                }
                Op::Clear(fragment) => branch.clear(self.copies.get(*fragment)?).await?,
                Op::Purge(fragment) => {
                    self.member.site.purge(*fragment).await?;
                    store.define(branch, *fragment, None).await?;
                    self.copies.0.remove(fragment);
                }
            }
        }
        Ok(())
    }

    /// Reacquires a transaction's locks.
    pub(super) async fn locks(&self, locks: &[Lock]) -> Result<()> {
        for lock in locks {
            match lock {
                Lock::Rows(fragment, keys, mode) => {
                    self.branch.lock(self.copies.get(*fragment)?, keys, *mode, LockWait::Wait).await?;
                }
                Lock::Value(fragment, index, values, mode) => {
                    let copy = self.copies.get(*fragment)?;
                    // The transaction may have dropped the index afterwards.
                    if index.is_none_or(|index| copy.table.index(index).is_some()) {
                        self.branch.find_unique(copy, *index, values, *mode).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, fragment: FragmentId, images: &[Image]) -> Result<()> {
        let table = &self.copies.get(fragment)?.table;
        let (Sums { sums, places }, positions) = (self.unwritten.entry(fragment).or_default(), table.key_positions());
        for image in images {
            let (key, row) = match image {
                Image::Insert(row) | Image::Replace(row) if row.len() == table.columns.len() => {
                    (positions.iter().map(|at| row[*at].clone()).collect(), Some(row.clone()))
                }
                Image::Delete(key) => (key.clone(), None),
                _ => return Err(damaged(format!("table \"{}\" has different columns", table.name))),
            };
            let place = *places.entry(Key(Vec::clone(&key))).or_insert(sums.len());
            match sums.get_mut(place) {
                Some(sum) => sum.row = row,
                None => sums.push(Sum { key, had_row: !matches!(image, Image::Insert(_)), row }),
            }
        }
        Ok(())
    }

    /// Writes the buffered row changes.
    pub(super) async fn flush(&mut self) -> Result<()> {
        for (fragment, Sums { sums, .. }) in std::mem::take(&mut self.unwritten) {
            let copy = self.copies.get(fragment)?;
            let lacks = || damaged(format!("a row of table \"{}\" is missing", copy.table.name));
            let keys: Vec<_> = sums.iter().filter(|sum| sum.had_row).map(|sum| sum.key.clone()).collect();
            let locked = match keys.is_empty() {
                true => vec![],
                false => self.branch.lock(copy, &keys, LockMode::Exclusive, LockWait::Wait).await?,
            };
            let (mut there, mut changes) = (locked.into_iter().map(|locked| locked.row), vec![]);
            for Sum { had_row, row, .. } in sums {
                let old = had_row.then(|| there.next().flatten().ok_or_else(lacks)).transpose()?;
                changes.extend(match (old, row) {
                    (Some(old), Some(new)) => Some(RowChange::Update { old, new }),
                    (Some(old), None) => Some(RowChange::Delete(old)),
                    (None, new) => new.map(RowChange::Insert),
                });
            }
            self.branch.apply(copy, changes).await.map_err(|error| too_many(copy, error))?;
        }
        Ok(())
    }
}

/// Reports a unique violation as corruption, because a replica that matches the leader accepts everything that the
/// leader accepted.
fn too_many(copy: &Replica, error: Error) -> Error {
    match error.kind() {
        ErrorKind::UniqueViolation => damaged(format!("table \"{}\" has an extra row", copy.table.name)),
        _ => error,
    }
}

/// A key with the sites' equality semantics: both zeros are equal, and so are all NaNs.
struct Key(Vec<Value>);

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.0 == other.0 || rows::same(&self.0, &other.0)
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(hash_values(&self.0.iter().collect::<Vec<_>>()));
    }
}
