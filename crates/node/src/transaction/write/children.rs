//! Finds the keys of the rows that reference a set of changed parent rows. There can be any number, so they may spill.
//!
//! A transaction that adds or moves a child row holds a key share lock on the parent row until it ends. A transaction
//! that deletes the parent or changes its key holds an exclusive lock. Once the parent has been written, every child is
//! therefore either committed or written by this transaction, and keeps its key and its fragment.
//!
//! Child rows are searched for in both the transaction's snapshot and a new one, because the statement's snapshot may
//! be older than the newest child. The rows found are then [locked](super::child_rows).

use crate::rows::references::{self, KeyComparison};
use crate::rows::{self, Key};
use crate::sites::route::{self, Route};
use crate::transaction::foreign_keys::{CoveringIndex, visit_keys, visit_matching_keys};
use crate::transaction::phase::Phase;
use crate::transaction::row_locks::RowLocker;
use atoll_model::{ColumnId, ColumnMask, EntryTable, Result, SiteId, SqlType, Table, Value, hash_values, probes};
use atoll_ports::cluster::{FragmentKeys, TableLock};
use atoll_ports::counters::{self, Subject};
use atoll_ports::join::try_join_all;
use atoll_ports::site::{Branch, BranchOptions, Isolation, KeyRange, ParticipantId, Replica, StepAction, StepResult};
use atoll_ports::spool::{self, Codec, Rows, SpillMap, Spool};
use atoll_ports::task::delay_point;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of parents whose children are found together.
const MAX_SET_PARENTS: usize = 1024;

/// The number of children at which a set of parents is divided, or the keys of one parent's children are spooled.
const MAX_SET_ROWS: usize = 16 << 10;

/// The number of a cluster's fragments that are scanned together, if no index finds the children.
const MAX_CONCURRENT_SCANS: usize = 16;

/// The columns in which to search for child rows.
#[derive(Clone, Copy)]
pub(super) struct ChildQuery<'a> {
    pub(super) child: &'a Arc<Table>,
    pub(super) columns: &'a [ColumnId],
    pub(super) comparison: KeyComparison,
    /// The positions whose large values are needed in the children.
    pub(super) needed: ColumnMask,
}

/// The referenced values that a parent row has lost.
pub(super) struct LostValues {
    pub(super) values: Vec<Value>,
    /// The fragments in which the writers of its children can have locked it.
    pub(super) locked_in: Range<usize>,
    /// The fragments that can have its children.
    pub(super) fragments: Range<usize>,
}

/// A row that has referenced one of a set of parents.
#[derive(Serialize, Deserialize)]
pub(super) struct ChildKey {
    /// The positions of that set's parents.
    pub(super) parents: Range<usize>,
    pub(super) fragment: usize,
    pub(super) key: Key,
}

#[derive(Clone, Default)]
pub(super) struct ChildKeyCodec;

impl Codec for ChildKeyCodec {
    type Item = ChildKey;

    fn size(child: &ChildKey) -> usize {
        size_of::<ChildKey>() + Rows::size(&child.key)
    }

