//! The Parquet format. A file is read as lines of COPY's text format, so its values pass the same checks as any others.
//!
//! The library only decodes values, because it allocates whatever a file declares. `footer` and `schema` read the
//! metadata, and `pages` reads and decompresses each page. `footprint` then predicts the memory for decoding it, which
//! is reserved before the library gets the page. `read` does the same for the text of each row, which `values` prints.
//!
//! Invariant: a value that the file's type cannot represent is an error when it is written, and is never approximated.

mod compression;
mod encodings;
mod footer;
mod footprint;
mod header;
mod memory;
mod pages;
mod read;
mod schema;
mod source;
mod thrift;
mod values;
mod write;

pub use read::{ParquetFile, ParquetRows};
pub use values::ColumnKind;
pub(super) use write::ParquetWriter;

use parquet::basic::{ConvertedType, LogicalType};
use parquet::errors::ParquetError;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};
use std::sync::Arc;

/// The precision and scale with which a `numeric` without a declared scale is written. A quotient often has 20 digits.
const UNCONSTRAINED_DECIMAL: (u8, i8) = (38, 20);

/// The meaning of a column of bytes.
type Annotation = (ConvertedType, Option<LogicalType>);

/// Replaces the annotations of a schema's leaves, in order. Arrow's types cannot express all of them.
fn annotate(
    schema: &SchemaDescriptor,
    annotations: &mut dyn Iterator<Item = Option<Annotation>>,
) -> Result<SchemaDescriptor, ParquetError> {
    annotate_type(&schema.root_schema_ptr(), annotations).map(SchemaDescriptor::new)
}

fn annotate_type(
    ty: &TypePtr,
    annotations: &mut dyn Iterator<Item = Option<Annotation>>,
) -> Result<TypePtr, ParquetError> {
    Ok(Arc::new(match &**ty {
        Type::GroupType { basic_info, fields } => {
            let fields = fields.iter().map(|field| annotate_type(field, annotations)).collect::<Result<_, _>>()?;
            Type::GroupType { basic_info: basic_info.clone(), fields }
        }
        Type::PrimitiveType { basic_info, physical_type, type_length, .. } => {
            let Some((converted, logical)) = annotations.next().flatten() else { return Ok(ty.clone()) };
            Type::primitive_type_builder(basic_info.name(), *physical_type)
                .with_repetition(basic_info.repetition())
                .with_length(*type_length)
                .with_converted_type(converted)
                .with_logical_type(logical)
                .build()?
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::{ColumnKind, ParquetFile};
    use atoll_model::{ErrorKind, Result};

    fn count_rows(bytes: Vec<u8>) -> Result<usize> {
        let length = bytes.len() as u64;
        let file = ParquetFile::open(length, move |offset, length| Ok(bytes[offset as usize..][..length].to_vec()))?;
        let columns: Vec<_> = (0..file.names().len()).map(|index| (index, ColumnKind::Other)).collect();
        let mut rows = file.into_rows(&columns)?;
        let mut count = 0;
        while rows.write_next(&mut Vec::new())? {
            count += 1;
        }
        Ok(count)
    }

    #[test]
    fn damaged_byte_causes_neither_a_panic_nor_a_lost_row() {
        let intact = include_bytes!("../../../../../tests/parquet/duckdb.parquet");
        assert_eq!(count_rows(intact.to_vec()).ok(), Some(2));
        for offset in (0..intact.len()).step_by(3) {
            let mut bytes = intact.to_vec();
            bytes[offset] ^= 0x06;
            match count_rows(bytes) {
                Ok(count) => assert_eq!(count, 2, "offset {offset}"),
                Err(error) => assert_ne!(error.kind(), ErrorKind::Internal, "offset {offset}"),
            }
        }
    }
}
