//! Computes common functions of one column on whole arrays, instead of calling the evaluator for each row.
//!
//! Invariant: a shortcut returns the evaluator's results, or leaves the batch to the evaluator.

use super::codec::{Codec, Form};
use arrow::array::{Array, ArrayRef, AsArray, Int32Array, StringArray};
use arrow::compute::{CastOptions, DatePart, cast_with_options, date_part};
use arrow::datatypes::{DataType, Decimal128Type, Int32Type};
use atoll_model::SqlType;
use atoll_sql::algebra::{self, Conversion, ExprKind};
use std::sync::Arc;

pub(super) enum Shortcut {
    Extract(DatePart),
    Substring {
        skip: usize,
        length: usize,
    },
    Length,
    /// A cast to a `numeric` type with at least the same scale.
    Rescale,
}

impl Shortcut {
    /// Recognizes a call whose arguments are the only input and constants.
    pub fn of(expr: &algebra::Expr, inputs: &[Codec], result: &Form) -> Option<Shortcut> {
        let [input] = inputs else { return None };
        let call = match (&expr.kind, &input.form, result) {
            (ExprKind::Call(call), ..) => call,
            (ExprKind::Convert(Conversion::Modifier { .. }, number), Form::Decimal(from, _), Form::Decimal(to, _)) => {
                return (is_input(number) && from.scale <= to.scale).then_some(Shortcut::Rescale);
            }
            _ => return None,
        };
        let count = |expr: &algebra::Expr| usize::try_from(expr.as_constant()?.try_get::<i64>()?).ok();
        let (shortcut, operand) = match (call.function.implementation, call.arguments.as_slice(), &input.form, result) {
            ("extract_date", [field, date], Form::Stored(SqlType::Date), Form::Decimal(..)) => {
                (Shortcut::Extract(part(field, false)?), date)
            }
            ("extract_timestamp", [field, time], Form::Stored(SqlType::Timestamp(_)), Form::Decimal(..)) => {
                (Shortcut::Extract(part(field, true)?), time)
            }
            ("text_substr", [text, start, length], Form::Stored(SqlType::Text), Form::Stored(SqlType::Text)) => {
                (Shortcut::Substring { skip: count(start)?.checked_sub(1)?, length: count(length)? }, text)
            }
            ("textlen", [text], Form::Stored(SqlType::Text), _) => (Shortcut::Length, text),
            _ => return None,
        };
        is_input(operand).then_some(shortcut)
    }

    pub fn apply(&self, values: &ArrayRef, result: DataType) -> Option<ArrayRef> {
        let texts = || values.as_string_opt::<i32>().map(StringArray::iter);
        match *self {
            Shortcut::Extract(part) => {
                let fields = date_part(values, part).ok()?;
                let fields = fields.as_primitive_opt::<Int32Type>()?;
                // Arrow returns NULL for distant dates, and has a year 0.
                let is_before_year_1 = part == DatePart::Year && fields.iter().flatten().any(|year| year < 1);
                (fields.null_count() == values.null_count() && !is_before_year_1).then_some(())?;
                Some(Arc::new(fields.unary::<_, Decimal128Type>(i128::from).with_data_type(result)))
            }
            Shortcut::Substring { skip, length } => Some(Arc::new(
                texts()?.map(|text| Some(split(split(text?, skip).1, length).0)).collect::<StringArray>(),
            )),
            Shortcut::Length => {
                Some(Arc::new(texts()?.map(|text| Some(text?.chars().count() as i32)).collect::<Int32Array>()))
            }
            Shortcut::Rescale => {
                cast_with_options(values, &result, &CastOptions { safe: false, ..CastOptions::default() }).ok()
            }
        }
    }
}

fn is_input(expr: &algebra::Expr) -> bool {
    match &expr.kind {
        ExprKind::Convert(Conversion::Relabel, operand) => is_input(operand),
        kind => matches!(kind, ExprKind::Column(_)),
    }
}

fn part(field: &algebra::Expr, has_time: bool) -> Option<DatePart> {
    Some(match field.as_constant()?.try_get::<&str>()? {
        "year" => DatePart::Year,
        "quarter" => DatePart::Quarter,
        "month" => DatePart::Month,
        "day" => DatePart::Day,
        "dow" => DatePart::DayOfWeekSunday0,
        "hour" if has_time => DatePart::Hour,
        "minute" if has_time => DatePart::Minute,
        _ => return None,
    })
}

/// Splits a text after a number of characters, or at its end.
fn split(text: &str, characters: usize) -> (&str, &str) {
    text.split_at(text.char_indices().nth(characters).map_or(text.len(), |(position, _)| position))
}
