//! Decides whether a row has changed since a statement has read it.
//!
//! A site may return a large value although it is not needed, so one image of a row can have it
//! [unread](UnreadValue) and the other not. A string or a `bytea` is stored as it is, so it is then compared by its
//! checksum. Other types count as unchanged, and a write keeps whichever value is stored.

use atoll_model::{Row, UnreadValue, Value};
use atoll_sql::types::{Datum, Settings};
use xxhash_rust::xxh3::xxh3_64;

/// The part of a stored or computed value that can be compared with an unread one.
#[derive(Clone, Copy)]
enum Contents<'a> {
    Null,
    Unread(UnreadValue),
    Bytes(&'a [u8]),
    Other,
}

impl<'a> Contents<'a> {
    fn of_value(value: &'a Value) -> Self {
        match value {
            Value::Null => Contents::Null,
            Value::Unread(unread) => Contents::Unread(*unread),
            Value::Text(text) => Contents::Bytes(text.as_bytes()),
            Value::Bytea(bytes) => Contents::Bytes(bytes),
            _ => Contents::Other,
        }
    }

    fn of_datum(datum: &'a Datum) -> Self {
        match datum {
            Datum::Null => Contents::Null,
            Datum::Unread(unread) => Contents::Unread(*unread),
            Datum::Text(text) => Contents::Bytes(text.as_bytes()),
            Datum::Bytea(bytes) => Contents::Bytes(bytes),
            _ => Contents::Other,
        }
    }

    fn matches(self, unread: UnreadValue) -> bool {
        match self {
            Contents::Null => false,
            Contents::Unread(other) => other == unread,
            Contents::Bytes(bytes) => bytes.len() == unread.bytes as usize && xxh3_64(bytes) == unread.checksum,
            Contents::Other => true,
        }
    }
}

/// Compares two values if one is unread or NULL. Returns `None` for all others.
fn compare_without_contents(a: Contents<'_>, b: Contents<'_>) -> Option<bool> {
    match (a, b) {
        (Contents::Unread(unread), other) | (other, Contents::Unread(unread)) => Some(other.matches(unread)),
        (Contents::Null, other) | (other, Contents::Null) => Some(matches!(other, Contents::Null)),
        _ => None,
    }
}

/// Returns true if a statement cannot tell two stored rows apart, or if both are absent.
pub(crate) fn is_same_row(a: Option<&Row>, b: Option<&Row>) -> bool {
    let is_same = |(a, b): (&Value, &Value)| {
        compare_without_contents(Contents::of_value(a), Contents::of_value(b)).unwrap_or_else(|| a.is_same_as(b))
    };
    a.zip(b).map_or(a.is_none() && b.is_none(), |(a, b)| a.iter().zip(b).all(is_same))
}

/// Like [`is_same_row`], for the values that a statement computes with. Those that print alike count as the same.
pub(super) fn are_same_datums(a: &[Datum], b: &[Datum], settings: &Settings) -> bool {
    a.iter().zip(b).all(|(a, b)| {
        compare_without_contents(Contents::of_datum(a), Contents::of_datum(b))
            .unwrap_or_else(|| a == b || a.to_text(settings) == b.to_text(settings))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_value_equals_a_read_one_with_its_checksum() {
        let unread = UnreadValue { bytes: 3, characters: 2, checksum: xxh3_64("äb".as_bytes()) };
        let row = vec![Value::Unread(unread)];
        for (other, expected) in [
            (Value::Unread(unread), true),
            (Value::Unread(UnreadValue { checksum: 8, ..unread }), false),
            (Value::Text("äb".into()), true),
            (Value::Text("äc".into()), false),
            (Value::Bytea("äb".into()), true),
            (Value::Bytea(vec![0; 3]), false),
            (Value::Null, false),
        ] {
            let other = vec![other];
            assert_eq!(is_same_row(Some(&row), Some(&other)), expected, "{other:?}");
            assert_eq!(is_same_row(Some(&other), Some(&row)), expected, "{other:?}");
        }
    }
}
