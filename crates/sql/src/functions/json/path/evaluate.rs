//! Evaluates the expressions and accessors of a JSON path.
//!
//! Invariant: evaluation is depth first. Each item passes through all remaining steps before the next one is computed,
//! which determines which items precede an error.

use super::state::{Flow, Item, Scope, Sink, Stop, failure};
use super::{datetime, method, predicate};
use crate::stack::grow;
use crate::types::json::Cursor;
use crate::types::json::path::tree::{Expr, LAST_LEVEL, Method, Operator, Step};
use crate::types::{Jsonb, Numeric};
use atoll_model::ErrorKind;
use std::ops::RangeInclusive;

/// Sends the items of `expr`, followed by the steps in `rest`, to `sink`.
pub(super) fn evaluate(scope: Scope<'_>, expr: &Expr, rest: &[Step], sink: &mut Sink) -> Flow {
    let item = match expr {
        // `rest` is empty here, because the parser merges consecutive steps.
        Expr::Access(head, steps) => return evaluate(scope, head, steps, sink),
        Expr::Unary(sign, operand) => return unary(scope, *sign, operand, rest, sink),
        Expr::Binary(operator, left, right) => Item::number(binary(scope, *operator, left, right)?),
        Expr::Predicate(condition) => Item::Json(predicate::test(scope, condition)?.map_or(Jsonb::Null, Jsonb::Bool)),
        Expr::Literal(value) => Item::Json(value.clone()),
        Expr::Variable(name) => Item::Json(scope.context.variable(name)?),
        Expr::Root => scope.context.root.clone(),
        Expr::Current => scope.current.clone(),
        Expr::Last => Item::number(Numeric::from(scope.last_index)),
    };
    follow(scope, item, rest, sink)
}

