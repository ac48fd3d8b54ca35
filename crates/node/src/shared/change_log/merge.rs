//! Merges the outboxes and the catalog records into one sequence of transactions.
//!
//! Invariant: transactions are ordered by stamp, and their entries by number. An entry that several replicas have
//! recorded appears once. Memory is bounded by one page, one piece and one entry for each site. Checked in `begin`,
//! `next`, `enter`. Test: `captures_replicated_rows_once_and_obeys_savepoints`.

use super::audit::ReadAudit;
use super::records::CatalogRecord;
use crate::metadata::outbox::{self, CommitRecord, Outbox};
use atoll_model::{Result, costly_invariant, invariant};
use atoll_ports::change_log::{LogEvent, Span, Stamp};
use atoll_ports::site::Site;
use std::collections::VecDeque;
use std::sync::Arc;

/// Reads one outbox.
pub(super) struct OutboxCursor {
    pub(super) outbox: Outbox,
    site: Arc<dyn Site>,
    audit: Arc<ReadAudit>,
    /// The stamps that have not been fetched.
    unread: Span,
    page: VecDeque<CommitRecord>,
    /// The current transaction and its next piece, until its whole stream has been fetched.
    current: Option<(CommitRecord, u32)>,
    buffer: Vec<u8>,
    offset: usize,
    /// The transaction's next entry.
    entry: Option<(u64, Vec<u8>)>,
}

impl OutboxCursor {
    pub(super) fn new(outbox: Outbox, site: Arc<dyn Site>, audit: Arc<ReadAudit>, unread: Span) -> Self {
        let (page, current, buffer, offset, entry) = Default::default();
        OutboxCursor { outbox, site, audit, unread, page, current, buffer, offset, entry }
    }

    /// Returns the stamp of the next transaction.
    async fn peek(&mut self) -> Result<Option<Stamp>> {
        while self.page.is_empty() && self.unread.after < self.unread.through {
            let page = self.outbox.page(&*self.site, self.unread.after, self.unread.through).await?;
            let end = page.last().map_or(self.unread.through, |record| record.stamp);
            self.audit.record_read(&self.outbox, self.unread.after, end, &page);
            self.unread.after = end;
            self.page.extend(page.into_iter().filter(|record| record.bytes() > 0));
        }
        Ok(self.page.front().map(|record| record.stamp))
    }

    /// Starts a transaction, which need not have written at this site.
    async fn enter(&mut self, stamp: Stamp) -> Result<()> {
        let is_exhausted = self.current.is_none() && self.entry.is_none() && self.buffer.is_empty();
        invariant!(is_exhausted, "a transaction begins only after all entries of the previous one");
        if self.page.front().is_some_and(|record| record.stamp == stamp) {
            self.current = self.page.pop_front().map(|record| (record, 0));
        }
        self.advance().await
    }

    /// Reads the transaction's next entry, if it has one.
    async fn advance(&mut self) -> Result<()> {
        loop {
            if let Ok(((number, bytes), rest)) = postcard::take_from_bytes::<(u64, &[u8])>(&self.buffer[self.offset..])
            {
                (self.entry, self.offset) = (Some((number, bytes.to_vec())), self.buffer.len() - rest.len());
                return Ok(());
            }
            self.buffer.drain(..std::mem::take(&mut self.offset));
            match self.current.take() {
                Some((record, index)) if index < record.pieces.count => {
                    tokio::task::yield_now().await;
                    self.buffer.extend(self.outbox.read_piece(&*self.site, record.pieces, index).await?);
                    self.current = Some((record, index + 1));
                }
                Some((record, _)) => self.buffer.extend(record.tail),
                None if self.buffer.is_empty() => return Ok(()),
                None => return Err(outbox::damaged_error()),
            }
        }
    }
}

/// The transactions of a span.
pub(super) struct Merge {
    pub(super) cursors: Vec<OutboxCursor>,
    records: VecDeque<CatalogRecord>,
    catalog: Stamp,
    /// The stamp of the last transaction that has begun.
    last_stamp: Option<Stamp>,
    /// The remaining DDL entries of the current transaction, or `None` between transactions.
    schema_changes: Option<VecDeque<(u64, Vec<u8>)>>,
}

impl Merge {
    /// `catalog` is in force at the start of the span, and `records` are the catalog changes within it.
    pub(super) fn new(cursors: Vec<OutboxCursor>, catalog: Stamp, records: Vec<CatalogRecord>) -> Self {
        Merge { cursors, records: records.into(), catalog, last_stamp: None, schema_changes: None }
    }

    pub(super) async fn next(&mut self) -> Result<Option<LogEvent<Vec<u8>>>> {
        let Some(schema_changes) = &mut self.schema_changes else { return self.begin().await };
        let lowest = self.cursors.iter().filter_map(|cursor| Some(cursor.entry.as_ref()?.0)).min();
        if schema_changes.front().is_some_and(|(number, _)| lowest.is_none_or(|lowest| *number < lowest))
            && let Some((_, entry)) = schema_changes.pop_front()
        {
            return Ok(Some(LogEvent::Change(entry)));
        }
        let mut event = LogEvent::<Vec<u8>>::Commit;
        for cursor in &mut self.cursors {
            if let Some((_, bytes)) = cursor.entry.take_if(|(number, _)| Some(*number) == lowest) {
                if let LogEvent::Change(other) = &event {
                    costly_invariant!(*other == bytes, "all replicas record the same entry under one number");
                }
                event = LogEvent::Change(bytes);
                cursor.advance().await?;
                costly_invariant!(
                    cursor.entry.as_ref().is_none_or(|(number, _)| Some(*number) > lowest),
                    "the numbers of a transaction's entries ascend"
                );
            }
        }
        if lowest.is_none() {
            self.schema_changes = None;
        }
        Ok(Some(event))
    }

    async fn begin(&mut self) -> Result<Option<LogEvent<Vec<u8>>>> {
        let next_catalog = self.records.front().map(|record| record.stamp);
        let mut lowest = next_catalog;
        for cursor in &mut self.cursors {
            lowest = cursor.peek().await?.into_iter().chain(lowest).min();
        }
        let Some(stamp) = lowest else { return Ok(None) };
        costly_invariant!(self.last_stamp < Some(stamp), "transactions are merged in the order of their stamps");
        self.last_stamp = Some(stamp);
        for cursor in &mut self.cursors {
            cursor.enter(stamp).await?;
        }
        let mut changes = vec![];
        if next_catalog == lowest
            && let Some(record) = self.records.pop_front()
        {
            self.catalog = stamp;
            changes = record.effects.stream_entries;
            for (number, change) in &record.effects.changes {
                changes.push((*number, outbox::encode(change, vec![])?));
            }
            changes.sort_by_key(|(number, _)| *number);
        }
        self.schema_changes = Some(changes.into());
        Ok(Some(LogEvent::Begin { stamp, catalog: self.catalog }))
    }
}
