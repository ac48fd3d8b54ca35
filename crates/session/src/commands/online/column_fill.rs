//! Takes the [shadow columns](atoll_model::Shadows) of a statement through the stages of an online schema change.
//!
//! One pass fills all rows, in transactions that lock a chunk of them. Further passes fill the rows that writers have
//! outdated meanwhile. The last one runs under the lock of the switch.
//!
//! Invariant: the first pass reaches every row that is not outdated. Such a row has kept its key since the columns were
//! declared, and can only have moved to a fragment with a higher ID.

use super::cleanup;
use super::column_plan::{ColumnPlan, Publication};
use super::index_build::{Target, index_expressions, publish_index};
use crate::commands::{data_steps, index_progress, phase, reindex};
use crate::ddl::{self, Binder, DdlStep};
use crate::statement::StatementContext;
use atoll_model::{
    CatalogCommand, Error, ErrorKind, FragmentId, Index, PreparedPart, RelationId, Result, ShadowStep, Shadows, Table,
    TableChange, Value, probes,
};
use atoll_ports::progress::{IndexCommand, Progress, WorkKind};
use atoll_ports::scheduler;
use atoll_ports::site::LockWait;
use atoll_ports::task::delay_point;
use atoll_query::row::{self, DrawnValues, FilledRows, Principal, RowPlan, ShadowFill, ShadowSource};
use atoll_query::schema::Definitions;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The limits of one transaction of a pass. Writers of its rows wait for its commit.
const CHUNK_ROWS: usize = 8192;
const CHUNK_BYTES: usize = 4 << 20;
const CHUNK_DURATION: Duration = Duration::from_millis(100);

/// The number of outdated rows that the switch can be expected to fill in a moment.
const FEW_ROWS: u64 = 1000;

/// The maximum number of passes over the outdated rows before the switch, if writers keep ahead of them.
const MAX_CATCH_UP_PASSES: usize = 16;

type Key = Vec<Value>;

/// The shadow columns of one statement.
pub(super) struct ColumnWork {
    plan: ColumnPlan,
    /// The values that committed chunks have drawn.
    drawn: Mutex<DrawnValues>,
    /// Set once a compared column has got another value in some row.
    has_changed_value: AtomicBool,
}

impl PartialEq for ColumnWork {
    fn eq(&self, other: &Self) -> bool {
        self.plan == other.plan
    }
}

/// The rows of a pass.
#[derive(Clone, Copy, PartialEq)]
enum Rows {
    All,
    Outdated,
}

/// The outcome of one transaction of a pass.
#[derive(Default)]
struct Chunk {
    /// The last key that was read, or `None` at the end of the fragment.
    last: Option<Key>,
    rows: u64,
    skipped: Vec<Key>,
    drawn: DrawnValues,
}

impl ColumnWork {
    pub(super) fn new(plan: ColumnPlan) -> Self {
        ColumnWork { plan, drawn: Mutex::default(), has_changed_value: AtomicBool::new(false) }
    }

    /// Returns the expressions that the backfill evaluates.
    pub(super) fn expressions(&self) -> Vec<String> {
        let ColumnPlan { shadows, rules, .. } = &self.plan;
        let mut texts: Vec<String> = shadows.indexes.iter().flat_map(index_expressions).collect();
        texts.extend(rules.checks.iter().map(|check| check.condition.to_string()));
        for value in &rules.values {
            if let ShadowSource::Written(expr) | ShadowSource::Stored(expr) = &value.source {
                texts.push(expr.to_string());
            }
        }
        texts
    }

    /// Adds the shadow columns with their indexes and foreign keys, in a side transaction.
    pub(super) async fn declare(&self, cx: &StatementContext, id: RelationId) -> Result<Vec<PreparedPart>> {
        reindex::alter(cx, id, TableChange::Shadows(ShadowStep::Declare(self.plan.shadows.clone()))).await?;
        reindex::alter(cx, id, TableChange::Shadows(ShadowStep::Track)).await?;
        let table = reindex::current_table(&cx.catalog(), id)?;
        let shadows = shadows_of(&table)?;
        let future = Arc::new(Definitions::new(Arc::new(cx.catalog().with_visible_shadows(id))));
        let future_table = reindex::current_table(future.catalog(), id)?;
        let mut parts = vec![PreparedPart::Shadows, PreparedPart::Index(shadows.outdated_index)];
        for index in &future_table.indexes {
            let order = cx.with_binder(|binder| {
                let binder = Binder { catalog: future.catalog(), definitions: &future, ..*binder };
                ddl::missing_order(&binder, &future_table, &index.name)
            });
            if let Some(order) = order {
                reindex::set_order(cx, id, order, true).await?;
            }
            // The backfill adds the entries that cannot be sorted and merged, when it computes the hidden columns.
            let is_replicated = table.fragments.iter().any(|fragment| fragment.all_replicas().count() > 1);
            if !index.hidden.is_empty() || (index.unique && is_replicated) {
                reindex::alter(cx, id, TableChange::AdvanceIndex(index.id)).await?;
            }
            parts.push(PreparedPart::Index(index.id));
        }
        for key in &self.plan.shadows.foreign_keys {
            parts.extend(key.name.clone().map(PreparedPart::Constraint));
        }
        Ok(parts)
    }

