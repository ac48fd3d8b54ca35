//! Inserts rows that are already in their stored form, as for COPY FROM.
//!
//! Invariant: the rows get the defaults and the checks of `INSERT … OVERRIDING SYSTEM VALUE`, but their values are
//! converted only for the CHECK constraints that read them.

use super::backend::TransactionBackend;
use super::constraints::Constraints;
use super::environment::StatementEnvironment;
use super::identities::Identities;
use super::plan::{BindOptions, RowPlan};
use super::stored_table::StoredTable;
use super::{RunContext, changes, computed};
use crate::access::Identity;
use crate::schema::Definitions;
use crate::{datums, rows};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Generated, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::RowSink;
use atoll_ports::site::RowChange;
use atoll_sql::algebra::{Action, Expr, Relation};
use atoll_sql::eval::Evaluator;
use atoll_sql::syntax::{build, tree};
use atoll_sql::types::Datum;
use datafusion::arrow::array::RecordBatch;
use std::sync::Arc;

/// Rows per write. Small enough that the allocator reuses the row vectors instead of mapping and unmapping memory for
/// each write.
const WRITE_CHUNK_ROWS: usize = 4096;

/// Writes rows that have values for some columns of a table.
pub struct BulkInsert {
    cx: RunContext,
    /// `INSERT … DEFAULT VALUES`, from which the defaults and the constraints are taken.
    plan: RowPlan,
    table: Arc<StoredTable>,
    positions: Vec<usize>,
    /// The types of the columns at `positions`.
    types: Arc<[SqlType]>,
    /// The defaults of the other visible columns, by position.
    defaults: Vec<(usize, Expr)>,
    constraints: Constraints,
    rows: u64,
}

impl BulkInsert {
    /// Locks a table for rows that have the columns at `positions`. The caller checks that its role may change it.
    ///
    /// # Errors
    /// Those of locking the table.
    pub async fn new(
        cx: RunContext,
        definitions: &Arc<Definitions>,
        identity: &Identity,
        table: &Arc<Table>,
        positions: Vec<usize>,
    ) -> Result<BulkInsert> {
        cx.txn.lock_table(table, TableLock::Write).await?;
        let invalid = || Error::internal(format!("could not plan an INSERT into \"{}\"", table.name));
        let target = definitions.relation(&table.name)?.ok_or_else(invalid)?;
        let insert = BulkInsert::statement(build::qualified_name(&target.schema, &target.name), &[]);
        let plan =
            RowPlan::bind(&insert, definitions, identity, BindOptions { is_internal: true, ..BindOptions::default() })?;
        let Relation::Project(input, _) = &plan.algebra.root else { return Err(invalid()) };
        let Relation::Modify(_, modify) = &**input else { return Err(invalid()) };
        let [(_, Action::Insert(values, _))] = modify.actions.as_slice() else { return Err(invalid()) };
        let (stored, constraints) = (plan.table(&modify.table)?.clone(), Constraints::of(modify));
        let defaults = stored.visible.iter().copied().zip(values.iter().cloned());
        let defaults = defaults.filter(|(position, _)| !positions.contains(position)).collect();
        let types = positions.iter().map(|position| table.columns[*position].ty.clone()).collect();
        Ok(BulkInsert { cx, plan, table: stored, positions, types, defaults, constraints, rows: 0 })
    }

    /// Accepts only the rows that belong to the target of `insert`, which may be a single fragment.
    #[must_use]
    pub fn within(mut self, insert: &RowPlan) -> Self {
        let mut targets = insert.accesses().iter().filter(|access| access.insert.is_some());
        if let Some(target) = targets.find_map(|access| insert.table(&access.table).ok()) {
            self.table = target.clone();
        }
        self
    }

    /// Returns an INSERT that binds only if rows with these columns can be inserted into the table.
    pub fn statement(table: tree::QualifiedName, columns: &[tree::Name]) -> tree::Dml {
        tree::Dml::from(tree::Insert {
            with: None,
            target: build::target_table(table),
            columns: columns.iter().map(|name| build::target_column(name)).collect(),
            overriding: None,
            source: None,
            on_conflict: None,
            returning: Vec::new(),
        })
    }

