//! Reads a changefeed's events from a repository: the rows of a backup, and then the change log.
//!
//! The tables of each transaction are those that the changefeed had in the catalog of that time. After an online fill
//! of columns, the rows of another backup [interrupt the log](atoll_ports::changefeed::Republication).
//!
//! Invariant: a reader that starts at a batch's position returns exactly the events after that batch.

mod staged;

use crate::log::{LogArchive, LogEnd, LogEvent, LogReader};
use crate::{Chunk, RepositoryStore};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, Row, Table, Value, costly_invariant, probes};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows, StagedChange, Stamp};
use atoll_ports::changefeed::{ChangeEvent, FeedPhase, FeedPosition};
use atoll_ports::site::RowChange;
use staged::{RecordPosition, StagedReader, decode_table};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

/// The size in bytes after which a batch ends with its transaction.
const TARGET_BATCH_BYTES: usize = 1 << 20;
/// The size in bytes after which a batch can no longer hold a whole transaction. Publishing takes many times the size
/// of a batch in memory, so such a transaction is split into batches of [`TARGET_BATCH_BYTES`].
const MAX_BATCH_BYTES: usize = 8 << 20;
/// The approximate size of an event without its rows.
const EVENT_BYTES: usize = 256;
/// The number of transactions after which a batch ends even if it has no events.
const MAX_BATCH_TRANSACTIONS: usize = 100_000;

/// Reads the events of one changefeed. It must be discarded after an error or a cancelled call.
pub struct FeedReader {
    feed: RelationId,
    store: RepositoryStore,
    archive: LogArchive,
    spill_dir: PathBuf,
    position: FeedPosition,
    log: Option<LogReader>,
    /// The last catalog that was read from the log, with its stamp.
    logged_catalog: Option<(Stamp, Arc<Catalog>)>,
    /// The unread chunks of the snapshot, once its manifest has been read.
    chunks: Option<VecDeque<(Arc<Table>, Chunk)>>,
    unit: Unit,
}

/// The transaction or snapshot that is being read.
struct Unit {
    catalog: Arc<Catalog>,
    /// The current definitions of the tables that the transaction alters.
    definitions: BTreeMap<RelationId, Arc<Table>>,
    stamp: Stamp,
    /// The number of events that have been read, including those that were published before.
    count: u64,
    pending: VecDeque<ChangeEvent>,
    /// The number of the transaction's records that have been read.
    records: u64,
    /// The remaining rows of a staged change, with the definition that describes them.
    staged: Option<(Arc<Table>, StagedReader)>,
    /// The table whose rekey comes next, if its rows were staged.
    staged_rekey: Option<RelationId>,
}

impl Unit {
    fn new(catalog: Arc<Catalog>, stamp: Stamp) -> Self {
        Unit {
            catalog,
            definitions: BTreeMap::new(),
            stamp,
            count: 0,
            pending: VecDeque::new(),
            records: 0,
            staged: None,
            staged_rekey: None,
        }
    }

    fn push(&mut self, table: &Arc<Table>, (before, after): (Option<Row>, Option<Row>), is_snapshot: bool) {
        let catalog = self.catalog.clone();
        let table = table.clone();
        let stamp = self.stamp;
        let number = self.count;
        self.pending.push_back(ChangeEvent { catalog, table, stamp, number, before, after, is_snapshot });
        self.count += 1;
    }

    /// Adds the events of some changes. Returns false instead if the log lacks some of their values.
    fn push_rows(&mut self, table: &Arc<Table>, rows: LoggedRows) -> bool {
        let is_copy = rows.is_copy;
        let mut changes = rows.into_changes(table);
        changes.retain(|own| !matches!(own, RowChange::Update { old, new } if looks_unchanged(table, old, new)));
        if changes.iter().any(RowChange::has_unread_values) {
            return false;
        }
        for change in changes {
            let images = match change {
                RowChange::Insert(new) => (None, Some(new)),
                RowChange::Update { old, new } => (Some(old), Some(new)),
                RowChange::Delete(old) => (Some(old), None),
            };
            self.push(table, images, is_copy);
        }
        true
    }

    /// Describes the next changes of a table by a definition.
    fn define(&mut self, json: &str) -> Result<()> {
        if let Some(table) = self.resolve(decode_table(json)?) {
            self.definitions.insert(table.id, table);
        }
        Ok(())
    }

