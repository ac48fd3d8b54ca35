//! Decodes text files in the encodings that editors use: UTF-8 with or without a byte order mark, and UTF-16 in either
//! byte order.
//!
//! Invariants: invalid bytes are never replaced. A stream is decoded in constant memory and without waiting for more
//! than its first character, so a piped script runs as it arrives. Line endings are left to the parsers.

use std::fs;
use std::io::{self, BufRead, Cursor, Read};
use std::ops::Range;
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// The size of the buffer for decoded text.
const BUFFER_BYTES: usize = 8 << 10;

/// Reads and decodes a whole file. The caller adds the file's name to an error.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?)
}

/// Decodes the contents of a file.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let mut text = Vec::with_capacity(bytes.len());
    reader(bytes)?.read_to_end(&mut text)?;
    String::from_utf8(text)
        .map_err(|error| invalid_utf8(1 + count_lines(&error.as_bytes()[..error.utf8_error().valid_up_to()])))
}

/// Removes the byte order mark of `input` and converts UTF-16 to UTF-8. Other bytes pass through without validation,
/// because they may be the data of a binary COPY.
pub fn reader<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut head = Vec::new();
    input.by_ref().take(2).read_to_end(&mut head)?;
    if !head.is_ascii() || head.contains(&0) {
        input.by_ref().take(2).read_to_end(&mut head)?;
    }
    let (encoding, mark_length) = match head.as_slice() {
        [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => return Err(invalid("UTF-32 is not supported")),
        // Without a byte order mark, the zero byte of the first ASCII character shows the byte order.
        [1..=0x7f, 0, ..] => (UTF_16LE, 0),
        [0, 1..=0x7f, ..] => (UTF_16BE, 0),
        other => Encoding::for_bom(other).unwrap_or((UTF_8, 0)),
    };
    let input = Cursor::new(head.split_off(mark_length)).chain(input);
    if encoding == UTF_8 {
        return Ok(Box::new(input));
    }
    Ok(Box::new(Utf16Reader {
        input,
        decoder: encoding.new_decoder_without_bom_handling(),
        buffer: vec![0; BUFFER_BYTES],
        unread: 0..0,
        line: 1,
        state: State::Open,
    }))
}

/// Returns the error for a line that is not valid UTF-8.
pub fn invalid_utf8(line: usize) -> io::Error {
    invalid(&format!("line {line} is not valid UTF-8"))
}

fn invalid(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{cause}; save the file as UTF-8"))
}

fn count_lines(text: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', text).count()
}

/// Reads UTF-16 as UTF-8. It returns all text before an invalid sequence, and then the error.
struct Utf16Reader<R> {
    input: R,
    decoder: Decoder,
    buffer: Vec<u8>,
    /// The decoded part of `buffer` that has not been consumed.
    unread: Range<usize>,
    /// The line on which the decoded text ends.
    line: usize,
    state: State,
}

/// The state of the input after the decoded text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    Ended,
    Malformed,
}

impl<R: BufRead> BufRead for Utf16Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() && self.state != State::Ended {
            if self.state == State::Malformed {
                return Err(invalid(&format!("line {} has an incomplete UTF-16 character", self.line)));
            }
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, &mut self.buffer, is_last);
            self.input.consume(read);
            self.unread = 0..written;
            self.line += count_lines(&self.buffer[..written]);
            self.state = match result {
                DecoderResult::Malformed(..) => State::Malformed,
                DecoderResult::InputEmpty if is_last => State::Ended,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Open,
            };
        }
        Ok(&self.buffer[self.unread.clone()])
    }

    fn consume(&mut self, amount: usize) {
        self.unread.start += amount;
    }
}

impl<R: BufRead> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut text = self.fill_buf()?;
        let length = text.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        for text in [String::new(), "a".to_owned(), "SELECT 'Zoë €😀';\r\n".repeat(1000)] {
            for saved in [text.clone(), format!("\u{feff}{text}")] {
                for bytes in [utf16(&saved, u16::to_le_bytes), utf16(&saved, u16::to_be_bytes), saved.into_bytes()] {
                    assert_eq!(decode(&bytes).expect("valid text"), text);
                    // A pipe may split the input anywhere.
                    let mut streamed = String::new();
                    reader(io::BufReader::with_capacity(1, bytes.as_slice()))
                        .and_then(|mut input| input.read_to_string(&mut streamed))
                        .expect("valid text");
                    assert_eq!(streamed, text);
                }
            }
        }
    }

    #[test]
    fn invalid_bytes_are_reported_with_their_line() {
        let cases: [(&[u8], &str); 5] = [
            (b"a\nb\nZo\xeb\n", "line 3 is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 has an incomplete UTF-16 character"),
            (b"\xff\xfe\x3d\xd8a\0\n\0", "line 1 has an incomplete UTF-16 character"),
            (b"\xfe\xff\0\n\xd8\x3d", "line 2 has an incomplete UTF-16 character"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32 is not supported"),
        ];
        for (bytes, cause) in cases {
            let error = decode(bytes).expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn binary_copy_data_passes_through() {
        let data = b"PGCOPY\n\xff\r\n\0".as_slice();
        let mut read = Vec::new();
        reader(data).and_then(|mut input| input.read_to_end(&mut read)).expect("no validation");
        assert_eq!(read, data);
    }
}
