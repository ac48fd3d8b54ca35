//! Makes rows and definitions of a member out of what entries say.
//!
//! Images are summed up by key, so any number of entries cost a fragment one call that locks and one that writes.
//!
//! Invariant: a key that is to have had a row has one, and one that is not to has none. Otherwise the copy differs, and nothing is written over that.

use super::entry::{Image, Lock, Op, damaged};
use super::member::Member;
use crate::rows;
use atoll_model::{Error, ErrorKind, FragmentId, Result, Row, Value, hash_values};
use atoll_ports::site::{Branch, LockMode, LockWait, Replica, RowChange};
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};

/// The copies that a member has.
#[derive(Default)]
pub(super) struct Copies(pub(super) BTreeMap<FragmentId, Replica>);

impl Copies {
    /// As a branch sees them.
    pub(super) async fn read(member: &Member, branch: &dyn Branch) -> Result<Copies> {
        Copies::of(member, &member.store.definitions(branch).await?)
    }

    /// By their tables as they were logged.
    pub(super) fn of(member: &Member, definitions: &[(FragmentId, String)]) -> Result<Copies> {
        // Sites know the layout of a table by its pointer.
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
        self.0.get(&fragment).ok_or_else(|| damaged(format!("it lacks fragment {fragment}")))
    }
}

/// Entries on their way into one branch.
pub(super) struct Replay<'a> {
    member: &'a Member,
    branch: &'a dyn Branch,
    copies: &'a mut Copies,
    unwritten: BTreeMap<FragmentId, Sums>,
}

/// What becomes of the keys of a fragment, in the order in which they were first touched.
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
    /// `copies` follow what is replayed, whether the branch commits or not.
    pub(super) fn new(member: &'a Member, branch: &'a dyn Branch, copies: &'a mut Copies) -> Self {
        Replay { member, branch, copies, unwritten: BTreeMap::new() }
    }

    /// Does what a transaction has done. Rows are written by [`Replay::flush`].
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

    /// Takes the locks that a transaction has asked for.
    pub(super) async fn locks(&self, locks: &[Lock]) -> Result<()> {
        for lock in locks {
            match lock {
                Lock::Rows(fragment, keys, mode) => {
                    self.branch.lock(self.copies.get(*fragment)?, keys, *mode, LockWait::Wait).await?;
                }
                Lock::Value(fragment, index, values, mode) => {
                    let copy = self.copies.get(*fragment)?;
                    // The transaction may have dropped it since.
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
                _ => return Err(damaged(format!("table \"{}\" has other columns there", table.name))),
            };
            let place = *places.entry(Key(Vec::clone(&key))).or_insert(sums.len());
            match sums.get_mut(place) {
                Some(sum) => sum.row = row,
                None => sums.push(Sum { key, had_row: !matches!(image, Image::Insert(_)), row }),
            }
        }
        Ok(())
    }

    /// Writes the rows.
    pub(super) async fn flush(&mut self) -> Result<()> {
        for (fragment, Sums { sums, .. }) in std::mem::take(&mut self.unwritten) {
            let copy = self.copies.get(fragment)?;
            let lacks = || damaged(format!("it lacks a row of table \"{}\"", copy.table.name));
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

/// What the leader has taken cannot come twice at a copy that is like it.
fn too_many(copy: &Replica, error: Error) -> Error {
    match error.kind() {
        ErrorKind::UniqueViolation => damaged(format!("it has a row too many of table \"{}\"", copy.table.name)),
        _ => error,
    }
}

/// A key, which is equal to another where sites take them for the same: both zeros, every NaN.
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
