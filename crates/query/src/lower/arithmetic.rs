//! Computes expressions over `numeric` values of any scale, one operation at a time for a whole batch.
//!
//! Integers and Booleans take part as numbers. Any other operand comes from [`Batch::evaluate`].
//!
//! Invariant: the results are the evaluator's, whose [`SmallNumeric`] computes each value. A batch with an error, a NaN
//! or a larger number has no result here, and is left to the evaluator.

use super::batch::Batch;
use super::codec::{Codec, Digits, DisplayScale, Form, Output};
use super::operators;
use super::shortcut::Shortcut;
use super::value::position_or_push;
use crate::read::numbers::Numbers;
use crate::read::numeric;
use arrow::array::{ArrayRef, AsArray, BooleanArray, PrimitiveArray};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::filter;
use arrow::datatypes::{
    ArrowPrimitiveType, Decimal128Type, Float64Type, Int32Type, Int64Type, TimestampMicrosecondType,
};
use atoll_model::SqlType;
use atoll_sql::algebra::{ColumnId, Conversion, Expr, ExprKind, FunctionCall};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::numeric::{Rounding, SmallNumeric};
use atoll_sql::types::{Datum, Numeric};
use datafusion_physical_expr_common::utils::scatter;
use std::sync::Arc;

/// The depth below which operands are left to the evaluator.
const MAX_DEPTH: usize = 16;
/// The distance from 1970 within which timestamps are finite and can be subtracted.
const MAX_MICROS: u64 = 1 << 57;
const MICROS_PER_DAY: i128 = 86_400_000_000;

/// Returns the results of an expression that is not volatile, if its outermost operation has a kernel.
pub(super) fn evaluate(batch: Batch<'_>, expr: &Expr, output: &Output) -> Option<ArrayRef> {
    let mut scope = Scope { batch, needed: None, depth: 0 };
    let Output::Value(Codec { form, .. }) = output else { return None };
    if Shortcut::of(expr, batch.codecs, form).is_some() {
        return None;
    }
    if let (ExprKind::Call(call), Form::Stored(SqlType::Float8)) = (&expr.kind, form)
        && call.function.implementation == "numeric_float8"
    {
        scope.depth = 1;
        return build::<Float64Type>(scope.numbers(&call.arguments[0])?, form, |value| {
            Numeric::from(value).to_f64().ok()
        });
    }
    let numbers = || scope.numbers(expr);
    match (form, expr.ty.id) {
        (Form::Encoded, TypeId::NUMERIC) => Some(numbers()?.packed()),
        (Form::Decimal(Digits { precision, scale }, _), _) => {
            let limit = 10_u128.pow((*precision).into());
            let scale = i32::from(*scale);
            build::<Decimal128Type>(numbers()?, form, |value| {
                let mantissa = value.rescale(scale, Rounding::Nearest)?.mantissa();
                (value.scale() <= scale && mantissa.unsigned_abs() < limit).then_some(mantissa)
            })
        }
        _ if *form == Form::EXACT_NUMERIC => {
            Some(numeric::text_array(numbers()?.iter().map(|own| own.map(Numeric::from))))
        }
        (Form::Stored(_), TypeId::INT4) => build::<Int32Type>(numbers()?, form, |own| own.mantissa().try_into().ok()),
        (Form::Stored(_), TypeId::INT8) => build::<Int64Type>(numbers()?, form, |own| own.mantissa().try_into().ok()),
        (Form::Stored(_), TypeId::BOOL) => {
            let conditions = numbers()?;
            Some(Arc::new(BooleanArray::new(true_rows(&conditions), conditions.nulls)))
        }
        _ => None,
    }
}

/// Returns true if [`Numbers::read`] finds the values and scales of a column.
fn is_readable(codec: &Codec) -> bool {
    use SqlType::{Bool, Int2, Int4, Int8};
    codec.is_any_numeric()
        || matches!(codec.form, Form::Stored(Bool | Int2 | Int4 | Int8) | Form::Decimal(_, DisplayScale::Fixed))
}

