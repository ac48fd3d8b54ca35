//! Converts between the canonical text of the exact types and PostgreSQL's binary format.
//!
//! Invariant: a round trip keeps the text, including the scale of a number and the bounds of an array.

use super::numeric::{NEGATIVE, POSITIVE};
use super::values::{self, malformed};
use atoll_model::text::{self, ArrayValue};
use atoll_model::{ExactType, Result, SqlType, Zone};
use bytes::{BufMut, BytesMut};

/// The values of `numeric` that are not finite, each with its sign field.
const SPECIAL_NUMBERS: [(&str, u16); 3] = [("NaN", 0xC000), ("Infinity", 0xD000), ("-Infinity", 0xF000)];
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
        ExactType::Numeric(_) => number_text(bytes).ok_or_else(|| malformed("invalid numeric")),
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
        return Some(vec![0, 0, *sign, 0]);
    }
    let (sign, digits) = text.strip_prefix('-').map_or((POSITIVE, text), |digits| (NEGATIVE, digits));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()).then_some(())?;
    let group = |digits: &[u8], places: &[u16]| -> u16 {
        digits.iter().zip(places).map(|(digit, place)| u16::from(digit - b'0') * place).sum()
    };
    let before = whole.as_bytes().rchunks(PLACES.len());
    let after = fraction.as_bytes().chunks(PLACES.len());
    let count = u16::try_from(before.len() + after.len()).ok()?;
    let weight = i16::try_from(before.len().checked_sub(1)?).ok()?;
    let mut words = vec![count, weight.cast_unsigned(), sign, u16::try_from(fraction.len()).ok()?];
    words.extend(before.rev().map(|digits| group(digits, &PLACES[PLACES.len() - digits.len()..])));
    words.extend(after.map(|digits| group(digits, &PLACES)));
    Some(words)
}

fn number_text(bytes: &[u8]) -> Option<String> {
    let (header, groups) = bytes.as_chunks::<2>().0.split_first_chunk::<4>()?;
    let [count, weight, sign, scale] = header.map(u16::from_be_bytes);
    if let Some((name, _)) = SPECIAL_NUMBERS.iter().find(|(_, special)| *special == sign) {
        return Some((*name).to_owned());
    }
    (groups.len() == usize::from(count) && matches!(sign, POSITIVE | NEGATIVE)).then_some(())?;
    let digits = |index: i32| {
        let group = usize::try_from(index).ok().and_then(|index| groups.get(index));
        let value = group.map_or(0, |group| u16::from_be_bytes(*group));
        PLACES.map(|place| char::from(b'0' + (value / place % 10) as u8))
    };
    let weight = i32::from(weight.cast_signed());
    let mut text = String::from(if sign == NEGATIVE { "-" } else { "" });
    let mut whole = (0..=weight).flat_map(digits).skip_while(|digit| *digit == '0');
    text.push(whole.next().unwrap_or('0'));
    text.extend(whole);
    if scale > 0 {
        text.push('.');
        text.extend((weight + 1..).flat_map(digits).take(scale.into()));
    }
    Some(text)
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

    #[test]
    fn restores_the_zero_groups_that_the_server_omits() {
        assert_eq!(number_text(&[0, 1, 0xff, 0xfe, 0, 0, 0, 9, 0, 1]).as_deref(), Some("0.000000010"));
        assert_eq!(number_text(&[0, 1, 0, 2, 0x40, 0, 0, 1, 0, 7]).as_deref(), Some("-700000000.0"));
        assert_eq!(number_text(&[0, 1, 0, 0, 0, 0, 0, 0]), None);
    }
}
