//! The encoding of frames. All integers are big-endian.
//!
//! ```text
//! payload length u24 | kind u8 | channel u64 | argument u32 | CRC-32 u32 | payload
//! ```
//!
//! The CRC covers the preceding fields. Payloads have their own checksum in an argument, so that a corrupted message
//! fails only its own channel.
//!
//! Invariant: no field of a corrupted header is used, not even the length.

use bytes::{Buf, BufMut};
use std::io;

pub(super) const HEADER_BYTES: usize = 20;

/// Longer messages are split, so that other channels can send between their parts.
pub(super) const MAX_PAYLOAD_BYTES: usize = 32 << 10;

/// The kind of a frame. The numbers must never change.
pub(super) mod kind {
    /// The kinds up to this one are those of envelopes. Such a frame has the last part of an envelope, and its argument
    /// is the envelope's checksum.
    pub const MAX_ENVELOPE: u8 = 15;
    /// An earlier part of an envelope. The argument is the length of this part and all later ones.
    pub const PART: u8 = 16;
    /// Opens a channel for a call. The payload is the name of the service.
    pub const CALL: u8 = 17;
    /// Opens a channel for a stream. The payload is the name of the service.
    pub const STREAM: u8 = 18;
    /// Returns as many bytes as the argument says to a channel's flow control window.
    pub const CREDIT: u8 = 19;
    /// Closes both directions of a channel.
    pub const CLOSE: u8 = 20;
    /// Closes a channel that was meant for another node. No handler has seen it.
    pub const MISDIRECTED: u8 = 21;
    /// The client's identity, for the channels that it opens from now on.
    pub const IDENTITY: u8 = 22;
    /// The address that the client has dialed.
    pub const TARGET: u8 = 23;
    /// Asks the peer to send any frame.
    pub const PING: u8 = 24;
    /// The response to a ping.
    pub const PONG: u8 = 25;
    /// Asks the client to open no more channels.
    pub const DRAIN: u8 = 26;
    /// Asks the server to close the socket. If the client closed it, a reset could discard its last frames.
    pub const GOODBYE: u8 = 27;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Frame<'a> {
    pub kind: u8,
    /// Zero if the frame concerns the whole connection.
    pub channel: u64,
    pub argument: u32,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Creates a frame without a payload.
    pub fn empty(kind: u8, channel: u64) -> Self {
        Frame { kind, channel, argument: 0, payload: &[] }
    }

    /// Creates a frame whose argument is the checksum of its payload.
    pub fn with_text(kind: u8, channel: u64, text: &'a str) -> Self {
        Frame { kind, channel, argument: crc32fast::hash(text.as_bytes()), payload: text.as_bytes() }
    }

    /// Returns the payload of a frame that was created by [`Frame::with_text`].
    pub fn text(&self) -> io::Result<&'a str> {
        if crc32fast::hash(self.payload) != self.argument {
            return Err(corrupted());
        }
        str::from_utf8(self.payload).map_err(|_| violation("text is not valid UTF-8"))
    }

    pub fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }

    pub fn encode(&self, output: &mut Vec<u8>) {
        let start = output.len();
        output.put_uint(self.payload.len() as u64, 3);
        output.put_u8(self.kind);
        output.put_u64(self.channel);
        output.put_u32(self.argument);
        let checksum = crc32fast::hash(&output[start..]);
        output.put_u32(checksum);
        output.extend_from_slice(self.payload);
    }

    /// Decodes the first frame of `input`, or returns `None` if it is incomplete.
    pub fn decode(input: &'a [u8]) -> io::Result<Option<Self>> {
        let Some((header, rest)) = input.split_at_checked(HEADER_BYTES) else { return Ok(None) };
        let (mut fields, mut checksum) = header.split_at(HEADER_BYTES - size_of::<u32>());
        if crc32fast::hash(fields) != checksum.get_u32() {
            return Err(corrupted());
        }
        let length = fields.get_uint(3) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return Err(violation("frame is too long"));
        }
        let kind = fields.get_u8();
        let channel = fields.get_u64();
        let argument = fields.get_u32();
        Ok(rest.get(..length).map(|payload| Frame { kind, channel, argument, payload }))
    }
}

/// Returns the error for input that violates the protocol. It ends the connection.
pub(super) fn violation(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn corrupted() -> io::Error {
    violation("frame was corrupted in transit")
}
