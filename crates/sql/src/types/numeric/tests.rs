//! Tests of `numeric`. The expected values were computed by PostgreSQL 15.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use super::statistics::SumOfSquares;
use super::{Numeric, Repr, math};
use atoll_model::Result;
use atoll_model::binary::Reader;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn number(text: &str) -> Numeric {
    Numeric::parse(text).unwrap()
}

fn key(value: &Numeric) -> Vec<u8> {
    let mut out = Vec::new();
    value.append_key(&mut out);
    out
}

fn evaluate(function: &str, a: &str, b: &str) -> Result<Numeric> {
    let a = Numeric::parse(a)?;
    match function {
        "+" => a.add(&number(b)),
        "*" => a.mul(&number(b)),
        "/" => a.div(&number(b)),
        "%" => a.rem(&number(b)),
        "^" => math::power(&a, &number(b)),
        "log" => math::log(&a, &number(b)),
        "round" => a.round(b.parse().unwrap()),
        "cast" => a.with_modifier(Numeric::modifier(&b.split(',').map(|n| n.parse().unwrap()).collect::<Vec<i32>>())?),
        "sqrt" => math::sqrt(&a),
        "exp" => math::exp(&a),
        "ln" => math::ln(&a),
        _ => Ok(a),
    }
}

#[test]
fn computed_heads_match_the_digits() {
    let near_powers = (0..22).flat_map(|exponent| [-1, 0, 1].map(|offset| 10_i128.pow(exponent) + offset));
    for magnitude in near_powers.chain([1_234_567, u64::MAX.into()]) {
        for scale in 0..26 {
            let value = Numeric::from_scaled(-magnitude, scale);
            assert_eq!(value.head(), value.with_digits(|digits| digits.head()), "{value}");
        }
    }
}

#[test]
fn parsed_and_computed_long_numbers_behave_alike() {
    let texts =
        ["1e38", "2e38", "-1e39", "12e60", "-12e60", "1200e58", "1.5e40", "121e59", "9.99e-3", "-7e-90", "0e-90", "0"];
    let long = ["1234567890123456789012345678901234567890.1200", "-0.00123456789012345678901234567890123456789000"];
    let all = || texts.into_iter().chain(long);
    let computed = |text: &str| Numeric::pack(number(text).decimal().unwrap());
    for text in all() {
        assert_eq!(number(text), computed(text));
        assert_eq!(number(text).to_string(), computed(text).to_string());
        assert_eq!(number(text).text_size(), number(text).to_string().len(), "{text}");
        for other in all() {
            let expected = number(text).decimal().unwrap().compare(&number(other).decimal().unwrap());
            assert_eq!(number(text).compare(&number(other)), expected, "{text} {other}");
            assert_eq!(number(text).compare(&computed(other)), expected, "{text} {other}");
        }
    }
    for text in long {
        assert_eq!(number(text).to_string(), text);
    }
}

#[test]
fn long_runs_of_zeros_are_printed() {
    let zeros = "0".repeat(100);
    for text in [format!("-0.{zeros}12"), format!("12{zeros}.00"), format!("0.{zeros}5{zeros}"), format!("0.{zeros}")] {
        assert_eq!(number(&text).to_string(), text);
    }
}

#[test]
fn long_input_is_not_converted_without_arithmetic() {
    let value = number("9e130000");
    let mut binary = Vec::new();
    value.encode(&mut binary);
    let decoded = Numeric::decode(&binary).unwrap();
    assert_eq!(key(&value), key(&decoded));
    assert!(value.negate().compare(&decoded).is_lt() && value.compare(&Numeric::ONE).is_gt());
    assert_eq!(value.round(0).unwrap().to_string().len(), value.text_size());
    for value in [value, decoded] {
        assert!(matches!(&value.0, Repr::Heap { magnitude, .. } if !magnitude.has_integer()));
    }
}

#[test]
fn values_are_compact() {
    assert!(size_of::<Numeric>() <= 24 && align_of::<Numeric>() <= 8);
}

#[test]
fn results_match_postgres() {
    for (function, a, b, expected) in [
        ("parse", "1e 5", "", "100000"),
        ("parse", "-.50e1", "", "-5.0"),
        ("parse", "+nan", "", "22P02"),
        ("parse", "1e131072", "", "22003"),
        ("parse", "0e-16384", "", "22003"),
        ("+", "170141183460469231731687303715884105727", "0.1", "170141183460469231731687303715884105727.1"),
        ("+", "inf", "-inf", "NaN"),
        ("*", "1.50", "-2.0", "-3.000"),
        ("*", "1e131071", "10", "22003"),
        ("/", "1", "3", "0.33333333333333333333"),
        ("/", "2", "0.00003", "66666.666666666667"),
        ("/", "123456789", "-7.0", "-17636684.142857142857"),
        ("/", "0", "7", "0.00000000000000000000"),
        ("/", "1", "0", "22012"),
        ("round", "-99e-900", "2", "0.00"),
        ("/", "1", "inf", "0"),
        ("%", "-7.5", "2", "-1.5"),
        ("%", "7", "inf", "7"),
        ("round", "-2.5", "0", "-3"),
        ("round", "1250", "-2", "1300"),
        ("round", "1", "3", "1.000"),
        ("cast", "12345", "3,-2", "12300"),
        ("cast", "0.00999", "2,4", "22003"),
        ("cast", "0.001234", "2,4", "0.0012"),
        ("cast", "99.995", "4,2", "22003"),
        ("sqrt", "2", "", "1.414213562373095"),
        ("sqrt", "1e-9", "", "0.000031622776601683793"),
        ("sqrt", "-1", "", "2201F"),
        ("exp", "1", "", "2.7182818284590452"),
        ("exp", "-20.5", "", "0.000000001250152866386743"),
        ("exp", "6000", "", "22003"),
        ("ln", "2", "", "0.6931471805599453"),
        ("ln", "0.99949452", "", "-0.00050560779808326467"),
        ("ln", "1e100", "", "230.25850929940457"),
        ("log", "2", "64", "6.0000000000000000"),
        ("log", "10", "0.002", "-2.6989700043360188"),
        ("log", "1", "2", "22012"),
        ("^", "3.789", "21", "1409343026052.8716016316022141"),
        ("^", "0.12", "-20", "2608405330458882702.5529619561355838"),
        ("^", "0", "0", "1.0000000000000000"),
        ("^", "100", "2.5", "100000.00000000000"),
        ("^", "2", "0.5", "1.4142135623730950"),
        ("^", "-1", "2147483649", "-1.0000000000000000"),
        ("^", "-8", "0.5", "2201F"),
        ("^", "-inf", "3", "-Infinity"),
        ("^", "0.5", "inf", "0"),
        ("^", "10", "200000", "22003"),
    ] {
        let result = evaluate(function, a, b).map_or_else(|e| e.kind().sqlstate().to_owned(), |n| n.to_string());
        assert_eq!(result, expected, "{function} {a} {b}");
    }
}

