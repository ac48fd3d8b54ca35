//! The framing of objects that carry their own checksum: a magic number, a SHA-256, a format number and a zstd frame.
//!
//! Invariant: the checksum covers the format number, so damage is never mistaken for a newer format.

use atoll_model::{Error, ErrorKind, Result};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use std::io::{self, Read};

const MAGIC: &[u8] = b"ATOLLBAK";
pub(crate) const COMPRESSION_LEVEL: i32 = 1;

/// The limit on the uncompressed size of an object. It exceeds the size of any row.
const MAX_PAYLOAD_BYTES: u64 = 4 << 30;

/// Compresses and frames a payload.
///
/// # Errors
/// `ProgramLimit` if the payload is too large.
pub fn seal(format: u32, payload: &[u8]) -> Result<Vec<u8>> {
    let body = [&format.to_le_bytes()[..], &compress(payload)?].concat();
    Ok([MAGIC, digest(&SHA256, &body).as_ref(), &body].concat())
}

/// Checks an object and returns its payload.
///
/// # Errors
/// `DataCorrupted` with the reason as its message, or `NotSupported` if the format is newer than `max_format`.
pub fn open(max_format: u32, object: &[u8]) -> Result<Vec<u8>> {
    let parts = object.strip_prefix(MAGIC).and_then(|rest| rest.split_at_checked(SHA256_OUTPUT_LEN));
    let (checksum, body) = parts.ok_or_else(|| corrupted("its header is invalid"))?;
    let checked = body.split_first_chunk().filter(|_| digest(&SHA256, body).as_ref() == checksum);
    let (format, frame) = checked.ok_or_else(|| corrupted("its checksum does not match"))?;
    let format = u32::from_le_bytes(*format);
    if format > max_format {
        return Err(Error::unsupported("the backup was written by a newer release of Atoll")
            .detail(format!("It has an object of format {format}, and this release reads formats up to {max_format}."))
            .hint("Use the release that wrote the backup, or a later one."));
    }
    decompress(frame)
}

pub(crate) fn compress(payload: &[u8]) -> Result<Vec<u8>> {
    if payload.len() as u64 > MAX_PAYLOAD_BYTES {
        let message = format!("an object of a repository cannot exceed {MAX_PAYLOAD_BYTES} bytes");
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    zstd::bulk::compress(payload, COMPRESSION_LEVEL).map_err(|e| Error::internal(format!("could not compress: {e}")))
}

pub(crate) fn decompress(frame: &[u8]) -> Result<Vec<u8>> {
    read_payload(zstd::Decoder::with_buffer(frame))
}

pub(crate) fn read_payload(decoder: io::Result<impl Read>) -> Result<Vec<u8>> {
    let mut payload = vec![];
    match decoder.and_then(|decoder| decoder.take(MAX_PAYLOAD_BYTES + 1).read_to_end(&mut payload)) {
        Ok(length) if length as u64 <= MAX_PAYLOAD_BYTES => Ok(payload),
        _ => Err(corrupted("it cannot be decompressed")),
    }
}

/// Returns an error that the reader of the object completes with the object's name.
pub(crate) fn corrupted(reason: impl ToString) -> Error {
    Error::new(ErrorKind::DataCorrupted, reason.to_string())
}
