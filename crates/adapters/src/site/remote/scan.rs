//! The client side of a scan or query. Batches arrive as an Arrow IPC stream or as rows, with credit-based flow
//! control.

use super::branch_stream::{BranchStream, gather_requests};
use super::definitions::{NumberedDefinition, is_unknown_definition};
use super::wire::{self, Command, SCAN_WINDOW, ScanFrameKind};
use arrow_buffer::Buffer;
use arrow_ipc::reader::StreamDecoder;
use atoll_model::Result;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{RowChunk, RowStream};
use futures::{StreamExt as _, stream};
use std::sync::Arc;

/// The batch size up to which the batches that a server sends ahead cost less than a message that cancels them.
const MAX_SMALL_BATCH_ROWS: usize = 32;

/// A running scan. Dropping it cancels it on the server.
pub(super) struct Scan {
    branch_stream: Arc<BranchStream>,
    /// The request's number.
    request_number: u64,
    /// The table definitions that the request uses.
    tables: Vec<Arc<NumberedDefinition>>,
    decoder: StreamDecoder,
    /// The number of batches consumed since credit was last sent to the server.
    consumed: u32,
    has_small_batches: bool,
    /// True if the server stops after the first batch, until it is asked for more.
    pub(super) pauses: bool,
    is_started: bool,
    is_finished: bool,
}

impl Scan {
    /// Creates the scan for a request that is queued on the stream. A query has no `batch_size`.
    pub(super) fn new(
        branch_stream: Arc<BranchStream>,
        request_number: u64,
        tables: Vec<Arc<NumberedDefinition>>,
        batch_size: Option<usize>,
    ) -> Self {
        Scan {
            branch_stream,
            request_number,
            tables,
            decoder: StreamDecoder::new(),
            consumed: 0,
            has_small_batches: batch_size.is_some_and(|rows| rows <= MAX_SMALL_BATCH_ROWS),
            pauses: false,
            is_started: false,
            is_finished: false,
        }
    }

    pub(super) fn batches(self) -> BatchStream {
        let to_batch = |chunk: Result<RowChunk>| match chunk? {
            RowChunk::Batch(batch) => Ok(batch),
            RowChunk::Decoded { .. } => Err(wire::malformed_message(&"rows instead of a batch")),
        };
        self.chunks().map(to_batch).boxed()
    }

    pub(super) fn chunks(self) -> RowStream {
        stream::try_unfold(self, |mut scan| async { Ok(scan.next().await?.map(|chunk| (chunk, scan))) }).boxed()
    }

    async fn next(&mut self) -> Result<Option<RowChunk>> {
        if self.is_finished {
            return Ok(None);
        }
        if !std::mem::replace(&mut self.is_started, true) {
            gather_requests().await;
        }
        if self.consumed >= SCAN_WINDOW / 2 || (self.pauses && self.consumed > 0) {
            self.pauses = false;
            self.branch_stream.send_command(&Command::Credit(self.request_number, self.consumed));
            self.consumed = 0;
        }
        let response = self.branch_stream.next_response(self.request_number).await?;
        let mut rest = &response[..];
        let part: Result<ScanFrameKind> = wire::read(&mut rest)?;
        self.is_finished = !matches!(part, Ok(ScanFrameKind::Batch | ScanFrameKind::Rows { is_last: false }));
        if part.as_ref().is_err_and(is_unknown_definition) {
            self.tables.iter().for_each(|table| table.mark_unsent());
        }
        let part = part?;
        self.tables.iter().for_each(|table| table.mark_sent());
        if part == ScanFrameKind::End {
            return Ok(None);
        }
        self.consumed += 1;
        if let ScanFrameKind::Rows { is_last } = part {
            return Ok(Some(RowChunk::Decoded { rows: wire::read(&mut rest)?, is_last }));
        }
        let mut buffer = Buffer::from(response.slice(response.len() - rest.len()..));
        let batch = self.decoder.decode(&mut buffer).map_err(|e| wire::malformed_message(&e))?;
        batch.map(RowChunk::Batch).map(Some).ok_or_else(|| wire::malformed_message(&"truncated batch"))
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        // Before its first batch, a scan may still be waiting at an external database.
        if (self.has_small_batches || self.pauses) && self.consumed > 0 && !self.is_finished {
            self.branch_stream.cancel_later(self.request_number);
        } else {
            self.branch_stream.release_request(self.request_number, self.is_finished);
        }
    }
}
