//! The client's side of `START_REPLICATION`, for tests that choose their own positions.

use super::{Client, Error};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use postgres_protocol::message::{backend, frontend};
use std::io;

const COPY_BOTH_RESPONSE: u8 = b'W';

/// A message of a replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage {
    /// The output of a plugin.
    Data {
        /// Its position.
        lsn: u64,
        /// Its content, as text.
        text: String,
    },
    /// The position up to which the server has sent everything.
    Keepalive(u64),
}

/// A replication stream that has been started.
#[derive(Debug)]
pub struct ReplicationStream<'a> {
    client: &'a mut Client,
}

impl Client {
    /// Runs `START_REPLICATION`.
    pub fn start_replication(&mut self, command: &str) -> Result<ReplicationStream<'_>, Error> {
        frontend::query(command, &mut self.output)?;
        self.flush()?;
        self.notices.clear();
        // The parser of the other messages does not know this one.
        loop {
            match backend::Header::parse(&self.input)? {
                Some(header) if header.tag() != COPY_BOTH_RESPONSE => {
                    self.read_response()?;
                    return Err(io::Error::other("the command has not started a stream").into());
                }
                Some(header) if self.input.len() > header.len() as usize => {
                    self.input.advance(1 + header.len() as usize);
                    return Ok(ReplicationStream { client: self });
                }
                _ => self.fill_input()?,
            }
        }
    }
}

impl ReplicationStream<'_> {
    /// Waits for the next message. The notices before it are added to [`ReplicationStream::notices`].
    pub fn receive(&mut self) -> Result<StreamMessage, Error> {
        loop {
            match self.client.receive()? {
                backend::Message::CopyData(body) => return Ok(parse(body.into_bytes())),
                backend::Message::ErrorResponse(body) => return Err(self.client.parse_error_response(&body)?),
                backend::Message::NoticeResponse(body) => self.client.record_notice(&body)?,
                _ => return Err(io::Error::other("unexpected message in a replication stream").into()),
            }
        }
    }

    /// Returns the messages of the notices that have been received.
    pub fn notices(&self) -> &[String] {
        self.client.notices()
    }

    /// Reports a position as written, flushed and applied.
    pub fn confirm(&mut self, lsn: u64) -> io::Result<()> {
        let mut body = BytesMut::new();
        body.put_u8(b'r');
        for _ in 0..3 {
            body.put_u64(lsn);
        }
        body.put_i64(0);
        body.put_u8(0);
        frontend::CopyData::new(body.freeze())?.write(&mut self.client.output);
        self.client.flush()
    }

    /// Ends the stream, and discards what has not been received. The server has then released the slot.
    pub fn finish(self) -> Result<(), Error> {
        frontend::copy_done(&mut self.client.output);
        self.client.flush()?;
        self.client.read_response().map(drop)
    }
}

fn parse(mut body: Bytes) -> StreamMessage {
    let tag = body.get_u8();
    let lsn = body.get_u64();
    if tag == b'k' {
        return StreamMessage::Keepalive(lsn);
    }
    // The end of the server's log, and its time.
    body.advance(16);
    StreamMessage::Data { lsn, text: String::from_utf8_lossy(&body).into_owned() }
}