    /// Fills the columns and builds their indexes, in side transactions.
    pub(super) async fn work(&self, cx: &StatementContext, id: RelationId) -> Result<()> {
        let table = reindex::current_table(&cx.view.session.committed_catalog(), id)?;
        let result = self.fill_and_index(cx, &table).await;
        result.map_err(|error| self.with_final_names(error, &table))
    }

    async fn fill_and_index(&self, cx: &StatementContext, table: &Arc<Table>) -> Result<()> {
        let progress = cx.view.session.commands.start_work(WorkKind::SchemaChange, table.id.0);
        let indexes = &shadows_of(table)?.indexes;
        let fills_index = indexes.iter().any(|(id, _)| table.index(*id).is_some_and(Index::is_ready));
        if fills_index || !self.plan.rules.leave_nulls() {
            progress.begin_phase("filling columns", index_progress::estimated_rows(cx, table));
            self.pass(cx, table.id, Rows::All, &progress).await?;
        }
        delay_point("shadow columns: after the first pass").await;
        for (index, _) in indexes {
            if table.index(*index).is_some_and(|index| !index.is_ready()) {
                self.build_index(cx, Target { table: table.id, index: *index }, &progress).await?;
            }
        }
        drop(progress);
        self.catch_up(cx, table.id).await
    }

    /// Builds an index on plain columns, after the first pass.
    async fn build_index(&self, cx: &StatementContext, target: Target, progress: &Progress) -> Result<()> {
        target.advance(cx, false).await?;
        let table = reindex::current_table(&cx.view.session.committed_catalog(), target.table)?;
        // The table has gained a replica, so all rows are pending. Only the backfill can complete them.
        if table.index(target.index).is_some_and(|index| !index.hidden.is_empty()) {
            probes::rare("shadow columns: an index needs another pass");
            return self.pass(cx, table.id, Rows::All, progress).await.map(drop);
        }
        let progress = index_progress::start(cx, IndexCommand::Create, Some(&*table));
        target.fill(cx, &progress).await
    }

    /// Fills the outdated rows until few remain, in side transactions.
    pub(super) async fn catch_up(&self, cx: &StatementContext, id: RelationId) -> Result<()> {
        let table = reindex::current_table(&cx.view.session.committed_catalog(), id)?;
        let progress = cx.view.session.commands.start_work(WorkKind::SchemaChange, id.0);
        for _ in 0..MAX_CATCH_UP_PASSES {
            progress.begin_phase("catching up with writers", 0);
            let count = self.pass(cx, id, Rows::Outdated, &progress).await;
            if count.map_err(|error| self.with_final_names(error, &table))? <= FEW_ROWS {
                break;
            }
        }
        Ok(())
    }

    /// Makes one pass, and returns the number of its rows. It takes the fragments by their IDs, so it also covers those
    /// that splits create.
    async fn pass(&self, cx: &StatementContext, id: RelationId, rows: Rows, progress: &Progress) -> Result<u64> {
        let mut count = 0;
        let mut last = None;
        loop {
            let table = reindex::current_table(&cx.view.session.committed_catalog(), id)?;
            last = table.fragments.iter().map(|fragment| fragment.id).filter(|id| Some(*id) > last).min();
            let Some(fragment) = last else { return Ok(count) };
            count += self.pass_over_fragment(cx, id, fragment, rows, progress).await?;
        }
    }