    fn encode(&mut self, child: &ChildKey, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(child, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<ChildKey> {
        spool::decode(&mut bytes)
    }
}

/// Distinct rows. Those of one set are consecutive, and in the order of their fragments.
pub(super) type ChildKeys = Spool<ChildKeyCodec>;

/// Parents whose children are found together.
pub(super) struct ParentSet<'a> {
    query: ChildQuery<'a>,
    parents: &'a [LostValues],
    /// The positions of the query's columns.
    pub(super) positions: Vec<usize>,
    /// The values of each parent as the child stores them, unless no child can have them.
    stored: Vec<Option<Vec<Value>>>,
    /// The parents by the hash of those values.
    by_hash: HashMap<u64, Vec<usize>>,
    /// The parents whose children each fragment can have.
    by_fragment: BTreeMap<usize, Vec<usize>>,
    /// True if an index can find all children of each parent.
    is_searchable: bool,
}

impl<'a> ParentSet<'a> {
    /// Returns a set of the first parents. It has only one if the children's values need not hash alike.
    pub(super) fn new(query: ChildQuery<'a>, parents: &'a [LostValues]) -> Self {
        let ChildQuery { child, columns, comparison, .. } = query;
        let positions: Vec<usize> = columns.iter().filter_map(|column| child.position(*column)).collect();
        let holds = |parent: &LostValues, test: fn(&Value, &SqlType) -> bool| {
            parent.values.iter().zip(&positions).all(|(value, position)| test(value, &child.columns[*position].ty))
        };
        let hashed = parents.iter().take_while(|parent| holds(parent, references::has_one_hash)).count();
        let parents = &parents[..hashed.max(1)];
        let is_searchable = parents.iter().all(|parent| holds(parent, references::is_searchable));
        let convert = |parent: &LostValues| {
            comparison.convert(&parent.values, child, columns).filter(|_| holds(parent, references::can_be_referenced))
        };
        let stored: Vec<_> = parents.iter().map(convert).collect();
        let mut by_hash: HashMap<u64, Vec<usize>> = HashMap::new();
        let mut by_fragment: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (number, values) in stored.iter().enumerate() {
            let Some(values) = values else { continue };
            by_hash.entry(hash_values(&values.iter().collect::<Vec<_>>())).or_default().push(number);
            parents[number].fragments.clone().for_each(|own| by_fragment.entry(own).or_default().push(number));
        }
        ParentSet { query, parents, positions, stored, by_hash, by_fragment, is_searchable }
    }

    /// Returns true if one prefix of an index finds all children of a parent.
    fn has_one_prefix(&self) -> bool {
        self.is_searchable && !self.query.comparison.has_padding()
    }

    /// Returns the parent that a row of a fragment references, given the row's values in the query's columns.
    pub(super) fn parent_of(&self, fragment: usize, values: &[&Value]) -> Option<usize> {
        let candidates: &[usize] =
            if self.parents.len() == 1 { &[0] } else { self.by_hash.get(&self.hash_of(values))? };
        candidates.iter().copied().find(|number| {
            let parent = &self.parents[*number];
            parent.fragments.contains(&fragment)
                && self.query.comparison.matches(values.iter().copied(), &parent.values)
        })
    }

    /// Returns the hash under which the parent of a row with these values is listed.
    fn hash_of(&self, values: &[&Value]) -> u64 {
        if !self.query.comparison.has_padding() {
            return hash_values(values);
        }
        let mut trimmed: Vec<Value> = values.iter().copied().cloned().collect();
        self.query.comparison.trim(&mut trimmed);
        hash_values(&trimmed.iter().collect::<Vec<_>>())
    }

    /// Returns the parents' values in the order of a global index, by the fragment that has their entries.
    fn entry_prefixes(&self, entries: &EntryTable) -> Option<BTreeMap<usize, Vec<Vec<Value>>>> {
        let offset = |located: &usize| self.positions.iter().position(|position| position == located);
        let offsets: Vec<usize> = entries.located_positions().iter().map(offset).collect::<Option<_>>()?;
        let mut by_fragment: BTreeMap<usize, Vec<Vec<Value>>> = BTreeMap::new();
        for values in self.stored.iter().flatten() {
            let prefix: Vec<Value> = offsets.iter().map(|at| values[*at].clone()).collect();
            by_fragment.entry(entries.fragment_with(&prefix)?).or_default().push(prefix);
        }
        Some(by_fragment)
    }
}

/// Returns the number of keys that a search keeps in memory.
pub(super) fn max_set_rows() -> usize {
    probes::threshold("foreign key: children of a set", 2, MAX_SET_ROWS)
}

/// Returns the number of children at which the search of one of several fragments gives up. Most have about their
/// share of the children.
fn step_limit(fragments: usize) -> usize {
    let limit = (4 * MAX_SET_ROWS / fragments.max(1)).clamp(MAX_SET_PARENTS, MAX_SET_ROWS);
    limit.min(probes::threshold("foreign key: children in a step", 2, MAX_SET_ROWS))
}

/// The snapshot in which a search reads.
#[derive(Clone, Copy)]
enum Snapshot {
    Own,
    Latest,
}

/// Finds the children of a table's rows.
pub(super) struct ChildSearch<'a> {
    row_locks: &'a RowLocker<'a>,
    parent: &'a Arc<Table>,
    /// The number of parents in the next set.
    set_size: usize,
}

