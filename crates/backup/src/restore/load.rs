//! Loads the rows of one table into its staging table, in concurrent transactions of bounded size.
//!
//! Invariant: each key is inserted once and never changed, so the transactions do not conflict, and embedded sites
//! write them as bulk loads.

use super::changes::{LastImages, Partitions, Reduction, row_bytes, visit_log};
use super::history::Origin;
use super::lineage::Lineage;
use super::object_ids::NameConversion;
use super::source::{Changes, PartInput, Replay, TableInput};
use super::spool::Spool;
use super::target::RestoreTarget;
use crate::job::task_error;
use crate::{Chunk, blobs, blocking};
use atoll_model::{BLOBS_TABLE, Error, ErrorKind, RelationName, Result, Row, RowPlacement, Table, Value, probes};
use atoll_ports::change_log::LoggedRows;
use atoll_ports::cluster::{TableLock, Transaction, WriteMode};
use atoll_ports::scheduler::{Group, Work};
use atoll_ports::site::RowChange;
use atoll_ports::task::{TaskScope, TaskSet};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of concurrent transactions.
const WRITERS: usize = 3;
/// The number of consecutive chunks for each task, which usually fit in one transaction. Fewer cause more compaction.
const TASK_CHUNKS: usize = 32;
/// Maximum size of the rows in one transaction, counted for each replica.
const TRANSACTION_BYTES: usize = 208 << 20;
/// The same for replica groups, which replicate a transaction when it commits.
const GROUP_TRANSACTION_BYTES: usize = 1 << 20;
/// The same for leaderless tables, whose commits wait only briefly for the other replicas.
const LEADERLESS_TRANSACTION_BYTES: usize = 64 << 10;
/// Maximum size of the rows in one request to a site.
const WRITE_BYTES: usize = 1 << 20;
/// Maximum size of the images of changed rows in memory.
const IMAGE_BYTES: usize = 64 << 20;

/// Loads one table.
pub(super) struct TableLoader {
    pub(super) target: RestoreTarget,
    pub(super) input: TableInput,
    pub(super) staging: RelationName,
    pub(super) conversion: Option<NameConversion>,
}

/// The work of one task.
enum Batch {
    /// The rows of these chunks that have no later image.
    Chunks(Vec<Chunk>, Arc<LastImages>),
    Rows(Vec<Row>),
}

impl TableLoader {
    /// Loads the table, with its changes. Returns the number of rows.
    pub(super) async fn run(self, changes: Changes) -> Result<u64> {
        let table = self.input.table.clone();
        let loader = Arc::new(self);
        let mut tasks = Tasks { loader: loader.clone(), running: TaskSet::default(), rows: 0 };
        let log = match changes {
            Changes::None => None,
            Changes::Rows(log) => Some(log),
            Changes::Partitions { replay, scratch } => {
                return tasks.load_all(partition(replay, scratch).await?).await;
            }
        };
        let mut images = LastImages::default();
        if let Some(log) = log {
            let limit = probes::threshold("restore: bytes of images", 1024, IMAGE_BYTES);
            match blocking(move || Ok((LastImages::of_log(&table, &log, limit)?, log))).await? {
                (None, log) => return loader.run_partitioned(log, tasks).await,
                (Some(reduced), _) => images = reduced,
            }
        }
        let (changed, images) = blocking(move || Ok((images.take_rows(), Arc::new(images)))).await?;
        for chunks in loader.input.chunks.chunks(TASK_CHUNKS) {
            tasks.start(Batch::Chunks(chunks.to_vec(), images.clone())).await?;
        }
        tasks.start(Batch::Rows(changed)).await?;
        tasks.wait_until(0).await
    }

    async fn run_partitioned(&self, log: Spool, tasks: Tasks) -> Result<u64> {
        probes::rare("restore: the changes of a table are partitioned");
        let mut parts = Partitions::new(self.input.table.clone(), &log.new_file()?, 0);
        for chunk in &self.input.chunks {
            let rows = self.input.rows(chunk).await?;
            parts = blocking(move || parts.add_rows(rows).map(|()| parts)).await?;
        }
        parts = blocking(move || parts.add_log(&log).map(|()| parts)).await?;
        tasks.load_all(parts).await
    }

    async fn load(self: Arc<Self>, batch: Batch) -> Result<u64> {
        let mut writer = Writer { loader: &self, open: None, rows: 0 };
        let table = &self.input.table;
        match batch {
            Batch::Rows(rows) => writer.write(rows, None).await?,
            Batch::Chunks(chunks, images) => {
                for chunk in chunks {
                    let mut rows = self.input.rows(&chunk).await?;
                    rows.retain(|row| !images.supersedes(table, row));
                    let position = table.fragment_position(chunk.fragment).filter(|_| self.input.keeps_placement);
                    writer.write(rows, position.map(|position| table.fragments[position].name.as_str())).await?;
                    self.target.progress.advance(0, chunk.stored_bytes());
                }
            }
        }
        if let Some(open) = writer.open {
            open.txn.commit().await?;
        }
        Ok(writer.rows)
    }

