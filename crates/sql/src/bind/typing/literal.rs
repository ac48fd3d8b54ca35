//! Reads string literals, whose values can depend on the session.

use crate::algebra::{Conversion, Expr, ExprKind};
use crate::bind::binder::Binder;
use crate::bind::rules;
use crate::catalog::TypeId;
use crate::types::{Datum, Type};
use atoll_model::Result;

/// What the value of a literal depends on besides its text. Each kind includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum LiteralDependency {
    /// Nothing.
    #[default]
    None,
    /// `TimeZone`, `DateStyle`, `IntervalStyle` or `xmloption`.
    Settings,
    /// The start of the transaction, as for `'today'`.
    Clock,
}

impl LiteralDependency {
    fn of(text: &str, ty: &Type) -> Self {
        let reads_settings = |id: TypeId| {
            matches!(
                id,
                TypeId::DATE | TypeId::TIME | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ | TypeId::INTERVAL | TypeId::XML
            )
        };
        if ty.any(&|part| is_relative_time(text, part.id)) {
            LiteralDependency::Clock
        } else if ty.any(&|part| reads_settings(part.id)) {
            LiteralDependency::Settings
        } else {
            LiteralDependency::None
        }
    }
}

/// Returns true if the value of a literal depends on the current time.
fn is_relative_time(text: &str, ty: TypeId) -> bool {
    let has_word = |word| text.split(|c: char| !c.is_ascii_alphabetic()).any(|part| part.eq_ignore_ascii_case(word));
    match ty {
        // The offset of a zone depends on the date.
        TypeId::TIMETZ => !has_numeric_offset(text),
        TypeId::DATE | TypeId::TIME | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ => {
            ["now", "today", "tomorrow", "yesterday"].into_iter().any(has_word)
        }
        _ => false,
    }
}

/// Returns true for a time such as `10:00:00+02`, which is the form that definitions store.
fn has_numeric_offset(text: &str) -> bool {
    let is_numeric = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b':' | b'.'));
    text.split_once(['+', '-'])
        .is_some_and(|(time, offset)| time.contains(':') && is_numeric(time) && is_numeric(offset))
}

/// Binds a literal of type `ty`. If it depends on the clock, each execution reads it again, unless the caller has
/// fixed the time of the statement's literals.
pub(super) fn bind(b: &Binder<'_>, text: &str, ty: &Type) -> Result<ExprKind> {
    let value = Datum::parse(text, ty, b.settings)?;
    let dependency = LiteralDependency::of(text, ty);
    let is_fixed =
        dependency != LiteralDependency::None && !rules::is_in_definition(b) && b.schema.fix_literal(dependency);
    if dependency == LiteralDependency::Clock && !is_fixed {
        return Ok(ExprKind::Convert(Conversion::ViaText, Box::new(Expr::constant(text, TypeId::TEXT))));
    }
    Ok(ExprKind::Constant(value))
}
