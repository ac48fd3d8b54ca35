//! Evaluates expressions that do not wait.
//!
//! Invariant: operands are evaluated from left to right. AND, OR, CASE, COALESCE and comparisons of rows evaluate only
//! those that their result requires.

use super::buffer::ValueSet;
use super::values::Values;
use super::{integers, source, subscript};
use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall, Test};
use crate::catalog::TypeId;
use crate::functions::{Call, Implementation};
use crate::stack;
use crate::types::{Array, Datum, Dimension, Domain, Record, Type};
use atoll_model::{Error, Result};
use std::cmp::Ordering;

#[inline]
pub(super) fn evaluate(m: &mut impl Values, expr: &Expr) -> Result<Datum> {
    match &expr.kind {
        ExprKind::Constant(value) => Ok(value.clone()),
        ExprKind::Column(column) => Ok(m.column(*column).clone()),
        ExprKind::Parameter(index) => Ok(m.parameter(*index).clone()),
        _ => operation(m, expr),
    }
}

fn operation(m: &mut impl Values, expr: &Expr) -> Result<Datum> {
    if let ExprKind::Call(call) = &expr.kind
        && let Some(result) = integers::evaluate(m, call, expr.ty.id)
    {
        return Ok(result);
    }
    let value = stack::grow(|| compound(m, expr))?;
    m.count_value(&value)?;
    Ok(value)
}

/// Like [`evaluate`], but does not compute a constant operand again for each row.
#[inline]
fn operand_of(m: &mut impl Values, parent: &Expr, operand: &Expr) -> Result<Datum> {
    if parent.seems_constant() { evaluate(m, operand) } else { evaluate_cached(m, operand) }
}

/// Like [`evaluate`], for an expression that the statement may evaluate again.
#[inline]
pub(super) fn evaluate_cached(m: &mut impl Values, expr: &Expr) -> Result<Datum> {
    let is_leaf = matches!(expr.kind, ExprKind::Constant(_) | ExprKind::Parameter(_));
    if expr.seems_constant() && !is_leaf { cached(m, expr) } else { evaluate(m, expr) }
}

fn cached(m: &mut impl Values, expr: &Expr) -> Result<Datum> {
    if let Some(value) = m.constants().and_then(|cache| cache.get(expr)) {
        return Ok(value.clone());
    }
    let value = evaluate(m, expr)?;
    if let Some(cache) = m.constants() {
        cache.offer(expr, &value);
    }
    Ok(value)
}

fn compound(m: &mut impl Values, expr: &Expr) -> Result<Datum> {
    match &expr.kind {
        ExprKind::Let(value, body) => {
            let value = evaluate(m, value)?;
            with_operand(m, value, body)
        }
        ExprKind::MapArray(array, body) => match evaluate(m, array)? {
            Datum::Array(array) => Ok(array.map(body.ty.id, |element| with_operand(m, element.clone(), body))?.into()),
            _ => Ok(Datum::Null),
        },
        ExprKind::And(operands) | ExprKind::Or(operands) => {
            m.count_operands(operands.len());
            connective(matches!(expr.kind, ExprKind::Or(_)), operands.iter().map(|operand| evaluate(m, operand)))
        }
        ExprKind::Case(branches, otherwise) => {
            for (condition, result) in branches {
                if evaluate(m, condition)? == Datum::Bool(true) {
                    return evaluate(m, result);
                }
            }
            evaluate(m, otherwise)
        }
        ExprKind::Coalesce(operands) => {
            let mut values = operands.iter().map(|operand| evaluate(m, operand));
            values.find(|value| !matches!(value, Ok(Datum::Null))).unwrap_or(Ok(Datum::Null))
        }
        ExprKind::Any(call) if let Some(result) = in_constant_list(m, call, "=")? => Ok(result),
        ExprKind::All(call) if let Some(result) = in_constant_list(m, call, "<>")? => {
            Ok(result.get::<Option<bool>>()?.map(|is_listed| !is_listed).into())
        }
        ExprKind::Convert(Conversion::NullOnError, only) => match evaluate(m, only) {
            Err(error) if error.sqlstate().starts_with("22") => Ok(Datum::Null),
            result => result,
        },
        ExprKind::CompareRows(calls) => compare_fields(m, expr, calls),
        // The most common operations need no allocation for their operands.
        ExprKind::Convert(_, only) | ExprKind::Not(only) | ExprKind::Test(_, only) => {
            evaluate(m, only).and_then(|only| combine(m, expr, &[only]))
        }
        ExprKind::Call(call) if let [only] = call.arguments.as_slice() => {
            let only = evaluate(m, only)?;
            m.count_value(&only)?;
            invoke(m, call, &[only], &expr.ty)
        }
        ExprKind::Call(call) if let [left, right] = call.arguments.as_slice() => {
            let operands = [operand_of(m, expr, left)?, operand_of(m, expr, right)?];
            m.count_value(&operands[0])?;
            invoke(m, call, &operands, &expr.ty)
        }
        _ => {
            let values = expr.operands().into_iter().map(|operand| operand_of(m, expr, operand));
            values.collect::<Result<Vec<_>>>().and_then(|values| combine(m, expr, &values))
        }
    }
}

