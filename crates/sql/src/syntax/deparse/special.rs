//! Functions with syntax of their own: EXTRACT, OVERLAY, POSITION, SUBSTRING and TRIM.
//!
//! Invariant: a call is written in that syntax only if it is parsed back into the same call. Stored definitions need
//! the syntax, because nodes of earlier releases do not know the underlying functions.

use super::expr::restricted;
use crate::syntax::Keyword as K;
use crate::syntax::tree::{Expr, ExprKind, FunctionCall, Literal};
use std::fmt::{self, Display, Formatter};

/// Writes a call, in its own syntax if it has one.
pub(super) fn write_call(f: &mut Formatter<'_>, call: &FunctionCall) -> fmt::Result {
    if !matches!(call.name.qualifiers.as_slice(), [schema] if schema == "pg_catalog") || !is_plain(call) {
        return call.fmt(f);
    }
    let arguments: Vec<&Expr> = call.arguments.iter().map(|argument| &argument.value).collect();
    match (call.name.name.as_str(), arguments.as_slice()) {
        ("extract", [Expr { kind: ExprKind::Literal(literal @ Literal::String(field)), .. }, source]) => {
            if is_field_word(field) {
                write!(f, "EXTRACT({field} FROM {source})")
            } else {
                write!(f, "EXTRACT({literal} FROM {source})")
            }
        }
        ("overlay", [text, new, start]) => write!(f, "OVERLAY({text} PLACING {new} FROM {start})"),
        ("overlay", [text, new, start, count]) => write!(f, "OVERLAY({text} PLACING {new} FROM {start} FOR {count})"),
        ("position", [text, part]) => write!(f, "POSITION({} IN {})", restricted(part), restricted(text)),
        ("substring", [text, start]) => write!(f, "SUBSTRING({} FROM {start})", restricted(text)),
        ("substring", [text, start, count]) => write!(f, "SUBSTRING({} FROM {start} FOR {count})", restricted(text)),
        ("btrim", [text]) => write!(f, "TRIM({text})"),
        ("btrim", [text, characters]) => write!(f, "TRIM(BOTH {characters} FROM {text})"),
        ("ltrim", [text, characters]) => write!(f, "TRIM(LEADING {characters} FROM {text})"),
        ("rtrim", [text, characters]) => write!(f, "TRIM(TRAILING {characters} FROM {text})"),
        _ => call.fmt(f),
    }
}

/// Returns true if a call has nothing but positional arguments.
pub(super) fn is_plain(call: &FunctionCall) -> bool {
    let FunctionCall { name: _, arguments, star, distinct, variadic, order_by, within_group, filter, over, json } =
        call;
    !(*star || *distinct || *variadic || *within_group)
        && order_by.is_empty()
        && filter.is_none()
        && over.is_none()
        && json.is_none()
        && arguments.iter().all(|argument| argument.name.is_none())
}

/// Returns true if the field of EXTRACT can be written without quotes.
pub(super) fn is_field_word(field: &str) -> bool {
    (1..=crate::syntax::MAX_NAME_BYTES).contains(&field.len())
        && field.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        && matches!(K::lookup(field), None | Some(K::Year | K::Month | K::Day | K::Hour | K::Minute | K::Second))
}
