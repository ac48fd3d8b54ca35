//! The statements about subscriptions.
//!
//! Invariant: the output contains connection strings, so it must not be logged.

use super::phrases::{when, write_parenthesized};
use crate::syntax::deparse::{Quoted, quote_literal};
use crate::syntax::tree::{Name, SubscriptionAction};
use std::fmt::{self, Formatter};

pub(super) fn write(f: &mut Formatter<'_>, name: &Name, action: &SubscriptionAction) -> fmt::Result {
    let condition = when(matches!(action, SubscriptionAction::Drop { if_exists: true }), " IF EXISTS");
    write!(f, "{}{condition} {}", action.tag(), Quoted(name))?;
    match action {
        SubscriptionAction::Create { connection, publications, options } => {
            let names: Vec<String> = publications.iter().map(|name| Quoted(name).to_string()).collect();
            write!(f, " CONNECTION {} PUBLICATION {}", quote_literal(&connection.0), names.join(", "))?;
            write_parenthesized(f, " WITH ", options)
        }
        SubscriptionAction::Enable(is_enabled) => f.write_str(if *is_enabled { " ENABLE" } else { " DISABLE" }),
        SubscriptionAction::Connection(connection) => write!(f, " CONNECTION {}", quote_literal(&connection.0)),
        SubscriptionAction::Refresh(options) => {
            f.write_str(" REFRESH PUBLICATION")?;
            write_parenthesized(f, " WITH ", options)
        }
        SubscriptionAction::Set(options) => write_parenthesized(f, " SET ", options),
        SubscriptionAction::Drop { .. } => Ok(()),
    }
}
