//! Inserts rows that are already in their stored form, as for COPY FROM.
//!
//! Invariant: the rows get the defaults and the checks of `INSERT … OVERRIDING SYSTEM VALUE`, but their values are
//! converted only for the CHECK constraints that read them.

use crate::access::Identity;
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::{BindOptions, RowPlan};
use crate::row::bound::rules::{insert_of, insert_statement};
use crate::row::buffers::changes;
use crate::row::execution::backend::TransactionBackend;
use crate::row::execution::computed;
use crate::row::execution::identities::Identities;
use crate::row::execution::size_check::SizeCheck;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::tables::constraints::Constraints;
use crate::row::tables::stored_table::StoredTable;
use crate::schema::Definitions;
use crate::{datums, rows};
use arrow::array::RecordBatch;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Generated, Result, Row, SiteEngine, SqlType, Table, Value};
use atoll_ports::cluster::{FragmentRef, TableLock};
use atoll_ports::progress::ProgressState;
use atoll_ports::scheduler::{self, BulkThread, OwnerHandle};
use atoll_ports::session::{BatchStream, RowSink};
use atoll_ports::site::{KeyRange, RowChange, ScanRequest};
use atoll_ports::task::join_error;
use atoll_ports::work;
use atoll_sql::algebra::Expr;
use atoll_sql::eval::Evaluator;
use atoll_sql::syntax::build;
use atoll_sql::types::Datum;
use futures::{FutureExt as _, TryStreamExt as _, future};
use std::ops::Bound;
use std::sync::Arc;

/// Rows per write. Small enough that the allocator reuses the row vectors instead of mapping and unmapping memory for
/// each write.
const WRITE_CHUNK_ROWS: usize = 4096;

/// The number of rows, and their size in bytes, that [`BulkInsert::copy_from`] reads at a time.
const SCAN_ROWS: usize = 8 * WRITE_CHUNK_ROWS;
const SCAN_BYTES: usize = 16 << 20;

/// Writes rows that have values for some columns of a table.
pub struct BulkInsert {
    cx: RunContext,
    /// `INSERT … DEFAULT VALUES`, from which the defaults and the constraints are taken.
    plan: Arc<RowPlan>,
    table: Arc<StoredTable>,
    positions: Vec<usize>,
    /// The types of the columns at `positions`.
    types: Arc<[SqlType]>,
    /// The defaults of the other visible columns, by position.
    defaults: Vec<(usize, Expr)>,
    constraints: Constraints,
    rows: u64,
    size_check: SizeCheck,
}

impl BulkInsert {
    /// Locks the target of an INSERT, for rows that have the columns at `positions`. If the statement names a single
    /// fragment, only the rows of that fragment are accepted.
    ///
    /// # Errors
    /// Those of locking the table.
    pub async fn new(cx: RunContext, insert: AuthorizedPlan<'_>, positions: Vec<usize>) -> Result<BulkInsert> {
        let invalid = || Error::internal("the statement is not an INSERT into a table");
        let table = insert.targets.first().ok_or_else(invalid)?;
        if !insert.summary.triggered.is_empty() {
            return Err(Error::internal(format!("a bulk insert into table \"{}\" would skip triggers", table.name)));
        }
        cx.txn.check_writable(table)?;
        cx.txn.lock_table(table, TableLock::Write).await?;
        let plan = BulkInsert::server_plan(&insert.definitions, &insert.identity, table)?;
        let (modify, values) = insert_of(&plan)?;
        let whole = plan.table(&modify.table)?;
        let mut targets = insert.accesses().iter().filter(|access| access.insert.is_some());
        let stored = targets.find_map(|access| insert.find_table(&access.table)).unwrap_or(whole).clone();
        let constraints = Constraints::of(modify);
        let defaults = whole.visible.iter().copied().zip(values.iter().cloned());
        let defaults = defaults.filter(|(position, _)| !positions.contains(position)).collect();
        let types = positions.iter().map(|position| table.columns[*position].ty.clone()).collect();
        let size_check = SizeCheck::new(&insert);
        Ok(BulkInsert { cx, plan, table: stored, positions, types, defaults, constraints, rows: 0, size_check })
    }

