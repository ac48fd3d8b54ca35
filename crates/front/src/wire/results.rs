//! Sends the result rows of a portal or simple query to the client, and transfers COPY data.
//!
//! Invariant: at most one batch is held. The next is fetched only after the rows of the previous one have been written
//! to the client.

use super::backend;
use super::channel::query_canceled_error;
use super::connection::Connection;
use super::copy_pipeline::CopyPipeline;
use super::cursor::{Cursor, Source};
use super::frontend::{Formats, Frame, Message, protocol_violation};
use super::stop::Stop;
use crate::cells::{Cell, columns_of};
use crate::copy::{Decoder, encode};
use crate::statement_metrics::{Entrance, StatementKind};
use atoll_model::{Error, ErrorKind, OutputFormats, Result};
use atoll_ports::copy::CopyDestination;
use atoll_ports::progress::Progress as CopyProgress;
use atoll_ports::session::{BatchStream, Canceller, CopyFormat, CopyIn, CopyOptions, Notice, ResultColumn};
use futures::StreamExt;

/// The state of a cursor after a fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Finished,
    Suspended,
}

/// Returns the next batch, or an error if the statement is cancelled first.
pub(super) async fn next_batch(
    stream: &mut BatchStream,
    canceller: &Canceller,
) -> Option<Result<arrow_array::RecordBatch>> {
    tokio::select! {
        biased;
        batch = stream.next() => batch,
        () = canceller.cancelled() => Some(Err(query_canceled_error())),
    }
}

/// Returns true if PostgreSQL appends a row count to this command tag.
fn has_row_count(tag: &str) -> bool {
    !matches!(
        tag,
        "SHOW" | "EXPLAIN" | "CALL" | "IDENTIFY_SYSTEM" | "CREATE_REPLICATION_SLOT" | "READ_REPLICATION_SLOT"
    )
}

impl Connection {
    /// Sends up to `max_rows` rows (0 for all), followed by CommandComplete or PortalSuspended.
    pub(super) async fn fetch(
        &mut self,
        cursor: &mut Cursor,
        formats: &Formats,
        max_rows: usize,
    ) -> Result<Progress, Stop> {
        let limit = if max_rows == 0 { usize::MAX } else { max_rows };
        let mut sent = 0;
        let zone = self.session.zone();
        let Cursor { columns, tag, source } = cursor;
        match source {
            Source::Rows(rows) => {
                while sent < limit
                    && let Some(row) = rows.next()
                {
                    if row.len() != columns.len() {
                        return Err(Error::internal(
                            "number of values in result row does not match the number of columns",
                        )
                        .into());
                    }
                    backend::data_row(&mut self.channel.out, columns, formats, row.iter().map(Cell::from), &zone)?;
                    sent += 1;
                    // Polling a future would take as long as encoding a short row.
                    if self.channel.is_large() {
                        self.channel.send_if_large().await?;
                    }
                }
            }
            Source::Batches { stream, current, next, len } => {
                while sent < limit {
                    if *next == *len {
                        let batch = self.channel.drive(&self.canceller, next_batch(stream, &self.canceller)).await?;
                        let Some(batch) = batch.transpose()? else { break };
                        *current = columns_of(&batch, columns)?;
                        (*next, *len) = (0, batch.num_rows());
                        continue;
                    }
                    let row = current.iter().map(|column| column.cell(*next));
                    backend::data_row(&mut self.channel.out, columns, formats, row, &zone)?;
                    *next += 1;
                    sent += 1;
                    self.channel.send_if_large().await?;
                    if self.canceller.is_cancelled() {
                        return Err(query_canceled_error().into());
                    }
                }
            }
        }
        Entrance::Sql.record_rows(sent as u64);
        if sent == limit {
            backend::bodyless_message(&mut self.channel.out, backend::PORTAL_SUSPENDED);
            return Ok(Progress::Suspended);
        }
        self.channel.complete(tag, has_row_count(tag).then_some(sent as u64));
        Ok(Progress::Finished)
    }

    /// Runs `COPY … TO`.
    pub(super) async fn copy_out(
        &mut self,
        options: &CopyOptions,
        columns: &[ResultColumn],
        destination: Option<Box<CopyDestination>>,
        progress: CopyProgress,
        mut stream: BatchStream,
    ) -> Result<StatementKind, Stop> {
        let rows = match destination {
            Some(destination) => {
                Box::pin(self.export(options, columns, *destination, progress.clone(), stream)).await?
            }
            None => self.copy_out_rows(options, columns, &progress, &mut stream).await?,
        };
        Entrance::Sql.record_rows(rows);
        self.channel.complete("COPY", Some(rows));
        Ok(StatementKind::Copy)
    }

