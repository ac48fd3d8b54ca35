//! The framing and the field types of PostgreSQL's wire protocol, for both directions.

use atoll_model::{Error, ErrorKind, Result};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;

/// The version field of a startup message for protocol 3.0.
pub(crate) const PROTOCOL_VERSION: i32 = 3 << 16;

/// A message without its length. The first messages of a connection have no tag.
pub(crate) struct Message {
    pub tag: Option<u8>,
    pub body: Vec<u8>,
}

impl Message {
    pub fn new(tag: u8) -> Self {
        Message { tag: Some(tag), body: Vec::new() }
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.body.extend_from_slice(bytes);
        self
    }

    pub fn int16(self, value: i16) -> Self {
        self.bytes(&value.to_be_bytes())
    }

    pub fn int32(self, value: i32) -> Self {
        self.bytes(&value.to_be_bytes())
    }

    /// Appends the length of a list.
    pub fn count(self, count: usize) -> Self {
        self.bytes(&(count as u16).to_be_bytes())
    }

    pub fn oid(self, oid: u32) -> Self {
        self.bytes(&oid.to_be_bytes())
    }

    pub fn string(self, text: &str) -> Self {
        self.bytes(text.as_bytes()).bytes(&[0])
    }

    /// Appends a value with its length, or NULL.
    pub fn value(self, value: Option<&[u8]>) -> Self {
        match value {
            Some(bytes) => self.int32(bytes.len() as i32).bytes(bytes),
            None => self.int32(-1),
        }
    }

    pub fn fields(&self) -> Fields<'_> {
        Fields(&self.body)
    }
}

/// The unread part of a message. Reading beyond its end is error 08P01.
pub(crate) struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length).ok_or_else(malformed)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| malformed())
    }

    pub fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn int16(&mut self) -> Result<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub fn int32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn oid(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn string(&mut self) -> Result<&'a str> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or_else(malformed)?;
        let bytes = self.take(length + 1)?;
        text(&bytes[..length])
    }

    /// Reads a value with its length, or NULL.
    pub fn value(&mut self) -> Result<Option<&'a [u8]>> {
        usize::try_from(self.int32()?).ok().map(|length| self.take(length)).transpose()
    }

    /// Reads a length, and then that many items.
    pub fn list<T>(&mut self, item: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let count = self.array().map(u16::from_be_bytes)?;
        (0..count).map(|_| item(self)).collect()
    }
}

/// Validates text from a client.
pub(super) fn text(bytes: &[u8]) -> Result<&str> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| Error::new(ErrorKind::InvalidEncoding, "invalid byte sequence for encoding \"UTF8\""))
}

pub(super) fn malformed() -> Error {
    Error::new(ErrorKind::ProtocolViolation, "invalid message format")
}

/// A connection that buffers outgoing messages until they are flushed.
pub(crate) struct Channel {
    stream: BufReader<TcpStream>,
    output: Vec<u8>,
}

impl Channel {
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Channel { stream: BufReader::new(stream), output: Vec::new() })
    }

    pub fn send(&mut self, message: Message) {
        self.output.extend(message.tag);
        self.output.extend((message.body.len() as u32 + 4).to_be_bytes());
        self.output.extend(message.body);
    }

    /// Sends one byte without framing, which is the response to a request for encryption.
    pub fn send_byte(&mut self, byte: u8) {
        self.output.push(byte);
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }

    pub fn receive(&mut self) -> io::Result<Message> {
        let mut tag = [0];
        self.stream.read_exact(&mut tag)?;
        Ok(Message { tag: Some(tag[0]), ..self.receive_untagged()? })
    }

    pub fn receive_untagged(&mut self) -> io::Result<Message> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length).checked_sub(4).ok_or(io::ErrorKind::InvalidData)?;
        // The buffer grows with the data that arrives, so a wrong length allocates nothing.
        let mut body = Vec::new();
        if self.stream.by_ref().take(u64::from(length)).read_to_end(&mut body)? < length as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Message { tag: None, body })
    }
}