#[test]
fn variance_matches_postgres() {
    let mut state = SumOfSquares::default();
    for value in ["1.5", "2", "-4.25"] {
        state.push(&number(value));
    }
    assert_eq!(state.variance(true).unwrap(), Some(number("12.0625000000000000")));
    assert_eq!(state.deviation(false).unwrap(), Some(number("2.8357832545289259")));
}

#[test]
fn conversions_are_exact() {
    let mut bytes = Vec::new();
    number("-12345.678000").encode(&mut bytes);
    assert_eq!(bytes, [0, 3, 0, 1, 0x40, 0, 0, 6, 0, 1, 0x09, 0x29, 0x1a, 0x7c]);
    assert_eq!([1, 0, 3].map(|scale| number("-1.50").to_scaled(scale)), [Some(-15), None, Some(-1500)]);
    assert_eq!(Numeric::from(i128::MIN).to_scaled(0), Some(i128::MIN));
    assert_eq!(Numeric::from_f64(0.1 + 0.2).unwrap(), number("0.3"));
}

#[test]
fn written_state_of_a_variance_keeps_large_totals() {
    let [mut whole, mut first, mut second] = [(); 3].map(|()| SumOfSquares::default());
    for (index, text) in ["1.50", "-1e45", "2", "123456789012345678901234567890.123"].into_iter().enumerate() {
        whole.push(&number(text));
        let part = if index == 0 { &mut first } else { &mut second };
        part.push(&number(text));
    }
    let mut bytes = Vec::new();
    second.write(&mut bytes);
    first.merge(&SumOfSquares::read(&mut Reader::new(&bytes)).unwrap());
    assert_eq!(first.variance(true).unwrap(), whole.variance(true).unwrap());
    assert!(SumOfSquares::read(&mut Reader::new(&bytes[..bytes.len() - 1])).is_err());
}

#[test]
fn binary_format_has_the_groups_of_postgres() {
    for (text, words) in [
        ("12345.60", &[3_u16, 1, 0, 2, 1, 2345, 6000][..]),
        ("-0.00001", &[1, 0xFFFE, 0x4000, 5, 1000][..]),
        ("100000000.000", &[1, 2, 0, 3, 1][..]),
        ("0.00", &[0, 0, 0, 2][..]),
    ] {
        let mut bytes = Vec::new();
        number(text).encode(&mut bytes);
        assert_eq!(bytes, words.iter().copied().flat_map(u16::to_be_bytes).collect::<Vec<u8>>(), "{text}");
        assert_eq!(Numeric::decode(&bytes).unwrap().to_string(), text);
    }
}

/// Numbers on both sides of the inline limit, and special values.
const NUMBER: &str = "-?[0-9]{1,3}(\\.[019]{0,3})?|-?[0-9]{1,30}\\.[0-9]{0,30}(e-?[0-9]{1,2})?|NaN|-?inf";

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn formats_round_trip(text in NUMBER) {
        let value = number(&text);
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        prop_assert_eq!(&number(&value.to_string()), &value);
        prop_assert_eq!(&Numeric::decode(&bytes).unwrap(), &value);
        prop_assert_eq!(&Numeric::from_key(&key(&value), value.scale()).unwrap(), &value);
    }

    #[test]
    fn short_texts_are_parsed_like_others(text in "-?[0-9.]{0,20}") {
        prop_assert_eq!(Numeric::parse(&text).ok(), Numeric::parse(&format!(" {text}")).ok());
    }

    #[test]
    fn keys_keep_the_order(a in NUMBER, b in NUMBER) {
        let a = number(&a);
        let b = number(&b);
        prop_assert_eq!(key(&a).cmp(&key(&b)), a.compare(&b));
    }

    #[test]
    fn quotient_and_remainder_restore_the_dividend(a in NUMBER, b in NUMBER) {
        let a = number(&a);
        let b = number(&b);
        if a.is_finite() && b.is_finite() && !b.is_zero() {
            let restored = a.div_truncated(&b).unwrap().mul(&b).unwrap().add(&a.rem(&b).unwrap()).unwrap();
            prop_assert!(restored.compare(&a).is_eq());
        }
    }

    #[test]
    fn invalid_input_never_panics(text in "[-+0-9.eé ]{0,8}", bytes in proptest::collection::vec(0u8..6, 0..12)) {
        let _ = (Numeric::parse(&text), Numeric::decode(&bytes), Numeric::from_key(&bytes, 2));
    }
}
