//! Character encodings: the `--encoding` flag, detection, and conversion to UTF-8.
//!
//! Invariant: malformed input is an error. No character is ever replaced or dropped.

use std::io::{self, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_16BE, UTF_16LE};
use memchr::memchr_iter;

/// The number of bytes decoded at a time.
const CHUNK_BYTES: u64 = 64 << 10;

/// The advice for text that is not UTF-8.
pub const HINT: &str = "specify the file's encoding, for example with --encoding windows-1252";

/// Parses the value of `--encoding`: a label of the WHATWG Encoding Standard, or a PostgreSQL name such as `WIN1252`.
pub fn parse_label(label: &str) -> Result<&'static Encoding, String> {
    let find = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    find(label).or_else(|| find(&label.to_lowercase().replace('_', "-").replace("win", "windows-"))).ok_or_else(|| {
        "unknown encoding; examples are utf-8, utf-16, windows-1252, iso-8859-15, macintosh, shift_jis and gbk".into()
    })
}

/// Returns the encoding of a file that starts with `head`, if it is certain.
///
/// Without a byte order mark, a file is taken to be UTF-16 if each 16-bit code unit of its first line is a Latin-1
/// character. Read in any other encoding, such a line would have NUL as every second character.
pub fn detect(head: &[u8]) -> Option<&'static Encoding> {
    let is_latin = |unit: fn([u8; 2]) -> u16| {
        let units = head.as_chunks().0.iter().copied().map(unit);
        head.len() >= 4 && units.take_while(|u| !matches!(u, 10 | 13)).all(|u| (1..0x100).contains(&u))
    };
    match Encoding::for_bom(head) {
        Some((encoding, _)) => Some(encoding),
        None if is_latin(u16::from_le_bytes) => Some(UTF_16LE),
        None if is_latin(u16::from_be_bytes) => Some(UTF_16BE),
        None => None,
    }
}

/// True if most non-ASCII text in `head` is valid UTF-8, which is very unlikely in a single-byte encoding.
fn is_mostly_utf8(head: &[u8]) -> bool {
    let valid = head.utf8_chunks().flat_map(|chunk| chunk.valid().chars()).filter(|c| !c.is_ascii()).count();
    let malformed = head.utf8_chunks().filter(|chunk| !chunk.invalid().is_empty()).count();
    valid > 2 * malformed
}

