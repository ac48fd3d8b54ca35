//! The format in which a [spool](atoll_ports::spool) keeps record batches.

use super::error::map_error;
use super::operators::batches;
use arrow::array::RecordBatch;
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::spool::Codec;

/// Returns the size of the rows, without the rest of the buffers that they are a slice of.
pub(crate) fn batch_bytes(batch: &RecordBatch) -> usize {
    batches::bytes(batch)
}

/// The codec of record batches.
#[derive(Clone, Default)]
pub struct ArrowBatches;

impl Codec for ArrowBatches {
    type Item = RecordBatch;

    fn size(batch: &RecordBatch) -> usize {
        // A slice keeps its whole buffers in memory.
        batch.get_array_memory_size()
    }

    fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> Result<()> {
        let mut writer = StreamWriter::try_new(out, batch.schema_ref()).map_err(arrow_error)?;
        writer.write(batch).and_then(|()| writer.finish()).map_err(arrow_error)
    }

    fn decode(&self, bytes: &[u8]) -> Result<RecordBatch> {
        let batch = StreamReader::try_new(bytes, None).and_then(|mut reader| reader.next().transpose());
        let damaged = || Error::new(ErrorKind::Io, "could not read spill file: its contents are damaged");
        batch.ok().flatten().ok_or_else(damaged)
    }
}

fn arrow_error(error: ArrowError) -> Error {
    map_error(error.into())
}
