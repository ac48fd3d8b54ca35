//! Decodes the files of a COPY FROM on a thread of their own, because the libraries block while they read.
//!
//! Invariant: the last message is [`Imported::Done`] or an error. The thread stops when its receiver is dropped.

use super::parquet::{ColumnKind, ParquetFile};
use super::partitions::Partition;
use super::{CopyError, Decoder};
use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, Result, SqlType};
use atoll_ports::copy::{CopyFile, Spool};
use atoll_ports::objects::ObjectBytes;
use atoll_ports::scheduler::BulkThread;
use atoll_ports::session::{ResultColumn, STACK_BYTES};
use atoll_sql::catalog::TypeId;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures::StreamExt as _;
use std::io::{self, Cursor, Read};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

const CHUNK_BYTES: usize = 256 << 10;

/// Decompresses an input whose first bytes are those of gzip or zstd. Any other input is unchanged.
///
/// # Errors
/// Those of the input.
pub fn decompress(mut input: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let mut magic = Vec::new();
    input.by_ref().take(4).read_to_end(&mut magic)?;
    let input = Cursor::new(magic.clone()).chain(input);
    match magic.as_slice() {
        [0x1f, 0x8b, ..] => Ok(Box::new(MultiGzDecoder::new(input))),
        // The second form is a skippable frame, with which `pzstd` starts.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Ok(Box::new(zstd::Decoder::new(input)?)),
        _ => Ok(Box::new(input)),
    }
}

/// A message from the thread.
pub(crate) enum Imported {
    /// Rows, their error context and the size of their uncompressed data.
    Batch(RecordBatch, String, usize),
    /// All files are decoded. It has the notices about skipped rows.
    Done(Vec<String>),
    Failed(CopyError),
}

/// The state of the thread.
pub(crate) struct Importer {
    pub(crate) decoder: Decoder,
    pub(crate) is_parquet: bool,
    pub(crate) allows_extra_columns: bool,
    pub(crate) spool: Arc<dyn Spool>,
    pub(crate) runtime: Handle,
    pub(crate) sender: mpsc::Sender<Imported>,
}

impl Importer {
    /// Starts the thread.
    pub(crate) fn start(self, files: Vec<CopyFile>) -> Result<()> {
        let thread = std::thread::Builder::new().name("copy".to_owned()).stack_size(STACK_BYTES);
        let started = thread.spawn(move || self.run(files)).map(drop);
        started.map_err(|error| Error::new(ErrorKind::OutOfMemory, format!("could not start a thread: {error}")))
    }

    fn run(mut self, files: Vec<CopyFile>) {
        let _thread = BulkThread::enter();
        let result = files.into_iter().try_for_each(|file| self.import(file));
        let last = match result {
            Ok(()) => Imported::Done(self.decoder.into_notices()),
            Err(error) => Imported::Failed(error),
        };
        // The statement may have ended.
        let _ = self.sender.blocking_send(last);
    }

    fn import(&mut self, file: CopyFile) -> Result<(), CopyError> {
        let CopyFile { name, partition_folders, bytes } = file;
        self.decoder.start_file(name);
        for folder in &partition_folders {
            let partition = Partition::parse(folder).map_err(|error| self.locate(error))?;
            self.decoder.add_partition(partition);
        }
        let sender = self.sender.clone();
        let bytes = bytes.take_until(async move { sender.closed().await }).fuse().boxed();
        let reader = BlockingReader { bytes, chunk: Bytes::new(), runtime: self.runtime.clone() };
        let mut input = decompress(reader).map_err(|error| self.locate(read_error(error)))?;
        if !self.is_parquet {
            return self.decode(|chunk| read_chunk(&mut *input, chunk));
        }
        let rows = self.download(&mut *input).and_then(|file| {
            let selected = match_columns(&file.names(), &mut self.decoder, self.allows_extra_columns)?;
            file.into_rows(&selected)
        });
        let mut rows = rows.map_err(|error| self.locate(error))?;
        self.decode(|line| rows.write_next(line))
    }

    fn download(&self, input: &mut dyn Read) -> Result<ParquetFile> {
        let runtime = self.runtime.clone();
        let spool = self.spool.clone();
        runtime.block_on(spool.reset())?;
        let mut length = 0;
        let mut chunk = Vec::new();
        while read_chunk(input, &mut chunk)? {
            self.check_running()?;
            length += chunk.len() as u64;
            runtime.block_on(spool.append(std::mem::take(&mut chunk)))?;
        }
        ParquetFile::open(length, move |offset, length| runtime.block_on(spool.read(offset, length)))
    }

