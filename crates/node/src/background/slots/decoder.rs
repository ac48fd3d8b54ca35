//! Turns the transactions of the change stream into the events of one slot.
//!
//! Invariant: rows come with the definition under which they were written. That is the one before their transaction,
//! unless the transaction has announced another.

use super::cursor::Cursor;
use super::format::Header;
use super::table::damaged_error;
use crate::cluster::term::wire::SlotAction;
use crate::metadata::persist;
use crate::metadata::stream_entry::StreamEntry;
use crate::shared::change_log::records;
use atoll_model::{Catalog, DatabaseId, RelationId, Result, Table, costly_invariant};
use atoll_ports::change_log::{LoggedAction, LoggedChange, Stamp};
use atoll_ports::slots::{ChangedTable, Lsn, SlotEvent, SlotEvents, SlotTotals, SlotTransaction};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The transaction that is being read.
struct Current {
    header: Header,
    info: SlotTransaction,
    /// True once it has had an event for the slot.
    has_begun: bool,
    /// The catalog that it has announced last.
    catalog: Option<Arc<Catalog>>,
    /// The tables that it has announced in the format of release 0.5.0.
    definitions: BTreeMap<RelationId, Arc<Table>>,
}

/// Decodes the transactions of one database that commit at or after an LSN.
pub(super) struct Decoder {
    cursor: Cursor,
    database: DatabaseId,
    from: u64,
    /// The events of the last entry.
    events: VecDeque<SlotEvent>,
    current: Option<Current>,
    /// The position of the last [`SlotEvent::Progress`].
    reported: u64,
    /// The stamp of the last transaction that has begun.
    last_stamp: Stamp,
    /// The last two catalogs that were needed, oldest first.
    catalogs: Vec<(Stamp, Arc<Catalog>)>,
    /// The catalog that was read last, and its chain. The next one usually takes only one delta.
    last_read: Option<(Stamp, Catalog)>,
    totals: Arc<Mutex<SlotTotals>>,
}

impl Decoder {
    pub(super) fn new(cursor: Cursor, database: DatabaseId, from: u64, totals: Arc<Mutex<SlotTotals>>) -> Decoder {
        let events = VecDeque::new();
        Decoder {
            cursor,
            database,
            from,
            events,
            current: None,
            reported: 0,
            last_stamp: Stamp::default(),
            catalogs: vec![],
            last_read: None,
            totals,
        }
    }

    pub(super) fn into_events(self) -> SlotEvents {
        stream::try_unfold(Box::new(self), next_event).boxed()
    }

    /// Reads the start of a transaction, or its next entry.
    async fn step(&mut self) -> Result<()> {
        let Some(mut current) = self.current.take() else { return self.begin().await };
        let lsn = self.cursor.position();
        let Some(bytes) = self.cursor.next_entry().await? else {
            costly_invariant!(
                self.cursor.position() == current.info.end_lsn.0,
                "a header has its transaction's length"
            );
            if current.has_begun {
                self.events.push_back(SlotEvent::Commit(current.info));
                let mut totals = self.totals.lock();
                totals.transactions += 1;
                totals.bytes += current.header.length;
            }
            return Ok(());
        };
        let entry = StreamEntry::decode(&bytes)?.ok_or_else(damaged_error)?;
        self.decode(&mut current, lsn, entry).await?;
        self.current = Some(current);
        Ok(())
    }

    async fn begin(&mut self) -> Result<()> {
        let begin = self.cursor.position();
        if self.cursor.is_drained() && self.reported < begin {
            self.reported = begin;
            self.events.push_back(SlotEvent::Progress(Lsn(begin)));
            return Ok(());
        }
        let header = self.cursor.begin().await?;
        costly_invariant!(self.last_stamp < header.stamp, "the stream is in the order of the stamps");
        costly_invariant!(
            header.old_catalog <= header.new_catalog && header.new_catalog <= header.stamp,
            "a transaction has the catalogs of its time"
        );
        self.last_stamp = header.stamp;
        let end = begin + header.length;
        let commit = header.commit_lsn(begin);
        if commit < self.from {
            self.cursor.skip_to(end);
            return Ok(());
        }
        let info = SlotTransaction {
            xid: header.xid,
            committed_at: header.stamp.time,
            begin_lsn: Lsn(begin),
            commit_lsn: Lsn(commit),
            end_lsn: Lsn(end),
        };
        self.current = Some(Current { header, info, has_begun: false, catalog: None, definitions: BTreeMap::new() });
        Ok(())
    }

