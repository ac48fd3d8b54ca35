//! Measures the distance between values, to interpolate within a bucket of a histogram.

use crate::types::Datum;

const MICROS_PER_DAY: f64 = 86_400_000_000.0;
/// The number of bytes after a common prefix that determine the position of a key.
const SIGNIFICANT_BYTES: usize = 12;

/// Returns the position of a number or a time. Times and intervals are in microseconds.
pub(in crate::planner) fn number(value: &Datum) -> Option<f64> {
    let number = match value {
        Datum::Int2(_) | Datum::Int4(_) | Datum::Int8(_) => value.try_get::<i64>()? as f64,
        Datum::Float4(_) | Datum::Float8(_) => value.try_get::<f64>()?,
        Datum::Numeric(value) => value.to_f64().ok()?,
        Datum::Oid(value) | Datum::NamedOid(value, _) => f64::from(*value),
        Datum::Date(value) => f64::from(value.days()) * MICROS_PER_DAY,
        Datum::Time(value) => value.micros() as f64,
        Datum::Timestamp(value) => value.micros() as f64,
        Datum::TimestampTz(value) => value.micros() as f64,
        Datum::Interval(value) => value.length() as f64,
        _ => return None,
    };
    Some(number)
}

/// Places the values of one column on a line. Values other than numbers are placed by their comparison keys.
#[derive(Debug)]
pub(super) struct Scale {
    /// The bytes that occur after the keys' common prefix, in order. They are the digits, so that `19` is next to `20`.
    alphabet: Vec<u8>,
}

impl Scale {
    pub(super) fn new(values: &[Datum]) -> Scale {
        let keys: Vec<Vec<u8>> = values.iter().filter(|value| number(value).is_none()).filter_map(key).collect();
        let shared = shared_length(&keys);
        let mut is_used = [false; 256];
        for byte in keys.iter().flat_map(|key| &key[shared..]) {
            is_used[usize::from(*byte)] = true;
        }
        // Zero ends a string.
        Scale { alphabet: (1..=u8::MAX).filter(|byte| is_used[usize::from(*byte)]).collect() }
    }

    /// Returns 0 for `low`, 1 for `high`, and a proportional number for any other value.
    pub(super) fn position(&self, low: &Datum, high: &Datum, value: &Datum) -> Option<f64> {
        let [low, high, value] = match [low, high, value].map(number) {
            [Some(low), Some(high), Some(value)] => [low, high, value],
            _ => self.fractions([key(low)?, key(high)?, key(value)?]),
        };
        Some((value - low) / (high - low)).filter(|position| position.is_finite())
    }

    fn fractions(&self, keys: [Vec<u8>; 3]) -> [f64; 3] {
        let shared = shared_length(&keys);
        let base = self.alphabet.len().max(2) as f64;
        keys.map(|key| {
            let digits = key[shared..].iter().take(SIGNIFICANT_BYTES);
            digits.rev().fold(0.0, |rest, byte| (self.alphabet.partition_point(|own| own < byte) as f64 + rest) / base)
        })
    }
}

/// Returns the length of the prefix that all keys have.
fn shared_length(keys: &[Vec<u8>]) -> usize {
    let Some(first) = keys.first() else { return 0 };
    (0..first.len()).take_while(|at| keys.iter().all(|key| key.get(*at) == first.get(*at))).count()
}

pub(super) fn key(value: &Datum) -> Option<Vec<u8>> {
    let mut key = Vec::new();
    value.append_key(&mut key).ok()?;
    Some(key)
}
