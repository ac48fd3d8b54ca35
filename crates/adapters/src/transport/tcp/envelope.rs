//! The message format between nodes. Every message is one *envelope*: a kind, a checksum and the content.
//!
//! Invariant: a decoded message equals the encoded one. The CRC is needed because TCP's checksum misses corruption in
//! about one of 16 million to 10 billion packets (Stone and Partridge, "When the CRC and TCP checksum disagree",
//! SIGCOMM 2000), and a corrupted row would be stored as received.
//!
//! Messages may be compressed with Zstandard, which helps between distant hosts. The sender decides whether to
//! compress, and the envelope's kind records the choice.

use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::MAX_RELAYED_BYTES;
use bytes::Bytes;
use std::fmt;

/// The only format so far. A node that supports a later format must use this one with nodes that do not.
const FORMAT: u8 = 1;

const MESSAGE: u8 = 0;
const ERROR: u8 = 1;
const END: u8 = 2;
/// The kind of a compressed message: its original length as a big-endian `u32`, followed by a Zstandard frame.
const COMPRESSED: u8 = 3;

/// The minimum size in bytes of a message that is compressed.
const MIN_COMPRESS_BYTES: usize = 1 << 10;

/// The Zstandard level, chosen for speed.
const COMPRESSION_LEVEL: i32 = 1;

/// One unit of data sent between nodes.
#[derive(Debug)]
pub(super) enum Envelope {
    /// A request, a response or a stream message.
    Message(Bytes),
    /// An error response, or the error that ends a stream.
    Error(Error),
    /// The end of this direction of a stream.
    End,
}

impl From<Result<Bytes, Error>> for Envelope {
    fn from(item: Result<Bytes, Error>) -> Envelope {
        item.map_or_else(Envelope::Error, Envelope::Message)
    }
}

/// Encodes envelopes.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Codec {
    /// Whether to compress messages when that makes them shorter.
    pub compress: bool,
}

impl Codec {
    pub fn seal(self, envelope: Envelope) -> SealedEnvelope {
        let (kind, content) = match envelope {
            Envelope::Message(message) if self.compress && message.len() >= MIN_COMPRESS_BYTES => {
                compress_if_smaller(message)
            }
            Envelope::Message(message) => (MESSAGE, message),
            Envelope::Error(error) => match postcard::to_vec(&error) {
                Ok(encoded) if encoded.len() <= MAX_RELAYED_BYTES => (ERROR, Bytes::from(encoded)),
                // The receiver cannot decode this, and so treats the outcome as unknown.
                _ => (ERROR, Bytes::new()),
            },
            Envelope::End => (END, Bytes::new()),
        };
        SealedEnvelope { kind, checksum: checksum(kind, &content), content }
    }
}

/// An encoded envelope.
#[derive(Debug)]
pub(super) struct SealedEnvelope {
    pub kind: u8,
    /// The CRC-32 of [`FORMAT`], the kind and the content.
    pub checksum: u32,
    pub content: Bytes,
}

impl SealedEnvelope {
    /// Verifies and decodes the envelope.
    pub fn open(self) -> Result<Envelope, InvalidEnvelope> {
        if checksum(self.kind, &self.content) != self.checksum {
            return Err(InvalidEnvelope::Corrupted);
        }
        match self.kind {
            MESSAGE => Ok(Envelope::Message(self.content)),
            COMPRESSED => decompress(&self.content).map(Envelope::Message),
            ERROR => postcard::from_bytes(&self.content)
                .map(Envelope::Error)
                .map_err(|error| InvalidEnvelope::Malformed(format!("could not decode error message: {error}"))),
            END => Ok(Envelope::End),
            kind => Err(InvalidEnvelope::Malformed(format!("unsupported message kind {kind}"))),
        }
    }
}

/// The reason why an envelope cannot be opened.
#[derive(Debug)]
pub(super) enum InvalidEnvelope {
    Corrupted,
    Malformed(String),
}

impl fmt::Display for InvalidEnvelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InvalidEnvelope::Corrupted => f.write_str("message was corrupted in transit"),
            InvalidEnvelope::Malformed(reason) => f.write_str(reason),
        }
    }
}

/// Returns the shorter of the compressed and the original message, with its kind.
fn compress_if_smaller(message: Bytes) -> (u8, Bytes) {
    // Compression fails only if memory runs out. The message is then sent uncompressed.
    match zstd::bulk::compress(&message, COMPRESSION_LEVEL) {
        Ok(frame) if frame.len() + size_of::<u32>() < message.len() => {
            let length = u32::try_from(message.len()).expect("the message size is limited");
            (COMPRESSED, [&length.to_be_bytes()[..], &frame].concat().into())
        }
        _ => (MESSAGE, message),
    }
}

fn decompress(content: &[u8]) -> Result<Bytes, InvalidEnvelope> {
    let malformed = |reason| InvalidEnvelope::Malformed(format!("invalid compressed message: {reason}"));
    let (length, frame) = content.split_first_chunk().ok_or_else(|| malformed("length is missing".to_owned()))?;
    // Check the length first, because that much memory is allocated.
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_RELAYED_BYTES {
        return Err(malformed(format!("length of {length} bytes exceeds the limit")));
    }
    let message = zstd::bulk::decompress(frame, length).map_err(|error| malformed(error.to_string()))?;
    Ok(message.into())
}

fn checksum(kind: u8, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[FORMAT, kind]);
    hasher.update(content);
    hasher.finalize()
}

/// Logs a corrupted message, because the sender retries and it would otherwise go unnoticed.
pub(super) fn log_corruption(name: &str) {
    let hint = "If this recurs, check the memory of both hosts and the network between them.";
    tracing::warn!(hint, "rejected a message from {name} that was corrupted in transit");
}

/// Returns the error for a stream that has ended without its last envelope.
pub(super) fn interrupted(name: &str, cause: &str) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("stream with {name} was interrupted: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_messages_round_trip() -> Result<(), InvalidEnvelope> {
        let repetitive = Bytes::from(vec![7; 10_000]);
        let noise = (0..=255_u8).map(|n| n.wrapping_mul(181)).collect::<Bytes>();
        let (kind, compressed) = compress_if_smaller(repetitive.clone());
        assert!(kind == COMPRESSED && compressed.len() < 100);
        assert_eq!(decompress(&compressed)?, repetitive);
        assert_eq!(compress_if_smaller(noise.clone()), (MESSAGE, noise));
        let huge = (MAX_RELAYED_BYTES as u32 + 1).to_be_bytes();
        for invalid in [&[][..], &huge[..], &compressed[..compressed.len() - 2]] {
            assert!(decompress(invalid).is_err(), "{invalid:?}");
        }
        Ok(())
    }
}
