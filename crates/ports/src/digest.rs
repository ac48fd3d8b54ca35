//! Digests for comparing the rows of two replicas without transferring them.
//!
//! A row's *canonical text* concatenates its columns in table order. NULL is written as `N`. Any other value is written
//! as the byte length of its text, a colon, and the text in the format of [`atoll_model::text`], with `char(n)`
//! unpadded and zero unsigned. The length prefixes ensure that different rows have different texts. A value of an exact
//! type keeps its text unchanged, so 1.0 and 1.00 differ.
//!
//! A row's hash is the number formed by the first [`HASH_DIGITS`] hexadecimal digits of the SHA-256 of that text. A
//! digest consists of the row count and the sum of the hashes. It is independent of row order, and the digests of
//! disjoint parts add up to the digest of the whole.
//!
//! Invariant: an engine that computes a digest in its own SQL gets the same result as this module. Accidental
//! collisions have a probability of 2^-60. The digest does not protect against deliberate collisions.

use crate::replica::Replica;
use crate::rows::value_at;
use crate::scan::{BatchStream, KeyRange, ScanRequest};
use atoll_model::{Result, SqlType, Value, text};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};

/// The number of hexadecimal digits used from each hash. The result fits in a signed 64-bit integer in every engine.
pub const HASH_DIGITS: usize = 15;

/// The scan batch size for sites that do not compute digests themselves.
const SCAN_BATCH_ROWS: usize = 1024;

/// The digest of a set of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Digest {
    /// The number of rows.
    pub rows: u64,
    /// The sum of the row hashes. It cannot overflow, even with 2^64 rows.
    pub sum: u128,
}

impl Digest {
    /// Adds a row, given its canonical text.
    pub fn add(&mut self, canonical: &[u8]) {
        let hash = ring::digest::digest(&ring::digest::SHA256, canonical);
        let mut first = [0; 8];
        first.copy_from_slice(&hash.as_ref()[..8]);
        self.rows += 1;
        self.sum += u128::from(u64::from_be_bytes(first) >> (64 - 4 * HASH_DIGITS));
    }

    /// Returns the digest of both sets of rows combined.
    #[must_use]
    pub fn plus(self, other: Digest) -> Digest {
        Digest { rows: self.rows + other.rows, sum: self.sum + other.sum }
    }
}

/// Appends a row's canonical text, given the type and value of each column.
pub fn write_canonical<'a>(values: impl IntoIterator<Item = (&'a SqlType, &'a Value)>, out: &mut Vec<u8>) {
    let mut buffer = vec![];
    for (ty, value) in values {
        buffer.clear();
        match (ty, value) {
            (_, Value::Null) => {
                out.push(b'N');
                continue;
            }
            (SqlType::Char(_), Value::Text(unpadded)) => buffer.extend_from_slice(unpadded.as_bytes()),
            (SqlType::Float4 | SqlType::Float8 | SqlType::Array(_), value) => {
                text::write(ty, &without_negative_zero(value), &mut buffer);
            }
            (ty, value) => text::write(ty, value, &mut buffer),
        }
        text::write_int(buffer.len(), out);
        out.push(b':');
        out.extend_from_slice(&buffer);
    }
}

/// Replaces negative zero with positive zero, because not all engines preserve the sign.
fn without_negative_zero(value: &Value) -> Value {
    match value {
        // Adding zero leaves every other value unchanged, including infinities and NaN.
        Value::Float4(v) => Value::Float4(v + 0.0),
        Value::Float8(v) => Value::Float8(v + 0.0),
        Value::Array(items) => Value::Array(items.iter().map(without_negative_zero).collect()),
        other => other.clone(),
    }
}

/// Returns a request that scans all columns in a primary key range.
pub fn whole_rows(replica: &Replica, range: &KeyRange) -> ScanRequest {
    ScanRequest {
        columns: (0..replica.table.columns.len()).collect(),
        index: None,
        range: range.clone(),
        reverse: false,
        limit: None,
        batch_size: SCAN_BATCH_ROWS,
    }
}

/// Computes the digest of the rows from a [`whole_rows`] scan. A long one yields to statements, so the caller must hold
/// no lock for which they wait.
///
/// # Errors
/// Any error from the scan.
pub async fn of_scan(replica: &Replica, batches: BatchStream) -> Result<Digest> {
    let types: Vec<&SqlType> = replica.table.columns.iter().map(|column| &column.ty).collect();
    let mut digest = Digest::default();
    let mut canonical = vec![];
    let mut batches = atoll_scheduler::paced(batches);
    while let Some(batch) = batches.try_next().await? {
        for row in 0..batch.num_rows() {
            let cells = types.iter().zip(batch.columns());
            let values: Vec<Value> = cells.map(|(ty, array)| value_at(array, row, ty)).collect::<Result<_>>()?;
            canonical.clear();
            write_canonical(types.iter().copied().zip(&values), &mut canonical);
            digest.add(&canonical);
        }
    }
    Ok(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(row: &[(SqlType, Value)]) -> String {
        let mut out = vec![];
        write_canonical(row.iter().map(|(ty, value)| (ty, value)), &mut out);
        String::from_utf8(out).expect("canonical text should be valid UTF-8")
    }

    #[test]
    fn canonical_text_is_unambiguous() {
        let text = |t: &str| (SqlType::Text, Value::Text(t.into()));
        assert_eq!(canonical(&[text("a"), text("bc")]), "1:a2:bc");
        assert_eq!(canonical(&[text("ab"), text("c")]), "2:ab1:c");
        assert_eq!(canonical(&[(SqlType::Text, Value::Null), text("")]), "N0:");
        assert_eq!(canonical(&[text("N"), text("ä")]), "1:N2:ä");
        assert_eq!(canonical(&[(SqlType::Float8, Value::Float8(-0.0))]), "1:0");
        assert_eq!(canonical(&[(SqlType::Char(4), Value::Text("x".into()))]), "1:x");
        assert_eq!(canonical(&[(SqlType::Numeric(Some((5, 2))), Value::Numeric(150, 2))]), "4:1.50");
        assert_eq!(canonical(&[(SqlType::Numeric(None), Value::Numeric(15 * 10i128.pow(9), 10))]), "3:1.5");
        let exact = atoll_model::ExactType::Numeric(None);
        assert_eq!(canonical(&[(SqlType::Exact(exact.clone()), Value::exact(&exact, "1.50".into()))]), "4:1.50");
    }

    #[test]
    fn the_order_of_rows_does_not_matter() {
        let digest_of = |rows: &[&str]| {
            let mut digest = Digest::default();
            rows.iter().for_each(|row| digest.add(row.as_bytes()));
            digest
        };
        assert_eq!(digest_of(&["1:a", "1:b"]), digest_of(&["1:b", "1:a"]));
        assert_ne!(digest_of(&["1:a", "1:b"]), digest_of(&["1:a", "1:c"]));
        assert_ne!(digest_of(&["1:a", "1:a"]), digest_of(&["1:a"]));
        // The first 15 digits of the output of sha256sum.
        assert_eq!(digest_of(&["abc"]), Digest { rows: 1, sum: 0x0ba7_816b_f8f0_1cfe });
    }
}
