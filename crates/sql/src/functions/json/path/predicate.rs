//! Evaluates the predicates of a JSON path.
//!
//! Invariant: the logic is three-valued, with `None` for unknown. An error that depends on the data makes a predicate
//! unknown.

use super::evaluate::{collect, collect_operand, exists};
use super::state::{Context, Item, Scope, suppress};
use crate::stack::grow;
use crate::types::Jsonb;
use crate::types::json::path::tree::{Comparison, Expr, Predicate};
use atoll_model::Result;
use std::cmp::Ordering;

/// Returns the truth value of `predicate`.
pub(super) fn test(scope: Scope<'_>, predicate: &Predicate) -> Result<Option<bool>> {
    let scope = Scope { silent: true, ..scope };
    grow(|| match predicate {
        Predicate::And(left, right) => connective(scope, left, right, false),
        Predicate::Or(left, right) => connective(scope, left, right, true),
        Predicate::Not(operand) => Ok(test(scope, operand)?.map(|value| !value)),
        Predicate::IsUnknown(operand) => Ok(Some(test(scope, operand)?.is_none())),
        Predicate::Exists(operand) => suppress(exists(scope, operand), true),
        Predicate::Compare(comparison, left, right) => comparison_test(scope, *comparison, left, right),
        Predicate::StartsWith(text, prefix) => starts_with(scope, text, prefix),
        Predicate::LikeRegex(text, pattern) => like_regex(scope, text, *pattern),
    })
}

/// Evaluates `&&` or `||`. An operand with the value `decisive` determines the result.
fn connective(scope: Scope<'_>, left: &Predicate, right: &Predicate, decisive: bool) -> Result<Option<bool>> {
    let left = test(scope, left)?;
    if left == Some(decisive) {
        return Ok(left);
    }
    let right = test(scope, right)?;
    Ok(if right == Some(!decisive) { left } else { right })
}

/// Combines the results for all items of the operands. In lax mode true takes precedence, in strict mode unknown.
fn any(scope: Scope<'_>, results: impl Iterator<Item = Result<Option<bool>>>) -> Result<Option<bool>> {
    let decisive = scope.is_lax().then_some(true);
    let mut combined = Some(false);
    for result in results {
        scope.context.count_step()?;
        match result? {
            Some(false) => {}
            result if result == decisive => return Ok(result),
            result => combined = result,
        }
    }
    Ok(combined)
}

fn pairs<'a>(left: &'a [Item], right: &'a [Item]) -> impl Iterator<Item = (&'a Item, &'a Item)> {
    left.iter().flat_map(move |a| right.iter().map(move |b| (a, b)))
}

fn comparison_test(scope: Scope<'_>, comparison: Comparison, left: &Expr, right: &Expr) -> Result<Option<bool>> {
    let Some(left) = suppress(collect_operand(scope, left), true)? else { return Ok(None) };
    let Some(right) = suppress(collect_operand(scope, right), true)? else { return Ok(None) };
    any(scope, pairs(&left, &right).map(|(a, b)| compare(scope.context, comparison, a, b)))
}

fn compare(context: &Context<'_>, comparison: Comparison, a: &Item, b: &Item) -> Result<Option<bool>> {
    let order = match (a, b) {
        (Item::Json(Jsonb::Null), Item::Json(Jsonb::Null)) => Some(Ordering::Equal),
        (Item::Json(Jsonb::Null), _) | (_, Item::Json(Jsonb::Null)) => {
            return Ok(Some(comparison == Comparison::NotEqual));
        }
        (Item::Json(a), Item::Json(b)) if a.kind() == b.kind() && a.kind().is_scalar() => Some(a.compare(b)),
        (Item::Datetime(a), Item::Datetime(b)) => a.compare(b, context.use_zone, context.environment.settings())?,
        _ => None,
    };
    Ok(order.map(|order| match comparison {
        Comparison::Equal => order.is_eq(),
        Comparison::NotEqual => order.is_ne(),
        Comparison::Less => order.is_lt(),
        Comparison::LessOrEqual => order.is_le(),
        Comparison::Greater => order.is_gt(),
        Comparison::GreaterOrEqual => order.is_ge(),
    }))
}

fn starts_with(scope: Scope<'_>, text: &Expr, prefix: &Expr) -> Result<Option<bool>> {
    let Some(texts) = suppress(collect_operand(scope, text), true)? else { return Ok(None) };
    let Some(prefixes) = suppress(collect(scope, prefix), true)? else { return Ok(None) };
    let test_pair = |text: &Item, prefix: &Item| -> Option<bool> { Some(text.as_str()?.starts_with(prefix.as_str()?)) };
    any(scope, pairs(&texts, &prefixes).map(|(text, prefix)| Ok(test_pair(text, prefix))))
}

fn like_regex(scope: Scope<'_>, text: &Expr, pattern: usize) -> Result<Option<bool>> {
    let Some(texts) = suppress(collect_operand(scope, text), true)? else { return Ok(None) };
    let regex = &scope.context.regexes[pattern];
    let environment = scope.context.environment;
    any(scope, texts.iter().map(|item| item.as_str().map(|text| regex.is_match(text, environment)).transpose()))
}
