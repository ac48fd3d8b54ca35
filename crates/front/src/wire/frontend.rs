//! Framing and decoding of frontend messages. See "Message Formats" in PostgreSQL's protocol 3.0 documentation.
//!
//! Invariant: the input is untrusted. A frame's length is checked against a limit before memory is reserved, every
//! field is read within its frame, and no input causes a panic. After an error inside a frame, the stream is positioned
//! at the next frame.

use crate::encode::Format;
use crate::params::utf8;
use atoll_model::{Error, ErrorKind, Result};
use bytes::{Buf, Bytes, BytesMut};

/// Builds a protocol violation error (08P01).
pub(crate) fn protocol_violation(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::ProtocolViolation, message.into())
}

/// An undecoded message: its type and body.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) tag: u8,
    pub(crate) body: Bytes,
}

/// Removes the next frame from the buffer. Returns `None` if it is incomplete.
///
/// # Errors
/// 08P01 or 54000. Both are fatal to the connection.
pub(crate) fn frame(buffer: &mut BytesMut, limit: usize) -> Result<Option<Frame>> {
    let &[tag, a, b, c, d, ..] = &buffer[..] else { return Ok(None) };
    if !is_frontend_tag(tag) {
        return Err(protocol_violation(format!("invalid frontend message type {tag}")));
    }
    let len = body_length([a, b, c, d], limit)?;
    if buffer.len() < 5 + len {
        return Ok(None);
    }
    buffer.advance(5);
    Ok(Some(Frame { tag, body: buffer.split_to(len).freeze() }))
}

/// Removes the next untyped packet (startup, cancel or SSL request) from the buffer.
///
/// # Errors
/// See [`frame`].
pub(crate) fn startup_packet(buffer: &mut BytesMut) -> Result<Option<Bytes>> {
    /// PostgreSQL's `MAX_STARTUP_PACKET_LENGTH`.
    const MAX_STARTUP_PACKET_BYTES: usize = 10_000;
    let &[a, b, c, d, ..] = &buffer[..] else { return Ok(None) };
    let len = body_length([a, b, c, d], MAX_STARTUP_PACKET_BYTES)
        .map_err(|_| protocol_violation("invalid length of startup packet"))?;
    if buffer.len() < 4 + len {
        return Ok(None);
    }
    buffer.advance(4);
    Ok(Some(buffer.split_to(len).freeze()))
}

/// Returns the number of bytes needed to complete the first frame, or 0 if its length is unknown or invalid.
pub(crate) fn missing_bytes(buffer: &BytesMut, limit: usize) -> usize {
    match &buffer[..] {
        &[_, a, b, c, d, ..] => {
            body_length([a, b, c, d], limit).map_or(0, |len| (5 + len).saturating_sub(buffer.len()))
        }
        _ => 0,
    }
}

/// Validates a length field and returns the body length. The field includes its own four bytes.
fn body_length(field: [u8; 4], limit: usize) -> Result<usize> {
    let len = i32::from_be_bytes(field);
    let body = usize::try_from(len)
        .ok()
        .and_then(|n| n.checked_sub(4))
        .ok_or_else(|| protocol_violation("invalid message length"))?;
    if body > limit {
        return Err(Error::new(
            ErrorKind::ProgramLimit,
            format!("message of {body} bytes exceeds the limit of {limit} bytes"),
        )
        .hint("Increase max_message_bytes, or send smaller messages."));
    }
    Ok(body)
}

fn is_frontend_tag(tag: u8) -> bool {
    matches!(tag, b'B' | b'C' | b'D' | b'E' | b'F' | b'H' | b'P' | b'Q' | b'S' | b'X' | b'c' | b'd' | b'f' | b'p')
}

/// The object that a Describe or Close message refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    Statement,
    Portal,
}