    async fn pass_over_fragment(
        &self,
        cx: &StatementContext,
        id: RelationId,
        fragment: FragmentId,
        rows: Rows,
        progress: &Progress,
    ) -> Result<u64> {
        let mut count = 0;
        let mut after = None;
        loop {
            let start = &after;
            let fill_chunk = |cx: StatementContext| async move {
                self.fill_chunk(&cx, id, fragment, rows, Option::clone(start), LockWait::SkipLocked).await
            };
            let chunk = phase::run(cx, fill_chunk).await?;
            *self.drawn.lock() = chunk.drawn;
            count += chunk.rows;
            progress.add_rows(chunk.rows);
            // A later pass finds an outdated row again.
            if rows == Rows::All {
                for key in &chunk.skipped {
                    self.fill_locked_row(cx, id, fragment, key).await?;
                }
            }
            if chunk.last.is_none() {
                return Ok(count);
            }
            after = chunk.last;
            scheduler::yield_now().await;
        }
    }

    /// Waits for a row in a transaction that holds no other, and so causes no deadlock.
    async fn fill_locked_row(
        &self,
        cx: &StatementContext,
        id: RelationId,
        fragment: FragmentId,
        key: &Key,
    ) -> Result<()> {
        probes::rare("shadow columns: the backfill waits for a row that it has skipped");
        let fill_row = |cx: StatementContext| async move {
            let table = reindex::current_table(&cx.catalog(), id)?;
            let mut drawn = self.drawn.lock().clone();
            if let Some(position) = table.fragment_position(fragment) {
                let fill = self.start(&cx, &table)?;
                let mut filled = FilledRows::default();
                fill.fill(position, std::slice::from_ref(key), LockWait::Wait, &mut drawn, &mut filled).await?;
                self.write(&fill, filled).await?;
            }
            Ok(drawn)
        };
        let drawn = phase::run(cx, fill_row).await?;
        *self.drawn.lock() = drawn;
        Ok(())
    }

    /// Fills the next rows of a fragment, in the transaction of `cx`.
    async fn fill_chunk(
        &self,
        cx: &StatementContext,
        id: RelationId,
        fragment: FragmentId,
        rows: Rows,
        after: Option<Key>,
        wait: LockWait,
    ) -> Result<Chunk> {
        let drawn = self.drawn.lock().clone();
        let mut chunk = Chunk { drawn, ..Chunk::default() };
        let table = reindex::current_table(&cx.catalog(), id)?;
        let Some(position) = table.fragment_position(fragment) else { return Ok(chunk) };
        let fill = self.start(cx, &table)?;
        let limit = probes::threshold("shadow columns: rows of a chunk", 1, CHUNK_ROWS);
        let keys = fill.next_keys(position, rows == Rows::Outdated, after, limit).await?;
        delay_point("shadow columns: between the read of a chunk and its locks").await;
        let started_at = Instant::now();
        let mut filled = FilledRows::default();
        for batch in keys.chunks(ShadowFill::batch_rows()) {
            fill.fill(position, batch, wait, &mut chunk.drawn, &mut filled).await?;
            chunk.rows += batch.len() as u64;
            chunk.last = batch.last().cloned();
            if filled.bytes >= CHUNK_BYTES || started_at.elapsed() >= CHUNK_DURATION {
                break;
            }
        }
        if keys.len() < limit && chunk.rows == keys.len() as u64 {
            chunk.last = None;
        }
        chunk.skipped = self.write(&fill, filled).await?;
        Ok(chunk)
    }

    async fn write(&self, fill: &ShadowFill<'_>, filled: FilledRows) -> Result<Vec<Key>> {
        self.has_changed_value.fetch_or(filled.has_changed_value, Ordering::Relaxed);
        fill.write(filled).await
    }

