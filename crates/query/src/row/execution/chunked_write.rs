//! Writes spilled changes in chunks, with the outcome that a single write would have.
//!
//! Foreign keys and deferrable constraints are checked after the last chunk. Other unique constraints are checked for
//! each chunk, so one that takes a value from a later chunk is *blocked*. It is undone, and written after the others.
//!
//! Invariant: each write is valid on its own, and a row gives up a key before another takes it. The change log and the
//! actions of foreign keys rely on that order.

use super::computed;
use crate::row::bound::plan::RowPlan;
use crate::row::buffers::change::{CHUNK_ROWS, row_bytes};
use crate::row::buffers::changes::{TableChanges, assign_hidden_keys};
use crate::row::buffers::spilled::chunk_bytes;
use crate::row::buffers::usage::Usage;
use crate::row::state::context::RunContext;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, ColumnMask, Error, ErrorKind, Fragmentation, Result, Row, Table, Tag, Value, probes};
use atoll_ports::cluster::{FragmentRef, KeyLock, ParentChanges, PostponedChanges, RowRules};
use atoll_ports::progress::Progress;
use atoll_ports::scheduler;
use atoll_ports::site::{LockMode, LockWait, RowChange};
use atoll_ports::spool::{self, Codec, Rows, Spool};
use atoll_ports::task::delay_point;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Writes locked changes.
pub(super) async fn write(
    changes: TableChanges,
    plan: &RowPlan,
    cx: &RunContext,
    rules: Option<&dyn RowRules>,
) -> Result<()> {
    let table = &changes.table.clone();
    let postponing = rules.filter(|rules| rules.is_partial() && !has_co_located_rows(table, plan));
    let chunk_rules = ChunkRules { postponing, ..ChunkRules::new(cx, rules, true) };
    let is_divisible = changes.is_divisible(plan);
    let progress = cx.start_work(table.id);
    let writer = ChunkWriter {
        plan,
        cx,
        table,
        progress: &progress,
        rules: if is_divisible { rules } else { Some(&chunk_rules) },
    };
    let may_block = changes.assigns_unique_values();
    let may_reinsert = may_reinsert(&changes, plan, cx);
    let changed_rows = changes.changed_rows();
    let (mut changed, inserted) = changes.into_parts(cx)?;
    progress.begin_phase("writing rows", (changed_rows + inserted.len()) as u64);
    let mut blocked = Spool::<Chunks>::default();
    while let Some(chunk) = changed.next_chunk(CHUNK_ROWS, chunk_bytes(cx))? {
        let chunk: Vec<RowChange> = chunk.into_iter().filter_map(|change| change.into_row_change(table)).collect();
        if !may_block {
            writer.write(chunk).await?;
        } else if !writer.try_write(&chunk, &chunk_rules).await? {
            blocked.push(chunk, cx)?;
        }
    }
    drop(changed);
    writer.write_blocked(blocked, &chunk_rules, may_reinsert).await?;
    writer.insert(inserted, true).await?;
    if is_divisible || postponing.is_some() {
        return Ok(());
    }
    progress.begin_phase("applying foreign keys", 0);
    let postponed = std::mem::take(&mut *chunk_rules.postponed.lock());
    let plain = ChunkRules::new(cx, None, false);
    cx.txn.complete_writes(postponed, rules.unwrap_or(&plain)).await
}

/// Returns true if the fragment of another table's rows is found through their parent rows in `table`.
fn has_co_located_rows(table: &Table, plan: &RowPlan) -> bool {
    let tags = plan.catalog.tags();
    let mut children = tags.tables(Tag::DerivedFrom(table.id));
    children.any(|child| matches!(child.fragmentation, Fragmentation::Derived { direct: false, .. }))
}

/// Returns true if no other row and no cursor notices that an update is replaced with a deletion and an insertion.
fn may_reinsert(changes: &TableChanges, plan: &RowPlan, cx: &RunContext) -> bool {
    let table = &changes.table;
    let placement = table.placement_positions();
    let is_affected =
        |columns: &[ColumnId]| changes.assigns(|at| placement.contains(&at) || columns.contains(&table.columns[at].id));
    !is_adopted(table)
        && !cx.nesting.trackers.tracks(table.id)
        && !plan.catalog.tags().any(Tag::DerivedFrom(table.id))
        && !plan.catalog.tags().references_to(table.id).any(|(_, key)| is_affected(&key.parent_columns))
}

/// Returns true if a table can have triggers and foreign keys that the catalog does not know.
fn is_adopted(table: &Table) -> bool {
    table.fragments.iter().any(|fragment| !fragment.adopted.is_empty())
}

struct ChunkWriter<'a> {
    plan: &'a RowPlan,
    cx: &'a RunContext,
    table: &'a Arc<Table>,
    progress: &'a Progress,
    rules: Option<&'a dyn RowRules>,
}

