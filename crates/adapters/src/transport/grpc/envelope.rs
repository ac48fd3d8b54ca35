//! The message format between nodes. Every gRPC message is one *envelope*: a header with a checksum, followed by the
//! content.
//!
//! ```text
//! format u8 | kind u8 | CRC-32 of format, kind and content, u32 big-endian | content
//! ```
//!
//! Invariant: a decoded message equals the encoded one. The CRC is needed because TCP's checksum misses corruption in
//! about one of 16 million to 10 billion packets (Stone and Partridge, "When the CRC and TCP checksum disagree",
//! SIGCOMM 2000), and a corrupted row would be stored as received.
//!
//! Messages may be compressed with Zstandard, which helps between distant hosts. The sender decides whether to
//! compress, and the envelope's kind records the choice.
//!
//! The end of one direction of a stream is an envelope too. HTTP/2 distinguishes a normal end from a lost stream, but
//! not every layer above it preserves the difference.

use atoll_model::Error;
use atoll_ports::transport::MAX_RELAYED_BYTES;
use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The only format so far. A node that supports a later format must use this one with nodes that do not.
const FORMAT: u8 = 1;

/// The size of the header in bytes.
const HEADER_BYTES: usize = 6;

/// The maximum size of an envelope in bytes.
pub(super) const MAX_ENVELOPE_BYTES: usize = MAX_RELAYED_BYTES + HEADER_BYTES;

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

/// Encodes and decodes envelopes.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Codec {
    /// Whether to compress messages when that makes them shorter.
    pub compress: bool,
}

impl Encoder for Codec {
    type Item = Envelope;
    type Error = Status;

    fn encode(&mut self, envelope: Envelope, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let (kind, content) = match envelope {
            Envelope::Message(message) if self.compress && message.len() >= MIN_COMPRESS_BYTES => {
                compress_if_smaller(message)
            }
            Envelope::Message(message) => (MESSAGE, message),
            Envelope::Error(error) => (ERROR, postcard::to_extend(&error, Vec::new()).map_err(internal)?.into()),
            Envelope::End => (END, Bytes::new()),
        };
        to.reserve(HEADER_BYTES + content.len());
        to.put_u8(FORMAT);
        to.put_u8(kind);
        to.put_u32(checksum(FORMAT, kind, &content));
        to.put_slice(&content);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl Decoder for Codec {
    type Item = Envelope;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Envelope>, Status> {
        if from.remaining() < HEADER_BYTES {
            return Err(corrupted());
        }
        let (format, kind, expected) = (from.get_u8(), from.get_u8(), from.get_u32());
        let content = from.copy_to_bytes(from.remaining());
        if checksum(format, kind, &content) != expected {
            return Err(corrupted());
        }
        match (format, kind) {
            (FORMAT, MESSAGE) => Ok(Some(Envelope::Message(content))),
            (FORMAT, COMPRESSED) => Ok(Some(Envelope::Message(decompress(&content)?))),
            (FORMAT, ERROR) => Ok(Some(Envelope::Error(postcard::from_bytes(&content).map_err(internal)?))),
            (FORMAT, END) => Ok(Some(Envelope::End)),
            _ => Err(Status::unimplemented(format!("unsupported message format {format} or kind {kind}"))),
        }
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Returns small buffer sizes, because most messages are short and every call has its own buffers.
fn buffers() -> BufferSettings {
    BufferSettings::new(1 << 10, 32 << 10)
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

fn decompress(content: &[u8]) -> Result<Bytes, Status> {
    let malformed = |reason| Status::internal(format!("invalid compressed message: {reason}"));
    let (length, frame) = content.split_first_chunk().ok_or_else(|| malformed("length is missing".to_owned()))?;
    // Check the length first, because that much memory is allocated.
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_RELAYED_BYTES {
        return Err(malformed(format!("length of {length} bytes exceeds the limit")));
    }
    let message = zstd::bulk::decompress(frame, length).map_err(|error| malformed(error.to_string()))?;
    Ok(message.into())
}

fn checksum(format: u8, kind: u8, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[format, kind]);
    hasher.update(content);
    hasher.finalize()
}

fn corrupted() -> Status {
    Status::data_loss("message was corrupted in transit")
}

fn internal(error: postcard::Error) -> Status {
    Status::internal(format!("could not encode or decode error message: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_messages_round_trip() -> Result<(), Status> {
        let (repetitive, noise) =
            (Bytes::from(vec![7; 10_000]), (0..=255_u8).map(|n| n.wrapping_mul(181)).collect::<Bytes>());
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
