//! Chunks: consecutive rows of a fragment, stored column by column in one zstd frame.
//!
//! Invariant: a hash of each row's key decides where a chunk ends. A changed row therefore affects only the chunks
//! around it, and the next backup can reuse all others.

use crate::envelope::corrupted;
use crate::values;
use arrow_array::RecordBatch;
use atoll_model::{Error, Result, Row, Table, probes};
use atoll_ports::rows::value_at;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The bounds on the memory of a chunk's decoded rows. A single row may exceed the maximum.
const MIN_MEMORY: u64 = 1 << 20;
const MAX_MEMORY: u64 = 16 << 20;

/// The average memory of the rows between two keys at which a chunk may end.
const BOUNDARY_DISTANCE: u64 = 4 << 20;

/// A chunk before compression.
pub(crate) struct EncodedChunk {
    pub(crate) rows: u64,
    /// The hash of the first row's key.
    pub(crate) first_key: u64,
    pub(crate) payload: Vec<u8>,
}

/// Divides the rows of a fragment into chunks.
pub(crate) struct ChunkEncoder {
    columns: Vec<ColumnBuffer>,
    rows: u64,
    first_key: u64,
    memory: u64,
}

struct ColumnBuffer {
    ty: atoll_model::SqlType,
    is_key: bool,
    bytes: Vec<u8>,
}

impl ChunkEncoder {
    pub(crate) fn new(table: &Table) -> Self {
        let columns = table.columns.iter().map(|column| ColumnBuffer {
            ty: column.ty.clone(),
            is_key: table.key.contains(&column.id),
            bytes: vec![],
        });
        ChunkEncoder { columns: columns.collect(), rows: 0, first_key: 0, memory: 0 }
    }

    /// Adds rows, and returns the chunks that they complete.
    pub(crate) fn push(&mut self, batch: &RecordBatch) -> Result<Vec<EncodedChunk>> {
        if batch.num_columns() != self.columns.len() {
            return Err(Error::internal("a scan for a backup has the wrong number of columns"));
        }
        let max_memory = probes::threshold("backup: memory of a chunk", 1024, MAX_MEMORY);
        let mut complete = vec![];
        for row in 0..batch.num_rows() {
            let mut memory = size_of::<Row>() as u64;
            let mut hash = 0;
            for (column, array) in self.columns.iter_mut().zip(batch.columns()) {
                let value = value_at(array, row, &column.ty)?;
                let start = column.bytes.len();
                values::write(&value, &mut column.bytes);
                memory += value.size() as u64;
                if column.is_key {
                    hash = xxh3_64_with_seed(&column.bytes[start..], hash);
                }
            }
            if self.rows == 0 {
                self.first_key = hash;
            }
            self.rows += 1;
            self.memory += memory;
            if self.memory >= max_memory || (self.memory >= MIN_MEMORY && hash % BOUNDARY_DISTANCE < memory) {
                complete.extend(self.finish());
            }
        }
        Ok(complete)
    }

    /// Ends the current chunk, unless it is empty.
    pub(crate) fn finish(&mut self) -> Option<EncodedChunk> {
        let mut payload = Vec::with_capacity(self.columns.iter().map(|column| column.bytes.len()).sum());
        self.columns.iter_mut().for_each(|column| payload.append(&mut column.bytes));
        self.memory = 0;
        (self.rows > 0).then(|| EncodedChunk {
            rows: std::mem::take(&mut self.rows),
            first_key: self.first_key,
            payload,
        })
    }
}

/// Decodes the payload of a chunk of `count` rows.
pub(crate) fn decode(table: &Table, count: u64, payload: &[u8]) -> Result<Vec<Row>> {
    let mismatch = || corrupted(format!("its rows do not match the definition of table \"{}\"", table.name));
    // Every value takes at least one byte.
    if count.saturating_mul(table.columns.len().max(1) as u64) > payload.len() as u64 {
        return Err(mismatch());
    }
    let mut rows: Vec<Row> = (0..count).map(|_| Vec::with_capacity(table.columns.len())).collect();
    let mut input = payload;
    for column in &table.columns {
        for row in &mut rows {
            row.push(values::read(&column.ty, &mut input).ok_or_else(mismatch)?);
        }
    }
    if input.is_empty() { Ok(rows) } else { Err(mismatch()) }
}
