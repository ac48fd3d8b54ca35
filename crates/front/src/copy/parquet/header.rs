//! The header of a page in a Parquet file.

use super::source::{Source, damaged};
use super::thrift::{Kind, Reader, malformed};
use atoll_model::Result;
use bytes::Bytes;
use parquet::basic::Encoding;
use parquet::column::page::Page;

/// The length of a header is unknown until it has been parsed. Only statistics of long values make it exceed this.
const FIRST_READ_BYTES: u64 = 512;
const MAX_HEADER_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PageKind {
    Data,
    /// A page that holds no values.
    #[default]
    Index,
    Dictionary,
    DataV2,
}

#[derive(Default)]
pub(super) struct Header {
    pub(super) kind: PageKind,
    /// The position of the page's content in the file.
    pub(super) offset: u64,
    pub(super) stored_bytes: u32,
    pub(super) plain_bytes: u32,
    pub(super) checksum: Option<i32>,
    /// The number of values, including NULLs and empty lists.
    pub(super) values: u32,
    /// True if the page ignores the compression of its column.
    pub(super) is_plain: bool,
    encoding: i32,
    definition_encoding: i32,
    repetition_encoding: i32,
    nulls: u32,
    rows: u32,
    definition_bytes: u32,
    repetition_bytes: u32,
}

impl Header {
    pub(super) fn read(source: &Source, offset: u64) -> Result<Header> {
        let limit = source.length.saturating_sub(offset).min(MAX_HEADER_BYTES);
        let mut length = FIRST_READ_BYTES.min(limit);
        loop {
            let bytes = source.read(offset, length as usize)?;
            let mut reader = Reader::new(&bytes);
            match Header::parse(&mut reader) {
                Ok(header) => return Ok(Header { offset: offset + length - reader.rest.len() as u64, ..header }),
                Err(_) if length < limit => length = (4 * length).min(limit),
                Err(_) => return Err(damaged(format!("no page starts at offset {offset}"))),
            }
        }
    }

    fn parse(reader: &mut Reader<'_>) -> Result<Header> {
        let mut header = Header::default();
        let mut declared = None;
        reader.fields(Kind::Struct, |reader, id, kind| {
            match id {
                1 => declared = Some(reader.integer::<i32>(kind)?),
                2 => header.plain_bytes = reader.integer(kind)?,
                3 => header.stored_bytes = reader.integer(kind)?,
                4 => header.checksum = Some(reader.integer::<i64>(kind)? as i32),
                5 => header.parse_details(reader, kind, PageKind::Data)?,
                7 => header.parse_details(reader, kind, PageKind::Dictionary)?,
                8 => header.parse_details(reader, kind, PageKind::DataV2)?,
                _ => reader.skip(kind)?,
            }
            Ok(())
        })?;
        // `PageKind` has the order of Parquet's definition.
        if declared == Some(header.kind as i32) { Ok(header) } else { Err(malformed()) }
    }

    /// Parses the part that depends on the kind of the page.
    fn parse_details(&mut self, reader: &mut Reader<'_>, kind: Kind, page: PageKind) -> Result<()> {
        self.kind = page;
        reader.fields(kind, |reader, id, kind| {
            match (page, id) {
                (_, 1) => self.values = reader.integer(kind)?,
                (PageKind::Data | PageKind::Dictionary, 2) | (PageKind::DataV2, 4) => {
                    self.encoding = reader.integer(kind)?;
                }
                (PageKind::Data, 3) => self.definition_encoding = reader.integer(kind)?,
                (PageKind::Data, 4) => self.repetition_encoding = reader.integer(kind)?,
                (PageKind::DataV2, 2) => self.nulls = reader.integer(kind)?,
                (PageKind::DataV2, 3) => self.rows = reader.integer(kind)?,
                (PageKind::DataV2, 5) => self.definition_bytes = reader.integer(kind)?,
                (PageKind::DataV2, 6) => self.repetition_bytes = reader.integer(kind)?,
                (PageKind::DataV2, 7) => self.is_plain = !kind.boolean()?,
                _ => reader.skip(kind)?,
            }
            Ok(())
        })
    }

    /// Returns the length of the levels at the start of the content, if they are never compressed.
    pub(super) fn level_bytes(&self) -> usize {
        self.definition_bytes as usize + self.repetition_bytes as usize
    }

    /// Returns the page with this header and uncompressed content.
    pub(super) fn into_page(self, buf: Bytes) -> Result<Page> {
        let num_values = self.values;
        let encoding = encoding_of(self.encoding)?;
        Ok(match self.kind {
            PageKind::Index => return Err(malformed()),
            PageKind::Dictionary => Page::DictionaryPage { buf, num_values, encoding, is_sorted: false },
            PageKind::Data => Page::DataPage {
                buf,
                num_values,
                encoding,
                def_level_encoding: encoding_of(self.definition_encoding)?,
                rep_level_encoding: encoding_of(self.repetition_encoding)?,
                statistics: None,
            },
            PageKind::DataV2 => Page::DataPageV2 {
                buf,
                num_values,
                encoding,
                num_nulls: self.nulls,
                num_rows: self.rows,
                def_levels_byte_len: self.definition_bytes,
                rep_levels_byte_len: self.repetition_bytes,
                is_compressed: false,
                statistics: None,
            },
        })
    }
}

fn encoding_of(number: i32) -> Result<Encoding> {
    Ok(match number {
        0 => Encoding::PLAIN,
        2 => Encoding::PLAIN_DICTIONARY,
        3 => Encoding::RLE,
        #[allow(deprecated, reason = "old files have it")]
        4 => Encoding::BIT_PACKED,
        5 => Encoding::DELTA_BINARY_PACKED,
        6 => Encoding::DELTA_LENGTH_BYTE_ARRAY,
        7 => Encoding::DELTA_BYTE_ARRAY,
        8 => Encoding::RLE_DICTIONARY,
        9 => Encoding::BYTE_STREAM_SPLIT,
        _ => return Err(damaged(format!("encoding {number} is unknown"))),
    })
}