    /// Decodes the data that `read` appends, until it returns false.
    fn decode(&mut self, mut read: impl FnMut(&mut Vec<u8>) -> Result<bool>) -> Result<(), CopyError> {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while self.check_running().and_then(|()| read(&mut chunk)).map_err(|error| self.locate(error))? {
            bytes += chunk.len();
            let mut rest = chunk.as_slice();
            while let Some(batch) = self.decoder.decode(&mut rest)? {
                self.send(batch, std::mem::take(&mut bytes));
            }
            chunk.clear();
        }
        if let Some(batch) = self.decoder.finish()? {
            self.send(batch, bytes);
        }
        Ok(())
    }

    fn send(&self, batch: RecordBatch, bytes: usize) {
        // `check_running` notices a failure.
        let _ = self.sender.blocking_send(Imported::Batch(batch, self.decoder.context(), bytes));
    }

    fn check_running(&self) -> Result<()> {
        if self.sender.is_closed() { Err(Error::new(ErrorKind::QueryCanceled, "COPY has ended")) } else { Ok(()) }
    }

    fn locate(&self, error: Error) -> CopyError {
        self.decoder.add_context(error, None, None)
    }
}

/// Finds each column among the `names` of a Parquet file. Case matters only if it tells names apart. A column
/// that the file has does not come from its path.
fn match_columns(names: &[String], decoder: &mut Decoder, allows_extra: bool) -> Result<Vec<(usize, ColumnKind)>> {
    let Decoder { columns, path_values, .. } = decoder;
    let mismatch = |message: String| {
        Error::new(ErrorKind::BadCopyFormat, message)
            .detail(format!("The file has the columns {:.1000}.", names.join(", ")))
            .hint("List the columns to copy after the name of the table.")
    };
    let mut selected = Vec::new();
    for (position, ResultColumn { name, ty, codec, .. }) in columns.iter().enumerate() {
        let has_exact = names.contains(name);
        let is_similar = |other: &str| other.eq_ignore_ascii_case(name) && columns.iter().all(|own| own.name != other);
        let mut found =
            (0..names.len()).filter(|at| if has_exact { names[*at] == *name } else { is_similar(&names[*at]) });
        let Some(index) = found.next() else {
            if path_values.contains_key(&position) {
                continue;
            }
            return Err(mismatch(format!("Parquet file has no column \"{name}\"")));
        };
        path_values.remove(&position);
        if found.next().is_some() {
            return Err(mismatch(format!("Parquet file has more than one column \"{name}\"")));
        }
        // With a codec, `ty` is only the stored form.
        let id = TypeId::from_oid(codec.as_ref().map_or_else(|| ty.base().pg_oid(), |codec| codec.oid()));
        let kind = match codec.as_ref().map_or(Some(ty.base()), |codec| SqlType::from_pg_oid(codec.oid())) {
            _ if id.is_some_and(is_string_type) => ColumnKind::Text,
            _ if id.and_then(TypeId::element).is_some_and(is_string_type) => ColumnKind::TextArray,
            Some(SqlType::Array(_)) => ColumnKind::Array,
            None if codec.as_ref().is_some_and(|codec| codec.is_array()) => ColumnKind::Array,
            Some(SqlType::Bytea) => ColumnKind::Bytea,
            Some(SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)) => ColumnKind::Text,
            _ => ColumnKind::Other,
        };
        selected.push((index, kind));
    }
    match (0..names.len()).find(|at| !allows_extra && selected.iter().all(|(index, _)| index != at)) {
        Some(extra) => Err(mismatch(format!("Parquet file has the extra column \"{}\"", names[extra]))),
        None => Ok(selected),
    }
}

fn is_string_type(id: TypeId) -> bool {
    matches!(id, TypeId::TEXT | TypeId::VARCHAR | TypeId::BPCHAR | TypeId::NAME | TypeId::CITEXT)
}

/// Appends the next bytes of `input`. Returns false at its end.
fn read_chunk(input: &mut dyn Read, chunk: &mut Vec<u8>) -> Result<bool> {
    Ok(Read::take(input, CHUNK_BYTES as u64).read_to_end(chunk).map_err(read_error)? > 0)
}

/// Recovers the error of a [`BlockingReader`]. Any other error comes from decompression.
fn read_error(error: io::Error) -> Error {
    let invalid = |cause: io::Error| Error::new(ErrorKind::BadCopyFormat, format!("invalid compressed data: {cause}"));
    error.downcast::<Error>().unwrap_or_else(invalid)
}

struct BlockingReader {
    bytes: ObjectBytes,
    chunk: Bytes,
    runtime: Handle,
}

impl Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.runtime.block_on(self.bytes.next()) else { return Ok(0) };
            self.chunk = chunk.map_err(io::Error::other)?;
        }
        let length = buffer.len().min(self.chunk.len());
        buffer[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