    /// Replaces the values that are only valid in the original cluster: object IDs, hidden keys and blob locations.
    async fn localize(&self, rows: &mut [Row]) -> Result<()> {
        let table = &self.input.table;
        if let Some(conversion) = &self.conversion {
            conversion.convert(table, rows)?;
        }
        if let (true, [position]) =
            (table.has_hidden_key() && self.target.standby.is_none(), table.key_positions().as_slice())
        {
            let first = self.target.cluster.sequences().row_ids(rows.len() as u32);
            rows.iter_mut().zip(first..).for_each(|(row, id)| row[*position] = Value::Int8(id));
        }
        if table.name == RelationName::public(BLOBS_TABLE) {
            for row in rows {
                self.copy_blob(row).await?;
            }
        }
        Ok(())
    }

    async fn copy_blob(&self, row: &mut Row) -> Result<()> {
        let (store, site) = self.target.blobs.clone()?;
        if self.target.standby.is_some() {
            let own = self.target.cluster.backups().cluster();
            let input = &self.input;
            return blobs::copy_to_standby(&input.store, input.cluster, own, (store, site), &input.table, row).await;
        }
        let blob = blobs::from_row(row)?;
        let name = format!("{:032x}", rand::random::<u128>());
        let holder = blobs::find(&self.input.store, &self.input.successors, &blob).await?.unwrap_or(self.input.cluster);
        match store.write(&name, blobs::read(&self.input.store, holder, &blob).await?).await {
            // The backup reports the loss. The row stays for its references, and an upload repairs it.
            Err(error) if self.input.is_salvaged && error.kind() == ErrorKind::DataCorrupted => {}
            written => written?,
        }
        blobs::set_location(&self.input.table, row, name, site)
    }

    async fn begin(&self) -> Result<OpenTransaction> {
        let txn = self.target.begin();
        loop {
            txn.begin_statement().await?;
            let catalog = txn.catalog();
            let dropped = || Error::new(ErrorKind::UndefinedTable, "a staging table was dropped during the restore");
            let table = catalog.table(&self.staging).cloned().ok_or_else(dropped)?;
            match txn.lock_table(&table, TableLock::Write).await {
                // A fragment has moved. The lock is now held, so the definition is stable.
                Err(error) if error.kind() == ErrorKind::SerializationFailure => continue,
                locked => locked?,
            }
            let has_group =
                table.fragments.iter().any(|own| own.replicas.iter().any(|site| catalog.sites().is_group(*site)));
            let remaining = match has_group {
                _ if table.leaderless().is_some() => LEADERLESS_TRANSACTION_BYTES,
                true => probes::threshold("restore: bytes of a transaction", 1024, GROUP_TRANSACTION_BYTES),
                false => TRANSACTION_BYTES / table.fragments.iter().fold(1, |most, own| own.replicas.len().max(most)),
            };
            return Ok(OpenTransaction { txn, table, remaining });
        }
    }
}

/// Partitions all images that can concern a table which has lost or gained partitions, or got a new key.
fn partition(replay: Replay, scratch: Spool) -> BoxFuture<'static, Result<Partitions<Lineage>>> {
    Box::pin(partition_images(replay, scratch))
}

async fn partition_images(replay: Replay, scratch: Spool) -> Result<Partitions<Lineage>> {
    probes::rare("restore: a table has lost or gained partitions");
    let Replay { lineage, mut inputs } = replay;
    let mut parts = Partitions::new(lineage.clone(), &scratch.new_file()?, 0);
    let numbers: Vec<usize> = lineage.parts().map(|(number, _)| number).collect();
    for number in numbers {
        let origin = lineage.part(number).origin;
        match inputs.remove(&number) {
            Some(PartInput::Backup(input)) => {
                for chunk in &input.chunks {
                    parts = add_rows(parts, origin, input.rows(chunk).await?).await?;
                }
            }
            Some(PartInput::Rekeyed(earlier)) => {
                probes::rare("restore: a table has got a new key while writes continued");
                let table = earlier.lineage.wide.clone();
                let file = scratch.new_file()?;
                let mut old = partition(earlier, Spool::new(&file)).await?;
                while let (Some(rows), rest) = blocking(move || Ok((old.next_rows(IMAGE_BYTES)?, old))).await? {
                    old = rest;
                    let table = table.clone();
                    let later = lineage.wide.clone();
                    let projected = blocking(move || project(&table, rows, &later)).await?;
                    parts = add_rows(parts, origin, projected).await?;
                }
            }
            None => {}
        }
        let lineage = lineage.clone();
        parts = blocking(move || {
            if let Some(log) = &lineage.part(number).log {
                visit_log(&lineage.wide, log, |image| parts.add(&(origin, image)).map(|()| true))?;
            }
            Ok(parts)
        })
        .await?;
    }
    Ok(parts)
}

