//! Decodes the schemas in a footer: Parquet's own, and the Arrow schema that some writers add.
//!
//! Invariant: the library allocates what a schema declares, so it gets only schemas whose counts have been checked and
//! whose memory has been reserved.

use super::memory::MemoryShare;
use super::source::damaged;
use super::thrift::{Kind, Reader, malformed};
use atoll_model::{Error, ErrorKind, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flatbuffers::VerifierOptions;
use parquet::arrow::ARROW_SCHEMA_META_KEY;
use parquet::file::metadata::{KeyValue, ParquetMetaDataReader};
use parquet::schema::types::SchemaDescPtr;

/// Maximum number of fields at all levels.
const MAX_FIELDS: usize = 8192;
/// Maximum number of levels. A list has two.
const MAX_DEPTH: usize = 64;
/// The memory of a field in the decoded schemas and in a reader, without its name.
const FIELD_BYTES: usize = 2048;
/// The number of times that the decoded schemas hold a name, for each leaf below it.
const NAME_COPIES: usize = 8;
/// Maximum ratio of the parts of an Arrow schema to its size. It exceeds 1, because parts can be shared.
const MAX_ARROW_SHARING: usize = 16;
/// The ratio of a decoded Arrow schema's size to that of its parts.
const ARROW_EXPANSION: usize = 4;
/// The header of the second field of a struct, if that is a list. This is the position of the schema in a footer.
const SCHEMA_FIELD: u8 = 0x29;

/// The type of a field in Parquet's Thrift definition.
#[derive(Clone, Copy)]
enum Shape {
    Bool,
    Scalar(Kind),
    Struct(&'static [(i16, Shape)]),
}

const INTEGER: Shape = Shape::Scalar(Kind::Integer);
const BYTE: Shape = Shape::Scalar(Kind::Fixed(1));
const STRING: Shape = Shape::Scalar(Kind::Binary);
const EMPTY: Shape = Shape::Struct(&[]);
const TIME: Shape = Shape::Struct(&[(1, Shape::Bool), (2, Shape::Struct(&[(1, EMPTY), (2, EMPTY), (3, EMPTY)]))]);

/// Returns the shape of a member of the union `LogicalType`.
fn logical_type(id: i16) -> Shape {
    match id {
        5 => Shape::Struct(&[(1, INTEGER), (2, INTEGER)]),
        7 | 8 => TIME,
        10 => Shape::Struct(&[(1, BYTE), (2, Shape::Bool)]),
        16 => Shape::Struct(&[(1, BYTE)]),
        17 | 18 => Shape::Struct(&[(1, STRING), (2, INTEGER)]),
        _ => EMPTY,
    }
}

/// Skips a value, which must have the given shape if that is known. The library ignores the declared kinds of the
/// fields that it knows, so it could otherwise find counts in what looks like a string here.
fn skip_shaped(reader: &mut Reader<'_>, kind: Kind, shape: Option<Shape>) -> Result<()> {
    match (shape, kind) {
        (Some(Shape::Bool), _) => kind.boolean().map(drop),
        (Some(Shape::Scalar(expected)), _) => kind.require(expected).and_then(|()| reader.skip(kind)),
        (Some(Shape::Struct(fields)), _) => reader.fields(kind, |reader, id, kind| {
            skip_shaped(reader, kind, fields.iter().find(|(own, _)| *own == id).map(|(_, shape)| *shape))
        }),
        (None, Kind::Struct) => skip_shaped(reader, kind, Some(EMPTY)),
        (None, Kind::List | Kind::Map) => Err(malformed()),
        (None, _) => reader.skip(kind),
    }
}

/// A field of the schema. The fields are stored in depth-first order.
#[derive(Default)]
struct Element {
    name_bytes: usize,
    children: usize,
}

fn read_element(reader: &mut Reader<'_>, kind: Kind) -> Result<Element> {
    let mut element = Element::default();
    reader.fields(kind, |reader, id, kind| {
        match id {
            4 => element.name_bytes = reader.binary(kind)?.len(),
            5 => element.children = reader.integer(kind)?,
            1..=9 => skip_shaped(reader, kind, Some(INTEGER))?,
            10 => reader.fields(kind, |reader, id, kind| skip_shaped(reader, kind, Some(logical_type(id))))?,
            _ => skip_shaped(reader, kind, None)?,
        }
        Ok(())
    })?;
    Ok(element)
}

/// A group whose descendants are being read.
struct OpenGroup {
    unread_children: usize,
    path_bytes: usize,
}

/// Reads the list of a schema's fields.
pub(super) fn read_schema(reader: &mut Reader<'_>, kind: Kind, memory: &mut MemoryShare) -> Result<SchemaDescPtr> {
    let start = reader.rest;
    let mut open: Vec<OpenGroup> = Vec::new();
    let mut count = 0;
    reader.elements(kind, |reader, kind| {
        let element = read_element(reader, kind)?;
        let mut path_bytes = size_of::<String>() + element.name_bytes;
        if let Some(parent) = open.last_mut() {
            parent.unread_children -= 1;
            path_bytes += parent.path_bytes;
        }
        if element.children > 0 {
            open.push(OpenGroup { unread_children: element.children, path_bytes });
        }
        count += 1;
        if count > MAX_FIELDS {
            return Err(Error::new(ErrorKind::ProgramLimit, format!("Parquet file has more than {MAX_FIELDS} fields")));
        }
        if open.len() > MAX_DEPTH {
            let message = format!("Parquet schema has more than {MAX_DEPTH} levels");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        while open.pop_if(|group| group.unread_children == 0).is_some() {}
        memory.grow(FIELD_BYTES + NAME_COPIES * path_bytes)
    })?;
    if !open.is_empty() {
        return Err(damaged("the schema has fewer fields than it declares"));
    }
    let list = &start[..start.len() - reader.rest.len()];
    ParquetMetaDataReader::decode_schema(&[[SCHEMA_FIELD].as_slice(), list].concat()).map_err(damaged)
}

/// Checks an Arrow schema, and returns it in the form that the library expects.
pub(super) fn check_arrow_schema(encoded: &[u8], memory: &mut MemoryShare) -> Result<KeyValue> {
    let invalid = |cause: String| damaged(format!("the Arrow schema is invalid: {cause}"));
    let bytes = BASE64.decode(encoded).map_err(|error| invalid(error.to_string()))?;
    let message = match bytes.as_slice() {
        [0xff, 0xff, 0xff, 0xff, _, _, _, _, message @ ..] => message,
        message => message,
    };
    let max_apparent_size = MAX_ARROW_SHARING * message.len();
    memory.grow(ARROW_EXPANSION * max_apparent_size)?;
    let options = VerifierOptions { max_apparent_size, ..VerifierOptions::default() };
    arrow_ipc::root_as_message_with_opts(&options, message).map_err(|error| invalid(error.to_string()))?;
    Ok(KeyValue::new(ARROW_SCHEMA_META_KEY.to_owned(), String::from_utf8_lossy(encoded).into_owned()))
}
