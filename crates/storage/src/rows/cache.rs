//! An in-memory cache of decoded columns of whole fragments, for repeated analytical scans.
//!
//! A fragment's *version* is the timestamp of the last commit that wrote to it, and determines its content. A version
//! is published no later than the first snapshot that includes the commit. A reader takes its snapshot S first and then
//! reads the version V. If V ≤ S, no later commit has changed the fragment, so S sees exactly version V. If V > S, the
//! reader bypasses the cache.
//!
//! Invariants:
//! - A cached column is used only for the fragment version and column definition that it was read with.
//! - The total size stays below the capacity.
//! - All columns of one version have the same chunk boundaries, which depend only on the number and stored size of the
//!   rows.

use super::codec::TableCodec;
use super::read::{RowBatches, ScanPlan};
use crate::kv::{Space, Store, Txn, View};
use arrow_array::{Array, ArrayRef, NullArray, RecordBatch, RecordBatchOptions};
use arrow_schema::{Schema, SchemaRef};
use atoll_model::{Error, Result, SqlType, Value};
use std::ops::Bound;
use std::sync::Arc;

/// Number of rows per chunk. Scans with a different batch size bypass the cache.
const CHUNK_ROWS: usize = 8192;

/// ID of the pseudo-column that caches row counts. Its chunks are [`NullArray`]s, which use no memory.
const ROW_COUNT: u16 = u16::MAX;

/// Cache key: key space index, fragment ID and column ID.
type Key = (u32, u32, u16);

/// The parts of a column's definition that determine its decoded values.
///
/// The ID alone does not identify a column: after a rolled-back `ADD COLUMN`, the next new column gets the same ID, and
/// the fragment's version does not change.
struct Decoding {
    ty: SqlType,
    /// The value for rows that were written before the column was added.
    missing: Value,
}

impl PartialEq for Decoding {
    fn eq(&self, other: &Self) -> bool {
        self.ty == other.ty && identical(&self.missing, &other.missing)
    }
}

/// Compares floats by their bits, so that NaN equals itself and -0 differs from 0.
fn identical(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Float4(a), Value::Float4(b)) => a.to_bits() == b.to_bits(),
        (Value::Float8(a), Value::Float8(b)) => a.to_bits() == b.to_bits(),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| identical(a, b)),
        _ => a == b,
    }
}

/// One column of one version of a fragment.
struct CachedColumn {
    version: u64,
    decoding: Decoding,
    chunks: Vec<ArrayRef>,
    bytes: u32,
}

/// An LRU cache of decoded columns.
pub struct ColumnCache {
    columns: moka::sync::Cache<Key, Arc<CachedColumn>>,
    /// Maximum size of one column in bytes. A larger column would evict most other entries.
    max_column_bytes: usize,
}

impl ColumnCache {
    /// Creates a cache of at most `capacity` bytes. A capacity of 0 disables caching.
    pub fn new(capacity: u64) -> Arc<Self> {
        let columns = moka::sync::Cache::builder()
            .max_capacity(capacity)
            .weigher(|_, column: &Arc<CachedColumn>| column.bytes.max(1))
            .eviction_policy(moka::policy::EvictionPolicy::lru())
            .build();
        let max_column_bytes = usize::try_from(capacity / 2).unwrap_or(usize::MAX).min(u32::MAX as usize);
        Arc::new(ColumnCache { columns, max_column_bytes })
    }

    fn get(&self, key: Key, version: u64, decoding: &Decoding) -> Option<Arc<CachedColumn>> {
        self.columns.get(&key).filter(|column| column.version == version && column.decoding == *decoding)
    }
}

/// The source of one output column.
enum ColumnSource {
    Cached(Arc<CachedColumn>),
    /// Index into the columns that are decoded from stored rows.
    Uncached(usize),
}

/// A column that is collected during a scan and cached when the scan completes.
struct PendingColumn {
    key: Key,
    decoding: Decoding,
    chunks: Vec<ArrayRef>,
    bytes: usize,
}

/// An iterator over record batches that takes cached columns from the cache and decodes the others from stored rows.
pub struct ColumnBatches {
    schema: SchemaRef,
    sources: Vec<ColumnSource>,
    /// Number of output chunks, if all columns are cached.
    chunks: Option<usize>,
    next_chunk: usize,
    rows: Option<RowBatches>,
    pending: Vec<PendingColumn>,
    cache: Arc<ColumnCache>,
    version: u64,
}

