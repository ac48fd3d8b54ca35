//! Validates `WITH (…)` for views and indexes.
//!
//! Invariant: a parameter is accepted only if it cannot affect results. Parameters that PostgreSQL does not recognize
//! are rejected.

use super::BoundDdl;
use crate::syntax::fold;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use datafusion::sql::sqlparser::ast::{CreateTableOptions, Expr, SqlOption};

/// Validates the options of a view.
pub(super) fn check_view_options(options: &CreateTableOptions, bound: &mut BoundDdl) -> Result<()> {
    let CreateTableOptions::With(options) = options else { return Ok(()) };
    for option in options {
        let SqlOption::KeyValue { key, value } = option else { return Err(unrecognized(&option.to_string())) };
        match fold(key).as_str() {
            "security_invoker" if is_on(value)? => {
                return Err(Error::unsupported(
                    "security_invoker is not supported; views always use their owner's privileges",
                ));
            }
            "security_barrier" if is_on(value)? => bound.warning(
                "01000",
                "security_barrier has no effect: query conditions may be evaluated on rows that the view excludes"
                    .into(),
            ),
            // Views are not updatable, so `check_option` has nothing to check.
            "security_invoker" | "security_barrier" | "check_option" => {}
            other => return Err(unrecognized(other)),
        }
    }
    Ok(())
}

/// Validates the options of an index.
pub(super) fn check_index_options(options: &[Expr]) -> Result<()> {
    for option in options {
        let key = match option {
            Expr::BinaryOp { left, .. } => &**left,
            name => name,
        };
        let name = key.to_string().trim_matches('"').to_lowercase();
        if !matches!(name.as_str(), "fillfactor" | "deduplicate_items" | "vacuum_cleanup_index_scale_factor") {
            return Err(unrecognized(&name));
        }
    }
    Ok(())
}

fn is_on(value: &Expr) -> Result<bool> {
    let value = atoll_model::text::parse(&SqlType::Bool, value.to_string().trim_matches('\''))?;
    Ok(matches!(value, Value::Bool(true)))
}

fn unrecognized(name: &str) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("unrecognized parameter \"{name}\""))
}
