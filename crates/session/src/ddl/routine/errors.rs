//! The errors for invalid definitions of routines.

use crate::ddl::Binder;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::schema::{CatalogSchema, DEFINITION_SETTINGS};
use atoll_sql::bind::Context;

pub(super) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidFunctionDefinition, message.into())
}

/// Returns the error for an extension's script that declares something in C.
pub(crate) fn needs_c(kind: ErrorKind, extension: &str) -> Error {
    Error::new(kind, format!("extension \"{extension}\" needs language C, which is not supported"))
        .hint("Only extensions that are written in SQL and PL/pgSQL can be installed from files.")
}

/// Runs `resolve` with the session's search path.
pub(super) fn with_context<T>(binder: &Binder<'_>, resolve: impl FnOnce(Context<'_>) -> Result<T>) -> Result<T> {
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    resolve(Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: binder.text })
}