/// A decoded message. Strings and values borrow from the frame.
#[derive(Debug)]
pub(crate) enum Message<'a> {
    Query(&'a str),
    Parse {
        name: &'a str,
        sql: &'a str,
        types: Vec<u32>,
    },
    Bind(Bind<'a>),
    Describe(Target, &'a str),
    Execute {
        portal: &'a str,
        max_rows: usize,
    },
    Close(Target, &'a str),
    Flush,
    Sync,
    Terminate,
    CopyData(&'a [u8]),
    CopyDone,
    CopyFail(&'a str),
    /// A password or SASL response. Its content is read only during authentication.
    Password,
    FunctionCall(FunctionCall<'a>),
}

/// A FunctionCall message, with its arguments still encoded.
#[derive(Debug)]
pub(crate) struct FunctionCall<'a> {
    pub(crate) function: u32,
    pub(crate) formats: Formats,
    pub(crate) values: Vec<Option<&'a [u8]>>,
    pub(crate) result_format: Format,
}

/// A Bind message, with its parameter values still encoded.
#[derive(Debug)]
pub(crate) struct Bind<'a> {
    pub(crate) portal: &'a str,
    pub(crate) statement: &'a str,
    pub(crate) formats: Formats,
    pub(crate) values: Vec<Option<&'a [u8]>>,
    pub(crate) result_formats: Formats,
}

/// Format codes. A client sends none (all text), one for all values, or one per value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Formats {
    All(Format),
    Each(Vec<Format>),
}

impl Formats {
    /// Returns the format of the column or parameter at `index`.
    pub(crate) fn of(&self, index: usize) -> Format {
        match self {
            Formats::All(format) => *format,
            Formats::Each(formats) => formats.get(index).copied().unwrap_or(Format::Text),
        }
    }

    /// Returns true if the codes cover exactly `count` values.
    pub(crate) fn matches_count(&self, count: usize) -> bool {
        match self {
            Formats::All(_) => true,
            Formats::Each(formats) => formats.len() == count,
        }
    }

    /// Returns the number of format codes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Formats::All(_) => 1,
            Formats::Each(formats) => formats.len(),
        }
    }
}

fn format(code: u16) -> Result<Format> {
    match code {
        0 => Ok(Format::Text),
        1 => Ok(Format::Binary),
        other => Err(Error::invalid_value(format!("unsupported format code: {other}"))),
    }
}

/// A cursor over the fields of a frame's body.
pub(crate) struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(crate) fn new(body: &'a [u8]) -> Self {
        Fields { rest: body }
    }

    pub(crate) fn take(&mut self, n: usize) -> Result<&'a [u8]> {
        let (head, tail) =
            self.rest.split_at_checked(n).ok_or_else(|| protocol_violation("insufficient data left in message"))?;
        self.rest = tail;
        Ok(head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn u16(&mut self) -> Result<u16> {
        let b = self.take(2)?;
        Ok(u16::from_be_bytes([b[0], b[1]]))
    }

    pub(crate) fn i32(&mut self) -> Result<i32> {
        let b = self.take(4)?;
        Ok(i32::from_be_bytes([b[0], b[1], b[2], b[3]]))
    }

    /// Reads a NUL-terminated string.
    pub(crate) fn text(&mut self) -> Result<&'a str> {
        if let [0, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok("");
        }
        let end = memchr::memchr(0, self.rest).ok_or_else(|| protocol_violation("invalid string in message"))?;
        let text = self.take(end)?;
        self.take(1)?;
        utf8(text)
    }

    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn formats(&mut self) -> Result<Formats> {
        let count = usize::from(self.u16()?);
        let bytes = self.take(count * 2)?;
        let mut codes = bytes.as_chunks().0.iter().map(|code| format(u16::from_be_bytes(*code)));
        match count {
            0 => Ok(Formats::All(Format::Text)),
            1 => Ok(Formats::All(codes.next().unwrap_or(Ok(Format::Text))?)),
            _ => Ok(Formats::Each(codes.collect::<Result<_>>()?)),
        }
    }

    fn values(&mut self) -> Result<Vec<Option<&'a [u8]>>> {
        let count = usize::from(self.u16()?);
        // Each value takes at least four bytes.
        let mut values = Vec::with_capacity(count.min(self.rest.len() / 4));
        for _ in 0..count {
            values.push(match self.i32()? {
                -1 => None,
                n => Some(self.take(usize::try_from(n).map_err(|_| protocol_violation("invalid parameter length"))?)?),
            });
        }
        Ok(values)
    }

    fn target(&mut self) -> Result<Target> {
        match self.u8()? {
            b'S' => Ok(Target::Statement),
            b'P' => Ok(Target::Portal),
            other => Err(protocol_violation(format!("invalid message subtype {other}"))),
        }
    }

    fn end<T>(self, message: T) -> Result<T> {
        if self.is_empty() { Ok(message) } else { Err(protocol_violation("invalid message format")) }
    }
}