    async fn copy_out_rows(
        &mut self,
        options: &CopyOptions,
        columns: &[ResultColumn],
        progress: &CopyProgress,
        stream: &mut BatchStream,
    ) -> Result<u64, Stop> {
        backend::copy_response(&mut self.channel.out, b'H', columns.len(), options.format);
        // Clients expect PostgreSQL's framing: a header line is a separate message, but the binary header is sent with
        // the data that follows.
        let mut header = options.format == CopyFormat::Binary;
        let mut bytes = 0;
        if options.header {
            bytes += backend::copy_data(&mut self.channel.out, |out| {
                encode::write_header(options, columns, out);
                Ok(())
            })?;
        }
        let zone = self.session.zone();
        let mut sent = 0;
        while let Some(batch) = self.channel.drive(&self.canceller, next_batch(stream, &self.canceller)).await? {
            let batch = batch?;
            let current = columns_of(&batch, columns)?;
            for row in 0..batch.num_rows() {
                let cells = current.iter().map(|column| column.cell(row));
                bytes += backend::copy_data(&mut self.channel.out, |out| {
                    if std::mem::take(&mut header) {
                        encode::write_header(options, columns, out);
                    }
                    encode::write_row(options, columns, cells, &zone, out)
                })?;
                self.channel.send_if_large().await?;
            }
            sent += batch.num_rows() as u64;
            progress.update(|state| (state.rows, state.bytes) = (sent, bytes));
            if self.canceller.is_cancelled() {
                return Err(query_canceled_error().into());
            }
        }
        if options.format == CopyFormat::Binary {
            backend::copy_data(&mut self.channel.out, |out| {
                if header {
                    encode::write_header(options, columns, out);
                }
                encode::write_trailer(options, out);
                Ok(())
            })?;
        }
        backend::bodyless_message(&mut self.channel.out, backend::COPY_DONE);
        Ok(sent)
    }

    /// Runs `COPY … FROM`.
    pub(super) async fn copy_in(&mut self, copy: CopyIn) -> Result<StatementKind, Stop> {
        let rows = self.copy_in_rows(copy).await?;
        self.channel.complete("COPY", Some(rows));
        Ok(StatementKind::Copy)
    }

    async fn copy_in_rows(&mut self, copy: CopyIn) -> Result<u64, Stop> {
        let CopyIn { now, source, input, options, table, columns, schema, sink, progress, spread_after } = copy;
        let width = columns.len();
        let format = options.format;
        let mut zone = self.session.zone().at(now);
        if format == CopyFormat::Parquet {
            // An exported XML value need not be a document.
            let formats = OutputFormats { xml_documents: false, ..zone.formats() };
            zone = zone.with_formats(formats);
        }
        let decoder = Decoder::new(options, table, columns, schema)?.with_input(input).with_time_zone(zone);
        if source.as_ref().is_none_or(|source| source.files.is_none()) {
            // psql sends a file unchanged only in binary mode.
            let format = if source.is_some() { CopyFormat::Binary } else { format };
            backend::copy_response(&mut self.channel.out, b'G', width, format);
            self.channel.mark_all_due();
            self.channel.send_due().await?;
        }
        let restart_after = spread_after.map(|(_, bytes)| bytes);
        let mut pipeline = CopyPipeline::new(sink, self.session.statement_workers(), restart_after, progress);
        let read = match source {
            Some(source) => Box::pin(self.import(source, format, decoder, &mut pipeline)).await,
            None => self.copy_data(decoder, &mut pipeline).await,
        };
        // Wait for the batch in flight. Its error takes precedence because its rows came first, and no write may be
        // running when the transaction ends.
        match self.channel.drive(&self.canceller, pipeline.drain()).await {
            Ok(result) => result?,
            Err(stop) => {
                self.canceller.cancel();
                let _ = pipeline.drain().await;
                return Err(stop);
            }
        }
        for message in read? {
            backend::notice(&mut self.channel.out, &Notice::new("NOTICE", "00000", message));
        }
        Ok(self.channel.drive(&self.canceller, pipeline.finish()).await??)
    }

    /// Reads and decodes COPY data until CopyDone, while the engine writes the previous batch. Returns the notices
    /// about skipped rows.
    async fn copy_data(&mut self, mut decoder: Decoder, pipeline: &mut CopyPipeline) -> Result<Vec<String>, Stop> {
        loop {
            let frame = self.channel.next_copy_frame(&self.canceller).await?;
            match copy_message(&frame)? {
                CopyMessage::Data(mut data) => {
                    pipeline.progress.update(|state| state.bytes += data.len() as u64);
                    self.count_copy_data(pipeline, data.len()).await?;
                    while let Some(batch) = decoder.decode(&mut data)? {
                        self.channel.drive(&self.canceller, pipeline.push(batch, decoder.context())).await??;
                    }
                }
                CopyMessage::Done => break,
                CopyMessage::Ignored => {}
            }
        }
        if let Some(batch) = decoder.finish()? {
            self.channel.drive(&self.canceller, pipeline.push(batch, decoder.context())).await??;
        }
        Ok(decoder.into_notices())
    }

    /// Counts input, and restarts the COPY on a spread table once it turns out to be large.
    pub(super) async fn count_copy_data(&mut self, pipeline: &mut CopyPipeline, bytes: usize) -> Result<(), Stop> {
        if pipeline.count(bytes) {
            self.channel.drive(&self.canceller, Box::pin(pipeline.restart(&mut self.session))).await??;
        }
        Ok(())
    }
}

/// A message with which `COPY … FROM STDIN` continues.
pub(super) enum CopyMessage<'a> {
    Data(&'a [u8]),
    Done,
    Ignored,
}

pub(super) fn copy_message(frame: &Frame) -> Result<CopyMessage<'_>, Stop> {
    match frame.decode()? {
        Message::CopyData(data) => Ok(CopyMessage::Data(data)),
        Message::CopyDone => Ok(CopyMessage::Done),
        Message::CopyFail(reason) => {
            Err(Error::new(ErrorKind::QueryCanceled, format!("COPY from stdin failed: {reason}")).into())
        }
        // Ignored, as in PostgreSQL. A client may send these before it receives the CopyInResponse.
        Message::Flush | Message::Sync => Ok(CopyMessage::Ignored),
        Message::Terminate => Err(Stop::Disconnected),
        _ => {
            let message = format!("unexpected message type 0x{:02X} during COPY from stdin", frame.tag);
            Err(protocol_violation(message).into())
        }
    }
}
