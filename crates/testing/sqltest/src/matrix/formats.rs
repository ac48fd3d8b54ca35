//! Compares the text format, the binary format and the sort order of each type's edge values.

use super::case::Argument;
use super::options::Options;
use super::signature::type_name;
use super::values;
use crate::catch_panic;
use crate::pair::{Pair, statement};
use crate::report::{Report, Verdict};
use atoll_e2e::wire::{Client, Error};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::types::{Datum, Settings, Type};

/// Reads and prints each edge value, and each further spelling or invalid input.
pub(super) fn compare_input(pair: &mut Pair, options: Options<'_>, report: &mut Report) -> Result<(), Error> {
    for ty in values::types() {
        let subject = format!("input of {}", type_name(ty));
        if options.selects(&subject) {
            for text in values::of_type(ty).iter().chain(values::section(&format!("{}:input", ty.info().name))) {
                report.record(&subject, pair.compare(&statement(format!("SELECT {}", literal(ty, text))))?);
            }
        }
    }
    Ok(())
}

/// Calls the methods of [`Datum`] directly. `reference` must have the default settings.
pub(super) fn compare_binary_and_order(
    reference: &mut Client,
    options: Options<'_>,
    report: &mut Report,
) -> Result<(), Error> {
    for ty in values::types().into_iter().filter(|ty| *ty != TypeId::RECORD) {
        let subject = format!("binary format of {}", type_name(ty));
        if options.selects(&subject) {
            for text in values::of_type(ty) {
                report.record(&subject, compare_binary(reference, ty, text)?);
            }
        }
        let subject = format!("order of {}", type_name(ty));
        if options.selects(&subject) && ty.is_ordered() {
            for verdict in compare_order(reference, ty)? {
                report.record(&subject, verdict);
            }
        }
    }
    Ok(())
}

fn literal(ty: TypeId, text: &'static str) -> String {
    Argument { ty, text: Some(text) }.typed()
}

fn compare_binary(reference: &mut Client, ty: TypeId, text: &'static str) -> Result<Verdict, Error> {
    let name = if ty.element().is_some() { "array" } else { ty.info().name };
    let separator = if catalog::functions_named(&format!("{name}_send")).is_empty() { "" } else { "_" };
    let value = literal(ty, text);
    let sql = format!("SELECT {name}{separator}send({value}), {value};");
    let row: Vec<String> = reference.query(&sql)?.rows.into_iter().flatten().flatten().collect();
    let expected = row.join(" ");
    // If the encoded bytes match, then the decoder has read PostgreSQL's bytes.
    let actual = catch_panic(|| {
        let ty = Type::from(ty);
        let settings = Settings::default();
        let mut bytes = Vec::new();
        Datum::parse(text, &ty, &settings)?.encode(&mut bytes);
        let decoded = Datum::decode(&bytes, &ty, &settings)?;
        Ok(format!("{} {}", Datum::from(bytes).to_text(&settings), decoded.to_text(&settings)))
    });
    let actual = actual.unwrap_or_else(|error| error.to_string());
    Ok(if actual == expected { Verdict::Same } else { Verdict::different(&sql, &expected, &actual) })
}

/// Checks for each pair of values that both their keys and [`Datum::compare`] agree with PostgreSQL's order.
fn compare_order(reference: &mut Client, ty: TypeId) -> Result<Vec<Verdict>, Error> {
    let texts = values::of_type(ty);
    let rows: Vec<String> = texts.iter().enumerate().map(|(i, text)| format!("({i}, {})", literal(ty, text))).collect();
    let sql = format!("SELECT dense_rank() OVER (ORDER BY v) FROM (VALUES {}) AS t (i, v) ORDER BY i", rows.join(", "));
    let ranks = reference.query(&sql)?.rows.into_iter().flatten().flatten();
    let ranked: Vec<(&'static String, u32)> = texts.iter().zip(ranks.filter_map(|rank| rank.parse().ok())).collect();
    let with_key = |text: &str| -> atoll_model::Result<(Datum, Vec<u8>)> {
        let value = Datum::parse(text, &Type::from(ty), &Settings::default())?;
        let mut key = Vec::new();
        value.append_key(&mut key)?;
        Ok((value, key))
    };
    let mut verdicts = Vec::new();
    for (index, &(left, left_rank)) in ranked.iter().enumerate() {
        for &(right, right_rank) in &ranked[index..] {
            let expected = left_rank.cmp(&right_rank);
            let actual = catch_panic(|| {
                let (a, a_key) = with_key(left)?;
                let (b, b_key) = with_key(right)?;
                Ok((a.compare(&b)?, a_key.cmp(&b_key)))
            });
            let description = match actual {
                Ok(orders) if orders == (expected, expected) => None,
                Ok((values, keys)) => Some(format!("the values are {values:?}, and their keys are {keys:?}")),
                Err(error) => Some(error.to_string()),
            };
            verdicts.push(description.map_or(Verdict::Same, |actual| {
                let a = literal(ty, left);
                let b = literal(ty, right);
                Verdict::different(&format!("SELECT {a} < {b}, {a} = {b};"), &format!("{expected:?}"), &actual)
            }));
        }
    }
    Ok(verdicts)
}