/// Rejects a single-byte `encoding` for a UTF-8 file. Its decoder would accept the file and turn `ë` into `Ã«`.
pub fn check_plausible(head: &[u8], encoding: &'static Encoding) -> io::Result<()> {
    if encoding.is_single_byte() && is_mostly_utf8(head) {
        let reason = format!("the file is UTF-8, not {}; load it without --encoding", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(())
}

/// Checks that the lines of `head` from `first_line` on are UTF-8. `head` may end within a character.
pub fn check_utf8(head: &[u8], first_line: u64) -> Result<(), String> {
    let is_malformed = |text: &[u8]| std::str::from_utf8(text).is_err_and(|e| e.error_len().is_some());
    let mut lines = (1u64..).zip(head.split_inclusive(|byte| *byte == b'\n'));
    match lines.find(|&(line, text)| line >= first_line && is_malformed(text)) {
        Some((line, _)) if is_mostly_utf8(head) => Err(format!(
            "line {line} is not valid UTF-8, although most of the file is; correct it, or skip it with --max-errors"
        )),
        Some((line, _)) => Err(format!("line {line} is not valid UTF-8; {HINT}")),
        None => Ok(()),
    }
}

/// Converts a stream to UTF-8. It returns all text before a malformed sequence, and then an error.
pub struct Transcoder<R> {
    inner: R,
    decoder: Decoder,
    raw: Vec<u8>,
    /// The current chunk in UTF-8.
    text: Vec<u8>,
    /// The number of bytes of `text` that were returned.
    position: usize,
    /// The line on which `text` ends.
    line: usize,
    state: State,
}

#[derive(Clone, Copy)]
enum State {
    Open,
    Ended,
    Malformed,
}

impl<R: Read> Transcoder<R> {
    /// Decodes `inner`. A byte order mark is converted like any other character.
    pub fn new(inner: R, encoding: &'static Encoding) -> Self {
        let decoder = encoding.new_decoder_without_bom_handling();
        Self { inner, decoder, raw: Vec::new(), text: Vec::new(), position: 0, line: 1, state: State::Open }
    }

    /// Decodes the next chunk. The decoder holds back an incomplete character until the following one.
    fn advance(&mut self) -> io::Result<()> {
        self.raw.clear();
        let is_last = self.inner.by_ref().take(CHUNK_BYTES).read_to_end(&mut self.raw)? == 0;
        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(self.raw.len());
        self.text.resize(capacity.expect("a chunk is too small to overflow usize"), 0);
        let (result, _, written) = self.decoder.decode_to_utf8_without_replacement(&self.raw, &mut self.text, is_last);
        self.text.truncate(written);
        self.position = 0;
        self.line += memchr_iter(b'\n', &self.text).count();
        self.state = match result {
            DecoderResult::InputEmpty if is_last => State::Ended,
            DecoderResult::InputEmpty => State::Open,
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::OutputFull => unreachable!("the buffer has the worst-case length"),
        };
        Ok(())
    }
}

impl<R: Read> Read for Transcoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.text.len() {
            match self.state {
                State::Open => self.advance()?,
                State::Ended => return Ok(0),
                State::Malformed => {
                    let line = self.line;
                    let name = self.decoder.encoding().name();
                    let reason =
                        format!("line {line} is not valid {name}; the file is damaged or needs another --encoding");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
                }
            }
        }
        let n = (&self.text[self.position..]).read(buffer)?;
        self.position += n;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the decoded text and the error that followed it.
    fn decode(bytes: &[u8], label: &str) -> (String, String) {
        let mut text = Vec::new();
        let result = Transcoder::new(bytes, parse_label(label).expect("a known label")).read_to_end(&mut text);
        (String::from_utf8(text).expect("UTF-8"), result.err().map(|e| e.to_string()).unwrap_or_default())
    }

    #[test]
    fn an_encoding_is_detected_only_if_it_is_certain() {
        for (head, name) in [
            (&b"\xff\xfea\0"[..], Some("UTF-16LE")),
            (b"\xfe\xff\0a", Some("UTF-16BE")),
            (b"\xef\xbb\xbfid", Some("UTF-8")),
            (b"i\0d\0\n\0\x42\x4f", Some("UTF-16LE")),
            (b"\0i\0d\0\r\0\n", Some("UTF-16BE")),
            (b"id,name\n", None),
            (b"i\0d,name\n", None),
            (b"a\0\xe9\x01", None),
            (b"", None),
            (b"\n\n\n\n", None),
        ] {
            assert_eq!(detect(head).map(Encoding::name), name, "{head:?}");
        }
    }

    #[test]
    fn legacy_encodings_are_converted() {
        for label in ["windows-1252", "cp1252", "WIN1252", "latin1"] {
            assert_eq!(decode(b"Zo\xeb \x80", label), ("Zoë €".to_owned(), String::new()), "{label}");
        }
        // The one-byte prefix makes the chunk boundaries fall within the two-byte characters.
        let long = [b"a".to_vec(), b"\x93\xfa".repeat(70_000)].concat();
        assert!(decode(&long, "shift_jis") == (format!("a{}", "日".repeat(70_000)), String::new()));
        assert!(parse_label("klingon").is_err() && parse_label("iso-2022-kr").is_err());
    }

    #[test]
    fn malformed_input_is_an_error() {
        for bytes in [&b"a\0b"[..], b"a", b"a\0\x3d\xd8", b"\x3d\xd8a\0"] {
            assert!(decode(bytes, "utf-16").1.contains("line 1 is not valid UTF-16"), "{bytes:?}");
        }
        let (text, error) = decode(b"a\nb\x93\nc\n", "shift_jis");
        assert_eq!(text, "a\nb");
        assert!(error.contains("line 2 is not valid Shift_JIS"), "{error}");
    }

    #[test]
    fn the_first_line_that_is_not_utf8_is_named() {
        assert!(
            check_utf8(b"\xe4\nb\nZo\xeb\n", 2).is_err_and(|e| e.starts_with("line 3") && e.contains("--encoding"))
        );
        assert_eq!(check_utf8(b"a\nZo\xc3", 1), Ok(()));
    }

    #[test]
    fn utf8_is_not_decoded_as_a_single_byte_encoding() {
        let is_plausible = |head: &[u8]| check_plausible(head, encoding_rs::WINDOWS_1252).is_ok();
        assert!(is_plausible(b"Zoe") && is_plausible(b"Zo\xeb") && is_plausible(b"\x84Fu\xdf\x93"));
        let mixed = ["Zoë\nKöln\n€\n".as_bytes(), b"Zo\xeb\n".as_slice()].concat();
        assert!(!is_plausible("Zoë".as_bytes()) && !is_plausible(&mixed));
        assert!(check_utf8(&mixed, 1).is_err_and(|e| e.starts_with("line 4") && !e.contains("--encoding")));
    }
}
