//! Opens input files and normalizes them to UTF-8 with LF or CRLF line endings.
//!
//! Invariant: a file's compression and encoding are determined by its first [`HEAD_BYTES`] bytes and `--encoding`,
//! never by its name. A plain UTF-8 file is passed through unchanged.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_front::copy::decompress;
use encoding_rs::{Encoding, UTF_8};

use super::encoding::{Transcoder, check_plausible, detect};

/// Number of leading bytes used to detect a file's format.
const HEAD_BYTES: usize = 64 << 10;
/// The size of the read buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// The bytes of a file.
pub type Input = Box<dyn Read + Send>;
/// A buffered reader of normalized text.
pub type Buffered = BufReader<Input>;

/// The text of a file.
pub struct Text {
    /// A reader over the whole text.
    pub input: Buffered,
    /// A copy of the start of the text, which is still unread in `input`.
    pub head: Vec<u8>,
}

/// Opens and decompresses a file, or standard input for `-`. Returns its start, and a reader over all of it. `count`
/// counts the raw bytes read.
pub fn open(path: &Path, count: Arc<AtomicU64>) -> io::Result<(Vec<u8>, Input)> {
    let file: Input = if path.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let (head, file) = peek(decompress(CountingReader { inner: file, count })?)?;
    if head.starts_with(b"PK\x03\x04") {
        let reason = "this is a zip archive or an Excel workbook; save the table as CSV, or unpack the file";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok((head, file))
}

/// Normalizes the encoding and line endings of an uncompressed input. `encoding` applies unless its first bytes identify
/// another.
pub fn read(bytes: Input, encoding: Option<&'static Encoding>) -> io::Result<Text> {
    let (head, bytes) = peek(bytes)?;
    // UTF-8 needs no decoder. A malformed sequence then causes only the row that contains it to be rejected.
    let text: Input = match detect(&head).or(encoding) {
        Some(encoding) if encoding != UTF_8 => {
            check_plausible(&head, encoding)?;
            Box::new(Transcoder::new(bytes, encoding))
        }
        _ => bytes,
    };
    let (mut head, mut text) = peek(text)?;
    if head.starts_with("\u{feff}".as_bytes()) {
        text.read_exact(&mut [0; 3])?;
        head.drain(..3);
    }
    if ends_lines_with_cr(&head) {
        text = Box::new(LineEndingNormalizer { inner: text, after_cr: false });
        head.iter_mut().filter(|b| **b == b'\r').for_each(|b| *b = b'\n');
    }
    Ok(Text { input: BufReader::with_capacity(BUFFER_BYTES, text), head })
}

/// Returns the start of an input, and a reader over all of it.
fn peek(mut input: impl Read + Send + 'static) -> io::Result<(Vec<u8>, Input)> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// Returns true for classic Mac line endings: there are unquoted carriage returns, but no unquoted line feeds.
fn ends_lines_with_cr(head: &[u8]) -> bool {
    let mut quoted = false;
    let mut has_cr = false;
    for byte in head {
        match byte {
            b'"' => quoted = !quoted,
            b'\n' if !quoted => return false,
            b'\r' if !quoted => has_cr = true,
            _ => {}
        }
    }
    has_cr
}

/// Counts the bytes that are read through it.
struct CountingReader<R> {
    inner: R,
    count: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.count.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}

/// Converts CR and CRLF to LF.
struct LineEndingNormalizer<R> {
    inner: R,
    after_cr: bool,
}

impl<R: Read> Read for LineEndingNormalizer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.inner.read(buffer)?;
            let mut written = 0;
            for index in 0..read {
                let byte = buffer[index];
                if !(byte == b'\n' && self.after_cr) {
                    buffer[written] = if byte == b'\r' { b'\n' } else { byte };
                    written += 1;
                }
                self.after_cr = byte == b'\r';
            }
            // Returning 0 would signal the end of the input, so read again if all bytes were dropped.
            if written > 0 || read == 0 {
                return Ok(written);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: &[u8]) -> String {
        let mut text = read(Box::new(Cursor::new(bytes.to_vec())), None).expect("the text should be readable");
        let mut all = String::new();
        text.input.read_to_string(&mut all).expect("UTF-8");
        assert!(all.as_bytes().starts_with(&text.head), "the head should be a prefix of the text: {all:?}");
        all
    }

    #[test]
    fn every_form_gives_the_same_text() {
        // Longer than the head and all buffers, with characters of one to four bytes.
        let clean = "id,name\n1,Zoë €😀\n".repeat(30_000);
        let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            assert!(text(&utf16(&clean, to_bytes)) == clean, "without a byte order mark");
            assert!(text(&utf16(&format!("\u{feff}{clean}"), to_bytes)) == clean, "with a byte order mark");
            assert!(text(&utf16(&clean.replace('\n', "\r"), to_bytes)) == clean, "old Mac");
        }
        assert!(text(clean.as_bytes()) == clean);
        assert!(text(format!("\u{feff}{clean}").as_bytes()) == clean);
        assert!(text(clean.replace('\n', "\r").as_bytes()) == clean);
    }

    #[test]
    fn a_byte_order_mark_overrides_the_flag() {
        for bytes in [&b"Zo\xeb"[..], b"\xef\xbb\xbfZo\xc3\xab", b"\xff\xfeZ\0o\0\xeb\0"] {
            let text =
                read(Box::new(Cursor::new(bytes.to_vec())), Some(encoding_rs::WINDOWS_1252)).expect("valid text");
            assert_eq!(text.head, "Zoë".as_bytes());
        }
    }

    #[test]
    fn carriage_returns_end_lines_only_where_line_feeds_do_not() {
        for unchanged in ["a\r\nb\r\n", "a\rb\nc\n", "\"a\rb\",c", ""] {
            assert_eq!(text(unchanged.as_bytes()), unchanged);
        }
        assert_eq!(text(b"a,\"b\nc\"\rd,e\r"), "a,\"b\nc\"\nd,e\n");
        // A file with other line endings may have been appended.
        let long = "a\r".repeat(HEAD_BYTES);
        assert!(text(format!("{long}b\r\nc\nd").as_bytes()) == format!("{}b\nc\nd", "a\n".repeat(HEAD_BYTES)));
    }
}