    /// Returns a definition, or the table's last one if the transaction has dropped its schema or one of its types.
    fn resolve(&self, table: Table) -> Option<Arc<Table>> {
        let mut types = table.columns.iter().filter_map(|column| column.declared?.ty.object());
        let is_complete = types.all(|id| self.catalog.objects().securable(id).is_some())
            && self.catalog.schemas().contains_key(&table.name.schema());
        if is_complete {
            return Some(Arc::new(table));
        }
        // The fill of a shadow column must give no events, although the column is visible in the end.
        let mut last = Table::clone(self.catalog.tables().get(&table.id)?);
        for column in &mut last.columns {
            column.hidden |= table.position(column.id).is_some_and(|position| table.columns[position].hidden);
        }
        Some(Arc::new(last))
    }

    /// Returns the current definition of a table, if the changefeed publishes it.
    fn published_table(&self, feed: RelationId, id: RelationId) -> Option<Arc<Table>> {
        let last = self.catalog.tables().get(&id).filter(|_| self.table_ids(feed).contains(&id))?;
        Some(self.definitions.get(&id).unwrap_or(last).clone())
    }

    fn table_ids(&self, feed: RelationId) -> &[RelationId] {
        self.catalog.changefeeds().get(&feed).map_or(&[], |feed| &feed.tables)
    }
}

/// The outcome of reading from the repository once.
#[derive(PartialEq, Eq)]
enum Step {
    WithinTransaction,
    Boundary,
    End,
}

impl FeedReader {
    /// Creates a reader, whose temporary files are in `spill_dir`.
    pub fn new(feed: RelationId, store: RepositoryStore, spill_dir: PathBuf, position: FeedPosition) -> Self {
        let archive = LogArchive::new(store.objects().clone(), position.after.log);
        let unit = Unit::new(Arc::new(Catalog::initial()), position.after.stamp);
        FeedReader { feed, store, archive, spill_dir, position, log: None, logged_catalog: None, chunks: None, unit }
    }

    /// Returns the position after the last batch.
    pub fn position(&self) -> &FeedPosition {
        &self.position
    }

    /// Returns the next events. The log is complete up to `archived`. The position may advance without any events.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` at a gap or if the log has expired, or the repository's error.
    pub async fn next_batch(&mut self, archived: Stamp) -> Result<Vec<ChangeEvent>> {
        let max_bytes = probes::threshold("changefeed: most bytes of a batch", 2048, MAX_BATCH_BYTES);
        let target_bytes = probes::threshold("changefeed: usual bytes of a batch", 2048, TARGET_BATCH_BYTES);
        let is_split = self.position.offset > 0;
        let mut limit = if is_split { target_bytes.min(max_bytes) } else { max_bytes };
        let mut events = vec![];
        let mut events_within_target = 0;
        let mut bytes = 0;
        let mut transactions = 0;
        let mut last_boundary = None;
        while bytes < limit {
            if let Some(event) = self.unit.pending.pop_front() {
                if event.number < self.position.offset {
                    probes::rare("changefeed: a reader resumes within a transaction or snapshot");
                } else {
                    costly_invariant!(event.number == self.position.offset, "a changefeed skips no event");
                    events_within_target += usize::from(bytes < target_bytes);
                    bytes +=
                        EVENT_BYTES + event.before.iter().chain(&event.after).flatten().map(Value::size).sum::<usize>();
                    self.position.offset = event.number + 1;
                    events.push(event);
                }
                continue;
            }
            let step = match self.read(archived).await {
                Ok(step) => step,
                // Publish the whole transactions before the error, which the next call meets again.
                Err(error) => {
                    let Some((count, position)) = last_boundary.filter(|(count, _)| *count > 0) else {
                        return Err(error);
                    };
                    events.truncate(count);
                    self.position = position;
                    self.log = None;
                    self.unit.staged = None;
                    return Ok(events);
                }
            };
            if step == Step::Boundary {
                last_boundary = Some((events.len(), self.position.clone()));
                transactions += 1;
                limit = max_bytes;
            }
            let is_full = bytes >= target_bytes || transactions >= MAX_BATCH_TRANSACTIONS;
            if step == Step::End || (step == Step::Boundary && is_full) {
                return Ok(events);
            }
        }
        // A batch ends at the first boundary after its target size, so these events belong to the current transaction.
        for event in events.drain(events_within_target..).rev() {
            costly_invariant!(event.stamp == self.unit.stamp, "a changefeed postpones no finished transaction");
            self.position.offset = event.number;
            self.unit.pending.push_front(event);
        }
        Ok(events)
    }