impl<'a> ChildSearch<'a> {
    pub(super) fn new(row_locks: &'a RowLocker<'a>, parent: &'a Arc<Table>) -> Self {
        let set_size = probes::threshold("foreign key: parents in a set", 1, MAX_SET_PARENTS);
        ChildSearch { row_locks, parent, set_size }
    }

    /// Returns the children of all parents.
    pub(super) async fn all(&mut self, query: ChildQuery<'_>, parents: &[LostValues]) -> Result<ChildKeys> {
        let mut found = ChildKeys::default();
        let mut done = 0;
        while done < parents.len() {
            done = self.first(query, parents, done..parents.len(), &mut found).await?;
        }
        Ok(found)
    }

    /// Adds the children of the first parents in a range to `found`, and at least those of one. Returns the position
    /// after those parents. The range must not be empty.
    pub(super) async fn first(
        &mut self,
        query: ChildQuery<'_>,
        parents: &[LostValues],
        range: Range<usize>,
        found: &mut ChildKeys,
    ) -> Result<usize> {
        let row_locks = self.row_locks;
        loop {
            let set = ParentSet::new(query, &parents[range.start..range.end.min(range.start + self.set_size)]);
            let positions = range.start..range.start + set.parents.len();
            match self.keys(&set).await? {
                Some(by_fragment) => {
                    for (fragment, keys) in by_fragment {
                        for key in keys {
                            found
                                .push(ChildKey { parents: positions.clone(), fragment, key }, &row_locks.node.spill)?;
                        }
                    }
                }
                None if set.parents.len() == 1 => Box::pin(self.spool_keys(&set, range.start, found)).await?,
                None => {
                    self.set_size = (set.parents.len() / 8).max(1);
                    continue;
                }
            }
            delay_point("foreign key: between finding and locking the children").await;
            return Ok(positions.end);
        }
    }

    /// Adds any number of children to `found`. The set has only the parent at `position`.
    async fn spool_keys(&self, set: &ParentSet<'_>, position: usize, found: &mut ChildKeys) -> Result<()> {
        probes::rare("foreign key: a parent has very many children");
        let ChildQuery { child, columns, comparison, .. } = set.query;
        let values = &set.parents[0].values;
        let space = &self.row_locks.node.spill;
        let hash = |key: &Key| (0_u32, hash_values(&key.iter().collect::<Vec<_>>()).to_le_bytes());
        for &fragment in set.by_fragment.keys() {
            let replica = route::first_replica(child, fragment)?;
            let child_key = |key: Key| ChildKey { parents: position..position + 1, fragment, key };
            // The keys in the transaction's own snapshot, by a hash that equal keys share.
            let mut own_keys = SpillMap::<[u8; 8], KeyLists>::default();
            if self.needs_own_snapshot(child) {
                let branch = self.branch(set, replica.site, Snapshot::Own).await?;
                let mut sink = |key: Key| -> Result<bool> {
                    let mut with_hash = own_keys.take(&hash(&key))?.unwrap_or_default();
                    with_hash.push(key.clone());
                    own_keys.insert(hash(&key), with_hash, space)?;
                    found.push(child_key(key), space).map(|()| true)
                };
                visit_matching_keys(&*branch, &replica, &set.positions, columns, values, comparison, &mut sink).await?;
                own_keys.compact(space)?;
            }
            let branch = self.branch(set, replica.site, Snapshot::Latest).await?;
            let mut sink = |key: Key| -> Result<bool> {
                let with_hash = own_keys.get(&hash(&key))?.unwrap_or_default();
                if !with_hash.iter().any(|own| is_same_key(own, &key)) {
                    found.push(child_key(key), space)?;
                }
                Ok(true)
            };
            visit_matching_keys(&*branch, &replica, &set.positions, columns, values, comparison, &mut sink).await?;
        }
        Ok(())
    }