    /// Binds the server's `INSERT … DEFAULT VALUES` into a table.
    ///
    /// # Errors
    /// Those of the binder.
    pub fn server_plan(definitions: &Arc<Definitions>, identity: &Identity, table: &Table) -> Result<Arc<RowPlan>> {
        let missing = || Error::internal(format!("could not plan an INSERT into \"{}\"", table.name));
        let target = definitions.relation(&table.name)?.ok_or_else(missing)?;
        let insert = insert_statement(build::qualified_name(&target.schema, &target.name), &[]);
        let options = BindOptions { is_internal: true, ..BindOptions::default() };
        RowPlan::bind(&insert, definitions, identity, options).map(Arc::new)
    }

    /// Returns the number of rows that have been written.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the table, and the positions of the columns for which the rows have values.
    pub(super) fn target(&self) -> (&Table, &[usize]) {
        (&self.table.table, &self.positions)
    }

    /// Writes all rows of `source`, which the caller has locked against writers. Its columns at `positions` must have
    /// the types of the inserted columns. CHECK constraints are skipped, because a stored row may violate one that is
    /// NOT VALID.
    ///
    /// # Errors
    /// Any error from a scan, defaults, constraint checks or writing.
    pub async fn copy_from(&mut self, source: &Arc<Table>, positions: &[usize]) -> Result<()> {
        self.constraints.remove_checks();
        for position in 0..source.fragments.len() {
            let fragment = FragmentRef { table: source.clone(), position };
            let mut after = Bound::Unbounded;
            if is_embedded(&self.cx, &fragment) {
                // A single scan freezes the transaction's writes only once.
                let scan = self.cx.txn.scan(&fragment, scan_request(positions.to_vec(), Bound::Unbounded, None))?.1;
                self.write_scan(scan).await?;
                continue;
            }
            while let batches @ [.., last] = read_batches(&self.cx, &fragment, after).await?.as_slice() {
                let value = |at: usize| rows::value_at(last.column(at), last.num_rows() - 1, &source.columns[at].ty);
                after = Bound::Excluded(source.key_positions().into_iter().map(value).collect::<Result<_>>()?);
                let projected: Result<Vec<_>, _> = batches.iter().map(|batch| batch.project(positions)).collect();
                self.write_batches(&projected.map_err(|error| Error::internal(error.to_string()))?).await?;
            }
        }
        Ok(())
    }

    /// Writes the batches of a scan, and reads the next ones meanwhile.
    async fn write_scan(&mut self, scan: BatchStream) -> Result<()> {
        let mut group = read_group(scan).await?;
        while let Some(scan) = group.rest {
            let reading = start_on_another_thread(work::fork(read_group(scan)));
            let (read, written) = future::join(reading, self.write_batches(&group.batches)).await;
            written?;
            group = read??;
        }
        self.write_batches(&group.batches).await
    }

    async fn write_batches(&mut self, batches: &[RecordBatch]) -> Result<()> {
        let mut chunks = Vec::new();
        for batch in batches {
            for offset in (0..batch.num_rows()).step_by(WRITE_CHUNK_ROWS) {
                chunks.push(batch.slice(offset, WRITE_CHUNK_ROWS.min(batch.num_rows() - offset)));
            }
        }
        let mut chunks = chunks.into_iter();
        let mut next = chunks.next().map(|chunk| self.convert(chunk));
        while let Some(rows) = next {
            let rows = rows.await.map_err(join_error)??;
            // Convert the next chunk while this one is being written.
            next = chunks.next().map(|chunk| self.convert(chunk));
            self.write_chunk(rows).await?;
        }
        Ok(())
    }

    /// Starts to convert a batch to rows with all columns of the table.
    fn convert(&self, batch: RecordBatch) -> tokio::task::JoinHandle<Result<Vec<Row>>> {
        let mut inputs = vec![None; self.table.table.columns.len()];
        let types = self.types.clone();
        self.positions.iter().enumerate().for_each(|(input, position)| inputs[*position] = Some(input));
        // An ordinary task would wait in this thread's LIFO slot, from which no other thread can steal it.
        BulkThread::spawn(move || {
            let columns = inputs.into_iter().map(|input| input.map(|input| (batch.column(input), &types[input])));
            rows::from_columns(columns, batch.num_rows())
        })
    }

    /// Writes rows that have all columns of the table.
    pub(super) async fn write_chunk(&mut self, mut rows: Vec<Row>) -> Result<()> {
        self.cx.interrupt.check()?;
        let table = &self.table.table;
        if !self.positions.iter().copied().eq(0..table.columns.len()) {
            changes::assign_hidden_keys(table, &mut rows, &*self.cx.cluster, &*self.cx.txn);
        }
        let mut backend = TransactionBackend::new(&self.plan, &self.cx, false);
        let completed = self.complete(&mut rows, &mut backend).await;
        backend.abandon();
        completed?;
        self.rows += rows.len() as u64;
        if self.size_check.is_due(self.rows) {
            self.size_check.run(&self.cx, self.rows).await?;
        }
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
        self.constraints.check(&mut evaluator, &self.table, rows, &self.cx.interrupt).await
    }