async fn add_rows(mut parts: Partitions<Lineage>, origin: Origin, rows: Vec<Row>) -> Result<Partitions<Lineage>> {
    blocking(move || {
        rows.into_iter().try_for_each(|row| parts.add(&(origin, (row, true))))?;
        Ok(parts)
    })
    .await
}

/// Returns the rows that the rekey of `table` has made of `rows`, with the columns of a later definition.
pub(crate) fn project(table: &Table, rows: Vec<Row>, later: &Table) -> Result<Vec<Row>> {
    let incomplete = || {
        let message = format!("the change log lacks a part of the rewrite of table \"{}\"", table.name);
        Error::new(ErrorKind::DataCorrupted, message)
    };
    let projection = table.rekey_projection()?.ok_or_else(incomplete)?;
    let mut changes = Vec::with_capacity(rows.len());
    for row in rows {
        changes.push(RowChange::Insert(projection.project(&row)?.ok_or_else(incomplete)?));
    }
    let columns = projection.target.columns.iter().map(|column| column.id).collect();
    let changes = LoggedRows { columns, is_copy: true, changes }.into_changes(later);
    let inserted = |change: RowChange| if let RowChange::Insert(row) = change { Some(row) } else { None };
    Ok(changes.into_iter().filter_map(inserted).collect())
}

/// The tasks that load a table. Dropping this value aborts them.
struct Tasks {
    loader: Arc<TableLoader>,
    running: TaskSet<Result<u64>>,
    rows: u64,
}

impl Tasks {
    async fn start(&mut self, batch: Batch) -> Result<()> {
        self.wait_until(WRITERS - 1).await?;
        let workers = TaskScope::on(self.loader.target.workers.clone());
        let loading = Work::anonymous(Group::BACKGROUND).run(Box::pin(self.loader.clone().load(batch)));
        self.running.insert(workers.spawn(loading));
        Ok(())
    }

    /// Loads the final rows of all partitions, and returns their number.
    async fn load_all<R: Reduction + Send + Sync + 'static>(mut self, mut parts: Partitions<R>) -> Result<u64> {
        while let (Some(rows), rest) = blocking(move || Ok((parts.next_rows(IMAGE_BYTES)?, parts))).await? {
            parts = rest;
            self.start(Batch::Rows(rows)).await?;
        }
        self.wait_until(0).await
    }

    /// Waits until at most `count` tasks run. Returns the number of rows that the others have loaded.
    async fn wait_until(&mut self, count: usize) -> Result<u64> {
        while self.running.len() > count
            && let Some(result) = self.running.join_next().await
        {
            self.rows += result.map_err(task_error)??;
        }
        Ok(self.rows)
    }
}

struct OpenTransaction {
    txn: Arc<dyn Transaction>,
    table: Arc<Table>,
    /// The number of bytes after which the transaction commits.
    remaining: usize,
}

impl OpenTransaction {
    /// Inserts rows. `origin` names the fragment of their parent rows, if it is known.
    async fn insert(&self, rows: Vec<Row>, origin: Option<&str>) -> Result<()> {
        let origin = self.table.fragments.iter().position(|fragment| Some(fragment.name.as_str()) == origin);
        let mut placed: BTreeMap<usize, Vec<Row>> = BTreeMap::new();
        for row in rows {
            let position = match (self.table.place(&row), origin) {
                (RowPlacement::Fragment(position), _) | (RowPlacement::WithParent, Some(position)) => position,
                _ => self.txn.place(&self.table, &row).await?,
            };
            placed.entry(position).or_default().push(row);
        }
        for (position, rows) in placed {
            let changes = rows.into_iter().map(RowChange::Insert).collect();
            self.txn.write(&self.table, changes, WriteMode::Load(position)).await?;
        }
        Ok(())
    }
}

/// Divides rows among requests and transactions.
struct Writer<'a> {
    loader: &'a TableLoader,
    open: Option<OpenTransaction>,
    rows: u64,
}

impl Writer<'_> {
    async fn write(&mut self, mut rows: Vec<Row>, origin: Option<&str>) -> Result<()> {
        self.loader.localize(&mut rows).await?;
        self.rows += rows.len() as u64;
        let mut rows = rows.into_iter();
        while !rows.as_slice().is_empty() {
            let open = match self.open.take() {
                Some(open) => open,
                None => self.loader.begin().await?,
            };
            let mut request = vec![];
            let mut bytes = 0;
            while bytes <= WRITE_BYTES.min(open.remaining)
                && let Some(row) = rows.next()
            {
                bytes += row_bytes(&row);
                request.push(row);
            }
            self.loader.target.progress.advance(request.len() as u64, 0);
            open.insert(request, origin).await?;
            match open.remaining.checked_sub(bytes) {
                Some(remaining) => self.open = Some(OpenTransaction { remaining, ..open }),
                None => _ = open.txn.commit().await?,
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