/// Returns true if `expr` has any item. Strict mode evaluates all of them, in order to find errors.
pub(super) fn exists(scope: Scope<'_>, expr: &Expr) -> Flow<bool> {
    let mut sink = Sink::new(scope.is_lax());
    match evaluate(scope, expr, &[], &mut sink) {
        Ok(()) => Ok(!sink.items.is_empty()),
        Err(Stop::Found) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the items of `expr`.
pub(super) fn collect(scope: Scope<'_>, expr: &Expr) -> Flow<Vec<Item>> {
    let mut sink = Sink::new(false);
    grow(|| evaluate(scope, expr, &[], &mut sink))?;
    Ok(sink.items)
}

/// Returns the items of an operand. In lax mode, each array is replaced by its elements.
pub(super) fn collect_operand(scope: Scope<'_>, expr: &Expr) -> Flow<Vec<Item>> {
    let items = collect(scope, expr)?;
    if !scope.is_lax() || items.iter().all(|item| item.as_array().is_none()) {
        return Ok(items);
    }
    let mut sink = Sink::new(false);
    for item in &items {
        match item.as_array() {
            Some(elements) => follow_each(scope, elements, &[], &mut sink)?,
            None => sink.push(item.clone())?,
        }
    }
    Ok(sink.items)
}

fn unary(scope: Scope<'_>, sign: Operator, operand: &Expr, rest: &[Step], sink: &mut Sink) -> Flow {
    for item in collect_operand(scope, operand)? {
        match item.as_number() {
            Some(number) => {
                let result = if sign == Operator::Subtract { number.negate() } else { number.clone() };
                follow(scope, Item::number(result), rest, sink)?;
            }
            // PostgreSQL skips other items when it only tests for existence.
            None if sink.stops_at_first && rest.is_empty() => {}
            None => {
                let message = format!("operand of unary jsonpath operator {} is not a numeric value", sign.symbol());
                return Err(failure(ErrorKind::JsonNumberNotFound, message));
            }
        }
    }
    Ok(())
}

fn single_number(items: &[Item]) -> Option<&Numeric> {
    if let [item] = items { item.as_number() } else { None }
}

fn binary(scope: Scope<'_>, operator: Operator, left: &Expr, right: &Expr) -> Flow<Numeric> {
    let left = collect_operand(scope, left)?;
    let right = collect_operand(scope, right)?;
    let invalid = |side: &str| {
        let message =
            format!("{side} operand of jsonpath operator {} is not a single numeric value", operator.symbol());
        failure(ErrorKind::SingletonJsonItemRequired, message)
    };
    let left = single_number(&left).ok_or_else(|| invalid("left"))?;
    let right = single_number(&right).ok_or_else(|| invalid("right"))?;
    let result = match operator {
        Operator::Add => left.add(right),
        Operator::Subtract => left.sub(right),
        Operator::Multiply => left.mul(right),
        Operator::Divide => left.div(right),
        Operator::Remainder => left.rem(right),
    };
    result.map_err(Stop::Failed)
}

/// Applies `steps` to `item`.
fn follow(scope: Scope<'_>, item: Item, steps: &[Step], sink: &mut Sink) -> Flow {
    scope.context.count_step()?;
    let Some((step, rest)) = steps.split_first() else { return sink.push(item) };
    grow(|| match item.as_array() {
        Some(elements) if scope.is_lax() && unwraps_arrays(step) => {
            elements.iter().try_for_each(|element| apply(scope, &Item::Json(element.clone()), step, rest, sink))
        }
        _ => apply(scope, &item, step, rest, sink),
    })
}

fn follow_each<'a>(
    scope: Scope<'_>,
    values: impl IntoIterator<Item = &'a Jsonb>,
    steps: &[Step],
    sink: &mut Sink,
) -> Flow {
    values.into_iter().try_for_each(|value| follow(scope, Item::Json(value.clone()), steps, sink))
}

/// Returns true if lax mode applies `step` to the elements of an array instead of the array.
fn unwraps_arrays(step: &Step) -> bool {
    match step {
        Step::Member(_) | Step::AllMembers | Step::Filter(_) => true,
        Step::Datetime(_) | Step::Decimal(_) | Step::Conversion(..) => true,
        Step::Method(method) => !matches!(method, Method::Type | Method::Size),
        Step::Elements(_) | Step::AllElements | Step::Descendants { .. } => false,
    }
}

/// Applies `step` and then `rest` to `item`.
fn apply(scope: Scope<'_>, item: &Item, step: &Step, rest: &[Step], sink: &mut Sink) -> Flow {
    scope.context.count_step()?;
    match step {
        Step::Member(key) => member(scope, item, key, rest, sink),
        Step::AllMembers => match item.as_object() {
            Some(object) => follow_each(scope, children(object), rest, sink),
            None => scope.mismatch(
                ErrorKind::JsonObjectNotFound,
                "jsonpath wildcard member accessor can only be applied to an object",
            ),
        },
        Step::Elements(subscripts) => elements(scope, item, subscripts, rest, sink),
        Step::AllElements => match item.as_array() {
            Some(elements) => follow_each(scope, elements, rest, sink),
            None if scope.is_lax() => follow(scope, item.clone(), rest, sink),
            None => scope.mismatch(
                ErrorKind::JsonArrayNotFound,
                "jsonpath wildcard array accessor can only be applied to an array",
            ),
        },
        Step::Descendants { first, last } => descendants(scope, item, &(*first..=*last), rest, sink),
        Step::Filter(condition) => match predicate::test(Scope { current: item, ..scope }, condition)? {
            Some(true) => follow(scope, item.clone(), rest, sink),
            _ => Ok(()),
        },
        Step::Method(method) => method::call(scope, *method, item, &mut |result| follow(scope, result, rest, sink)),
        Step::Datetime(template) => {
            let value = datetime::parse(item, template.as_deref())?;
            follow(scope, Item::Datetime(value), rest, sink)
        }
        Step::Decimal(arguments) => follow(scope, Item::number(method::decimal(item, arguments)?), rest, sink),
        Step::Conversion(target, precision) => {
            let value = datetime::convert(scope.context, item, *target, *precision)?;
            follow(scope, Item::Datetime(value), rest, sink)
        }
    }
}

fn member(scope: Scope<'_>, item: &Item, key: &str, rest: &[Step], sink: &mut Sink) -> Flow {
    let Some(object) = item.as_object() else {
        let message = "jsonpath member accessor can only be applied to an object";
        return scope.mismatch(ErrorKind::JsonMemberNotFound, message);
    };
    match Cursor::new(object).field(key)? {
        Some(value) => follow(scope, Item::Json(value.to_jsonb()?), rest, sink),
        None if scope.tolerant => Ok(()),
        None => Err(failure(ErrorKind::JsonMemberNotFound, format!("JSON object does not contain key \"{key}\""))),
    }
}

/// In lax mode, an item that is not an array counts as an array with one element.
fn elements(scope: Scope<'_>, item: &Item, ranges: &[(Expr, Option<Expr>)], rest: &[Step], sink: &mut Sink) -> Flow {
    let array = item.as_array();
    if array.is_none() && !scope.is_lax() {
        return scope.mismatch(ErrorKind::JsonArrayNotFound, "jsonpath array accessor can only be applied to an array");
    }
    let last_index = array.map_or(0, |elements| elements.len() as i64 - 1);
    let scope = Scope { last_index, ..scope };
    for (from, to) in ranges {
        let from = subscript(scope, from)?;
        let to = to.as_ref().map_or(Ok(from), |to| subscript(scope, to))?;
        if from < 0 || from > to || to > last_index {
            scope.mismatch(ErrorKind::InvalidJsonSubscript, "jsonpath array subscript is out of bounds")?;
        }
        for index in from.max(0)..=to.min(last_index) {
            let element = array.map_or_else(|| item.clone(), |elements| Item::Json(elements[index as usize].clone()));
            follow(scope, element, rest, sink)?;
        }
    }
    Ok(())
}

fn subscript(scope: Scope<'_>, expr: &Expr) -> Flow<i64> {
    let invalid =
        |problem: &str| failure(ErrorKind::InvalidJsonSubscript, format!("jsonpath array subscript {problem}"));
    let items = collect(scope, expr)?;
    let number = single_number(&items).ok_or_else(|| invalid("is not a single numeric value"))?;
    number.truncate(0)?.to_i32().map(i64::from).map_err(|_| invalid("is out of integer range"))
}

/// Returns the elements of an array or the values of an object.
fn children(value: &Jsonb) -> impl Iterator<Item = &Jsonb> {
    let elements = if matches!(value, Jsonb::Array(_)) { value.as_elements() } else { &[] };
    elements.iter().chain(value.members().iter().map(|member| &member.1))
}

fn descendants(scope: Scope<'_>, item: &Item, levels: &RangeInclusive<u32>, rest: &[Step], sink: &mut Sink) -> Flow {
    let scope = Scope { tolerant: true, ..scope };
    let own = if *levels.start() == 0 { follow(scope, item.clone(), rest, sink) } else { Ok(()) };
    let Item::Json(container @ (Jsonb::Array(_) | Jsonb::Object(_))) = item else { return own };
    // PostgreSQL forgets a suppressed error at level 0 if there are further levels.
    if !(scope.silent && matches!(own, Err(Stop::Failed(_)))) {
        own?;
    }
    descend(scope, container, 1, levels, rest, sink)
}

/// Visits the children of `parent`, which are at `level`, and their descendants.
fn descend(
    scope: Scope<'_>,
    parent: &Jsonb,
    level: u32,
    levels: &RangeInclusive<u32>,
    rest: &[Step],
    sink: &mut Sink,
) -> Flow {
    if level > *levels.end() {
        return Ok(());
    }
    let leaves_only = *levels == (LAST_LEVEL..=LAST_LEVEL);
    for child in children(parent) {
        scope.context.count_step()?;
        let is_leaf = child.kind().is_scalar();
        if levels.contains(&level) || (leaves_only && is_leaf) {
            follow(scope, Item::Json(child.clone()), rest, sink)?;
        }
        if !is_leaf {
            grow(|| descend(scope, child, level + 1, levels, rest, sink))?;
        }
    }
    Ok(())
}
