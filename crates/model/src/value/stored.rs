//! The JSON form of floating-point numbers. JSON has no NaN or infinities, so these are stored as strings.
//!
//! Invariant: every value round-trips exactly. A JSON parser may be off by one unit in the last place, so this module
//! parses numbers from their raw text.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use std::fmt::Display;
use std::str::FromStr;

pub(super) fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
where
    T: Copy + Serialize + Display + Into<f64>,
    S: Serializer,
{
    let is_number = (*value).into().is_finite() || !to.is_human_readable();
    if is_number { value.serialize(to) } else { to.collect_str(value) }
}

pub(super) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + FromStr<Err: Display>,
    D: Deserializer<'de>,
{
    if !from.is_human_readable() {
        return T::deserialize(from);
    }
    let text = Box::<RawValue>::deserialize(from)?;
    text.get().trim_matches('"').parse().map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use crate::Value;
    use proptest::prelude::*;

    fn stored(value: &Value) -> Result<(String, Value), serde_json::Error> {
        let json = serde_json::to_string(value)?;
        let read = serde_json::from_str(&json)?;
        Ok((json, read))
    }

    #[test]
    fn finite_floats_are_stored_as_json_numbers() -> Result<(), serde_json::Error> {
        for (value, json) in [
            (Value::Float8(0.1), r#"{"Float8":0.1}"#),
            (Value::Float4(-2.5), r#"{"Float4":-2.5}"#),
            // The parser of serde_json gets the last bit of this value wrong.
            (Value::Float8(1.602_176_634e-19), r#"{"Float8":1.602176634e-19}"#),
            (Value::Float8(f64::INFINITY), r#"{"Float8":"inf"}"#),
            (Value::Float4(f32::NEG_INFINITY), r#"{"Float4":"-inf"}"#),
        ] {
            assert_eq!(stored(&value)?, (json.to_owned(), value));
        }
        let (json, read) = stored(&Value::Float8(f64::NAN))?;
        assert!(json == r#"{"Float8":"NaN"}"# && matches!(read, Value::Float8(read) if read.is_nan()), "{json}");
        Ok(())
    }

    proptest! {
        #[test]
        fn floats_round_trip_exactly(double: f64, single: f32) {
            for value in [Value::Float8(double), Value::Float4(single)] {
                let (json, read) = stored(&value).expect("the value should round-trip");
                prop_assert_eq!(read, value, "{}", json);
            }
        }
    }
}
