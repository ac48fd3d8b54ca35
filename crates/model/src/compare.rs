//! Compares values.

use std::cmp::Ordering;

use crate::value::Value;

impl Value {
    /// Compares two values of one column as PostgreSQL does, with text in byte order and NaN above all numbers. Returns
    /// `None` if either is NULL or the types differ.
    pub fn compare(&self, other: &Value) -> Option<Ordering> {
        Some(match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
            (Value::Text(a), Value::Text(b)) => a.as_bytes().cmp(b.as_bytes()),
            (Value::Bytea(a), Value::Bytea(b)) => a.cmp(b),
            (Value::Date(a), Value::Date(b)) => a.cmp(b),
            (Value::Time(a), Value::Time(b)) => a.cmp(b),
            (Value::Timestamp(a), Value::Timestamp(b)) | (Value::TimestampTz(a), Value::TimestampTz(b)) => a.cmp(b),
            (Value::Float4(a), Value::Float4(b)) => compare_floats(f64::from(*a), f64::from(*b)),
            (Value::Float8(a), Value::Float8(b)) => compare_floats(*a, *b),
            (Value::Numeric(a, s), Value::Numeric(b, t)) if s == t => a.cmp(b),
            (Value::Numeric(a, s), Value::Numeric(b, t)) => {
                let widest = *s.max(t);
                let a = a.checked_mul(10i128.checked_pow((widest - s) as u32)?)?;
                let b = b.checked_mul(10i128.checked_pow((widest - t) as u32)?)?;
                a.cmp(&b)
            }
            (Value::Array(a), Value::Array(b)) => {
                for (x, y) in a.iter().zip(b) {
                    match x.compare(y)? {
                        Ordering::Equal => {}
                        ordering => return Some(ordering),
                    }
                }
                a.len().cmp(&b.len())
            }
            (Value::Exact(a), b) => a.compare(b)?,
            (a, Value::Exact(b)) => b.compare(a)?.reverse(),
            (a, b) => a.as_i64()?.cmp(&b.as_i64()?),
        })
    }

    /// Returns true if the values are equal or both NULL, like `IS NOT DISTINCT FROM`.
    pub fn matches(&self, other: &Value) -> bool {
        (self.is_null() && other.is_null()) || self.compare(other) == Some(Ordering::Equal)
    }

    /// Returns true if storing `other` in place of this value is no change. Unlike [`Value::matches`], it distinguishes
    /// values that are equal but print differently, such as `1.0` and `1.00`, or 0 and -0.
    pub fn is_same_as(&self, other: &Value) -> bool {
        match (self, other) {
            (Value::Float4(a), Value::Float4(b)) => is_same_float(f64::from(*a), f64::from(*b)),
            (Value::Float8(a), Value::Float8(b)) => is_same_float(*a, *b),
            (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.is_same_as(b)),
            (Value::Exact(_), _) => self == other,
            _ => self == other || self.matches(other),
        }
    }
}

/// Returns true if two floats are both NaN, or equal with the same sign.
#[inline]
pub fn is_same_float(a: f64, b: f64) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

/// Compares two floats as SQL does: NaN equals itself and is greater than all numbers.
#[inline]
pub fn compare_floats(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}

/// Appends a key that sorts as the signed `value` does.
#[inline]
pub fn append_integer_key(value: i64, out: &mut Vec<u8>) {
    out.extend_from_slice(&(value ^ i64::MIN).to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_sign_of_zero_is_a_change() {
        let array = |value: f64| Value::Array(vec![Value::Null, Value::Float8(value)]);
        assert!(!Value::Float4(0.0).is_same_as(&Value::Float4(-0.0)));
        assert!(!array(0.0).is_same_as(&array(-0.0)));
        assert!(array(-0.0).is_same_as(&array(-0.0)));
        assert!(array(f64::NAN).is_same_as(&array(-f64::NAN)));
    }
}