    /// Returns the keys of the children, or `None` if there are too many.
    async fn keys(&self, set: &ParentSet<'_>) -> Result<Option<Vec<FragmentKeys>>> {
        let mut keys = vec![vec![]; set.by_fragment.len()];
        if self.needs_own_snapshot(set.query.child) {
            let Some(own) = self.keys_in(set, Snapshot::Own).await? else { return Ok(None) };
            keys = own;
        }
        let Some(latest) = self.keys_in(set, Snapshot::Latest).await? else { return Ok(None) };
        keys.iter_mut().zip(latest).for_each(|(keys, latest)| add_missing_keys(keys, latest));
        Ok(Some(set.by_fragment.keys().copied().zip(keys).filter(|(_, keys)| !keys.is_empty()).collect()))
    }

    /// Returns false if only the latest commits matter, because the transaction has not written to the table.
    fn needs_own_snapshot(&self, child: &Table) -> bool {
        let branches = &self.row_locks.branches;
        branches.options.isolation != Isolation::ReadCommitted
            || branches.branch_set.guest().is_some()
            || branches.lock_set.holds(child.id, TableLock::Write)
    }

    /// Returns the keys in each fragment of the set. It releases the branches that it opens, because each may use a
    /// connection of its own, which must not be held during a lock wait.
    async fn keys_in(&self, set: &ParentSet<'_>, snapshot: Snapshot) -> Result<Option<Vec<Vec<Key>>>> {
        let ChildQuery { child, columns, .. } = set.query;
        let is_single = set.parents.len() == 1;
        if let Some(entries) = self.global_index(set)
            && let Some(keys) = Box::pin(self.look_up_entries(set, &entries, snapshot)).await?
        {
            return Ok(Some(keys));
        }
        if let Some(covering) = CoveringIndex::for_columns(child, columns).filter(|_| set.has_one_prefix()) {
            let keys = self.look_up(set, &covering, snapshot).await?;
            if keys.is_some() || !is_single {
                return Ok(keys);
            }
        }
        let mut keys = Vec::with_capacity(set.by_fragment.len());
        let mut remaining = max_set_rows();
        let branches = &self.row_locks.branches;
        let fragments: Vec<usize> = set.by_fragment.keys().copied().collect();
        let is_concurrent = branches.has_remote_fragment(child)
            && fragments.iter().all(|fragment| branches.sole_replica(child, *fragment).is_some());
        for together in fragments.chunks(if is_concurrent { MAX_CONCURRENT_SCANS } else { 1 }) {
            let mut scans = Vec::with_capacity(together.len());
            for &fragment in together {
                let replica = route::first_replica(child, fragment)?;
                let branch = self.branch(set, replica.site, snapshot).await?;
                let limit = remaining;
                scans.push(async move { scan(&*branch, &replica, set, fragment, limit).await });
            }
            for found in try_join_all(scans).await? {
                remaining = remaining.saturating_sub(found.len());
                keys.push(found);
            }
            if remaining == 0 {
                return Ok(None);
            }
        }
        Ok(Some(keys))
    }

    /// Searches an index in one phase. Returns `None` if there are too many children for that.
    async fn look_up(
        &self,
        set: &ParentSet<'_>,
        covering: &CoveringIndex,
        snapshot: Snapshot,
    ) -> Result<Option<Vec<Vec<Key>>>> {
        let child = set.query.child;
        let mut columns = child.key_positions();
        let key_length = columns.len();
        columns.extend(&set.positions);
        let limit = step_limit(set.by_fragment.len());
        let mut phase = Phase::new(&self.row_locks.branches);
        for (fragment, parents) in &set.by_fragment {
            let values = parents.iter().filter_map(|number| set.stored[*number].as_deref());
            let prefixes = values.map(|values| covering.prefix(values)).collect();
            let action = StepAction::Scan { index: covering.index, prefixes, columns: columns.clone(), limit };
            phase.add(route::first_replica(child, *fragment)?, action)?;
        }
        let results = self.run(&phase, set, snapshot).await?;
        let subject = Subject::of_scan(child.id, covering.index, true);
        let mut keys = Vec::with_capacity(results.len());
        for ((fragment, parents), result) in set.by_fragment.iter().zip(results) {
            let mut found = result.into_scanned()?;
            if found.len() >= limit {
                return Ok(None);
            }
            counters::add_scans(child.name.schema(), subject, parents.len() as u64, found.len() as u64);
            found.retain(|row| set.parent_of(*fragment, &row[key_length..].iter().collect::<Vec<_>>()).is_some());
            found.iter_mut().for_each(|row| row.truncate(key_length));
            keys.push(found);
        }
        Ok(Some(keys))
    }

