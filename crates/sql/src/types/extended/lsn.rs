//! The type `pg_lsn`, a position in PostgreSQL's write-ahead log.
//!
//! Invariant: the text has the high and the low 32 bits in hexadecimal, as in `16/B374D848`.

use atoll_model::Result;

/// A `pg_lsn` value, in bytes.
#[derive(Debug)]
pub struct Lsn(pub u64);

impl Lsn {
    pub(super) fn parse(text: &str) -> Result<Lsn> {
        let half = |digits: &str| {
            let is_valid = digits.len() <= 8 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
            u64::from_str_radix(digits, 16).ok().filter(|_| is_valid)
        };
        let halves = text.split_once('/').and_then(|(high, low)| half(high).zip(half(low)));
        halves.map(|(high, low)| Lsn((high << 32) | low)).ok_or_else(|| super::input::invalid_text("pg_lsn", text))
    }

    pub(super) fn write(&self, out: &mut String) {
        out.push_str(&format!("{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF));
    }
}
