//! Reads the transactions of the change stream for a slot, on any node.
//!
//! Invariant: the cursor reads no further than a head that the coordinator has reported for the valid slot. It holds at
//! most one page and one entry.

use super::client::SlotRef;
use super::format::{HEADER_BYTES, Header, LENGTH_BYTES};
use super::table::{StreamTable, damaged_error};
use crate::cluster::term::wire::SlotAction;
use atoll_model::{Error, ErrorKind, Result, probes};
use bytes::{Buf as _, Bytes, BytesMut};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long reads are repeated, for example while the table moves or its group elects a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A position in the stream.
pub(super) struct Cursor {
    pub(super) slot: SlotRef,
    /// The LSN of the buffer's first byte.
    position: u64,
    buffer: BytesMut,
    /// The last known head.
    end: u64,
}

impl Cursor {
    /// Opens a cursor at or before the start of the transaction at `lsn`, or else at the end of the stream.
    pub(super) async fn open(slot: SlotRef, lsn: u64) -> Result<Cursor> {
        let mut cursor = Cursor { slot, position: 0, buffer: BytesMut::new(), end: 0 };
        cursor.await_changes().await?;
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while let Err(error) = cursor.seek(lsn).await {
            cursor.prepare_retry(error, deadline).await?;
        }
        Ok(cursor)
    }

    async fn seek(&mut self, lsn: u64) -> Result<()> {
        let node = self.slot.node()?;
        let table = StreamTable::current(&node).ok_or_else(damaged_error)?;
        self.position = match table.first(lsn, self.end).await? {
            Some(chunk) if chunk.restart <= lsn => chunk.restart,
            None if lsn >= self.end => self.end,
            _ => return Err(damaged_error()),
        };
        Ok(())
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns true if the cursor has reached the last known head.
    pub(super) fn is_at_end(&self) -> bool {
        self.position >= self.end
    }

    /// Returns true if the next read needs a request.
    pub(super) fn is_drained(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Starts the next transaction, and waits for one if necessary.
    pub(super) async fn begin(&mut self) -> Result<Header> {
        self.await_changes().await?;
        let header = Header::read(&mut self.take(HEADER_BYTES).await?);
        if header.length < (HEADER_BYTES + LENGTH_BYTES) as u64 {
            return Err(damaged_error());
        }
        Ok(header)
    }

    /// Returns the transaction's next entry, or `None` at its commit.
    pub(super) async fn next_entry(&mut self) -> Result<Option<Bytes>> {
        let length = self.take(LENGTH_BYTES).await?.get_u64();
        if length == 0 { Ok(None) } else { self.take(length as usize).await.map(Some) }
    }

    /// Skips to the end of the current transaction. If that is not in the buffer, it is also the end of a chunk.
    pub(super) fn skip_to(&mut self, end: u64) {
        self.buffer.advance(self.buffer.len().min((end - self.position) as usize));
        self.position = end;
    }

    async fn await_changes(&mut self) -> Result<()> {
        while self.end <= self.position {
            self.end = self.slot.call(SlotAction::Await(self.end)).await?;
        }
        Ok(())
    }

    async fn take(&mut self, length: usize) -> Result<Bytes> {
        while self.buffer.len() < length {
            let deadline = Instant::now() + RETRY_TIMEOUT;
            while let Err(error) = Box::pin(self.fetch()).await {
                self.prepare_retry(error, deadline).await?;
            }
        }
        self.position += length as u64;
        Ok(self.buffer.split_to(length).freeze())
    }

    async fn fetch(&mut self) -> Result<()> {
        let node = self.slot.node()?;
        let table = StreamTable::current(&node).ok_or_else(damaged_error)?;
        let mut fetched = self.position + self.buffer.len() as u64;
        let chunks = if fetched < self.end { table.page(fetched, self.end).await? } else { vec![] };
        if chunks.is_empty() {
            return Err(damaged_error());
        }
        for chunk in chunks {
            fetched += chunk.body.len() as u64;
            if fetched != chunk.end {
                return Err(damaged_error());
            }
            self.buffer.extend_from_slice(&chunk.body);
        }
        Ok(())
    }

    /// Waits if a failed read should be repeated. Otherwise returns its error, or that of an invalidated slot.
    async fn prepare_retry(&self, error: Error, deadline: Instant) -> Result<()> {
        self.slot.call(SlotAction::Check).await?;
        let is_transient = error.kind().is_outage() || error.kind() == ErrorKind::SerializationFailure;
        if !is_transient || Instant::now() >= deadline {
            return Err(error);
        }
        probes::rare("slots: a read of the stream is retried");
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}