    async fn read(&mut self, archived: Stamp) -> Result<Step> {
        match self.position.phase.clone() {
            FeedPhase::Log => self.read_log(archived).await,
            FeedPhase::Snapshot { backup: None, .. } => Ok(Step::End),
            FeedPhase::Snapshot { backup: Some(backup), truncates } => self.read_snapshot(&backup, truncates).await,
            FeedPhase::Gap(message) => Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("Continue with ALTER CHANGEFEED ... SKIP GAP, or publish all rows again with RESTART.")),
        }
    }

    async fn read_snapshot(&mut self, backup: &str, truncates: bool) -> Result<Step> {
        let Some(chunks) = &mut self.chunks else {
            return self.open_snapshot(backup, truncates).await.map(|()| Step::WithinTransaction);
        };
        match chunks.pop_front() {
            Some((_, chunk)) if self.unit.count + chunk.rows <= self.position.offset => self.unit.count += chunk.rows,
            Some((table, chunk)) => {
                for row in self.store.rows(&table, &chunk).await? {
                    self.unit.push(&table, (None, Some(row)), true);
                }
            }
            None => {
                self.position.phase = FeedPhase::Log;
                self.position.offset = 0;
                self.position.republication = None;
                self.chunks = None;
                return Ok(Step::End);
            }
        }
        Ok(Step::WithinTransaction)
    }

    async fn open_snapshot(&mut self, backup: &str, truncates: bool) -> Result<()> {
        let mut manifest = self.store.manifest(&self.store.find(Some(backup)).await.map_err(suggest_restart)?).await?;
        let catalog = Arc::new(manifest.catalog);
        let chunks = self.chunks.insert(VecDeque::new());
        self.unit = Unit::new(catalog.clone(), self.position.after.stamp);
        let mut ids = self.unit.table_ids(self.feed).to_vec();
        if let Some(republication) = &self.position.republication {
            ids.retain(|id| republication.tables.contains(id));
        }
        for table in ids.iter().filter_map(|id| catalog.tables().get(id)) {
            if truncates {
                self.unit.push(table, (None, None), true);
            }
            chunks.extend(manifest.tables.remove(&table.id).into_iter().flatten().map(|chunk| (table.clone(), chunk)));
        }
        Ok(())
    }

    async fn read_log(&mut self, archived: Stamp) -> Result<Step> {
        if let Some((table, reader)) = self.unit.staged.take() {
            if let Some((rows, rest)) = reader.next().await? {
                let are_whole = self.unit.push_rows(&table, rows);
                assert!(are_whole, "the reader of staged rows returns no unread values");
                self.unit.staged = Some((table, rest));
            }
            return Ok(Step::WithinTransaction);
        }
        let after = self.position.after.stamp;
        let backup = self.position.republication.as_ref().and_then(|own| own.backup.as_ref());
        let end = backup.map_or(archived, |(_, stamp)| archived.min(*stamp));
        if self.log.is_none() && end <= after {
            if let Some((id, stamp)) = backup.filter(|(_, stamp)| *stamp <= after) {
                costly_invariant!(*stamp == after, "a changefeed publishes no change before the rows that precede it");
                probes::rare("changefeed: the rows of a filled table are published again");
                self.position.phase = FeedPhase::Snapshot { backup: Some(id.clone()), truncates: true };
            }
            return Ok(Step::End);
        }
        let log = self.log.get_or_insert_with(|| self.archive.read(after, LogEnd::Stamp(end)));
        let event = log.next().await.map_err(suggest_restart)?;
        self.unit.records += u64::from(matches!(event, Some(LogEvent::Change(_))));
        Ok(match event {
            Some(LogEvent::Begin { stamp, catalog }) => {
                costly_invariant!(after < stamp, "a changefeed reads no transaction twice");
                let logged = match self.logged_catalog.take().filter(|(loaded, _)| *loaded == catalog) {
                    Some(logged) => logged,
                    None => (catalog, Arc::new(self.archive.catalog(catalog).await?)),
                };
                self.unit = Unit::new(self.logged_catalog.insert(logged).1.clone(), stamp);
                Step::WithinTransaction
            }
            Some(LogEvent::Change(LoggedChange { action: LoggedAction::Definition(json), .. })) => {
                self.unit.define(&json)?;
                Step::WithinTransaction
            }
            Some(LogEvent::Change(LoggedChange { table, action: LoggedAction::StagedChange(change) })) => {
                Box::pin(self.open_staged(table, &change)).await?
            }
            Some(LogEvent::Change(change)) => self.add(change),
            Some(LogEvent::Commit) => {
                (self.position.after.stamp, self.position.offset) = (self.unit.stamp, 0);
                Step::Boundary
            }
            None => {
                self.position.after.stamp = log.position();
                self.log = None;
                Step::End
            }
        })
    }

    /// Starts to read the rows of the staged change whose record has just been read.
    async fn open_staged(&mut self, id: RelationId, change: &StagedChange) -> Result<Step> {
        let Some(mut table) = self.unit.published_table(self.feed, id) else { return Ok(Step::WithinTransaction) };
        let end = RecordPosition { stamp: self.unit.stamp, number: self.unit.records };
        let opened = StagedReader::open(&self.archive, self.spill_dir.clone(), change, end).await;
        let Some(reader) = opened.map_err(suggest_restart)? else {
            return Ok(self.add_gap(&table, "the rows of a schema change are incomplete"));
        };
        if let Some(target) = reader.target() {
            table = self.unit.resolve(Table { id, ..target.clone() }).unwrap_or(table);
            self.unit.push(&table, (None, None), true);
            self.unit.staged_rekey = Some(id);
        }
        self.unit.staged = Some((table, reader));
        Ok(Step::WithinTransaction)
    }

    fn add(&mut self, LoggedChange { table, action }: LoggedChange) -> Step {
        if let LoggedAction::Remove(removal) = &action {
            let published = self.unit.table_ids(self.feed);
            let mut changed = std::iter::once(table).chain(removal.target);
            let missed = changed.find(|id| published.contains(id) && !removal.itemized.contains(id));
            return match missed.and_then(|id| self.unit.catalog.tables().get(&id).cloned()) {
                Some(missed) => self.add_gap(&missed, "a transaction changed it, and then added it to the changefeed"),
                None => Step::WithinTransaction,
            };
        }
        let unit = &mut self.unit;
        let Some(table) = unit.published_table(self.feed, table) else { return Step::WithinTransaction };
        match action {
            LoggedAction::Rows(rows) => {
                let are_whole = unit.push_rows(&table, rows);
                if !are_whole {
                    return self.add_gap(&table, "a transaction changed it, and then added it to the changefeed");
                }
            }
            LoggedAction::Truncate => unit.push(&table, (None, None), false),
            LoggedAction::Rewrite => unit.push(&table, (None, None), true),
            LoggedAction::Rekey(_) if unit.staged_rekey == Some(table.id) => unit.staged_rekey = None,
            // A rekey lacks staged rows if its transaction has added the changefeed later, or after a skipped gap.
            LoggedAction::FilledColumns | LoggedAction::Rekey(_) => {
                self.position.republication.get_or_insert_default().tables.insert(table.id);
            }
            LoggedAction::Remove(_)
            | LoggedAction::Definition(_)
            | LoggedAction::StagedRows(..)
            | LoggedAction::StagedChange(_) => {}
            LoggedAction::Gap(cause) => return self.add_gap(&table, &cause.to_string()),
        }
        Step::WithinTransaction
    }

    /// Stops at a gap, unless it has been skipped. It takes the number of an event, so that a position can lie after it.
    fn add_gap(&mut self, table: &Table, cause: &str) -> Step {
        self.unit.count += 1;
        if self.unit.count <= self.position.offset {
            return Step::WithinTransaction;
        }
        let name = self.unit.catalog.display_name(&table.name);
        let message = format!("the change log has a gap for table \"{name}\": {cause}");
        self.position.phase = FeedPhase::Gap(message);
        self.position.offset = self.unit.count;
        Step::End
    }
}

/// Returns true if an update changes no visible column, as when an index is built.
fn looks_unchanged(table: &Table, old: &Row, new: &Row) -> bool {
    table.columns.iter().zip(old.iter().zip(new)).all(|(column, (old, new))| column.hidden || old.is_same_as(new))
}

/// Adds the remedy to an error about something that the repository no longer has.
fn suggest_restart(error: Error) -> Error {
    match error.kind() {
        ErrorKind::NotInPrerequisiteState | ErrorKind::DataCorrupted | ErrorKind::UndefinedObject => {
            error.hint("ALTER CHANGEFEED ... RESTART publishes all rows again.")
        }
        _ => error,
    }
}
