//! The client side of a scan or query. Batches arrive as an Arrow IPC stream, with credit-based flow control.

use super::definitions::Known;
use super::line::Line;
use super::wire::{self, Command, Part, WINDOW};
use arrow_array::RecordBatch;
use arrow_buffer::Buffer;
use arrow_ipc::reader::StreamDecoder;
use atoll_model::Result;
use atoll_ports::session::BatchStream;
use futures::{StreamExt as _, stream};
use std::sync::Arc;

/// A running scan. Dropping it cancels it on the server.
pub(super) struct Scan {
    line: Arc<Line>,
    /// The request's number.
    number: u64,
    /// The table definitions that the request uses.
    tables: Vec<Arc<Known>>,
    decoder: StreamDecoder,
    /// The number of batches consumed since credit was last sent to the server.
    used: u32,
    is_over: bool,
}

impl Scan {
    /// Creates the scan for a request that is queued on the stream.
    pub(super) fn new(line: Arc<Line>, number: u64, tables: Vec<Arc<Known>>) -> Self {
        Scan { line, number, tables, decoder: StreamDecoder::new(), used: 0, is_over: false }
    }

    pub(super) fn stream(self) -> BatchStream {
        stream::try_unfold(self, |mut scan| async { Ok(scan.next().await?.map(|batch| (batch, scan))) }).boxed()
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        if self.used >= WINDOW / 2 {
            self.line.say(&Command::More(self.number, self.used));
            self.used = 0;
        }
        let answer = self.line.answer(self.number).await?;
        let mut rest = &answer[..];
        let part: Result<Part> = wire::read(&mut rest)?;
        self.is_over = !matches!(part, Ok(Part::Batch));
        let part = part?;
        self.tables.iter().for_each(|table| table.mark_sent());
        if part == Part::End {
            return Ok(None);
        }
        self.used += 1;
        let mut portion = Buffer::from(answer.slice(answer.len() - rest.len()..));
        let batch = self.decoder.decode(&mut portion).map_err(|e| wire::damaged(&e))?;
        batch.map(Some).ok_or_else(|| wire::damaged(&"truncated batch"))
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.line.leave(self.number, self.is_over);
    }
}