    /// Returns a complete global index on exactly the columns of the search, if it can save requests.
    fn global_index(&self, set: &ParentSet<'_>) -> Option<EntryTable> {
        let child = set.query.child;
        if child.global_indexes.is_empty()
            || !child.is_placed_by_values()
            || !set.has_one_prefix()
            || set.by_fragment.len() < 2
            || !self.row_locks.branches.has_remote_fragment(child)
        {
            return None;
        }
        let definitions = self.row_locks.branches.catalog.definitions();
        let searched: BTreeSet<&usize> = set.positions.iter().collect();
        child.global_indexes.iter().find_map(|global| {
            let entries = definitions.global_indexes().complete_entry_table(child, global.index)?;
            let located: BTreeSet<&usize> = entries.located_positions().iter().collect();
            let is_exact = located == searched;
            is_exact.then_some(entries)
        })
    }

    /// Takes the keys from the entries of a global index, in one phase. Returns `None` if there are too many for that,
    /// or if the index has changed.
    async fn look_up_entries(
        &self,
        set: &ParentSet<'_>,
        entries: &EntryTable,
        snapshot: Snapshot,
    ) -> Result<Option<Vec<Vec<Key>>>> {
        let Some(by_fragment) = set.entry_prefixes(entries) else { return Ok(None) };
        let limit = step_limit(by_fragment.len());
        let mut phase = Phase::new(&self.row_locks.branches);
        for (fragment, prefixes) in by_fragment {
            let columns = (0..entries.stored.columns.len()).collect();
            let action = StepAction::Scan { index: None, prefixes, columns, limit };
            phase.add(route::first_replica(&entries.stored, fragment)?, action)?;
        }
        let mut keys: BTreeMap<usize, Vec<Key>> = BTreeMap::new();
        for result in self.run(&phase, set, snapshot).await? {
            let found = result.into_scanned()?;
            if found.len() >= limit {
                return Ok(None);
            }
            for entry in found {
                let Some((fragment, key)) = entries.locate(entry) else { return Ok(None) };
                keys.entry(fragment).or_default().push(key);
            }
        }
        // The transaction has no lock on the entry table, whose fragments may have moved.
        if !self.row_locks.placement.is_still_complete(entries).unwrap_or(false) {
            return Ok(None);
        }
        let child = set.query.child;
        let count = keys.values().map(Vec::len).sum::<usize>();
        let subject = Subject::of_scan(child.id, entries.index, true);
        counters::add_scans(child.name.schema(), subject, set.parents.len() as u64, count as u64);
        Ok(Some(set.by_fragment.keys().map(|fragment| keys.remove(fragment).unwrap_or_default()).collect()))
    }

    async fn run(&self, phase: &Phase<'_>, set: &ParentSet<'_>, snapshot: Snapshot) -> Result<Vec<StepResult>> {
        let mut opening = vec![];
        for site in phase.sites() {
            opening.push(self.branch(set, site, snapshot));
        }
        let opened = try_join_all(opening).await?;
        phase.run_in(&opened).await
    }

    async fn branch(&self, set: &ParentSet<'_>, site: SiteId, snapshot: Snapshot) -> Result<Arc<dyn Branch>> {
        match snapshot {
            Snapshot::Own => self.row_locks.branches.branch_at(site).await,
            Snapshot::Latest => self.open_latest(set, site).await,
        }
    }