    /// Returns the number of rows that have been written.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Writes rows of stored values.
    ///
    /// # Errors
    /// Any error from defaults, constraint checks or writing.
    pub async fn write(&mut self, rows: Vec<Row>) -> Result<()> {
        let mut rows = rows.into_iter();
        while rows.len() > 0 {
            let chunk = rows.by_ref().take(WRITE_CHUNK_ROWS).collect();
            self.write_chunk(chunk).await?;
        }
        Ok(())
    }

    async fn write_chunk(&mut self, mut rows: Vec<Row>) -> Result<()> {
        self.cx.interrupt.check()?;
        let table = &self.table.table;
        if !self.positions.iter().copied().eq(0..table.columns.len()) {
            for row in &mut rows {
                let values = std::mem::replace(row, vec![Value::Null; table.columns.len()]);
                values.into_iter().zip(&self.positions).for_each(|(value, position)| row[*position] = value);
            }
            changes::assign_hidden_keys(table, &mut rows, &*self.cx.cluster);
        }
        let mut backend = TransactionBackend::new(&self.plan, &self.cx, false);
        let completed = self.complete(&mut rows, &mut backend).await;
        backend.abandon();
        completed?;
        self.rows += rows.len() as u64;
        let changes = rows.into_iter().map(RowChange::Insert).collect();
        computed::write(&self.plan, &self.cx, table, changes, None).await
    }

    /// Fills in the defaults, and checks the constraints.
    async fn complete(&self, rows: &mut [Row], backend: &mut TransactionBackend<'_>) -> Result<()> {
        let environment = StatementEnvironment::new(&self.plan, &self.cx);
        let mut evaluator = Evaluator::new(&self.plan.algebra, &[], backend, &environment);
        for (position, default) in &self.defaults {
            let column = &self.table.table.columns[*position];
            if let Some(Generated::Always(sequence) | Generated::ByDefault(sequence)) = column.generated {
                self.fill_identities(rows, *position, sequence.0).await?;
            } else if default.is_volatile() {
                for row in &mut *rows {
                    row[*position] = datums::to_stored(&evaluator.evaluate(default).await?, &column.ty)?;
                }
            } else {
                let value = datums::to_stored(&evaluator.evaluate(default).await?, &column.ty)?;
                rows.iter_mut().for_each(|row| row[*position] = value.clone());
            }
        }
        computed::fill_generated(&self.plan, &self.cx, &self.table.table, rows).await?;
        self.constraints.check(&mut evaluator, &self.table, rows).await
    }

    async fn fill_identities(&self, rows: &mut [Row], position: usize, sequence: u32) -> Result<()> {
        let (ty, mut identities) = (&self.table.table.columns[position].ty, Identities::default());
        identities.reserve(sequence, rows.len() as u32);
        for row in rows {
            let value = Datum::Int8(identities.next(sequence, &self.plan.catalog, &self.cx).await?);
            row[position] = datums::equal_stored(&value, ty)
                .ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range")))?;
        }
        Ok(())
    }
}

#[dyn_async]
impl RowSink for BulkInsert {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let types = self.types.clone();
        let mut chunks = (0..batch.num_rows()).step_by(WRITE_CHUNK_ROWS).map(|offset| {
            let chunk = batch.slice(offset, WRITE_CHUNK_ROWS.min(batch.num_rows() - offset));
            let types = types.clone();
            tokio::spawn(async move { rows::from_batch(&chunk, &types) })
        });
        let mut next = chunks.next();
        while let Some(rows) = next {
            let rows = rows.await.map_err(|panic| Error::internal(panic.to_string()))??;
            // Convert the next chunk while this one is being written.
            next = chunks.next();
            self.write_chunk(rows).await?;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        Ok(self.rows)
    }
}
