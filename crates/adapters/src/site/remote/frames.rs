//! Packs frames into transport messages. Small frames share a message, and large ones span several.
//!
//! Each direction of an RPC stream is one byte stream that may be split into messages at any point. A frame is a
//! little-endian `u32` length followed by that many bytes. A request of any size is therefore received completely or
//! not at all.

use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::transport::MAX_MESSAGE_BYTES;
use bytes::{Buf as _, Bytes, BytesMut};
use std::collections::VecDeque;

/// The maximum size of a message in bytes. It is large enough to amortize per-message overhead, and small enough not to
/// delay other streams.
const MESSAGE_BYTES: usize = 1 << 20;
const _: () = assert!(MESSAGE_BYTES <= MAX_MESSAGE_BYTES);

/// The maximum size of a frame in bytes. A statement sends its rows in much smaller chunks, unless one row is huge.
const MAX_FRAME_BYTES: usize = 1 << 30;

const HEADER_BYTES: usize = size_of::<u32>();

/// The room with which a frame starts, so that a usual one needs no reallocation.
const INITIAL_FRAME_BYTES: usize = 256;

/// Frames waiting to be sent.
#[derive(Default)]
pub(super) struct Outbox {
    buffer: Vec<u8>,
    messages: VecDeque<Bytes>,
}

impl Outbox {
    /// Appends a frame. If this fails, nothing is appended.
    ///
    /// # Errors
    /// The error of `write`, or `ProgramLimit` if the frame is too large.
    pub(super) fn push_frame(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<()> {
        let start = self.buffer.len();
        self.buffer.reserve(INITIAL_FRAME_BYTES);
        self.buffer.extend_from_slice(&[0; HEADER_BYTES]);
        let outcome = write(&mut self.buffer).and_then(|()| match self.buffer.len() - start - HEADER_BYTES {
            length if length <= MAX_FRAME_BYTES => Ok(length),
            length => Err(too_large(length)),
        });
        match outcome {
            Ok(length) => {
                self.buffer[start..start + HEADER_BYTES].copy_from_slice(&(length as u32).to_le_bytes());
                Ok(())
            }
            Err(error) => {
                self.buffer.truncate(start);
                Err(error)
            }
        }
    }

    /// Appends the frames of another outbox.
    pub(super) fn append(&mut self, mut other: Outbox) {
        self.split_into_messages();
        other.split_into_messages();
        self.messages.append(&mut other.messages);
    }

    /// Returns the next message. It stays queued until [`Outbox::mark_sent`] is called, so sending can safely be
    /// cancelled.
    pub(super) fn peek_message(&mut self) -> Option<Bytes> {
        if self.messages.is_empty() {
            self.split_into_messages();
        }
        self.messages.front().cloned()
    }

    /// Splits the buffered frames into messages.
    fn split_into_messages(&mut self) {
        let mut buffered = Bytes::from(std::mem::take(&mut self.buffer));
        let message_bytes = probes::threshold("remote branch: bytes in a message", 1024, MESSAGE_BYTES);
        while buffered.len() > message_bytes {
            self.messages.push_back(buffered.split_to(message_bytes));
        }
        if !buffered.is_empty() {
            self.messages.push_back(buffered);
        }
    }

    /// Removes the first message after it has been sent.
    pub(super) fn mark_sent(&mut self) {
        self.messages.pop_front();
    }
}

/// Reassembles frames from messages.
#[derive(Default)]
pub(super) struct Inbox {
    /// The part of a frame received so far.
    partial: BytesMut,
}

impl Inbox {
    /// Takes the next frame from a message. Returns `None` once the message is exhausted.
    ///
    /// # Errors
    /// `ProgramLimit` if the frame is too large.
    pub(super) fn next_frame(&mut self, message: &mut Bytes) -> Result<Option<Bytes>> {
        if self.partial.is_empty()
            && let Some(length) = frame_length(message)?
            && message.len() >= HEADER_BYTES + length
        {
            message.advance(HEADER_BYTES);
            return Ok(Some(message.split_to(length)));
        }
        while !message.is_empty() {
            let frame_size = HEADER_BYTES + frame_length(&self.partial)?.unwrap_or(0);
            let missing_bytes = (frame_size - self.partial.len()).min(message.len());
            self.partial.extend_from_slice(&message.split_to(missing_bytes));
            if frame_length(&self.partial)?.is_some_and(|length| self.partial.len() == HEADER_BYTES + length) {
                let mut frame = self.partial.split().freeze();
                frame.advance(HEADER_BYTES);
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }
}

/// Returns the length of the frame at the start of `bytes`, or `None` if its header is incomplete.
fn frame_length(bytes: &[u8]) -> Result<Option<usize>> {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*header) as usize;
    if length > MAX_FRAME_BYTES { Err(too_large(length)) } else { Ok(Some(length)) }
}

fn too_large(length: usize) -> Error {
    Error::new(ErrorKind::ProgramLimit, format!("message of {length} bytes is too large to send between nodes"))
        .hint("Write or read fewer rows in one statement.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(frames: &[Vec<u8>]) -> Outbox {
        let mut out = Outbox::default();
        for frame in frames {
            out.push_frame(|buffer| {
                buffer.extend_from_slice(frame);
                Ok(())
            })
            .expect("the frame is within the size limit");
        }
        out
    }

    fn messages(mut out: Outbox) -> Vec<Bytes> {
        std::iter::from_fn(|| {
            let message = out.peek_message()?;
            out.mark_sent();
            Some(message)
        })
        .collect()
    }

    fn frames(messages: impl IntoIterator<Item = Bytes>) -> Result<Vec<Vec<u8>>> {
        let mut inbox = Inbox::default();
        let mut frames = vec![];
        for mut message in messages {
            while let Some(frame) = inbox.next_frame(&mut message)? {
                frames.push(frame.to_vec());
            }
        }
        Ok(frames)
    }

    #[test]
    fn frames_round_trip() -> Result<()> {
        let sent = [vec![1; 3], vec![], vec![2; MESSAGE_BYTES], vec![3; 2 * MESSAGE_BYTES + 7], vec![4], vec![]];
        let messages = messages(outbox(&sent));
        assert!(messages.len() == 4 && messages.iter().all(|m| m.len() <= MESSAGE_BYTES));
        assert_eq!(frames(messages)?, sent);
        Ok(())
    }

    #[test]
    fn frames_can_be_split_at_any_byte() -> Result<()> {
        let sent = [vec![1, 2, 3], vec![], vec![4], vec![5; 9], vec![]];
        let [message] = &messages(outbox(&sent))[..] else { panic!("expected one message") };
        for size in 1..=message.len() {
            assert_eq!(frames(message.chunks(size).map(Bytes::copy_from_slice))?, sent, "pieces of {size} bytes");
        }
        Ok(())
    }

    #[test]
    fn discards_failed_frame_and_rejects_oversized_frame() {
        let mut out = outbox(&[vec![1]]);
        let failed = out.push_frame(|buffer| {
            buffer.push(9);
            Err(Error::internal("no"))
        });
        assert!(failed.is_err());
        assert_eq!(messages(out), [vec![1, 0, 0, 0, 1]]);
        assert!(frames([Bytes::from_static(&[0xff; 5])]).is_err(), "the frame length exceeds the limit");
    }
}
