//! The form of an envelope as a gRPC message.
//!
//! ```text
//! format u8 | kind u8 | checksum u32, big-endian | content
//! ```

use crate::transport::tcp::envelope::{Codec, Envelope, FORMAT, InvalidEnvelope, SealedEnvelope};
use atoll_ports::transport::MAX_RELAYED_BYTES;
use bytes::{Buf, BufMut};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The size of the header in bytes.
const HEADER_BYTES: usize = 6;

/// The maximum size of an envelope in bytes.
pub(super) const MAX_ENVELOPE_BYTES: usize = MAX_RELAYED_BYTES + HEADER_BYTES;

impl Encoder for Codec {
    type Item = Envelope;
    type Error = Status;

    fn encode(&mut self, envelope: Envelope, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let SealedEnvelope { kind, checksum, content } = self.seal(envelope);
        to.reserve(HEADER_BYTES + content.len());
        to.put_u8(FORMAT);
        to.put_u8(kind);
        to.put_u32(checksum);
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
        if from.remaining() < HEADER_BYTES || from.get_u8() != FORMAT {
            return Err(status(InvalidEnvelope::Corrupted));
        }
        let kind = from.get_u8();
        let checksum = from.get_u32();
        let content = from.copy_to_bytes(from.remaining());
        SealedEnvelope { kind, checksum, content }.open().map(Some).map_err(status)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Returns small buffer sizes, because most messages are short and every call has its own buffers.
fn buffers() -> BufferSettings {
    BufferSettings::new(1 << 10, 32 << 10)
}

fn status(invalid: InvalidEnvelope) -> Status {
    match invalid {
        InvalidEnvelope::Corrupted => Status::data_loss(invalid.to_string()),
        InvalidEnvelope::Malformed(reason) => Status::internal(reason),
    }
}
