//! Converts between the canonical text of the exact types and PostgreSQL's binary format.
//!
//! Invariant: a round trip keeps the text, including the scale of a number and the bounds of an array.

use super::values::{self, malformed};
use atoll_model::binary::{NumericSign, RawNumeric};
use atoll_model::text::{self, ArrayValue};
use atoll_model::{ExactType, Result, SqlType, Zone};
use bytes::{BufMut, BytesMut};

/// The values of `numeric` that are not finite, each with its sign field.
const SPECIAL_NUMBERS: [(&str, NumericSign); 3] =
    [("NaN", NumericSign::NaN), ("Infinity", NumericSign::Infinity), ("-Infinity", NumericSign::NegativeInfinity)];
/// The place value of each decimal digit in a group.
const PLACES: [u16; 4] = [1000, 100, 10, 1];

pub(super) fn encode(ty: &ExactType, canonical: &str, out: &mut BytesMut) -> Result<()> {
    match ty {
        ExactType::Numeric(_) => {
            let words = number_words(canonical).ok_or_else(|| text::invalid_text("numeric", canonical))?;
            words.into_iter().for_each(|word| out.put_u16(word));
        }
        ExactType::Interval => values::encode_interval(canonical, out)?,
        ExactType::Jsonb => values::encode_jsonb(canonical, out),
        ExactType::Array(item) => {
            let ArrayValue { dimensions, elements } = ArrayValue::parse(item, canonical, &Zone::UTC)?;
            let elements: Vec<_> = elements.iter().collect();
            values::encode_array(item.pg_oid(), &dimensions, &elements, out, |v, out| values::encode(item, v, out))?;
        }
    }
    Ok(())
}

pub(super) fn decode(ty: &ExactType, bytes: &[u8]) -> Result<String> {
    match ty {
        ExactType::Numeric(_) => {
            RawNumeric::parse(bytes).map(RawNumeric::to_text).map_err(|_| malformed("invalid numeric"))
        }
        ExactType::Interval => values::decode_interval(bytes),
        ExactType::Jsonb => values::decode_text(&SqlType::Jsonb, bytes).map(str::to_owned),
        ExactType::Array(item) => {
            let array = values::RawArray::parse(bytes)?;
            let elements = values::decode_elements(item, array.elements)?;
            Ok(ArrayValue::new(array.dimensions, elements)?.to_text(item, &Zone::UTC))
        }
    }
}

/// Returns the number of groups, the weight, the sign, the scale and the groups. The server removes zero groups.
fn number_words(text: &str) -> Option<Vec<u16>> {
    if let Some((_, sign)) = SPECIAL_NUMBERS.iter().find(|(name, _)| *name == text) {
        return Some(vec![0, 0, *sign as u16, 0]);
    }
    let (sign, digits) =
        text.strip_prefix('-').map_or((NumericSign::Positive, text), |digits| (NumericSign::Negative, digits));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()).then_some(())?;
    let group = |digits: &[u8], places: &[u16]| -> u16 {
        digits.iter().zip(places).map(|(digit, place)| u16::from(digit - b'0') * place).sum()
    };
    let before = whole.as_bytes().rchunks(PLACES.len());
    let after = fraction.as_bytes().chunks(PLACES.len());
    let count = u16::try_from(before.len() + after.len()).ok()?;
    let weight = i16::try_from(before.len().checked_sub(1)?).ok()?;
    let mut words = vec![count, weight.cast_unsigned(), sign as u16, u16::try_from(fraction.len()).ok()?];
    words.extend(before.rev().map(|digits| group(digits, &PLACES[PLACES.len() - digits.len()..])));
    words.extend(after.map(|digits| group(digits, &PLACES)));
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() -> Result<()> {
        let longest = format!("{}.{}", "9".repeat(131_072), "1".repeat(16_383));
        let numbers = ["0", "0.00", "-0.000001", "10000", "12345.67890", "NaN", "-Infinity", &longest];
        let array = ExactType::Array(Box::new(SqlType::Numeric(None).exact()));
        let arrays = ["{}", "{1.0,NULL}", "[0:1][-1:-1]={{1},{2.50}}"];
        for (ty, texts) in [(ExactType::Numeric(None), &numbers[..]), (array, &arrays[..])] {
            for text in texts {
                let mut out = BytesMut::new();
                encode(&ty, text, &mut out)?;
                assert_eq!(decode(&ty, &out)?, *text);
            }
        }
        Ok(())
    }
}
