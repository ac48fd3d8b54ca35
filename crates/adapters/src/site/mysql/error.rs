//! Converts MySQL and MariaDB errors to Atoll's errors.
//!
//! Invariant: a server error keeps its message, and its error number determines its kind. A broken connection becomes
//! `SiteUnavailable`. The caller decides what that means for a commit in progress, because that depends on what was
//! sent.

use crate::site::name::{SiteName, root_cause};
use atoll_model::{Error, ErrorKind};
use mysql_async::{DriverError, ServerError};

/// Error numbers that the code refers to by name.
pub(super) mod number {
    pub(in crate::site::mysql) const ACCESS_DENIED: u16 = 1045;
    pub(in crate::site::mysql) const NO_SUCH_DATABASE: u16 = 1049;
    pub(in crate::site::mysql) const DUPLICATE_KEY: u16 = 1062;
    pub(in crate::site::mysql) const INTERRUPTED: u16 = 1317;
    pub(in crate::site::mysql) const XA_UNKNOWN: u16 = 1397;
    pub(in crate::site::mysql) const TOO_MANY_STATEMENTS: u16 = 1461;
    pub(in crate::site::mysql) const TABLE_SKIPPED: u16 = 1684;
}

impl SiteName {
    /// Converts a driver error.
    pub(super) fn convert_mysql_error(&self, error: mysql_async::Error) -> Error {
        match error {
            mysql_async::Error::Server(server) => self.convert_mysql_server_error(&server),
            other => self.unavailable(root_cause(&other)),
        }
    }

    /// Converts an error that occurred while connecting.
    pub(super) fn mysql_connect_error(&self, error: mysql_async::Error) -> Error {
        match error {
            mysql_async::Error::Server(server) if error_kind(server.code) == Some(ErrorKind::TooManyConnections) => {
                self.convert_mysql_server_error(&server)
            }
            mysql_async::Error::Server(server) => self
                .unavailable(&server.message)
                .detail(format!("The site returned error {} (SQLSTATE {}).", server.code, server.state)),
            mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer) => {
                self.unavailable("the server does not support TLS")
            }
            other => self.unavailable(root_cause(&other)),
        }
    }

    fn convert_mysql_server_error(&self, server: &ServerError) -> Error {
        let kind = match error_kind(server.code) {
            Some(ErrorKind::SiteUnavailable) => return self.unavailable(&server.message),
            Some(kind) => kind,
            None => {
                return Error::unclassified(format!(
                    "site \"{}\" returned error {} (SQLSTATE {}): {}",
                    self.0, server.code, server.state, server.message
                ));
            }
        };
        let error = Error::new(kind, server.message.clone()).detail(format!("At site \"{}\".", self.0));
        match (kind, duplicate_index_name(&server.message)) {
            _ if server.code == number::TOO_MANY_STATEMENTS => error
                .hint("Increase max_prepared_stmt_count on that server. The limit is shared by all of its clients."),
            (ErrorKind::UniqueViolation, Some(key)) => error.constraint(key),
            _ => error,
        }
    }
}

/// Extracts the index name from a duplicate key message: `… for key 'table.index'`. The table name is optional.
fn duplicate_index_name(message: &str) -> Option<&str> {
    let key = message.strip_suffix('\'')?.rsplit('\'').next()?;
    Some(key.rsplit('.').next().unwrap_or(key))
}

/// Maps a MySQL error number to an error kind.
fn error_kind(code: u16) -> Option<ErrorKind> {
    Some(match code {
        number::DUPLICATE_KEY | 1586 => ErrorKind::UniqueViolation,
        1205 | 3572 => ErrorKind::LockTimeout,
        1213 | 1614 => ErrorKind::Deadlock,
        // A row changed since the snapshot, the transaction was rolled back, or a table definition changed.
        1020 | 1402 | 1412 | 1613 | 1615 => ErrorKind::SerializationFailure,
        1399 => ErrorKind::InFailedTransaction,
        number::XA_UNKNOWN => ErrorKind::UndefinedObject,
        1440 => ErrorKind::DuplicateObject,
        1048 | 1364 => ErrorKind::NotNullViolation,
        1216 | 1217 | 1451 | 1452 => ErrorKind::ForeignKeyViolation,
        3819 | 4025 => ErrorKind::CheckViolation,
        1406 => ErrorKind::StringTooLong,
        1264 | 1690 => ErrorKind::NumericOutOfRange,
        1292 | 1441 => ErrorKind::DatetimeOverflow,
        1366 => ErrorKind::InvalidText,
        1300 => ErrorKind::InvalidEncoding,
        1146 => ErrorKind::UndefinedTable,
        1054 => ErrorKind::UndefinedColumn,
        1050 => ErrorKind::DuplicateTable,
        number::NO_SUCH_DATABASE => ErrorKind::InvalidCatalog,
        1044 | number::ACCESS_DENIED | 1142 | 1143 | 1227 => ErrorKind::InsufficientPrivilege,
        1290 | 1792 | 1836 => ErrorKind::ReadOnlyTransaction,
        1040 | 1203 | 1226 => ErrorKind::TooManyConnections,
        1021 | 1114 => ErrorKind::DiskFull,
        1037 | 1038 | 1041 | 1206 => ErrorKind::OutOfMemory,
        1071 | 1118 | 1153 | 1390 | number::TOO_MANY_STATEMENTS => ErrorKind::ProgramLimit,
        number::INTERRUPTED | 1969 | 3024 => ErrorKind::QueryCanceled,
        // The server is closing the connection or shutting down.
        1053 | 1080 | 1152 | 1158..=1161 | 1184 | 1927 | 4031 => ErrorKind::SiteUnavailable,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_error(code: u16, message: &str) -> Error {
        let server = ServerError { code, message: message.into(), state: "HY000".into() };
        SiteName("s".into()).convert_mysql_error(mysql_async::Error::Server(server))
    }

    #[test]
    fn maps_error_numbers_to_kinds() {
        let _tolerance = atoll_defects::tolerate();
        assert_eq!(server_error(1213, "Deadlock found").kind(), ErrorKind::Deadlock);
        assert_eq!(server_error(1927, "Connection was killed").kind(), ErrorKind::SiteUnavailable);
        assert_eq!(server_error(9999, "?").kind(), ErrorKind::Internal);
    }

    #[test]
    fn duplicate_key_error_names_index() {
        for message in ["Duplicate entry 'it's-f7.i2' for key 'i2'", "Duplicate entry '1' for key 'f7.i2'"] {
            assert_eq!(server_error(1062, message).constraint_name(), Some("i2"), "{message}");
        }
    }
}
