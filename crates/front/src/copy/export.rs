//! Encodes a result as the bytes of a file.
//!
//! Invariant: if the result fails, the bytes end with its error and without a trailer.

use super::encode;
use super::parquet::ParquetWriter;
use crate::cells::columns_of;
use arrow_array::RecordBatch;
use atoll_model::{Error, Result, Zone};
use atoll_ports::copy::Compression;
use atoll_ports::objects::ObjectBytes;
use atoll_ports::session::{BatchStream, CopyFormat, CopyOptions, ResultColumn};
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::io::{self, Write as _};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Returns the bytes of the file, and counts its rows in `rows`.
pub(crate) fn encode_file(
    options: &CopyOptions,
    columns: &[ResultColumn],
    compression: Compression,
    zone: Zone,
    batches: BatchStream,
    rows: Arc<AtomicU64>,
) -> Result<ObjectBytes> {
    let encoder = if options.format == CopyFormat::Parquet {
        Encoder::Parquet(Box::new(ParquetWriter::new(columns, compression)?))
    } else {
        let mut header = Vec::new();
        encode::write_header(options, columns, &mut header);
        Encoder::Rows { header, compressor: Box::new(Compressor::new(compression).map_err(failed)?) }
    };
    let export = Export { options: options.clone(), columns: columns.to_vec(), zone, batches, rows, encoder };
    Ok(stream::try_unfold(Some(export), advance).boxed())
}

struct Export {
    options: CopyOptions,
    columns: Vec<ResultColumn>,
    zone: Zone,
    batches: BatchStream,
    rows: Arc<AtomicU64>,
    encoder: Encoder,
}

enum Encoder {
    Parquet(Box<ParquetWriter>),
    /// The header is empty once it has been written.
    Rows {
        header: Vec<u8>,
        compressor: Box<Compressor>,
    },
}

async fn advance(export: Option<Export>) -> Result<Option<(Bytes, Option<Export>)>> {
    let Some(mut export) = export else { return Ok(None) };
    let batch = export.batches.try_next().await?;
    Ok(Some(match batch {
        Some(batch) => (Bytes::from(export.write(&batch)?), Some(export)),
        None => (Bytes::from(export.finish()?), None),
    }))
}

impl Export {
    fn write(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        self.rows.fetch_add(batch.num_rows() as u64, Ordering::Relaxed);
        match &mut self.encoder {
            Encoder::Parquet(writer) => writer.write(batch),
            Encoder::Rows { header, compressor } => {
                let mut out = take(header);
                let columns = columns_of(batch, &self.columns)?;
                for row in 0..batch.num_rows() {
                    let cells = columns.iter().map(|column| column.cell(row));
                    encode::write_row(&self.options, &self.columns, cells, &self.zone, &mut out)?;
                }
                compressor.write(out).map_err(failed)
            }
        }
    }

    fn finish(self) -> Result<Vec<u8>> {
        match self.encoder {
            Encoder::Parquet(writer) => writer.finish(),
            Encoder::Rows { header: mut out, compressor } => {
                encode::write_trailer(&self.options, &mut out);
                compressor.finish(out).map_err(failed)
            }
        }
    }
}

enum Compressor {
    None,
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Compressor {
    fn new(compression: Compression) -> io::Result<Self> {
        Ok(match compression {
            Compression::None => Compressor::None,
            Compression::Gzip => Compressor::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::default())),
            Compression::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                Compressor::Zstd(encoder)
            }
            Compression::Snappy => return Err(io::ErrorKind::Unsupported.into()),
        })
    }

    /// Adds data, and returns the output that is ready.
    fn write(&mut self, data: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Compressor::None => Ok(data),
            Compressor::Gzip(encoder) => encoder.write_all(&data).map(|()| take(encoder.get_mut())),
            Compressor::Zstd(encoder) => encoder.write_all(&data).map(|()| take(encoder.get_mut())),
        }
    }

    fn finish(self, data: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Compressor::None => Ok(data),
            Compressor::Gzip(mut encoder) => encoder.write_all(&data).and_then(|()| encoder.finish()),
            Compressor::Zstd(mut encoder) => encoder.write_all(&data).and_then(|()| encoder.finish()),
        }
    }
}

fn failed(cause: io::Error) -> Error {
    Error::internal(format!("could not compress COPY data: {cause}"))
}
