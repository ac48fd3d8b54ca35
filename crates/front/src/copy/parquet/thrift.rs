//! Reads Thrift's compact protocol, the encoding of Parquet's footers and page headers.
//!
//! Invariant: the reader allocates nothing, and every value consumes input. A false count therefore costs no more than
//! the input's length.

use super::source::damaged;
use atoll_model::{Error, Result};

/// Maximum nesting of structs and collections.
const MAX_DEPTH: usize = 32;

/// The type of the next value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A Boolean field, whose header holds its value.
    Bool(bool),
    /// A value with this number of bytes.
    Fixed(usize),
    Integer,
    Binary,
    List,
    Map,
    Struct,
}

impl Kind {
    fn of_field(code: u8) -> Result<Kind> {
        Ok(match code {
            1 | 2 => Kind::Bool(code == 1),
            3 => Kind::Fixed(1),
            4..=6 => Kind::Integer,
            7 => Kind::Fixed(8),
            8 => Kind::Binary,
            9 | 10 => Kind::List,
            11 => Kind::Map,
            12 => Kind::Struct,
            13 => Kind::Fixed(16),
            _ => return Err(malformed()),
        })
    }

    fn of_element(code: u8) -> Result<Kind> {
        Kind::of_field(code).map(|kind| if matches!(kind, Kind::Bool(_)) { Kind::Fixed(1) } else { kind })
    }

    pub(super) fn require(self, expected: Kind) -> Result<()> {
        if self == expected { Ok(()) } else { Err(malformed()) }
    }

    pub(super) fn boolean(self) -> Result<bool> {
        if let Kind::Bool(value) = self { Ok(value) } else { Err(malformed()) }
    }
}

pub(super) fn malformed() -> Error {
    damaged("the footer or a page header is malformed")
}

/// Takes an unsigned number with seven bits in each byte. Parquet's own encodings have them too.
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    let digits = bytes.split_off(..length)?;
    Some(digits.iter().rfold(0, |value, byte| (value << 7) | u64::from(*byte & 0x7f)))
}

/// Takes a number whose lowest bit is its sign.
pub(super) fn take_signed(bytes: &mut &[u8]) -> Option<i64> {
    take_varint(bytes).map(|value| (value >> 1).cast_signed() ^ -(value & 1).cast_signed())
}

pub(super) struct Reader<'a> {
    /// The unread input.
    pub(super) rest: &'a [u8],
    depth: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes, depth: 0 }
    }

    /// Reads an integer, which must fit into `T`.
    pub(super) fn integer<T: TryFrom<i64>>(&mut self, kind: Kind) -> Result<T> {
        kind.require(Kind::Integer)?;
        take_signed(&mut self.rest).and_then(|value| T::try_from(value).ok()).ok_or_else(malformed)
    }

    pub(super) fn binary(&mut self, kind: Kind) -> Result<&'a [u8]> {
        kind.require(Kind::Binary)?;
        let length = self.length()?;
        self.rest.split_off(..length).ok_or_else(malformed)
    }

    /// Calls `visit` with the ID and the kind of each field of a struct. It must read or skip the value.
    pub(super) fn fields(
        &mut self,
        kind: Kind,
        mut visit: impl FnMut(&mut Self, i16, Kind) -> Result<()>,
    ) -> Result<()> {
        kind.require(Kind::Struct)?;
        let mut id = 0_i16;
        loop {
            let header = self.byte()?;
            if header == 0 {
                return Ok(());
            }
            id = match header >> 4 {
                0 => self.integer(Kind::Integer)?,
                delta => id.checked_add(delta.into()).ok_or_else(malformed)?,
            };
            let kind = Kind::of_field(header & 0xf)?;
            self.descend(|reader| visit(reader, id, kind))?;
        }
    }

    /// Calls `visit` for each element of a list. It must read or skip the element.
    pub(super) fn elements(&mut self, kind: Kind, mut visit: impl FnMut(&mut Self, Kind) -> Result<()>) -> Result<()> {
        kind.require(Kind::List)?;
        let header = self.byte()?;
        let count = if header >> 4 == 0xf { self.length()? } else { usize::from(header >> 4) };
        (0..count).try_for_each(|_| self.descend(|reader| visit(reader, Kind::of_element(header & 0xf)?)))
    }

    pub(super) fn skip(&mut self, kind: Kind) -> Result<()> {
        match kind {
            Kind::Bool(_) => Ok(()),
            Kind::Fixed(length) => self.rest.split_off(..length).map(drop).ok_or_else(malformed),
            Kind::Integer => self.integer::<i64>(kind).map(drop),
            Kind::Binary => self.binary(kind).map(drop),
            Kind::List => self.elements(kind, Self::skip),
            Kind::Struct => self.fields(kind, |reader, _, kind| reader.skip(kind)),
            Kind::Map => self.descend(Self::skip_map),
        }
    }

    fn skip_map(&mut self) -> Result<()> {
        let count = self.length()?;
        let kinds = if count == 0 { 0 } else { self.byte()? };
        for _ in 0..count {
            self.skip(Kind::of_element(kinds >> 4)?)?;
            self.skip(Kind::of_element(kinds & 0xf)?)?;
        }
        Ok(())
    }

    fn descend(&mut self, read: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        if self.depth == MAX_DEPTH {
            return Err(malformed());
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        result
    }

    fn byte(&mut self) -> Result<u8> {
        self.rest.split_off_first().copied().ok_or_else(malformed)
    }

    fn length(&mut self) -> Result<usize> {
        take_varint(&mut self.rest).and_then(|length| usize::try_from(length).ok()).ok_or_else(malformed)
    }
}
