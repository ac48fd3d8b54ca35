//! Reads the rows of a Parquet file, one row group and one batch at a time.
//!
//! Invariant: the rows end without an error only if there were as many as the footer declares.

use super::annotate;
use super::source::{Source, TAIL_BYTES, VALUE_BYTES, damaged};
use super::values::{ColumnKind, Leaves, Values, check_length};
use crate::copy::encode::escape_text;
use arrow_schema::{DataType, Field, FieldRef, Fields, Schema, TimeUnit};
use atoll_model::{Error, ErrorKind, Result};
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder,
};
use parquet::basic::{Compression, ConvertedType, LogicalType, Type as PhysicalType};
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::schema::types::{ColumnDescPtr, SchemaDescPtr, Type};
use std::ops::Range;
use std::sync::Arc;

const MAX_BATCH_ROWS: usize = 1024;
/// The size of a batch of wide rows, estimated from the average of their row group.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of levels in a schema. A list has two.
const MAX_DEPTH: usize = 64;

/// A Parquet file whose footer has been read. Its methods block.
pub struct ParquetFile {
    source: Source,
    /// The schema as the file declares it.
    schema: SchemaDescPtr,
    metadata: ArrowReaderMetadata,
}

impl ParquetFile {
    /// Opens a file of `length` bytes. `read_at` returns the given number of bytes at an offset.
    ///
    /// # Errors
    /// 22P04 if the file is damaged, and the errors of `read_at`.
    pub fn open(length: u64, read_at: impl Fn(u64, usize) -> Result<Vec<u8>> + Send + Sync + 'static) -> Result<Self> {
        let source = Source::new(length, Arc::new(read_at));
        let (schema, metadata) = source.guard(|| read_metadata(&source))?;
        Ok(ParquetFile { source, schema, metadata })
    }

    /// Returns the names of the columns.
    pub fn names(&self) -> Vec<String> {
        self.metadata.schema().fields().iter().map(|field| field.name().clone()).collect()
    }

    /// Starts to read the columns with the given indexes, each for a table column of the given kind.
    ///
    /// # Errors
    /// 0A000 for a column of the type `VARIANT`.
    pub fn into_rows(self, selected: &[(usize, ColumnKind)]) -> Result<ParquetRows> {
        let mut roots: Vec<usize> = selected.iter().map(|(root, _)| *root).collect();
        roots.sort_unstable();
        roots.dedup();
        let mut columns = Vec::new();
        for &(root, kind) in selected {
            let ty = &self.schema.root_schema().get_fields()[root];
            if has_variant(ty) {
                let name = ty.name();
                return Err(Error::unsupported(format!("Parquet type VARIANT of column \"{name}\" is not supported")));
            }
            let leaves = (0..self.schema.num_columns()).filter(|leaf| self.schema.get_column_root_idx(*leaf) == root);
            let leaves = leaves.map(|leaf| self.schema.column(leaf)).collect();
            columns.push(Selected { position: roots.partition_point(|other| *other < root), kind, leaves });
        }
        let mask = ProjectionMask::roots(&self.schema, roots);
        let groups = 0..self.metadata.metadata().num_row_groups();
        Ok(ParquetRows { file: self, mask, columns, groups, reader: None, unread: 0, batch: Vec::new(), rows: 0..0 })
    }
}

fn read_metadata(source: &Source) -> Result<(SchemaDescPtr, ArrowReaderMetadata)> {
    let footer = source.footer()?;
    let schema = ParquetMetaDataReader::decode_schema(&footer[..footer.len() - TAIL_BYTES]).map_err(damaged)?;
    if is_deeper_than(schema.root_schema(), MAX_DEPTH) {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("Parquet schema has more than {MAX_DEPTH} levels")));
    }
    // The library would drop the months of an interval, so it reads the bytes instead.
    let mut annotations = (schema.columns().iter())
        .map(|leaf| (leaf.converted_type() == ConvertedType::INTERVAL).then_some((ConvertedType::NONE, None)));
    let plain = Arc::new(annotate(&schema, &mut annotations).map_err(damaged)?);
    let options = ArrowReaderOptions::new().with_parquet_schema(plain);
    let declared = ArrowReaderMetadata::load(&footer, options).map_err(damaged)?;
    let mut leaves = schema.columns().iter();
    let fields: Fields = declared.schema().fields().iter().map(|field| simplify_field(field, &mut leaves)).collect();
    let metadata = declared.metadata().clone();
    let rows: i128 = metadata.row_groups().iter().map(|group| i128::from(group.num_rows())).sum();
    if rows != i128::from(metadata.file_metadata().num_rows())
        || fields.len() != schema.root_schema().get_fields().len()
    {
        return Err(damaged("the footer is inconsistent"));
    }
    let options = ArrowReaderOptions::new().with_schema(Arc::new(Schema::new(fields)));
    Ok((schema, ArrowReaderMetadata::try_new(metadata, options).map_err(damaged)?))
}

fn is_deeper_than(ty: &Type, levels: usize) -> bool {
    ty.is_group() && (levels == 0 || ty.get_fields().iter().any(|field| is_deeper_than(field, levels - 1)))
}

fn has_variant(ty: &Type) -> bool {
    matches!(ty.get_basic_info().logical_type_ref(), Some(LogicalType::Variant(_)))
        || (ty.is_group() && ty.get_fields().iter().any(|field| has_variant(field)))
}

