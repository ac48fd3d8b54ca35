//! The form in which column constraints and table constraints are bound.

use atoll_model::{Deferral, NewForeignKey, NewIndex};
use atoll_sql::syntax::tree::{ConstraintAttributes, Expr};

/// A supported constraint that belongs to a table, even if it was written in a column's definition.
pub(crate) enum TableConstraint<'a> {
    PrimaryKey { name: Option<String>, columns: Vec<String> },
    Unique(NewIndex),
    Check { name: Option<String>, expr: &'a Expr },
    ForeignKey(NewForeignKey),
}

pub(crate) fn deferral(attributes: ConstraintAttributes) -> Deferral {
    match (attributes.deferrable, attributes.initially_deferred) {
        (_, true) => Deferral::Deferred,
        (true, false) => Deferral::Immediate,
        (false, false) => Deferral::Never,
    }
}
