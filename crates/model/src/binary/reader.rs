//! A cursor over the binary format of one value.
//!
//! Invariant: as in PostgreSQL, reading past the end is 08P01, and data that is left over is 22P03.

use crate::text::check_dimension_count;
use crate::{Error, ErrorKind, Result};

/// The length that stands for NULL in an array or a record.
pub const NULL_LENGTH: i32 = -1;

const INSUFFICIENT_DATA: &str = "insufficient data left in message";

/// The start of an array. The dimensions follow, and then one [`Reader::item`] for each element.
#[derive(Clone, Copy, Debug)]
pub struct ArrayHeader {
    /// The number of dimensions, which is zero for an empty array.
    pub dimension_count: usize,
    /// 1 if an element is NULL, and otherwise 0. It is not checked.
    pub flags: i32,
    /// The type of the elements.
    pub element_oid: u32,
}

/// The bytes that have not been read yet.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Starts at the first byte.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes }
    }

    /// Returns the number of bytes that are left.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads `length` bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or_else(insufficient_data)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk::<N>().ok_or_else(insufficient_data)?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// Reads a big-endian integer.
    #[inline]
    pub fn i32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads the start of an array.
    ///
    /// # Errors
    /// 22P03 for a negative number of dimensions, and 54000 for too many.
    pub fn array_header(&mut self) -> Result<ArrayHeader> {
        let count = self.i32()?;
        let negative = |_| Error::new(ErrorKind::InvalidBinary, format!("invalid number of dimensions: {count}"));
        let dimension_count = usize::try_from(count).map_err(negative)?;
        check_dimension_count(dimension_count)?;
        let flags = self.i32()?;
        let element_oid = self.i32()?.cast_unsigned();
        Ok(ArrayHeader { dimension_count, flags, element_oid })
    }

    /// Reads the dimensions of an array. Returns the lower bound and the length of each, which are not checked.
    pub fn dimensions(&mut self, header: ArrayHeader) -> Result<Vec<(i32, i32)>> {
        let mut dimensions = Vec::new();
        for _ in 0..header.dimension_count {
            let length = self.i32()?;
            let lower_bound = self.i32()?;
            dimensions.push((lower_bound, length));
        }
        Ok(dimensions)
    }

    /// Reads an element of an array, a field of a record or a bound of a range. `None` is NULL.
    ///
    /// # Errors
    /// 22P03 if its length is negative or exceeds the data.
    #[inline]
    pub fn item(&mut self) -> Result<Option<&'a [u8]>> {
        let length = self.i32()?;
        if length == NULL_LENGTH {
            return Ok(None);
        }
        let bytes = usize::try_from(length).ok().and_then(|length| self.take(length).ok());
        bytes.map(Some).ok_or_else(|| Error::new(ErrorKind::InvalidBinary, INSUFFICIENT_DATA))
    }

    /// Checks that all bytes have been read.
    #[inline]
    pub fn finish(self) -> Result<()> {
        if self.rest.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InvalidBinary, "incorrect binary data format"))
    }
}

/// Returns `bytes`, which must have the length `N`.
#[inline]
pub fn read_exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    let mut reader = Reader::new(bytes);
    let array = reader.array::<N>()?;
    reader.finish()?;
    Ok(array)
}

fn insufficient_data() -> Error {
    Error::new(ErrorKind::ProtocolViolation, INSUFFICIENT_DATA)
}