/// Computes an operation that needs all its operands, from their values in the order of [`Expr::operands`].
pub(super) fn combine(m: &impl Values, expr: &Expr, values: &[Datum]) -> Result<Datum> {
    let ty = &expr.ty;
    match (&expr.kind, values) {
        (ExprKind::Operand, _) => m.operand().cloned().ok_or_else(|| Error::internal("no operand is in scope")),
        (ExprKind::Call(call), _) => invoke(m, call, values, ty),
        (ExprKind::Convert(conversion, _), [value]) => convert(m, *conversion, value.clone(), ty),
        (ExprKind::Not(_), [value]) => Ok(value.get::<Option<bool>>()?.map(|value| !value).into()),
        (ExprKind::Test(kind, _), [value]) => Ok(test(*kind, value).into()),
        (ExprKind::Distinct(_), [left, right]) if left.is_null() || right.is_null() => {
            Ok((left.is_null() != right.is_null()).into())
        }
        (ExprKind::Distinct(call), _) => Ok((predicate(m, call, values)? == Datum::Bool(false)).into()),
        (ExprKind::NullIf(call), [left, _]) => {
            Ok(if predicate(m, call, values)? == Datum::Bool(true) { Datum::Null } else { left.clone() })
        }
        (ExprKind::Any(call) | ExprKind::All(call), [left, array]) => {
            let Datum::Array(array) = array else { return Ok(Datum::Null) };
            let results = array.elements().iter().map(|element| predicate(m, call, &[left.clone(), element.clone()]));
            connective(matches!(expr.kind, ExprKind::Any(_)), results)
        }
        (ExprKind::CompareRows(calls), _) => compare_rows(m, calls, values),
        (ExprKind::Greatest(_), _) => extreme(values, Ordering::Greater),
        (ExprKind::Least(_), _) => extreme(values, Ordering::Less),
        (ExprKind::Array(elements), _) => {
            array(ty, values.to_vec(), elements.first().is_some_and(|first| first.ty.id == ty.id))
        }
        (ExprKind::Row(_), _) => source::record(ty, values.to_vec()),
        (ExprKind::Field(_, index), [record]) => {
            Ok(record.get::<Option<&Record>>()?.and_then(|record| record.values().get(*index)).cloned().into())
        }
        (ExprKind::Subscript(_, subscripts), [base, indexes @ ..]) => subscript::fetch(base, subscripts, indexes),
        (ExprKind::Assign(base, subscripts, _), [old, new, indexes @ ..]) => {
            subscript::assign(base.ty.id, old, subscripts, indexes, new)
        }
        _ => Err(Error::internal("an expression cannot be computed from its operands")),
    }
}

fn with_operand(m: &mut impl Values, operand: Datum, body: &Expr) -> Result<Datum> {
    m.operands_mut().push(operand);
    let result = evaluate(m, body);
    m.operands_mut().pop();
    result
}

/// Evaluates `value = ANY (array)` for the operands of a call with a hash table. Returns `None` unless the call has the
/// given operator and the same array for all rows.
fn in_constant_list(m: &mut impl Values, call: &FunctionCall, operator: &str) -> Result<Option<Datum>> {
    let (address, [value, array]) = (std::ptr::from_ref(call).addr(), call.arguments.as_slice()) else {
        return Ok(None);
    };
    let Some(sets) = m.value_sets() else { return Ok(None) };
    let known = sets.get(&address).map(Option::is_some);
    let is_hashed = if let Some(is_hashed) = known {
        is_hashed
    } else {
        let is_hashable = call.function.implementation == operator && call.has_comparable_keys();
        let set = match (is_hashable && array.is_constant()).then(|| evaluate(m, array)) {
            Some(Ok(Datum::Array(array))) => Some(ValueSet::new(array.elements())?),
            _ => None,
        };
        m.value_sets().is_some_and(|sets| sets.entry(address).or_insert(set).is_some())
    };
    if !is_hashed {
        return Ok(None);
    }
    let value = evaluate(m, value)?;
    m.value_sets().and_then(|sets| sets[&address].as_ref()).map(|set| set.test(&value)).transpose()
}

/// Returns what the code of `call` receives.
pub(super) fn invocation<'c>(
    m: &'c impl Values,
    call: &'c FunctionCall,
    arguments: &'c [Datum],
    result_type: &'c Type,
) -> Call<'c> {
    Call {
        name: call.function.name,
        arguments,
        argument_types: &call.argument_types,
        result_type,
        variadic: call.variadic,
        environment: m.environment(),
    }
}