fn build<T: ArrowPrimitiveType>(
    numbers: Numbers,
    form: &Form,
    convert: impl Fn(SmallNumeric) -> Option<T::Native>,
) -> Option<ArrayRef> {
    let mut values: Vec<T::Native> = Vec::with_capacity(numbers.values.len());
    for value in numbers.iter() {
        values.push(value.map_or(Some(Default::default()), &convert)?);
    }
    Some(Arc::new(PrimitiveArray::<T>::new(values.into(), numbers.nulls).with_data_type(form.arrow())))
}

fn true_rows(conditions: &Numbers) -> BooleanBuffer {
    &BooleanBuffer::collect_bool(conditions.values.len(), |row| conditions.values[row].mantissa() != 0)
        & &valid_rows(conditions)
}

fn valid_rows(numbers: &Numbers) -> BooleanBuffer {
    numbers.nulls.as_ref().map_or_else(|| BooleanBuffer::new_set(numbers.values.len()), |nulls| nulls.inner().clone())
}

#[derive(Clone, Copy)]
struct Scope<'a> {
    batch: Batch<'a>,
    /// The rows for which the evaluator would compute the expression, if not all. Other rows have arbitrary results.
    needed: Option<&'a BooleanBuffer>,
    depth: usize,
}

impl Scope<'_> {
    fn numbers(self, expr: &Expr) -> Option<Numbers> {
        self.batch.environment.check_interrupt().ok()?;
        let inner = Scope { depth: self.depth + 1, ..self };
        match &expr.kind {
            _ if self.depth > MAX_DEPTH => self.operand(expr),
            ExprKind::Call(call) => self.call(call, expr),
            _ if expr.ty.id != TypeId::NUMERIC && self.depth == 0 => None,
            ExprKind::Column(column) => match self.batch.column(*column) {
                (codec, [array]) if is_readable(codec) => Numbers::read(&**array),
                _ => self.operand(expr),
            },
            ExprKind::Constant(Datum::Numeric(value)) => Some(self.constant(value.small()?)),
            ExprKind::Constant(Datum::Null) => Some(Numbers {
                nulls: Some(NullBuffer::new_null(self.batch.rows)),
                ..self.constant(SmallNumeric::default())
            }),
            _ if expr.ty.id != TypeId::NUMERIC => self.operand(expr),
            ExprKind::Convert(Conversion::Relabel, only) if only.ty.id == TypeId::NUMERIC => inner.numbers(only),
            ExprKind::Convert(Conversion::Modifier { .. }, only) => {
                inner.unary(only, |value| Numeric::from(value).with_modifier(expr.ty.modifier).ok()?.small())
            }
            ExprKind::Case(branches, otherwise) => {
                inner.choose(branches.iter().map(|(when, then)| (Some(when), then)).chain([(None, &**otherwise)]))
            }
            ExprKind::Coalesce(operands) => inner.choose(operands.iter().map(|operand| (None, operand))),
            ExprKind::NullIf(call) if call.argument_types == [TypeId::NUMERIC; 2] && call.comparison() == Some("=") => {
                let left = inner.numbers(&call.arguments[0])?;
                let right = inner.numbers(&call.arguments[1])?;
                let equal = self.combine(right, &left, |a, b| Some(i64::from(a.compare(b)?.is_eq()).into()))?;
                Some(Numbers { nulls: Some((&valid_rows(&left) & &!&true_rows(&equal)).into()), ..left })
            }
            _ => self.operand(expr),
        }
    }

    fn call(self, call: &FunctionCall, expr: &Expr) -> Option<Numbers> {
        let inner = Scope { depth: self.depth + 1, ..self };
        let rescale = |only: &Expr, scale, rounding| inner.unary(only, |value| value.rescale(scale, rounding));
        let integer = |value: SmallNumeric| i64::try_from(value.rescale(0, Rounding::Nearest)?.mantissa()).ok();
        match (call.function.implementation, call.arguments.as_slice()) {
            ("numeric_add", [a, b]) => inner.binary(a, b, SmallNumeric::checked_add),
            ("numeric_sub", [a, b]) => inner.binary(a, b, |a, b| a.checked_add(b.negate())),
            ("numeric_mul", [a, b]) => inner.binary(a, b, SmallNumeric::checked_mul),
            ("numeric_div", [a, b]) => inner.binary(a, b, SmallNumeric::checked_div),
            ("numeric_mod", [a, b]) => inner.binary(a, b, SmallNumeric::checked_rem),
            ("numeric_uminus", [a]) => inner.unary(a, |a| Some(a.negate())),
            ("numeric_abs", [a]) => inner.unary(a, |a| Some(if a.mantissa() < 0 { a.negate() } else { a })),
            ("numeric_floor", [a]) => rescale(a, 0, Rounding::Floor),
            ("numeric_ceil", [a]) => rescale(a, 0, Rounding::Ceiling),
            ("round(numeric)", [a]) => rescale(a, 0, Rounding::Nearest),
            ("trunc(numeric)", [a]) => rescale(a, 0, Rounding::Truncate),
            (name @ ("numeric_round" | "numeric_trunc"), [a, b]) if let Some(Datum::Int4(scale)) = b.as_constant() => {
                rescale(a, *scale, if name == "numeric_round" { Rounding::Nearest } else { Rounding::Truncate })
            }
            ("numeric_int8", [a]) => inner.unary(a, |a| Some(integer(a)?.into())),
            ("numeric_int4", [a]) => inner.unary(a, |a| Some(integer(a).filter(|a| i32::try_from(*a).is_ok())?.into())),
            (name, [a]) if operators::INTEGER_CASTS.contains(&name) => inner.numbers(a),
            ("extract_timestamp" | "extract_timestamptz" | "extract_interval", [unit, a])
                if unit.as_constant() == Some(&Datum::from("epoch"))
                    && let Some(seconds) = self.seconds(a) =>
            {
                Some(seconds)
            }
            (_, [a, b]) if let Some(outcomes) = operators::operator(call).and_then(numeric::outcomes) => {
                let (a, b) = match (a.ty.id, b.ty.id) {
                    (TypeId::NUMERIC, TypeId::NUMERIC) => (inner.numbers(a)?, inner.numbers(b)?),
                    (TypeId::INTERVAL, TypeId::INTERVAL) if let Some(both) = self.seconds(a).zip(self.seconds(b)) => {
                        both
                    }
                    _ => return self.operand(expr),
                };
                self.combine(a, &b, |a, b| Some(i64::from(outcomes[(a.compare(b)? as i8 + 1) as usize]).into()))
            }
            _ => self.operand(expr),
        }
    }

    /// Returns the epoch of a column of timestamps, of the difference of two, or of a constant interval.
    fn seconds(self, expr: &Expr) -> Option<Numbers> {
        let epoch = |micros: i64| SmallNumeric::new(micros.into(), 6).filter(|_| micros.unsigned_abs() < MAX_MICROS);
        match &expr.kind {
            ExprKind::Column(column) => {
                let array = self.batch.column(*column).1[0].as_primitive_opt::<TimestampMicrosecondType>()?;
                Numbers::collect(array, array.values().iter().copied().map(epoch))
            }
            ExprKind::Constant(Datum::TimestampTz(instant)) => Some(self.constant(epoch(instant.to_unix_micros()?)?)),
            ExprKind::Constant(Datum::Interval(span)) if span.months == 0 => Some(
                self.constant(SmallNumeric::new(i128::from(span.days) * MICROS_PER_DAY + i128::from(span.micros), 6)?),
            ),
            ExprKind::Call(call)
                if let ("timestamp_mi", [a, b]) = (call.function.implementation, &call.arguments[..]) =>
            {
                self.combine(self.seconds(a)?, &self.seconds(b)?, |a, b| a.checked_add(b.negate()))
            }
            _ => None,
        }
    }

    fn constant(self, value: SmallNumeric) -> Numbers {
        Numbers { values: vec![value; self.batch.rows], nulls: None }
    }

    /// Evaluates an operand without a kernel, for only the columns that it reads and the rows that need it.
    fn operand(self, expr: &Expr) -> Option<Numbers> {
        if self.depth == 0 {
            return None;
        }
        let mut own = expr.clone();
        let mut read = Vec::new();
        own.walk_mut(&mut |part| {
            if let ExprKind::Column(column) = &mut part.kind {
                *column = ColumnId(position_or_push(&mut read, *column) as u32);
            }
        });
        let needed = self.needed.filter(|rows| rows.count_set_bits() < rows.len());
        let needed = needed.map(|rows| BooleanArray::new(rows.clone(), None));
        let mut codecs = Vec::new();
        let mut arrays = Vec::new();
        for (codec, columns) in read.into_iter().map(|column| self.batch.column(column)) {
            codecs.push(codec.clone());
            for array in columns {
                arrays.push(needed.as_ref().map_or_else(|| Ok(array.clone()), |rows| filter(array, rows)).ok()?);
            }
        }
        let rows = needed.as_ref().map_or(self.batch.rows, BooleanArray::true_count);
        let output = Output::Value(Codec::of(&expr.ty.id.into())?);
        let results = Batch { codecs: &codecs, arrays: &arrays, rows, ..self.batch }.evaluate(&own, &output).ok()?;
        match needed {
            Some(rows) => Numbers::read(&*scatter(&rows, &*results).ok()?),
            None => Numbers::read(&*results),
        }
    }

    /// Gives each row the value of the first branch whose condition is true. Without a condition, a branch applies if
    /// its value is not NULL.
    fn choose<'e>(self, branches: impl Iterator<Item = (Option<&'e Expr>, &'e Expr)>) -> Option<Numbers> {
        let mut open = self.needed.cloned().unwrap_or_else(|| BooleanBuffer::new_set(self.batch.rows));
        let mut values = vec![SmallNumeric::default(); open.len()];
        let mut valid = BooleanBuffer::new_unset(open.len());
        for (condition, result) in branches {
            let reached = match condition {
                Some(condition) => &open & &true_rows(&Scope { needed: Some(&open), ..self }.numbers(condition)?),
                None => open.clone(),
            };
            let results = Scope { needed: Some(&reached), ..self }.numbers(result)?;
            let chosen = &reached & &valid_rows(&results);
            chosen.set_indices().for_each(|row| values[row] = results.values[row]);
            valid = &valid | &chosen;
            open = &open ^ if condition.is_some() { &reached } else { &chosen };
        }
        Some(Numbers { values, nulls: Some(valid.into()) })
    }

    fn unary(self, operand: &Expr, apply: impl Fn(SmallNumeric) -> Option<SmallNumeric>) -> Option<Numbers> {
        self.update(self.numbers(operand)?, |_, value| apply(value))
    }

    fn binary(
        self,
        a: &Expr,
        b: &Expr,
        apply: impl Fn(SmallNumeric, SmallNumeric) -> Option<SmallNumeric>,
    ) -> Option<Numbers> {
        match b.as_constant() {
            Some(Datum::Numeric(b)) => b.small().and_then(|b| self.unary(a, |a| apply(a, b))),
            _ => self.combine(self.numbers(a)?, &self.numbers(b)?, apply),
        }
    }

    fn combine(
        self,
        a: Numbers,
        b: &Numbers,
        apply: impl Fn(SmallNumeric, SmallNumeric) -> Option<SmallNumeric>,
    ) -> Option<Numbers> {
        let nulls = NullBuffer::union(a.nulls.as_ref(), b.nulls.as_ref());
        self.update(Numbers { nulls, ..a }, |row, value| apply(value, b.values[row]))
    }

    /// Replaces each value. A row may have no result if it is NULL or not needed.
    fn update(
        self,
        mut numbers: Numbers,
        apply: impl Fn(usize, SmallNumeric) -> Option<SmallNumeric>,
    ) -> Option<Numbers> {
        for row in 0..numbers.values.len() {
            match apply(row, numbers.values[row]) {
                Some(result) => numbers.values[row] = result,
                None if numbers.is_valid(row) && self.needed.is_none_or(|needed| needed.value(row)) => return None,
                None => {}
            }
        }
        Some(numbers)
    }
}