impl Frame {
    /// Decodes the body.
    ///
    /// # Errors
    /// 08P01, 22021 or 22023. The stream remains usable.
    pub(crate) fn decode(&self) -> Result<Message<'_>> {
        let mut fields = Fields::new(&self.body);
        let message = match self.tag {
            b'Q' => Message::Query(fields.text()?),
            b'P' => {
                let name = fields.text()?;
                let sql = fields.text()?;
                let count = usize::from(fields.u16()?);
                let types = fields.take(count * 4)?;
                let types = types.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect();
                Message::Parse { name, sql, types }
            }
            b'B' => {
                let portal = fields.text()?;
                let statement = fields.text()?;
                let formats = fields.formats()?;
                let values = fields.values()?;
                let result_formats = fields.formats()?;
                Message::Bind(Bind { portal, statement, formats, values, result_formats })
            }
            b'D' => Message::Describe(fields.target()?, fields.text()?),
            b'C' => Message::Close(fields.target()?, fields.text()?),
            b'E' => {
                let portal = fields.text()?;
                // As in PostgreSQL, zero or a negative number means no limit.
                let max_rows = usize::try_from(fields.i32()?).unwrap_or(0);
                Message::Execute { portal, max_rows }
            }
            b'H' => Message::Flush,
            b'S' => Message::Sync,
            b'X' => Message::Terminate,
            b'd' => Message::CopyData(fields.rest()),
            b'c' => Message::CopyDone,
            b'f' => Message::CopyFail(fields.text()?),
            b'p' => {
                fields.rest();
                Message::Password
            }
            b'F' => {
                let function = fields.i32()?.cast_unsigned();
                let formats = fields.formats()?;
                let values = fields.values()?;
                Message::FunctionCall(FunctionCall { function, formats, values, result_format: format(fields.u16()?)? })
            }
            other => return Err(protocol_violation(format!("invalid frontend message type {other}"))),
        };
        fields.end(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn drain(bytes: &[u8]) {
        let mut buffer = BytesMut::from(bytes);
        while let Ok(Some(frame)) = frame(&mut buffer, 1 << 20) {
            let _ = frame.decode();
        }
        let _ = missing_bytes(&buffer, 1 << 20);
        let _ = startup_packet(&mut BytesMut::from(bytes));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
            drain(&bytes);
        }

        /// Uses frames with a valid header and an arbitrary body, both complete and truncated.
        #[test]
        fn arbitrary_bodies_do_not_panic(
            tag in prop::sample::select(&b"BCDEFHPQSXcdfp"[..]),
            body in prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 0..128),
            split_at in 0usize..140,
        ) {
            let mut bytes = vec![tag];
            bytes.extend((body.len() as i32 + 4).to_be_bytes());
            bytes.extend(&body);
            drain(&bytes);
            drain(&bytes[..split_at.min(bytes.len())]);
        }

        /// A frame decodes identically whether it arrives in one chunk or two.
        #[test]
        fn frames_do_not_depend_on_chunks(body in prop::collection::vec(any::<u8>(), 0..64), split_at in 0usize..70) {
            let mut bytes = vec![b'd'];
            bytes.extend((body.len() as i32 + 4).to_be_bytes());
            bytes.extend(&body);
            let split_at = split_at.min(bytes.len());
            let mut buffer = BytesMut::from(&bytes[..split_at]);
            if split_at < bytes.len() {
                prop_assert!(matches!(frame(&mut buffer, 1 << 20), Ok(None)));
                buffer.extend_from_slice(&bytes[split_at..]);
            }
            let whole = frame(&mut buffer, 1 << 20).ok().flatten().map(|f| f.body.to_vec());
            prop_assert_eq!(whole, Some(body));
        }
    }

    #[test]
    fn rejects_invalid_length_before_reading_body() {
        for (len, kind) in [
            (3i32, ErrorKind::ProtocolViolation),
            (-1, ErrorKind::ProtocolViolation),
            (2_000_000, ErrorKind::ProgramLimit),
        ] {
            let mut bytes = vec![b'Q'];
            bytes.extend(len.to_be_bytes());
            assert_eq!(frame(&mut BytesMut::from(&bytes[..]), 1 << 20).map_err(|e| e.kind()).err(), Some(kind));
        }
        assert!(frame(&mut BytesMut::from(&b"Z\0\0\0\x05I"[..]), 10).is_err());
    }
}
