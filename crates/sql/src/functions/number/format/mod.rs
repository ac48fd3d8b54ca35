//! `to_char` for numbers, and `to_number`.
//!
//! Invariant: each type rounds in its own way to a plain string of digits, and the layout of that string does not
//! depend on the type.

mod reader;
mod template;
mod writer;

use super::float::to_integer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Numeric;
use crate::types::float::{split_sign, write_f64};
use atoll_model::{Result, check_value_size};
use template::Template;
use writer::{write_number, write_roman};

/// The number of decimals in scientific notation after which a float is padded with zeros.
const MAX_FLOAT_DECIMALS: usize = 350;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "numeric_to_char" (value: &Numeric, text: &str) => to_char(text, |template| format_numeric(value, template))?;
        "int4_to_char" (value: i32, text: &str) => to_char(text, |template| format_int4(value, template))?;
        "int8_to_char" (value: i64, text: &str) => to_char(text, |template| format_int8(value, template))?;
        "float4_to_char" (value: f64, text: &str) => to_char(text, |template| format_float(value, true, template))?;
        "float8_to_char" (value: f64, text: &str) => to_char(text, |template| format_float(value, false, template))?;
        "numeric_to_number" (input: &str, text: &str) => to_number(input, text)?;
    }
}

fn to_char(template: &str, format: impl FnOnce(Template) -> Result<String>) -> Result<String> {
    let text = format(Template::parse(template)?)?;
    check_value_size(text.len())?;
    Ok(text)
}

fn to_number(input: &str, template: &str) -> Result<Option<Numeric>> {
    if template.is_empty() {
        return Ok(None);
    }
    reader::read_number(&Template::parse(template)?, input).map(Some)
}

/// Multiplies `value` by the power of ten that the pattern `V` specifies.
fn shifted(value: &Numeric, template: &Template) -> Result<Numeric> {
    match template.shift {
        0 => Ok(value.clone()),
        shift => value.mul(&Numeric::parse(&format!("1e{shift}"))?),
    }
}

fn format_numeric(value: &Numeric, template: Template) -> Result<String> {
    let decimals = i32::try_from(template.decimals).unwrap_or(i32::MAX);
    if template.roman {
        return Ok(write_roman(&template, value.to_i32()?));
    }
    if template.exponent {
        return Ok(signed_scientific(value.to_scientific(decimals), value.is_negative(), &template));
    }
    write_number(&template, &shifted(value, &template)?.round(decimals)?.to_string())
}

fn format_int4(value: i32, template: Template) -> Result<String> {
    if template.roman || template.exponent {
        return format_float(f64::from(value), false, template);
    }
    format_integer(i64::from(shifted(&Numeric::from(i64::from(value)), &template)?.to_i32()?), &template)
}

fn format_int8(value: i64, template: Template) -> Result<String> {
    if template.roman || template.exponent {
        return format_numeric(&Numeric::from(value), template);
    }
    format_integer(shifted(&Numeric::from(value), &template)?.to_i64()?, &template)
}

fn format_integer(value: i64, template: &Template) -> Result<String> {
    let point = if template.decimals > 0 { "." } else { "" };
    write_number(template, &format!("{value}{point}{}", "0".repeat(template.decimals)))
}

/// Formats a `double precision`, or a `real` if `single` is true. Decimals beyond the type's precision are dropped.
fn format_float(value: f64, single: bool, mut template: Template) -> Result<String> {
    if template.roman {
        return Ok(write_roman(&template, to_integer(value).unwrap_or(i32::MAX)));
    }
    if template.exponent {
        let text = float_scientific(value.abs(), template.decimals);
        return Ok(signed_scientific(text, value.is_sign_negative(), &template));
    }
    let factor = 10f64.powf(template.shift as f64);
    let (value, precision) = if single { (f64::from(value as f32 * factor as f32), 6) } else { (value * factor, 15) };
    let integer_digits = split_sign(&float_plain(value, 0)).1.len();
    template.decimals = template.decimals.min(usize::saturating_sub(precision, integer_digits));
    write_number(&template, &float_plain(value, template.decimals))
}

fn float_plain(value: f64, decimals: usize) -> String {
    if value.is_finite() {
        return format!("{value:.decimals$}");
    }
    let mut name = String::new();
    write_f64(value, 0, &mut name);
    name
}

/// Formats a float that is not negative as `d.ddde+xx`, or returns `None` if it is not finite.
fn float_scientific(value: f64, decimals: usize) -> Option<String> {
    let computed = decimals.min(MAX_FLOAT_DECIMALS);
    let text = format!("{value:.computed$e}");
    let (significand, exponent) = text.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(format!("{significand}{}e{exponent:+03}", "0".repeat(decimals - computed)))
}

/// Puts a minus or a blank before a number in scientific notation. A value that is not finite is shown as `#` signs.
fn signed_scientific(unsigned: Option<String>, negative: bool, template: &Template) -> String {
    match unsigned {
        Some(text) => format!("{}{text}", if negative { '-' } else { ' ' }),
        None => format!(" {}.{}", "#".repeat(template.integer_digits), "#".repeat(template.decimals + "e+00".len())),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn numeric_to_char(value: &str, template: &str) -> Result<String> {
        let value = Numeric::parse(value)?;
        to_char(template, |template| format_numeric(&value, template))
    }

    #[test]
    fn to_char_matches_postgres() {
        for (value, template, expected) in [
            ("-0.1", "99.99", "  -.10"),
            ("-0.1", "FM90.99", "-0.1"),
            ("0", "FM9.99", "0."),
            ("1485", "9G999D00", " 1,485.00"),
            ("12", "9,999", "    12"),
            ("12", "0000", " 0012"),
            ("-485", "999S", "485-"),
            ("485", "S999", "+485"),
            ("-485", "999MI", "485-"),
            ("485", "FMSG999", "+485"),
            ("-485", "9999PR", " <485>"),
            ("482", "999th", " 482nd"),
            ("12.45", "99V9", " 125"),
            ("12345", "99.9", " ##.#"),
            ("485", "RN", "        CDLXXXV"),
            ("5.2", "FMrn", "v"),
            ("0.0004859", "9.99EEEE", " 4.86e-04"),
            ("-9.996", "9.99EEEE", "-10.00e+00"),
            ("NaN", "9.9EEEE", " #.#####"),
            ("485", "\"No. \\\"\"999", "No. \" 485"),
            ("7", "L9", "  7"),
        ] {
            assert_eq!(numeric_to_char(value, template).unwrap(), expected, "{value} {template}");
        }
    }

    #[test]
    fn to_number_matches_postgres() {
        for (input, template, expected) in [
            ("12,454.8-", "99G999D9S", "-12454.8"),
            ("<12.5>", "99.9PR", "-12.5"),
            ("$1,234.56", "L9,999.99", "1234.56"),
            ("42nd", "99th", "42"),
            ("1234", "99V99", "12.3400000000000000"),
            ("1.239", "9.99", "1.23"),
        ] {
            assert_eq!(to_number(input, template).unwrap().unwrap().to_string(), expected, "{input} {template}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default()
        })]

        #[test]
        fn no_template_panics(
            template in r#"(9|9|0|\.|,|FM|S|MI|PL|SG|PR|TH|RN|V|L|EEEE|é|"|\\){0,9}"#,
            input in "[0-9.,<é +-]{0,8}",
            value in -1000.0..1000.0f64,
        ) {
            let _ = to_number(&input, &template);
            let _ = numeric_to_char(&value.to_string(), &template);
            let _ = to_char(&template, |template| format_float(value, true, template));
        }
    }
}