    async fn decode(&mut self, current: &mut Current, lsn: u64, entry: StreamEntry<'_>) -> Result<()> {
        match entry {
            StreamEntry::Rows { database, change, .. } if database == self.database => {
                let Ok(LoggedChange { table, action: LoggedAction::Rows(rows) }) = postcard::from_bytes(change) else {
                    return Err(damaged_error());
                };
                let table = self.written_table(current, table).await?;
                // Each row takes at least one byte of the entry.
                for (change, lsn) in rows.into_changes(&table.table).into_iter().zip(lsn..) {
                    self.emit(current, SlotEvent::Row { lsn: Lsn(lsn), table: table.clone(), change });
                }
            }
            StreamEntry::Definition(database, json) if database == self.database => {
                let table = Table::from_json(json).map_err(|_| damaged_error())?;
                current.definitions.insert(table.id, Arc::new(table));
            }
            StreamEntry::Catalog { follows_last, delta } => {
                let earlier = match current.catalog.take().filter(|_| follows_last) {
                    Some(earlier) => earlier,
                    None => self.catalog(current.header.old_catalog).await?,
                };
                let catalog = persist::decode_catalog_delta(delta)?.apply_to_any(Catalog::clone(&earlier));
                current.catalog = Some(Arc::new(catalog));
            }
            StreamEntry::Truncate { database, tables: ids, cascades, restarts_identity }
                if database == self.database =>
            {
                let mut tables = vec![];
                for id in ids {
                    tables.extend(match current.catalog.clone() {
                        Some(catalog) => table_of(catalog, id),
                        None => self.final_table(current.header, id).await?,
                    });
                }
                if !tables.is_empty() {
                    let event =
                        SlotEvent::Truncate { lsn: Lsn(lsn), tables, partition: None, cascades, restarts_identity };
                    self.emit(current, event);
                }
            }
            StreamEntry::TruncatePartition { database, table, partition, cascades, restarts_identity }
                if database == self.database =>
            {
                let changed = self.written_table(current, table).await?;
                let partition = Some(changed.table.fragment_position(partition).ok_or_else(damaged_error)?);
                let tables = vec![changed];
                self.emit(
                    current,
                    SlotEvent::Truncate { lsn: Lsn(lsn), tables, partition, cascades, restarts_identity },
                );
            }
            StreamEntry::Message(message) if message.database == self.database => {
                if message.is_transactional {
                    self.emit(current, SlotEvent::Message { lsn: Lsn(lsn), message });
                } else {
                    // A consumer that confirms this position must not get the message again.
                    self.events.push_back(SlotEvent::Message { lsn: current.info.end_lsn, message });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn emit(&mut self, current: &mut Current, event: SlotEvent) {
        if !std::mem::replace(&mut current.has_begun, true) {
            self.events.push_back(SlotEvent::Begin(current.info));
        }
        self.events.push_back(event);
    }

    /// Returns the definition under which the transaction's next rows of a table were written.
    async fn written_table(&mut self, current: &Current, id: RelationId) -> Result<ChangedTable> {
        if let Some(catalog) = &current.catalog {
            return table_of(catalog.clone(), id).ok_or_else(damaged_error);
        }
        let Some(announced) = current.definitions.get(&id) else {
            return self.table_in(current.header.old_catalog, id).await?.ok_or_else(damaged_error);
        };
        let catalog = match self.final_table(current.header, id).await? {
            Some(changed) => changed.catalog,
            None => self.catalog(current.header.new_catalog).await?,
        };
        Ok(ChangedTable { catalog, table: announced.clone() })
    }

    /// Returns a table as the transaction has left it, or as it found it if it has dropped it.
    async fn final_table(&mut self, header: Header, id: RelationId) -> Result<Option<ChangedTable>> {
        match self.table_in(header.new_catalog, id).await? {
            None => self.table_in(header.old_catalog, id).await,
            found => Ok(found),
        }
    }

    async fn table_in(&mut self, catalog: Stamp, id: RelationId) -> Result<Option<ChangedTable>> {
        Ok(table_of(self.catalog(catalog).await?, id))
    }

    async fn catalog(&mut self, stamp: Stamp) -> Result<Arc<Catalog>> {
        if let Some((_, catalog)) = self.catalogs.iter().find(|(own, _)| *own == stamp) {
            return Ok(catalog.clone());
        }
        let catalog = match Box::pin(self.read_catalog(stamp)).await {
            Ok(catalog) => Arc::new(catalog),
            // The catalogs of an invalidated slot are deleted.
            Err(error) => return self.cursor.slot.call(SlotAction::Check).await.and(Err(error)),
        };
        self.catalogs.push((stamp, catalog.clone()));
        self.catalogs.sort_by_key(|(stamp, _)| *stamp);
        if self.catalogs.len() > 2 {
            self.catalogs.remove(0);
        }
        Ok(catalog)
    }

    async fn read_catalog(&mut self, stamp: Stamp) -> Result<Catalog> {
        let node = self.cursor.slot.node()?;
        let log = node.catalog.latest().logging().id().ok_or_else(damaged_error)?;
        let home = node.home.branch().await?;
        records::catalog(&*home, log, stamp, &mut self.last_read)
    }
}

fn table_of(catalog: Arc<Catalog>, id: RelationId) -> Option<ChangedTable> {
    let table = catalog.tables().get(&id).cloned()?;
    Some(ChangedTable { catalog, table })
}

async fn next_event(mut decoder: Box<Decoder>) -> Result<Option<(SlotEvent, Box<Decoder>)>> {
    loop {
        if let Some(event) = decoder.events.pop_front() {
            return Ok(Some((event, decoder)));
        }
        decoder.step().await?;
    }
}