impl ColumnBatches {
    /// Starts a scan of a whole fragment through the cache. Returns `None` if the scan cannot use the cache.
    ///
    /// # Errors
    /// See [`TableCodec::scan`].
    pub(super) fn new(
        codec: &Arc<TableCodec>,
        txn: &Txn,
        store: &Store,
        space: &Arc<Space>,
        fragment: u32,
        plan: &ScanPlan,
        cache: &Arc<ColumnCache>,
    ) -> Result<Option<ColumnBatches>> {
        let is_full_scan = matches!((&plan.lower, &plan.upper), (Bound::Unbounded, Bound::Unbounded));
        if !is_full_scan || plan.index != 0 || plan.reverse || plan.limit.is_some() || plan.batch_size != CHUNK_ROWS {
            return Ok(None);
        }
        let view = txn.view(space);
        if view.has_own_writes() || cache.max_column_bytes == 0 {
            return Ok(None);
        }
        // The version must be read after the snapshot is taken. See the module documentation.
        let version = store.fragment_size(space, fragment).last_commit;
        if version > view.timestamp() {
            return Ok(None);
        }
        let requested_columns: Vec<(u16, Decoding)> = if plan.columns.is_empty() {
            vec![(ROW_COUNT, Decoding { ty: SqlType::Bool, missing: Value::Null })]
        } else {
            plan.columns
                .iter()
                .map(|index| {
                    let column = codec.table.columns.get(*index)?;
                    Some((column.id.0, Decoding { ty: column.ty.clone(), missing: column.missing.clone() }))
                })
                .collect::<Option<_>>()
                .ok_or_else(|| {
                    Error::internal(format!("column position is out of range for table \"{}\"", codec.table.name))
                })?
        };
        let (mut sources, mut missing, mut pending) = (Vec::with_capacity(requested_columns.len()), vec![], vec![]);
        for (position, (slot, decoding)) in requested_columns.into_iter().enumerate() {
            let key = (space.index, fragment, slot);
            sources.push(match cache.get(key, version, &decoding) {
                Some(cached) => ColumnSource::Cached(cached),
                None => {
                    missing.extend(plan.columns.get(position));
                    pending.push(PendingColumn { key, decoding, chunks: vec![], bytes: 0 });
                    ColumnSource::Uncached(pending.len() - 1)
                }
            });
        }
        let chunks = match sources.first() {
            Some(ColumnSource::Cached(first)) if pending.is_empty() => Some(first.chunks.len()),
            _ => None,
        };
        let rows = match chunks {
            Some(_) => {
                record_range_read(&view, codec, fragment, plan)?;
                None
            }
            None => Some(codec.scan_view(&view, fragment, &ScanPlan { columns: missing, ..plan.clone() })?),
        };
        let schema = if plan.columns.is_empty() { Schema::empty() } else { codec.schema_of(&plan.columns)? };
        Ok(Some(ColumnBatches {
            schema: Arc::new(schema),
            sources,
            chunks,
            next_chunk: 0,
            rows,
            pending,
            cache: cache.clone(),
            version,
        }))
    }

    /// Returns the row count and arrays of the next chunk of uncached columns, or `None` at the end of the scan.
    fn read(&mut self) -> Option<Result<(usize, Vec<ArrayRef>)>> {
        let Some(rows) = &mut self.rows else {
            return (Some(self.next_chunk) < self.chunks).then(|| Ok((0, vec![])));
        };
        match rows.next() {
            Some(Err(error)) => {
                self.pending.clear();
                Some(Err(error))
            }
            Some(Ok(batch)) => {
                let count = batch.num_rows();
                let arrays = if batch.num_columns() == 0 {
                    vec![Arc::new(NullArray::new(count)) as ArrayRef]
                } else {
                    batch.columns().to_vec()
                };
                for (pending, array) in self.pending.iter_mut().zip(&arrays) {
                    pending.bytes += array.get_array_memory_size();
                    if pending.bytes > self.cache.max_column_bytes {
                        pending.chunks = vec![];
                    } else {
                        pending.chunks.push(array.clone());
                    }
                }
                Some(Ok((count, arrays)))
            }
            None => {
                self.store_in_cache();
                self.rows = None;
                self.chunks = Some(0);
                None
            }
        }
    }

    fn store_in_cache(&mut self) {
        for pending in self.pending.drain(..).filter(|f| f.bytes <= self.cache.max_column_bytes) {
            // The size is at most `max_column_bytes`, which fits in a `u32`.
            let bytes = u32::try_from(pending.bytes).unwrap_or(u32::MAX);
            let column =
                CachedColumn { version: self.version, decoding: pending.decoding, chunks: pending.chunks, bytes };
            self.cache.columns.insert(pending.key, Arc::new(column));
        }
    }

    fn assemble(&self, read: &[ArrayRef]) -> Result<RecordBatch> {
        let columns = self
            .sources
            .iter()
            .map(|source| match source {
                ColumnSource::Cached(column) => column.chunks.get(self.next_chunk).cloned(),
                ColumnSource::Uncached(index) => read.get(*index).cloned(),
            })
            .collect::<Option<Vec<ArrayRef>>>()
            .ok_or_else(|| Error::internal("cached columns have different lengths"))?;
        let count = columns.first().map_or(0, |c| c.len());
        let columns = if self.schema.fields().is_empty() { vec![] } else { columns };
        RecordBatch::try_new_with_options(
            self.schema.clone(),
            columns,
            &RecordBatchOptions::new().with_row_count(Some(count)),
        )
        .map_err(|e| Error::internal(format!("could not build a record batch from cached columns: {e}")))
    }
}

impl Iterator for ColumnBatches {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let (_, read) = match self.read()? {
            Ok(read) => read,
            Err(error) => return Some(Err(error)),
        };
        let batch = self.assemble(&read);
        self.next_chunk += 1;
        Some(batch)
    }
}

/// Records the range in the read set for serializability checks, as an uncached scan would.
fn record_range_read(view: &View, codec: &TableCodec, fragment: u32, plan: &ScanPlan) -> Result<()> {
    let (lower, upper) = codec.range(fragment, plan.index, &plan.lower, &plan.upper)?;
    view.record_range_read(lower, upper);
    Ok(())
}