    fn start(&self, cx: &StatementContext, table: &Table) -> Result<ShadowFill<'_>> {
        if !cleanup::is_own(cx, table) {
            return Err(discarded_error(table));
        }
        let owner = cx.restricted_to(cx.catalog().security().owner_of(table.id));
        let plan = RowPlan::empty(&cx.definitions(), cx.identity())?;
        let plan = row::authorize(&plan, Principal::Server)?;
        ShadowFill::new(cx.run_context(), owner.run_context(), plan, table, &self.plan.rules)
    }

    /// Locks the table against writers and fills the last outdated rows, in the statement's own transaction. Then
    /// makes the `steps` of the switch continue each new sequence where the backfill has ended, and removes the
    /// validations that it has made unnecessary.
    pub(super) async fn finish(&self, cx: &StatementContext, id: RelationId, steps: &mut Vec<DdlStep>) -> Result<()> {
        if steps.iter().all(|step| step.published_columns().is_empty() && !step.ends_rekey()) {
            return Ok(());
        }
        let name = reindex::current_table(&cx.catalog(), id)?.name.clone();
        data_steps::lock(cx, std::slice::from_ref(&name)).await?;
        let table = reindex::current_table(&cx.catalog(), id)?;
        for fragment in &table.fragments {
            let mut after = None;
            loop {
                cx.txn.begin_statement().await?;
                let chunk = self.fill_chunk(cx, id, fragment.id, Rows::Outdated, after, LockWait::Wait).await;
                let chunk = chunk.map_err(|error| self.with_final_names(error, &table))?;
                if chunk.rows > 0 {
                    probes::rare("shadow columns: the switch fills outdated rows");
                }
                *self.drawn.lock() = chunk.drawn;
                after = chunk.last;
                if after.is_none() {
                    break;
                }
            }
        }
        if !self.has_changed_value.load(Ordering::Relaxed) {
            steps.retain(|step| !self.plan.kept_keys.iter().any(|key| key.is_validated_by(step)));
        }
        let drawn = self.drawn.lock().clone();
        for (column, last) in self.plan.shadows.columns.iter().zip(drawn) {
            let publishes = |step: &DdlStep| {
                step.ends_rekey() || step.published_columns().iter().any(|own| own.name == column.name)
            };
            if let Some((position, last)) = steps.iter().position(publishes).zip(last) {
                steps.insert(position + 1, DdlStep::Drawn { table: name.clone(), column: column.name.clone(), last });
            }
        }
        Ok(())
    }

    /// Restates the violation of a hidden index or foreign key for the names that the statement would have given it.
    fn with_final_names(&self, error: Error, table: &Table) -> Error {
        let (Some(shadows), Some(constraint)) = (table.shadows.as_deref(), error.constraint_name()) else {
            return error;
        };
        let mut detail = error.detail_text().map(str::to_owned);
        // A longer number comes first, because it can start with a shorter one.
        for (id, name) in shadows.columns.iter().rev() {
            detail = detail.map(|detail| detail.replace(&table.column_names(&[*id]).concat(), name));
        }
        let is_violated = |id| table.index(id).is_some_and(|index| index.name == constraint);
        let key = self.plan.shadows.foreign_keys.iter().position(|key| key.name.as_deref() == Some(constraint));
        if let Some((_, name)) = shadows.indexes.iter().find(|(id, _)| is_violated(*id)) {
            detail.into_iter().fold(error.clone(), Error::detail).while_building_index(name, table.name.as_str())
        } else if let Some(name) = key.map(|number| &self.plan.foreign_key_names[number]) {
            let message =
                format!("insert or update on table \"{}\" violates foreign key constraint \"{name}\"", table.name);
            detail.into_iter().fold(error.reworded(message).table(&table.name).constraint(name), Error::detail)
        } else {
            error.clone()
        }
    }
}

fn shadows_of(table: &Table) -> Result<&Shadows> {
    table.shadows.as_deref().ok_or_else(|| discarded_error(table))
}

fn discarded_error(table: &Table) -> Error {
    let message = format!("another statement has discarded the new columns of table \"{}\"", table.name);
    Error::new(ErrorKind::UndefinedColumn, message)
}

impl Publication {
    /// Returns the steps of the switch. `table` must still have its shadow columns.
    pub(super) fn steps(&self, table: &Table) -> Vec<DdlStep> {
        let step = |change: TableChange| {
            let replaces = matches!(&change, TableChange::Shadows(_))
                && self.columns.iter().any(|column| table.position_of(&column.name).is_some());
            let command = CatalogCommand::AlterTable { table: table.name.clone(), change };
            if replaces { DdlStep::Replace(command) } else { DdlStep::Apply(command) }
        };
        self.changes(table).into_iter().map(step).collect()
    }

    fn changes(&self, table: &Table) -> Vec<TableChange> {
        let hidden_index = |name: &str| {
            let indexes = &table.shadows.as_deref()?.indexes;
            indexes.iter().find(|(_, own)| own == name).map(|(id, _)| *id)
        };
        let replacements = self.replaced_indexes.iter().filter_map(|name| hidden_index(name));
        let mut changes: Vec<TableChange> = replacements.map(TableChange::AdvanceIndex).collect();
        if !self.columns.is_empty() {
            let step = ShadowStep::Publish {
                columns: self.columns.clone(),
                indexes: self.replaced_indexes.clone(),
                is_rewrite: self.is_rewrite,
            };
            changes.push(TableChange::Shadows(step));
        }
        for index in &self.new_indexes {
            let id = hidden_index(index.name.as_deref().unwrap_or_default());
            changes.extend(id.into_iter().flat_map(|id| publish_index(id, index)));
        }
        changes
    }
}
