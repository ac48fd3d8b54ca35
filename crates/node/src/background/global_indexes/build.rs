//! The build of one global index, with a transaction for each chunk of rows.
//!
//! Invariants:
//! - An entry is inserted under the lock of its row, so no writer can make it stale.
//! - A transaction that waits for a row lock handles only that row.

use super::compare;
use crate::rows::{self, Key};
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{
    CatalogCommand, ColumnMask, EntryTable, Error, ErrorKind, FragmentId, GlobalIndexState, RelationId, Result, Row,
    RowPlacement, Table, TableChange, costly_invariant, invariant, probes,
};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, FragmentRef, RowLocks as _, SchemaChanges as _, SiteInfo as _, TableLock,
    TableLocks as _,
};
use atoll_ports::join::join_all;
use atoll_ports::progress::{Progress, TaskKind};
use atoll_ports::site::{BranchOptions, Isolation, LockMode, LockWait, RowChange};
use atoll_ports::task::delay_point;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of rows that one transaction locks.
const CHUNK_ROWS: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Deletes all entries.
    Clear,
    /// Inserts the entries of all rows.
    Fill,
    Compare,
    Complete,
}

impl Phase {
    /// Returns the name in `atoll.progress`.
    fn name(self) -> &'static str {
        match self {
            Phase::Clear => "clearing index",
            Phase::Fill => "building index",
            Phase::Compare => "validating index",
            Phase::Complete => "committing",
        }
    }
}

/// The progress of a pass over a table. It knows fragments by their IDs, so it also covers those that splits create.
#[derive(Default)]
struct Pass {
    finished: BTreeSet<FragmentId>,
    /// The fragment that is being read, and the last key of the previous chunk.
    current: Option<(FragmentId, Option<Key>)>,
    /// The keys of that chunk that other transactions had locked.
    skipped: Vec<Key>,
    /// True if that chunk was the last of its fragment.
    is_at_end: bool,
}

impl Pass {
    /// Returns the position of the fragment to continue in, or `None` at the end of the table.
    fn fragment(&mut self, table: &Table) -> Option<usize> {
        let position = self.current.as_ref().and_then(|(id, _)| table.fragment_position(*id));
        if position.is_some() && !(self.is_at_end && self.skipped.is_empty()) {
            return position;
        }
        self.finished.extend(self.current.take().map(|(id, _)| id));
        self.skipped.clear();
        self.is_at_end = false;
        let position = table.fragments.iter().position(|fragment| !self.finished.contains(&fragment.id))?;
        self.current = Some((table.fragments[position].id, None));
        Some(position)
    }
}

pub(super) struct Build {
    id: RelationId,
    /// The state of the index when the build began.
    pub(super) state: GlobalIndexState,
    phase: Phase,
    pass: Pass,
    progress: Progress,
}

impl Build {
    pub(super) fn new(node: &NodeContext, id: RelationId, state: GlobalIndexState) -> Self {
        let progress = node.index_builds.start(TaskKind::GlobalIndex(id));
        progress.set_phase(Phase::Clear.name());
        Build { id, state, phase: Phase::Clear, pass: Pass::default(), progress }
    }

    /// Runs one transaction. After an error, the next call repeats it.
    pub(super) async fn step(&mut self, node: &Arc<NodeContext>) -> Result<()> {
        match self.phase {
            Phase::Clear | Phase::Fill => self.continue_pass(node).await,
            Phase::Compare => self.compare(node).await,
            Phase::Complete => self.complete(node).await,
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.pass = Pass::default();
        self.progress.begin_phase(phase.name(), 0);
    }

    /// Returns the entry table as `txn` sees it.
    fn entries(&self, txn: &Txn) -> Result<EntryTable> {
        let entries = txn.catalog().global_indexes().by_id(self.id).filter(|entries| entries.state == self.state);
        entries
            .ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "a global index has changed during its build"))
    }

    async fn continue_pass(&mut self, node: &Arc<NodeContext>) -> Result<()> {
        let txn = Txn::begin(node, maintenance_options());
        let entries = self.entries(&txn)?;
        let is_clearing = self.phase == Phase::Clear;
        let table = if is_clearing { &entries.stored } else { &entries.indexed };
        let Some(position) = self.pass.fragment(table) else {
            self.enter(if is_clearing { Phase::Fill } else { Phase::Compare });
            return Ok(());
        };
        // The sizes of remote fragments arrive in the background, so the first estimate may be too low.
        let total_rows = estimated_rows(node, table);
        self.progress.update(|state| state.total_rows = total_rows);
        // This also locks the entry table.
        txn.lock_table(&entries.indexed, TableLock::Write).await?;
        let chunk = Chunk { txn: &txn, entries: &entries, fragment: FragmentRef { table: table.clone(), position } };
        if let Some(key) = self.pass.skipped.last().cloned() {
            probes::rare("global index: the build waits for a row that it has skipped");
            let skipped = chunk.process(is_clearing, vec![key], LockWait::Wait).await?;
            costly_invariant!(skipped.is_empty(), "a lock request that waits skips no row");
            self.pass.skipped.pop();
            self.progress.add_rows(1);
            return Ok(());
        }
        let after = self.pass.current.as_ref().and_then(|(_, after)| after.clone());
        let (replica, branch) = txn.branches().open_backfill_source(table, position).await?;
        let limit = probes::threshold("global index: rows of a chunk", 1, CHUNK_ROWS);
        let run = rows::read_run(&*branch, &replica, after, limit).await?;
        drop(branch);
        delay_point("global index: between the read of a chunk and its locks").await;
        let keys: Vec<Key> = run.rows.iter().map(|row| table.key_of(row)).collect();
        let last = keys.last().cloned();
        self.pass.skipped = chunk.process(is_clearing, keys, LockWait::SkipLocked).await?;
        self.progress.add_rows(run.rows.len().saturating_sub(self.pass.skipped.len()) as u64);
        self.pass.current = Some((replica.fragment, last));
        self.pass.is_at_end = run.reaches_end;
        Ok(())
    }

    async fn compare(&mut self, node: &Arc<NodeContext>) -> Result<()> {
        let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..maintenance_options() };
        let txn = Txn::begin(node, options);
        let entries = self.entries(&txn)?;
        // Each attempt reads all rows, and then about as many entries.
        self.progress.begin_phase(Phase::Compare.name(), 2 * estimated_rows(node, &entries.indexed));
        let Some(difference) = compare::difference(&txn, &entries, &self.progress).await? else {
            self.enter(Phase::Complete);
            return Ok(());
        };
        probes::rare("unexpected: global index: the entries differ from the rows after the build");
        self.enter(Phase::Clear);
        let message = format!("could not build global index \"{}\": {difference}", entries.name());
        Err(Error::new(ErrorKind::DataCorrupted, message).table(&entries.indexed.name))
    }

    async fn complete(&self, node: &Arc<NodeContext>) -> Result<()> {
        delay_point("global index: between the comparison and the completion").await;
        let txn = Txn::begin_yielding(node);
        txn.lock_definitions(&[]).await?;
        let entries = self.entries(&txn)?;
        txn.apply(state_command(&entries, GlobalIndexState { is_complete: true, ..self.state })).await?;
        txn.commit().await?;
        tracing::info!(table = %entries.indexed.name, index = entries.name(), "built a global index");
        Ok(())
    }
}