    /// Opens a branch that sees the latest commits. First waits for transactions that have committed at a parent
    /// row's participant, releasing their lock on it, but have not yet committed at the child's participant.
    async fn open_latest(&self, set: &ParentSet<'_>, site: SiteId) -> Result<Arc<dyn Branch>> {
        let site = self.row_locks.node.sites.get(site)?.site;
        let mut participants = self.lock_participants(set)?;
        participants.retain(|other| *other != site.participant());
        if !participants.is_empty() {
            participants.push(site.participant());
            self.row_locks.node.coordinator.wait_for_partial_commits(participants).await?;
        }
        let options =
            BranchOptions { isolation: Isolation::ReadCommitted, read_only: true, ..*self.row_locks.branches.options };
        // Open a new branch for each search, because a lock wait may have occurred since the last one.
        site.begin(options).await
    }

    /// Returns the participants at which a transaction that wrote a child row may have locked the parent row. The
    /// parent row may have moved since.
    fn lock_participants(&self, set: &ParentSet<'_>) -> Result<Vec<ParticipantId>> {
        let ranges: BTreeSet<_> = set.parents.iter().map(|own| (own.locked_in.start, own.locked_in.end)).collect();
        let fragments: BTreeSet<usize> = ranges.into_iter().flat_map(|(start, end)| start..end).collect();
        let locking_replicas = if self.parent.is_global() { usize::MAX } else { 1 };
        let routes = fragments.into_iter().filter_map(|own| Route::for_fragment(self.parent, own));
        let sites = routes.flat_map(|route| route.locks.iter().take(locking_replicas));
        let participants = sites.map(|site| self.row_locks.node.sites.participant(*site));
        Ok(participants.collect::<Result<BTreeSet<_>>>()?.into_iter().collect())
    }
}

/// Returns the keys of the children in one fragment. The search ends after `limit` keys. Without a usable index, one
/// scan serves all parents.
async fn scan(
    branch: &dyn Branch,
    replica: &Replica,
    set: &ParentSet<'_>,
    fragment: usize,
    limit: usize,
) -> Result<Vec<Key>> {
    let mut keys = vec![];
    let mut sink = |key: Key| -> Result<bool> {
        keys.push(key);
        Ok(keys.len() < limit)
    };
    let ChildQuery { child, columns, comparison, .. } = set.query;
    if set.parents.len() == 1 || (set.is_searchable && CoveringIndex::for_columns(child, columns).is_some()) {
        for &number in &set.by_fragment[&fragment] {
            let values = &set.parents[number].values;
            if !visit_matching_keys(branch, replica, &set.positions, columns, values, comparison, &mut sink).await? {
                break;
            }
        }
    } else {
        let matches = |values: &[Value]| set.parent_of(fragment, &values.iter().collect::<Vec<_>>()).is_some();
        visit_keys(branch, replica, &set.positions, (None, KeyRange::ALL), &matches, &mut sink).await?;
    }
    Ok(keys)
}

/// The codec of the keys that share a hash.
#[derive(Clone, Default)]
struct KeyLists;

impl Codec for KeyLists {
    type Item = Vec<Key>;

    fn size(keys: &Vec<Key>) -> usize {
        size_of::<Vec<Key>>() + keys.iter().map(Rows::size).sum::<usize>()
    }

    fn encode(&mut self, keys: &Vec<Key>, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(keys, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Vec<Key>> {
        spool::decode(&mut bytes)
    }
}

fn is_same_key(a: &[Value], b: &[Value]) -> bool {
    a == b || rows::same_values(a, b)
}

/// Appends those of `further` that `keys` lacks.
fn add_missing_keys(keys: &mut Vec<Key>, mut further: Vec<Key>) {
    if *keys == further {
        return;
    }
    let mut known: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
    known.sort_by(|a, b| rows::compare_keys(a, b));
    further.retain(|key| {
        let first = known.partition_point(|own| rows::compare_keys(own, key).is_lt());
        let mut equal = known[first..].iter().take_while(|own| rows::compare_keys(own, key).is_eq());
        !equal.any(|own| is_same_key(own, key))
    });
    keys.append(&mut further);
}