impl ChunkWriter<'_> {
    async fn write(&self, chunk: Vec<RowChange>) -> Result<()> {
        self.cx.nesting.record(self.table, chunk.iter())?;
        self.progress.add_rows(chunk.len() as u64);
        computed::write(self.plan, self.cx, self.table, chunk, self.rules).await?;
        self.pause().await
    }

    async fn pause(&self) -> Result<()> {
        scheduler::yield_now().await;
        delay_point("statement: has written a chunk of spilled changes").await;
        self.cx.interrupt.check()
    }

    /// Writes a chunk unless it is blocked. Returns false in that case.
    async fn try_write(&self, chunk: &[RowChange], rules: &ChunkRules<'_>) -> Result<bool> {
        let RunContext { txn, nesting, .. } = self.cx;
        rules.has_actions.store(false, Ordering::Relaxed);
        let savepoint = nesting.trackers.savepoint(&**txn);
        let written = computed::write(self.plan, self.cx, self.table, chunk.to_vec(), self.rules).await;
        let is_conflict =
            |error: &Error| matches!(error.kind(), ErrorKind::UniqueViolation | ErrorKind::ExclusionViolation);
        let is_blocked = match written {
            Ok(()) => false,
            // The triggers of an action cannot be repeated, and the chunk itself has passed its checks by then.
            Err(error) if is_conflict(&error) && !rules.has_actions.load(Ordering::Relaxed) => true,
            Err(error) => return Err(error),
        };
        if is_blocked {
            probes::rare("statement: a chunk needs a value of a later one");
            nesting.trackers.rollback_to(&**txn, savepoint);
        } else {
            nesting.record(self.table, chunk.iter())?;
            self.progress.add_rows(chunk.len() as u64);
        }
        txn.release(savepoint);
        self.pause().await?;
        Ok(!is_blocked)
    }

    /// Writes the blocked chunks, the last one first. That order suits an update which shifts all keys upwards.
    async fn write_blocked(&self, blocked: Spool<Chunks>, rules: &ChunkRules<'_>, may_reinsert: bool) -> Result<()> {
        let mut remaining = Spool::<Chunks>::default();
        for index in (0..blocked.len()).rev() {
            let chunk = blocked.get(index)?;
            if !self.try_write(&chunk, rules).await? {
                remaining.push(chunk, self.cx)?;
            }
        }
        drop(blocked);
        if remaining.is_empty() {
            return Ok(());
        }
        if may_reinsert && remaining.has_spilled() {
            return self.reinsert(remaining, rules).await;
        }
        let mut usage = Usage::default();
        let mut all = Vec::new();
        for index in 0..remaining.len() {
            let chunk = remaining.get(index)?;
            if usage.add_bytes(Chunks::size(&chunk)).is_err() {
                drop((all, usage));
                return self.reject(remaining, rules).await;
            }
            all.extend(chunk);
        }
        self.write(all).await
    }

    /// Fails for chunks that block each other and do not fit in memory.
    async fn reject(&self, chunks: Spool<Chunks>, rules: &ChunkRules<'_>) -> Result<()> {
        if !is_adopted(self.table) {
            // This finds a real violation. The statement fails either way, so nothing notices the deletions.
            self.reinsert(chunks, rules).await?;
        }
        let name = &self.table.name;
        let message = format!("too many rows of table \"{name}\" exchange unique values in one statement");
        Err(Error::new(ErrorKind::ProgramLimit, message)
            .detail("These rows must be written together, and do not fit in memory.")
            .hint("Assign unused values first, and the final values in a second statement."))
    }

    /// Deletes the old rows of chunks that block each other, and then inserts their new rows.
    async fn reinsert(&self, chunks: Spool<Chunks>, rules: &ChunkRules<'_>) -> Result<()> {
        probes::rare("statement: updates are split into deletions and insertions");
        // The writes do not show that the rows move.
        self.cx.txn.lock_keys(self.table, KeyLock::Change).await?;
        let mut new_rows = Spool::<Rows>::default();
        for chunk in chunks {
            let mut replaced = Vec::new();
            let mut others = Vec::new();
            for change in chunk? {
                match change {
                    RowChange::Update { old, new } => {
                        new_rows.push(self.complete_row(&old, new).await?, self.cx)?;
                        replaced.push(RowChange::Delete(old));
                    }
                    other => others.push(other),
                }
            }
            self.write(others).await?;
            rules.ignores_parents.store(true, Ordering::Relaxed);
            // The insertions count as the progress.
            self.cx.nesting.record(self.table, replaced.iter())?;
            computed::write(self.plan, self.cx, self.table, replaced, self.rules).await?;
            rules.ignores_parents.store(false, Ordering::Relaxed);
        }
        self.insert(new_rows, false).await
    }

    /// Turns the new row of an update into one that can be inserted.
    async fn complete_row(&self, old: &Row, mut new: Row) -> Result<Row> {
        if let Some(position) = self.table.row_version_position() {
            // An inserted row would keep its version.
            new[position] = Value::Null;
        }
        if !new.iter().any(Value::is_unread) {
            return Ok(new);
        }
        let txn = &*self.cx.txn;
        let fragment = FragmentRef { table: self.table.clone(), position: txn.place(self.table, old).await? };
        let keys = [self.table.key_of(old)];
        let mut locked = txn.lock(&fragment, &keys, LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
        let stored = locked.pop().and_then(|locked| locked.row);
        let stored = stored.ok_or_else(|| Error::internal("a locked row has disappeared"))?;
        Ok(new.into_iter().zip(stored).map(|(own, stored)| if own.is_unread() { stored } else { own }).collect())
    }

    async fn insert(&self, rows: Spool<Rows>, needs_keys: bool) -> Result<()> {
        let max_bytes = chunk_bytes(self.cx);
        let mut rows = rows.into_iter();
        loop {
            let mut chunk = Vec::new();
            let mut bytes = 0;
            while chunk.len() < CHUNK_ROWS
                && bytes < max_bytes
                && let Some(row) = rows.next().transpose()?
            {
                bytes += row_bytes(&row);
                chunk.push(row);
            }
            if chunk.is_empty() {
                return Ok(());
            }
            if needs_keys {
                assign_hidden_keys(self.table, &mut chunk, &*self.cx.cluster, &*self.cx.txn);
            }
            let changes: Vec<RowChange> = chunk.into_iter().map(RowChange::Insert).collect();
            self.write(changes).await?;
        }
    }
}

