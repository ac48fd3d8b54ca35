//! Reads the rows of a Parquet file, one row group and one batch at a time.
//!
//! Invariant: the rows end without an error only if there were as many as the footer declares.

use super::annotate;
use super::footer::{Footer, RowGroup};
use super::footprint::value_bytes;
use super::memory::MemoryShare;
use super::pages::GroupPages;
use super::source::{Source, damaged};
use super::values::{ColumnKind, Leaves, Values, check_length};
use crate::copy::encode::escape_text;
use arrow_schema::{DataType, Field, FieldRef, Fields, TimeUnit};
use atoll_model::memory::SMALL_BYTES;
use atoll_model::{Error, Result};
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use parquet::arrow::{FieldLevels, ProjectionMask, parquet_to_arrow_field_levels, parquet_to_arrow_schema};
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::file::metadata::{FileMetaData, ParquetMetaData};
use parquet::schema::types::{ColumnDescPtr, SchemaDescPtr, Type};
use std::ops::Range;
use std::sync::Arc;

const MAX_BATCH_ROWS: usize = 1024;
/// The size of a batch of wide rows, estimated from the average of their row group.
const BATCH_BYTES: u128 = 4 << 20;

/// A Parquet file whose footer has been read. Its methods block.
pub struct ParquetFile {
    source: Source,
    /// The schema as the file declares it.
    schema: SchemaDescPtr,
    /// The schema as the library reads it.
    metadata: ParquetMetaData,
    /// The columns, with the types as which they are read.
    fields: Fields,
    groups: Vec<RowGroup>,
    footer_memory: MemoryShare,
}

impl ParquetFile {
    /// Opens a file of `length` bytes. `read_at` returns the given number of bytes at an offset.
    ///
    /// # Errors
    /// 22P04 if the file is damaged, 53200 if its footer does not fit in memory, and the errors of `read_at`.
    pub fn open(length: u64, read_at: impl Fn(u64, usize) -> Result<Vec<u8>> + Send + Sync + 'static) -> Result<Self> {
        let source = Source::new(length, Arc::new(read_at));
        source.guard(|| ParquetFile::read_footer(source.clone()))
    }

    fn read_footer(source: Source) -> Result<Self> {
        let mut footer_memory = MemoryShare::default();
        let Footer { schema, arrow_schema, groups } = Footer::read(&source, &mut footer_memory)?;
        // The library would drop the months of an interval, so it reads the bytes instead.
        let mut annotations = (schema.columns().iter())
            .map(|leaf| (leaf.converted_type() == ConvertedType::INTERVAL).then_some((ConvertedType::NONE, None)));
        let plain = annotate(&schema, &mut annotations).map_err(damaged)?;
        let declared = parquet_to_arrow_schema(&plain, Some(&Vec::from_iter(arrow_schema))).map_err(damaged)?;
        let mut leaves = schema.columns().iter();
        let fields: Fields = declared.fields().iter().map(|field| simplify_field(field, &mut leaves)).collect();
        if fields.len() != schema.root_schema().get_fields().len() {
            return Err(damaged("a column is a group without fields"));
        }
        let metadata = ParquetMetaData::new(FileMetaData::new(1, 0, None, None, Arc::new(plain), None), Vec::new());
        Ok(ParquetFile { source, schema, metadata, fields, groups, footer_memory })
    }

    /// Returns the names of the columns.
    pub fn names(&self) -> Vec<String> {
        self.fields.iter().map(|field| field.name().clone()).collect()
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
        let plain = self.metadata.file_metadata().schema_descr();
        let find_levels = || parquet_to_arrow_field_levels(plain, mask.clone(), Some(&self.fields)).map_err(damaged);
        Ok(ParquetRows {
            levels: self.source.guard(find_levels)?,
            mask,
            columns,
            groups: 0..self.groups.len(),
            reader: None,
            unread: 0,
            batch: Vec::new(),
            rows: 0..0,
            row_memory: self.footer_memory.sibling(),
            file: self,
        })
    }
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
    levels: FieldLevels,
    mask: ProjectionMask,
    columns: Vec<Selected>,
    /// The row groups that have not been opened.
    groups: Range<usize>,
    reader: Option<ParquetRecordBatchReader>,
    /// The number of rows that `reader` must still return.
    unread: u64,
    batch: Vec<Values>,
    /// The remaining rows of `batch`.
    rows: Range<usize>,
    /// The memory for loading the largest row so far, which may still be on its way to the table.
    row_memory: MemoryShare,
}

impl ParquetRows {
    /// Appends the next row as a line of COPY's text format. Returns false at the end of the file.
    ///
    /// # Errors
    /// 22P04 if the file is damaged, 53200 if a batch does not fit in memory, and 54000 if a row is too long. No row
    /// can be read afterwards.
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
                check_length(out.len())?;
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
                return Err(wrong_row_count());
            }
            let Some(group) = self.groups.next() else { return Ok(()) };
            self.open_row_group(group)?;
        };
        for Selected { position, kind, leaves } in &self.columns {
            self.batch.push(Values::new(batch.column(*position), *kind, &mut leaves.iter())?);
        }
        self.unread = self.unread.checked_sub(batch.num_rows() as u64).ok_or_else(wrong_row_count)?;
        self.rows = 0..batch.num_rows();
        self.row_memory.grow_to(self.largest_row_bytes())
    }

    /// Returns a bound on the memory for loading any one row of the batch.
    fn largest_row_bytes(&self) -> usize {
        let bytes = |rows: Range<usize>| {
            self.batch.iter().map(|values| values.load_bytes(rows.clone())).fold(0, usize::saturating_add)
        };
        match bytes(self.rows.clone()) {
            total @ ..=SMALL_BYTES => total,
            _ => self.rows.clone().map(|row| bytes(row..row + 1)).max().unwrap_or_default(),
        }
    }

    fn open_row_group(&mut self, index: usize) -> Result<()> {
        let ParquetFile { source, schema, metadata, groups, footer_memory, .. } = &self.file;
        let group = &groups[index];
        self.reader = None;
        self.unread = group.rows;
        if group.rows == 0 {
            return Ok(());
        }
        let mut bytes = 0;
        for (leaf, chunk) in group.chunks.iter().enumerate().filter(|(leaf, _)| self.mask.leaf_included(*leaf)) {
            let decoded_bytes = u128::from(chunk.values) * value_bytes(&schema.column(leaf)) as u128;
            bytes += decoded_bytes + u128::from(chunk.plain_bytes);
        }
        let row_bytes = (bytes / u128::from(group.rows)).max(1);
        let batch_rows = ((BATCH_BYTES / row_bytes) as usize).clamp(1, MAX_BATCH_ROWS);
        let pages = GroupPages { source, metadata, group, batch_rows, memory: footer_memory };
        let reader = ParquetRecordBatchReader::try_new_with_row_groups(&self.levels, &pages, batch_rows, None);
        self.reader = Some(reader.map_err(damaged)?);
        Ok(())
    }
}

fn wrong_row_count() -> Error {
    damaged("a row group does not have the declared number of rows")
}
