//! A cursor over the binary format of one value.
//!
//! Invariant: as in PostgreSQL, reading past the end is 08P01, and data that is left over is 22P03.

use atoll_model::{Error, ErrorKind, Result};

/// The bytes that have not been read yet.
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes }
    }

    /// Reads `length` bytes.
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or_else(insufficient_data)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk::<N>().ok_or_else(insufficient_data)?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// Reads a big-endian integer.
    pub(crate) fn i32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    /// Checks that all bytes have been read.
    pub(crate) fn finish(self) -> Result<()> {
        if self.rest.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InvalidBinary, "incorrect binary data format"))
    }
}

/// Returns `bytes`, which must have the length `N`.
pub(crate) fn read_exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    let mut reader = Reader::new(bytes);
    let array = reader.array::<N>()?;
    reader.finish()?;
    Ok(array)
}

fn insufficient_data() -> Error {
    Error::new(ErrorKind::ProtocolViolation, "insufficient data left in message")
}