    async fn fill_identities(&self, rows: &mut [Row], position: usize, sequence: u32) -> Result<()> {
        let ty = &self.table.table.columns[position].ty;
        let mut identities = Identities::default();
        identities.reserve(sequence, rows.len() as u32);
        for row in rows {
            let value = Datum::Int8(identities.next(sequence, &self.plan.catalog, &*self.cx.session).await?);
            row[position] = datums::equal_stored(&value, ty)
                .ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range")))?;
        }
        Ok(())
    }
}

fn is_embedded(cx: &RunContext, fragment: &FragmentRef) -> bool {
    let catalog = cx.txn.catalog();
    let replicas = &fragment.table.fragments[fragment.position].replicas;
    let mut sites = replicas.iter().flat_map(|site| catalog.sites().storage_sites(*site));
    sites.all(|id| catalog.sites().get(&id).is_some_and(|site| site.engine == SiteEngine::Embedded))
}

fn scan_request(columns: Vec<usize>, lower: Bound<Vec<Value>>, limit: Option<usize>) -> ScanRequest {
    let range = KeyRange { lower, upper: Bound::Unbounded };
    ScanRequest { columns, index: None, range, reverse: false, limit, batch_size: WRITE_CHUNK_ROWS }
}

/// Consecutive batches of a scan.
struct BatchGroup {
    batches: Vec<RecordBatch>,
    /// The scan, unless it has ended.
    rest: Option<BatchStream>,
}

async fn read_group(mut scan: BatchStream) -> Result<BatchGroup> {
    let mut batches = Vec::new();
    let mut rows = 0;
    let mut bytes = 0;
    // Two groups are in memory at a time.
    while rows < SCAN_ROWS / 2 && bytes < SCAN_BYTES / 2 {
        let Some(batch) = scan.try_next().await? else { return Ok(BatchGroup { batches, rest: None }) };
        rows += batch.num_rows();
        bytes += batch.get_array_memory_size();
        batches.push(batch);
    }
    Ok(BatchGroup { batches, rest: Some(scan) })
}

/// Runs a future on a blocking thread until it has to wait, as a scan of another node does. The caller's task then
/// continues it.
async fn start_on_another_thread<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> Result<T> {
    let mut task = task.boxed();
    let owner = scheduler::current_owner();
    let started = BulkThread::spawn(move || {
        let output = match owner {
            Some(owner) => OwnerHandle::new(owner).run(task.as_mut()).now_or_never(),
            None => task.as_mut().now_or_never(),
        };
        output.ok_or(task)
    });
    match started.await.map_err(join_error)? {
        Ok(output) => Ok(output),
        Err(waiting) => Ok(waiting.await),
    }
}

/// Reads the next rows of a fragment in non-empty batches. The scan ends here, because an external database cannot
/// write while one is open.
async fn read_batches(cx: &RunContext, fragment: &FragmentRef, lower: Bound<Vec<Value>>) -> Result<Vec<RecordBatch>> {
    let request = scan_request((0..fragment.table.columns.len()).collect(), lower, Some(SCAN_ROWS));
    let mut scan = cx.txn.scan(fragment, request)?.1;
    let mut batches = Vec::new();
    let mut bytes = 0;
    while bytes < SCAN_BYTES
        && let Some(batch) = scan.try_next().await?
    {
        if batch.num_rows() > 0 {
            bytes += batch.get_array_memory_size();
            batches.push(batch);
        }
    }
    Ok(batches)
}

#[dyn_async]
impl RowSink for BulkInsert {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        self.cx.txn.postpone_self_references(&self.table.table);
        let written = self.write_batches(&[batch]).await;
        written.map_err(|error| {
            crate::row::redact_violation(error, &*self.cx.txn, &self.plan.identity, &self.plan.targets)
        })
    }

    fn report(&self, state: &mut ProgressState) {
        state.rows = self.rows;
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        let checked = self.cx.txn.check_self_references(&self.table.table).await;
        checked.map(|()| self.rows).map_err(|error| {
            crate::row::redact_violation(error, &*self.cx.txn, &self.plan.identity, &self.plan.targets)
        })
    }
}
