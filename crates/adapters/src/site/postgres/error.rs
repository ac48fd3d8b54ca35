//! Converts PostgreSQL errors to Atoll's errors.
//!
//! Invariant: a server error keeps its message, and its SQLSTATE if Atoll has a kind for it. A broken connection
//! becomes `SiteUnavailable`. The caller decides what that means for a commit in progress, because that depends on what
//! was sent.

use crate::site::name::{SiteName, root_cause};
use atoll_model::{Cause, Error, ErrorKind, Table};
use tokio_postgres::error::{DbError, Severity, SqlState};

/// The fields of an error that a server has sent.
pub(super) struct ServerError<'a> {
    pub(super) sqlstate: &'a str,
    pub(super) message: &'a str,
    pub(super) detail: Option<&'a str>,
    pub(super) hint: Option<&'a str>,
}

impl SiteName {
    /// Converts a driver error.
    pub(super) fn convert_postgres_error(&self, error: &tokio_postgres::Error) -> Error {
        match error.as_db_error() {
            Some(server) => self.convert_postgres_server_error(server),
            None if is_connection_lost(error) => self.unavailable(root_cause(error)),
            None if let Some(inner) = wrapped_error(error) => inner,
            None => Error::internal(format!("request to site \"{}\" failed: {}", self.0, root_cause(error))),
        }
    }

    /// Converts an error that occurred while connecting.
    pub(super) fn connect_error(&self, error: &tokio_postgres::Error) -> Error {
        match error.as_db_error() {
            Some(server) if *server.code() == SqlState::TOO_MANY_CONNECTIONS => {
                self.convert_postgres_server_error(server)
            }
            Some(server) => self
                .unavailable(server.message())
                .detail(format!("The site returned SQLSTATE {}.", server.code().code())),
            None => self.unavailable(root_cause(error)),
        }
    }

    fn convert_postgres_server_error(&self, server: &DbError) -> Error {
        if is_fatal(server) {
            return self.unavailable(server.message());
        }
        let error = self.convert_server_error(&ServerError {
            sqlstate: server.code().code(),
            message: server.message(),
            detail: server.detail(),
            hint: server.hint(),
        });
        let error = if is_memory_shortage(server) { error.because(Cause::MemoryShortage) } else { error };
        match server.constraint() {
            Some(constraint) => error.constraint(constraint),
            None => error,
        }
    }

    /// Converts an error by its SQLSTATE.
    pub(super) fn convert_server_error(&self, server: &ServerError<'_>) -> Error {
        let ServerError { sqlstate, message, detail, hint } = *server;
        let kind = ErrorKind::ALL.iter().copied().find(|kind| kind.sqlstate() == sqlstate);
        let mut error = match kind.or_else(|| kind_by_class(sqlstate)) {
            Some(ErrorKind::Internal) => Error::unclassified(message.to_owned()),
            Some(kind) => Error::new(kind, message.to_owned()),
            None => Error::unclassified(format!("site \"{}\" returned SQLSTATE {sqlstate}: {message}", self.0)),
        };
        error = match detail {
            Some(detail) => error.detail(detail),
            None => error.detail(format!("At site \"{}\".", self.0)),
        };
        if let Some(hint) = hint {
            error = error.hint(hint);
        }
        error
    }
}

/// Returns true if an allocation has failed. Full lock tables and a routine's RAISE can have the same SQLSTATE.
fn is_memory_shortage(server: &DbError) -> bool {
    *server.code() == SqlState::OUT_OF_MEMORY
        && server.message() == "out of memory"
        && server.routine() != Some("exec_stmt_raise")
}

/// Maps a SQLSTATE that has no error kind of its own to a kind of the same class.
fn kind_by_class(sqlstate: &str) -> Option<ErrorKind> {
    Some(match sqlstate.get(..2)? {
        "08" => ErrorKind::SiteUnavailable,
        "22" => ErrorKind::InvalidParameterValue,
        "23" => ErrorKind::CheckViolation,
        "40" => ErrorKind::SerializationFailure,
        "53" => ErrorKind::OutOfMemory,
        "54" => ErrorKind::ProgramLimit,
        "55" => ErrorKind::NotInPrerequisiteState,
        "58" => ErrorKind::Io,
        _ => return None,
    })
}

/// Returns true if the server closes or rejects the connection with this error.
fn is_fatal(server: &DbError) -> bool {
    matches!(server.parsed_severity(), Some(Severity::Fatal | Severity::Panic))
        || [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN, SqlState::CANNOT_CONNECT_NOW].contains(server.code())
}

/// Extracts an Atoll error that the driver has wrapped, such as a failure to encode a value.
fn wrapped_error(error: &tokio_postgres::Error) -> Option<Error> {
    std::error::Error::source(error)?.downcast_ref::<Error>().cloned()
}

/// Returns true if the connection is lost.
fn is_connection_lost(error: &tokio_postgres::Error) -> bool {
    match error.as_db_error() {
        Some(server) => is_fatal(server),
        None => {
            error.is_closed()
                || std::error::Error::source(error).is_some_and(|e| e.is::<std::io::Error>())
                || error.to_string().contains("communicating with the server")
        }
    }
}

/// Rewrites a unique violation to use the user's names for the constraint and the table.
pub(super) fn with_user_names(error: Error, table: &Table, user_name_of: impl Fn(&str) -> Option<String>) -> Error {
    if error.kind() != ErrorKind::UniqueViolation {
        return error;
    }
    let site_name = error.constraint_name().unwrap_or_default();
    let name = user_name_of(site_name).unwrap_or_else(|| site_name.to_owned());
    let message = if error.message().starts_with("could not create unique index") {
        format!("could not create unique index \"{name}\"")
    } else {
        format!("duplicate key value violates unique constraint \"{name}\"")
    };
    let renamed = error.reworded(message).constraint(name).table(&table.name);
    match error.detail_text() {
        Some(detail) => renamed.detail(detail),
        None => renamed,
    }
}
