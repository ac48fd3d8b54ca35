//! Writes the phrases that many statements share.

use crate::syntax::deparse::{Commas, Quoted, quote_literal, write_optional};
use crate::syntax::tree::{Name, Persistence};
use std::fmt::{self, Display, Formatter};

pub(super) const IF_EXISTS: &str = " IF EXISTS";

pub(super) const IF_NOT_EXISTS: &str = " IF NOT EXISTS";

/// Returns `text` if `condition` is true, and otherwise an empty string.
pub(super) fn when(condition: bool, text: &'static str) -> &'static str {
    if condition { text } else { "" }
}

/// Displays each item after a space.
pub(super) struct Spaced<'a, T>(pub(super) &'a [T]);

impl<T: Display> Display for Spaced<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|item| write!(f, " {item}"))
    }
}

/// Writes `prefix` and the name, if there is one.
pub(super) fn write_name(f: &mut Formatter<'_>, prefix: &str, name: &Option<Name>) -> fmt::Result {
    write_optional(f, prefix, name.as_deref().map(Quoted))
}

/// Writes `prefix` and the string constant, if there is one.
pub(super) fn write_string(f: &mut Formatter<'_>, prefix: &str, text: &Option<Name>) -> fmt::Result {
    write_optional(f, prefix, text.as_deref().map(quote_literal))
}

/// Writes `prefix` and `(item, …)`, if there are any items.
pub(super) fn write_parenthesized<T: Display>(f: &mut Formatter<'_>, prefix: &str, items: &[T]) -> fmt::Result {
    if items.is_empty() { Ok(()) } else { write!(f, "{prefix}({})", Commas(items)) }
}

/// Writes `CREATE [OR REPLACE] [TEMPORARY | UNLOGGED]`.
pub(super) fn write_create(f: &mut Formatter<'_>, or_replace: bool, persistence: Persistence) -> fmt::Result {
    let persistence = match persistence {
        Persistence::Permanent => "",
        Persistence::Unlogged => " UNLOGGED",
        Persistence::Temporary => " TEMPORARY",
    };
    write!(f, "CREATE{}{persistence}", when(or_replace, " OR REPLACE"))
}