/// Makes the checks and actions of foreign keys wait for the last chunk.
struct ChunkRules<'a> {
    cx: &'a RunContext,
    /// The rules of the statement, if its actions need any.
    own: Option<&'a dyn RowRules>,
    is_partial: bool,
    /// The rules of the statement, if they postpone the actions even longer. `postponed` then stays empty.
    postponing: Option<&'a dyn RowRules>,
    postponed: Mutex<PostponedChanges>,
    /// True while rows are deleted that will be inserted again.
    ignores_parents: AtomicBool,
    /// True if an action has run or has been postponed.
    has_actions: AtomicBool,
}

impl<'a> ChunkRules<'a> {
    fn new(cx: &'a RunContext, own: Option<&'a dyn RowRules>, is_partial: bool) -> Self {
        ChunkRules {
            cx,
            own,
            is_partial,
            postponing: None,
            postponed: Mutex::default(),
            ignores_parents: AtomicBool::new(false),
            has_actions: AtomicBool::new(false),
        }
    }
}

#[dyn_async]
impl RowRules for ChunkRules<'_> {
    fn skips_foreign_keys(&self, table: &Table) -> bool {
        self.own.is_some_and(|own| own.skips_foreign_keys(table))
    }

    fn skips_actions(&self) -> bool {
        false
    }

    fn is_partial(&self) -> bool {
        self.is_partial
    }

    fn is_chunk(&self) -> bool {
        self.is_partial
    }

    fn postpone(&self, changes: ParentChanges) -> Result<()> {
        self.has_actions.store(true, Ordering::Relaxed);
        match self.postponing {
            _ if self.ignores_parents.load(Ordering::Relaxed) => Ok(()),
            Some(own) => own.postpone(changes),
            None => self.postponed.lock().push(changes, self.cx),
        }
    }

    async fn default_value(&self, table: &Arc<Table>, position: usize) -> Result<Value> {
        let Some(own) = self.own else { return Err(Error::internal("a foreign key action has no rules")) };
        own.default_value(table, position).await
    }

    async fn complete(
        &self,
        table: &Arc<Table>,
        columns: &[ColumnId],
        changes: Vec<RowChange>,
    ) -> Result<Vec<Option<RowChange>>> {
        self.has_actions.store(true, Ordering::Relaxed);
        let Some(own) = self.own else { return Ok(changes.into_iter().map(Some).collect()) };
        own.complete(table, columns, changes).await
    }
}

/// The codec of whole chunks.
#[derive(Clone, Default)]
struct Chunks;

impl Codec for Chunks {
    type Item = Vec<RowChange>;

    fn size(chunk: &Vec<RowChange>) -> usize {
        let size = |change: &RowChange| match change {
            RowChange::Insert(row) | RowChange::Delete(row) => Rows::size(row),
            RowChange::Update { old, new } => Rows::size(old) + Rows::size(new),
        };
        chunk.iter().map(size).sum()
    }

    fn encode(&mut self, chunk: &Vec<RowChange>, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(chunk, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Vec<RowChange>> {
        spool::decode(&mut bytes)
    }
}