fn simplify_field(field: &Field, leaves: &mut Leaves<'_>) -> FieldRef {
    Arc::new(field.clone().with_data_type(simplify(field.data_type(), leaves)))
}

/// Returns the type as which a field is read. Views keep a batch small if it repeats a long entry of a dictionary.
fn simplify(ty: &DataType, leaves: &mut Leaves<'_>) -> DataType {
    match ty {
        DataType::Dictionary(_, value) => simplify(value, leaves),
        DataType::List(item)
        | DataType::LargeList(item)
        | DataType::FixedSizeList(item, _)
        | DataType::ListView(item)
        | DataType::LargeListView(item) => DataType::List(simplify_field(item, leaves)),
        DataType::Map(entry, is_sorted) => DataType::Map(simplify_field(entry, leaves), *is_sorted),
        DataType::Struct(fields) => {
            DataType::Struct(fields.iter().map(|field| simplify_field(field, leaves)).collect())
        }
        scalar => match (scalar, leaves.next().map(|leaf| leaf.physical_type())) {
            // Nanoseconds would wrap around after the year 2262.
            (_, Some(PhysicalType::INT96)) => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
            (DataType::Utf8 | DataType::LargeUtf8, _) => DataType::Utf8View,
            (DataType::Binary | DataType::LargeBinary, _) => DataType::BinaryView,
            _ => scalar.clone(),
        },
    }
}

struct Selected {
    /// The column's index in a batch.
    position: usize,
    kind: ColumnKind,
    leaves: Vec<ColumnDescPtr>,
}

/// The rows of a [`ParquetFile`].
pub struct ParquetRows {
    file: ParquetFile,
    mask: ProjectionMask,
    columns: Vec<Selected>,
    /// The row groups that have not been opened.
    groups: Range<usize>,
    reader: Option<ParquetRecordBatchReader>,
    /// The number of rows that `reader` must still return.
    unread: i64,
    batch: Vec<Values>,
    /// The remaining rows of `batch`.
    rows: Range<usize>,
}

impl ParquetRows {
    /// Appends the next row as a line of COPY's text format. Returns false at the end of the file.
    ///
    /// # Errors
    /// 22P04 if the file is damaged, and 53200 if its pages do not fit in memory. No row can be read afterwards.
    pub fn write_next(&mut self, out: &mut Vec<u8>) -> Result<bool> {
        self.file.source.clone().guard(|| {
            if self.rows.is_empty() {
                self.read_batch()?;
            }
            let Some(row) = self.rows.next() else { return Ok(false) };
            for (index, values) in self.batch.iter().enumerate() {
                if index > 0 {
                    out.push(b'\t');
                }
                if values.is_null(row) {
                    out.extend_from_slice(b"\\N");
                    continue;
                }
                let start = out.len();
                values.write(row, out)?;
                check_length(out)?;
                escape_text(b'\t', start, out);
            }
            out.push(b'\n');
            Ok(true)
        })
    }

    /// Reads the next batch, if there is one.
    fn read_batch(&mut self) -> Result<()> {
        self.batch.clear();
        let batch = loop {
            if let Some(batch) = self.reader.as_mut().and_then(Iterator::next) {
                break batch.map_err(damaged)?;
            }
            if self.unread != 0 {
                return Err(damaged("a row group does not have the declared number of rows"));
            }
            let Some(group) = self.groups.next() else { return Ok(()) };
            self.open_row_group(group)?;
        };
        for Selected { position, kind, leaves } in &self.columns {
            self.batch.push(Values::new(batch.column(*position), *kind, &mut leaves.iter())?);
        }
        self.unread -= batch.num_rows() as i64;
        self.rows = 0..batch.num_rows();
        Ok(())
    }

    fn open_row_group(&mut self, index: usize) -> Result<()> {
        let ParquetFile { source, metadata, .. } = &self.file;
        let group = metadata.metadata().row_group(index);
        (self.reader, self.unread) = (None, group.num_rows());
        if self.unread <= 0 {
            return Ok(());
        }
        let (mut offsets, mut bytes) = (Vec::new(), 0_i64);
        for (_, chunk) in group.columns().iter().enumerate().filter(|(leaf, _)| self.mask.leaf_included(*leaf)) {
            if matches!(chunk.compression(), Compression::BROTLI(_) | Compression::LZO) {
                return Err(Error::unsupported("Parquet files with Brotli or LZO compression are not supported")
                    .hint("Write the file with Snappy, zstd, gzip or LZ4 compression."));
            }
            offsets.push(chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset()).unsigned_abs());
            let decoded_bytes = chunk.num_values().saturating_mul(VALUE_BYTES as i64);
            bytes = bytes.saturating_add(decoded_bytes).saturating_add(chunk.uncompressed_size());
        }
        let row_bytes = (bytes / self.unread).max(1) as usize;
        let batch_rows = (BATCH_BYTES / row_bytes).clamp(1, MAX_BATCH_ROWS);
        source.start_row_group(offsets.into_iter(), batch_rows * row_bytes)?;
        let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(source.clone(), metadata.clone())
            .with_row_groups(vec![index])
            .with_projection(self.mask.clone())
            .with_batch_size(batch_rows);
        self.reader = Some(builder.build().map_err(damaged)?);
        Ok(())
    }
}
