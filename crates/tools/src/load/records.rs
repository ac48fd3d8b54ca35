//! Splits text into lines, or into CSV records, which may span lines.
//!
//! Invariant: a record is returned byte for byte, except for its line ending, so that a rejected row can be written
//! unchanged.

use std::io::{self, BufRead, Read};

use memchr::{memchr_iter, memchr2};

/// Maximum size of a record. Without a limit, an unclosed quote would consume the whole file.
pub const MAX_RECORD_BYTES: usize = 64 << 20;

/// Splits a CSV row as COPY does: a quote anywhere in a field starts or ends a quoted part. Fields keep their quotes.
pub fn split_fields(row: &[u8], delimiter: u8) -> impl Iterator<Item = &[u8]> {
    let mut quoted = false;
    row.split(move |byte| {
        quoted ^= *byte == b'"';
        !quoted && *byte == delimiter
    })
}

/// A reader of lines, or of CSV records, which may span lines.
pub struct Records<R> {
    input: R,
    quote: Option<u8>,
    /// The line on which the next record starts.
    pub line: u64,
}

impl<R: BufRead> Records<R> {
    /// Creates a reader of records whose fields may be quoted with `quote`. Without a quote character, it reads plain
    /// lines.
    pub fn new(input: R, quote: Option<u8>) -> Self {
        Self { input, quote, line: 1 }
    }

    /// Skips up to `count` lines, without regard to quotes.
    pub fn skip_lines(&mut self, count: u64) -> io::Result<()> {
        let end = self.line.saturating_add(count);
        while self.line < end && self.input.skip_until(b'\n')? > 0 {
            self.line += 1;
        }
        Ok(())
    }

    /// Appends the next record and one newline to `out`. Returns its starting line, or `None` at the end.
    pub fn next(&mut self, out: &mut Vec<u8>) -> io::Result<Option<u64>> {
        // Fast path: most records are entirely in the buffer and have no quotes.
        let buffer = self.input.fill_buf()?;
        if let Some(end) = memchr2(b'\n', self.quote.unwrap_or(b'\n'), buffer).filter(|offset| buffer[*offset] == b'\n')
        {
            let length = buffer[..end].iter().rposition(|b| *b != b'\r').map_or(0, |last| last + 1);
            out.extend_from_slice(&buffer[..length]);
            out.push(b'\n');
            self.input.consume(end + 1);
            self.line += 1;
            return Ok(Some(self.line - 1));
        }
        let start = out.len();
        let line = self.line;
        let mut quotes = 0;
        loop {
            let from = out.len();
            // `take` bounds memory use for a file without newlines.
            let limit = (MAX_RECORD_BYTES - (from - start)) as u64;
            let n = self.input.by_ref().take(limit).read_until(b'\n', out)?;
            let ended = out.ends_with(b"\n");
            if let Some(quote) = self.quote {
                quotes += memchr_iter(quote, &out[from..]).count();
            }
            self.line += u64::from(n > 0);
            if n == 0 && out.len() - start >= MAX_RECORD_BYTES {
                let reason = format!(
                    "the record that starts on line {line} is longer than {} MiB; check for an unclosed quote",
                    MAX_RECORD_BYTES >> 20
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
            if n == 0 && out.len() == start {
                return Ok(None);
            }
            if n == 0 || (ended && quotes.is_multiple_of(2)) {
                while out[start..].ends_with(b"\n") || out[start..].ends_with(b"\r") {
                    out.pop();
                }
                out.push(b'\n');
                return Ok(Some(line));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(text: &str, quote: Option<u8>) -> Vec<(u64, String)> {
        let whole = read_with_buffer(text, quote, usize::from(u16::MAX));
        assert_eq!(read_with_buffer(text, quote, 2), whole, "the result should not depend on the buffer size");
        whole
    }

    fn read_with_buffer(text: &str, quote: Option<u8>, buffer: usize) -> Vec<(u64, String)> {
        let input = io::BufReader::with_capacity(buffer, text.as_bytes());
        let mut reader = Records::new(input, quote);
        let mut records = Vec::new();
        loop {
            let mut record = Vec::new();
            match reader.next(&mut record).expect("reading from memory should succeed") {
                Some(line) => records.push((line, String::from_utf8(record).expect("UTF-8"))),
                None => return records,
            }
        }
    }

    #[test]
    fn records_may_span_lines_and_keep_their_numbers() {
        let csv_records = |text| records(text, Some(b'"'));
        assert_eq!(csv_records("a,b\r\n1,2"), [(1, "a,b\n".into()), (2, "1,2\n".into())]);
        assert_eq!(csv_records("1,\"x\ny\"\n2,z\n"), [(1, "1,\"x\ny\"\n".into()), (3, "2,z\n".into())]);
        assert_eq!(csv_records("\"a\"\"\nb\"\nc\n"), [(1, "\"a\"\"\nb\"\n".into()), (3, "c\n".into())]);
        assert_eq!(csv_records(""), []);
        assert_eq!(records("it's\n\"\n", None), [(1, "it's\n".into()), (2, "\"\n".into())]);
    }
}
