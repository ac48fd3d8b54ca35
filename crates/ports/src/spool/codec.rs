//! The formats of items in spill files.

use atoll_model::{Error, ErrorKind, Result, Row, Value};
use serde::{Deserialize, Serialize};

/// Converts items to bytes and back. The codec stays in memory, so it can keep what items share, such as definitions.
pub trait Codec: Clone + Default + Send + Sync {
    /// The items.
    type Item;

    /// Returns the size of an item in memory.
    fn size(item: &Self::Item) -> usize;

    /// Appends the bytes of an item.
    ///
    /// # Errors
    /// `Internal` if the item has no encoding.
    fn encode(&mut self, item: &Self::Item, out: &mut Vec<u8>) -> Result<()>;

    /// Decodes exactly the bytes of one item.
    ///
    /// # Errors
    /// `Io` if they are damaged.
    fn decode(&self, bytes: &[u8]) -> Result<Self::Item>;
}

/// Appends the bytes of a value, for a [`Codec`].
///
/// # Errors
/// `Internal` if the value has no encoding.
pub fn encode<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<()> {
    postcard::to_extend(value, out)
        .map_err(|error| Error::internal(format!("could not encode a value to spill: {error}")))
}

/// Reads a value that [`encode`] has written, and moves `bytes` beyond it.
///
/// # Errors
/// `Io` if the bytes are damaged.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T> {
    let input: &'a [u8] = bytes;
    let (value, rest) = postcard::take_from_bytes(input).map_err(|_| damaged())?;
    *bytes = rest;
    Ok(value)
}

pub(super) fn damaged() -> Error {
    Error::new(ErrorKind::Io, "could not read spill file: its contents are damaged")
}

/// The codec of rows.
#[derive(Clone, Default)]
pub struct Rows;

impl Codec for Rows {
    type Item = Row;

    fn size(row: &Row) -> usize {
        size_of::<Row>() + row.iter().map(Value::size).sum::<usize>()
    }

    fn encode(&mut self, row: &Row, out: &mut Vec<u8>) -> Result<()> {
        encode(row, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Row> {
        decode(&mut bytes)
    }
}

/// The codec of byte strings.
#[derive(Clone, Default)]
pub struct Bytes;

impl Codec for Bytes {
    type Item = Vec<u8>;

    fn size(bytes: &Vec<u8>) -> usize {
        size_of::<Vec<u8>>() + bytes.len()
    }

    fn encode(&mut self, bytes: &Vec<u8>, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(bytes);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>> {
        Ok(bytes.to_vec())
    }
}

/// The codec of booleans, which makes a set of a map.
#[derive(Clone, Default)]
pub struct Flags;

impl Codec for Flags {
    type Item = bool;

    fn size(_: &bool) -> usize {
        size_of::<bool>()
    }

    fn encode(&mut self, flag: &bool, out: &mut Vec<u8>) -> Result<()> {
        encode(flag, out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<bool> {
        decode(&mut bytes)
    }
}