pub(super) fn invoke(m: &impl Values, call: &FunctionCall, arguments: &[Datum], result_type: &Type) -> Result<Datum> {
    match call.code {
        _ if call.function.strict && arguments.iter().any(Datum::is_null) => Ok(Datum::Null),
        Some(Implementation::Scalar(code)) => code(&invocation(m, call, arguments, result_type)),
        _ if call.routine.is_some() => Err(Error::unsupported("user-defined functions are not supported here")),
        _ => Err(Error::unsupported(format!("function {:?} is not supported here", call.function))),
    }
}

fn predicate(m: &impl Values, call: &FunctionCall, operands: &[Datum]) -> Result<Datum> {
    invoke(m, call, operands, &TypeId::BOOL.into())
}

pub(super) fn convert(m: &impl Values, conversion: Conversion, value: Datum, target: &Type) -> Result<Datum> {
    let settings = m.environment().settings();
    match conversion {
        Conversion::Violation(check) => Err(Domain::violation(target, check)),
        _ if value.is_null() => Ok(value),
        Conversion::NullOnError => Ok(value),
        Conversion::Relabel => Ok(value.relabel(target.id)),
        Conversion::ViaText => Datum::parse(&value.try_to_text(settings)?, target, settings),
        Conversion::Modifier { explicit } => value.with_modifier(target, explicit),
    }
}

/// The AND or OR of the values so far.
pub(super) struct Connective {
    /// The value that decides the result: true for OR, and false for AND.
    decisive: bool,
    result: Option<bool>,
}

impl Connective {
    pub fn new(decisive: bool) -> Self {
        Connective { decisive, result: Some(!decisive) }
    }

    /// Adds a value. Returns true if further values cannot change the result.
    pub fn is_decided_by(&mut self, value: &Datum) -> bool {
        match value {
            Datum::Bool(value) if *value == self.decisive => self.result = Some(self.decisive),
            Datum::Null => self.result = None,
            _ => {}
        }
        self.result == Some(self.decisive)
    }

    pub fn value(&self) -> Datum {
        self.result.into()
    }
}

fn connective(decisive: bool, values: impl Iterator<Item = Result<Datum>>) -> Result<Datum> {
    let mut result = Connective::new(decisive);
    for value in values {
        if result.is_decided_by(&value?) {
            break;
        }
    }
    Ok(result.value())
}

fn test(test: Test, value: &Datum) -> bool {
    match (test, value) {
        (Test::AllFieldsNull, Datum::Record(record)) => record.values().iter().all(Datum::is_null),
        (Test::NoFieldNull, Datum::Record(record)) => !record.values().iter().any(Datum::is_null),
        (Test::Null | Test::AllFieldsNull, _) => value.is_null(),
        (Test::NoFieldNull, _) => !value.is_null(),
        (Test::True, _) => *value == Datum::Bool(true),
        (Test::False, _) => *value == Datum::Bool(false),
    }
}

fn compare_rows(m: &impl Values, calls: &[FunctionCall], values: &[Datum]) -> Result<Datum> {
    let mut result = Datum::Null;
    for (call, operands) in calls.iter().zip(values.as_chunks::<2>().0) {
        result = predicate(m, call, operands)?;
        if decides(&result, operands)? {
            break;
        }
    }
    Ok(result)
}

/// Like [`compare_rows`], but evaluates only the fields up to the pair that decides.
fn compare_fields(m: &mut impl Values, expr: &Expr, calls: &[FunctionCall]) -> Result<Datum> {
    let mut result = Datum::Null;
    for call in calls {
        let operands = [operand_of(m, expr, &call.arguments[0])?, operand_of(m, expr, &call.arguments[1])?];
        result = predicate(m, call, &operands)?;
        if decides(&result, &operands)? {
            break;
        }
    }
    Ok(result)
}

/// Returns true if the comparison of two rows has the result of this pair of fields.
fn decides(result: &Datum, operands: &[Datum]) -> Result<bool> {
    Ok(result.is_null() || operands[0].compare(&operands[1])?.is_ne())
}

/// Returns the first value that no other exceeds in `direction`. NULLs are ignored.
fn extreme(values: &[Datum], direction: Ordering) -> Result<Datum> {
    let best = values.iter().filter(|value| !value.is_null()).try_fold(&Datum::Null, |best, value| {
        Ok(if best.is_null() || value.compare(best)? == direction { value } else { best })
    });
    best.cloned()
}

/// Builds an array of type `ty` from its elements, or from arrays if `nested` is true.
pub(super) fn array(ty: &Type, parts: Vec<Datum>, nested: bool) -> Result<Datum> {
    let element_type = ty.id.element().ok_or_else(|| Error::internal("an array expression has no array type"))?;
    let dimensions = vec![Dimension::with_length(1, parts.len())];
    Ok(if nested { Array::stack(element_type, &parts)? } else { Array::new(element_type, dimensions, parts)? }.into())
}