fn estimated_rows(node: &NodeContext, table: &Table) -> u64 {
    table.fragments.iter().map(|fragment| node.sites.statistics(table, fragment.id).rows).sum()
}

pub(super) fn state_command(entries: &EntryTable, state: GlobalIndexState) -> CatalogCommand {
    let change = TableChange::SetGlobalIndexState(entries.stored.id, state);
    CatalogCommand::AlterTable { table: entries.indexed.name.clone(), change }
}

/// A transaction on some rows of one fragment, which belongs to either of the two tables.
struct Chunk<'a> {
    txn: &'a Txn,
    entries: &'a EntryTable,
    fragment: FragmentRef,
}

impl Chunk<'_> {
    /// Deletes the entries with these keys, or inserts those of the rows with these keys. Commits, and returns the keys
    /// that it has skipped.
    async fn process(&self, is_clearing: bool, keys: Vec<Key>, wait: LockWait) -> Result<Vec<Key>> {
        if keys.is_empty() {
            return Ok(vec![]);
        }
        let mode = if is_clearing { LockMode::Exclusive } else { LockMode::Shared };
        let locked = self.txn.lock(&self.fragment, &keys, mode, wait, ColumnMask::ALL).await?;
        invariant!(locked.len() == keys.len(), "a lock request has a result for each key");
        let mut skipped = vec![];
        let mut found = vec![];
        for (key, row) in keys.into_iter().zip(locked) {
            if row.locked {
                found.extend(row.row);
            } else {
                skipped.push(key);
            }
        }
        let changes = if is_clearing {
            found.into_iter().map(RowChange::Delete).collect()
        } else {
            self.missing_entries(&found, wait, &mut skipped).await?
        };
        invariant!(!self.entries.state.is_complete, "a build changes no complete index");
        delay_point("global index: between the locks of a chunk and its entries").await;
        let written = self.txn.apply_entries(self.entries, changes).await;
        written.map_err(|error| error.while_building_index(self.entries.name(), &self.entries.indexed.name))?;
        self.txn.commit().await?;
        Ok(skipped)
    }

    /// Returns the insertions that locked rows need. An entry that another row has taken makes its insertion fail.
    ///
    /// The entries are locked, because the previous writer of a row may still be committing in their group.
    async fn missing_entries(&self, locked: &[Row], wait: LockWait, skipped: &mut Vec<Key>) -> Result<Vec<RowChange>> {
        let EntryTable { indexed, stored, .. } = self.entries;
        let mut by_fragment: BTreeMap<usize, Vec<(&Row, Row)>> = BTreeMap::new();
        for row in locked {
            if let Some(entry) = self.entries.entry_of(row)
                && let RowPlacement::Fragment(position) = stored.place(&entry)
            {
                by_fragment.entry(position).or_default().push((row, entry));
            }
        }
        let txn = self.txn;
        let mut requests = vec![];
        for (position, pairs) in &by_fragment {
            let fragment = FragmentRef { table: stored.clone(), position: *position };
            let keys: Vec<Key> = pairs.iter().map(|(_, entry)| stored.key_of(entry)).collect();
            requests.push(async move { txn.lock(&fragment, &keys, LockMode::Exclusive, wait, ColumnMask::ALL).await });
        }
        let responses = join_all(requests).await;
        let mut changes = vec![];
        for (pairs, response) in by_fragment.into_values().zip(responses) {
            for ((row, entry), existing) in pairs.into_iter().zip(response?) {
                if !existing.locked {
                    skipped.push(indexed.key_of(row));
                } else if existing.row.is_none_or(|existing| !rows::identical_rows(&existing, &entry)) {
                    changes.push(RowChange::Insert(entry));
                }
            }
        }
        Ok(changes)
    }
}
