//! Runs a COPY whose data is compressed, in Parquet format or at a site.
//!
//! Invariant: the connection's thread only passes bytes and batches along, through channels of bounded capacity.

use super::backend;
use super::connection::Connection;
use super::copy_pipeline::CopyPipeline;
use super::results::{CopyMessage, copy_message};
use super::stop::Stop;
use crate::copy::Decoder;
use crate::copy::export::encode_file;
use crate::copy::import::{Imported, Importer};
use atoll_model::{Error, Result};
use atoll_ports::copy::{CopyDestination, CopyFile, CopySource};
use atoll_ports::objects::ObjectBytes;
use atoll_ports::progress::Progress;
use atoll_ports::session::{BatchStream, CopyFormat, CopyOptions, ResultColumn};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// Maximum size of a CopyData message with a part of a file.
const MESSAGE_BYTES: usize = 256 << 10;

/// The connection's ends of the channels to and from an [`Importer`].
struct Import {
    /// Present until the client has sent all its data.
    upload: Option<mpsc::Sender<Result<Bytes>>>,
    /// The client's data that has not been passed on yet.
    pending: Option<Bytes>,
    results: mpsc::Receiver<Imported>,
    interrupted: BoxFuture<'static, Error>,
}

impl Import {
    /// Returns the importer's next message, or `None` once it has accepted the pending data.
    async fn advance(&mut self) -> Result<Option<Imported>> {
        let Import { upload, pending, results, interrupted } = self;
        let room = async { upload.as_ref()?.reserve().await.ok() };
        tokio::select! {
            biased;
            error = interrupted => Err(error),
            message = results.recv() => message.map(Some).ok_or_else(|| Error::panicked("COPY thread has failed")),
            Some(room) = room => {
                room.send(Ok(pending.take().unwrap_or_default()));
                Ok(None)
            }
        }
    }
}

fn client_file() -> (mpsc::Sender<Result<Bytes>>, ObjectBytes) {
    let (sender, mut receiver) = mpsc::channel::<Result<Bytes>>(1);
    (sender, stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed())
}

/// Counts the bytes of a file as they are read.
fn counted(bytes: ObjectBytes, progress: Progress) -> ObjectBytes {
    bytes.inspect_ok(move |chunk| progress.update(|state| state.bytes += chunk.len() as u64)).boxed()
}

impl Connection {
    /// Passes the rows of files to `pipeline`, and returns the notices about skipped rows.
    pub(super) async fn import(
        &mut self,
        source: CopySource,
        format: CopyFormat,
        decoder: Decoder,
        pipeline: &mut CopyPipeline,
    ) -> Result<Vec<String>, Stop> {
        let CopySource { files, total_bytes, allows_extra_columns, spool, interrupted } = source;
        let (sender, results) = mpsc::channel(1);
        let mut import = Import { upload: None, pending: None, results, interrupted };
        let files = files.unwrap_or_else(|| {
            let (upload, bytes) = client_file();
            import.upload = Some(upload);
            vec![CopyFile { name: String::new(), partition_folders: Vec::new(), bytes }]
        });
        pipeline.progress.update(|state| state.total_bytes = total_bytes);
        let count = |file: CopyFile| CopyFile { bytes: counted(file.bytes, pipeline.progress.clone()), ..file };
        let files = files.into_iter().map(count).collect();
        let is_parquet = format == CopyFormat::Parquet;
        let runtime = self.workers.runtime();
        Importer { decoder, is_parquet, allows_extra_columns, spool, runtime, sender }.start(files)?;
        loop {
            while import.upload.is_some() && import.pending.is_none() {
                let frame = self.channel.next_copy_frame(&self.canceller).await?;
                match copy_message(&frame)? {
                    CopyMessage::Data(data) => import.pending = Some(Bytes::copy_from_slice(data)),
                    CopyMessage::Done => import.upload = None,
                    CopyMessage::Ignored => {}
                }
            }
            let message = self.channel.drive(&self.canceller, import.advance()).await??;
            match message {
                Some(Imported::Batch(batch, context, bytes)) => {
                    self.count_copy_data(pipeline, bytes).await?;
                    self.channel.drive(&self.canceller, pipeline.push(batch, context)).await??;
                }
                Some(Imported::Done(notices)) => return Ok(notices),
                Some(Imported::Failed(error)) => return Err(error.into()),
                None => {}
            }
        }
    }

    /// Writes a result as a file, and returns the number of rows.
    pub(super) async fn export(
        &mut self,
        options: &CopyOptions,
        columns: &[ResultColumn],
        destination: CopyDestination,
        progress: Progress,
        batches: BatchStream,
    ) -> Result<u64, Stop> {
        let CopyDestination { file, compression } = destination;
        let rows = Arc::new(AtomicU64::new(0));
        let bytes = encode_file(options, columns, compression, self.session.zone(), batches, rows.clone())?;
        let encoded = rows.clone();
        let bytes = counted(bytes, progress.clone());
        let report = move |_: &Bytes| progress.update(|state| state.rows = encoded.load(Ordering::Relaxed));
        let bytes: ObjectBytes = bytes.inspect_ok(report).boxed();
        let workers = self.session.statement_workers();
        if let Some((store, name)) = file {
            let upload = workers.run(async move { store.write(&name, bytes).await });
            self.channel.drive(&self.canceller, upload).await??;
        } else {
            backend::copy_response(&mut self.channel.out, b'H', columns.len(), CopyFormat::Binary);
            let mut bytes = workers.offload_stream(bytes);
            while let Some(chunk) = self.channel.drive(&self.canceller, bytes.next()).await?.transpose()? {
                for part in chunk.chunks(MESSAGE_BYTES) {
                    backend::copy_data(&mut self.channel.out, |out| {
                        out.extend_from_slice(part);
                        Ok(())
                    })?;
                    self.channel.send_if_large().await?;
                }
            }
            backend::bodyless_message(&mut self.channel.out, backend::COPY_DONE);
        }
        Ok(rows.load(Ordering::Relaxed))
    }
}
