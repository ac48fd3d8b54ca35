//! Messages about names and precisions that are accepted in a shorter form than was written.
//!
//! Invariant: a notice depends only on the statement's text.

use super::limits::truncate_identifier;
use super::tree::{Expr, ExprKind, Literal, TypeName};

/// The greatest number of fractional digits in a second.
const MAX_PRECISION: i32 = 6;

/// A message for the client about a statement that was parsed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notice {
    /// `NOTICE` or `WARNING`.
    pub severity: &'static str,
    /// The SQLSTATE.
    pub sqlstate: &'static str,
    /// The text.
    pub message: String,
}

impl Notice {
    pub(super) fn truncated_identifier(name: &str) -> Notice {
        let message = format!("identifier \"{name}\" will be truncated to \"{}\"", truncate_identifier(name));
        Notice { severity: "NOTICE", sqlstate: "42622", message }
    }

    /// Returns the warning for a type whose seconds have too many fractional digits.
    pub(super) fn reduced_precision(ty: &TypeName) -> Option<Notice> {
        let (name, zone, index) = match ty.name.name.as_str() {
            "time" => ("TIME", "", 0),
            "timetz" => ("TIME", " WITH TIME ZONE", 0),
            "timestamp" => ("TIMESTAMP", "", 0),
            "timestamptz" => ("TIMESTAMP", " WITH TIME ZONE", 0),
            "interval" => ("INTERVAL", "", 1),
            _ => return None,
        };
        let Expr { kind: ExprKind::Literal(Literal::Integer(precision)), .. } = ty.modifiers.get(index)? else {
            return None;
        };
        (*precision > MAX_PRECISION).then(|| Notice {
            severity: "WARNING",
            sqlstate: "22023",
            message: format!("{name}({precision}){zone} precision reduced to maximum allowed, {MAX_PRECISION}"),
        })
    }
}
