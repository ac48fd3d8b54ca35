//! The error of a statement that has met a damaged replica for which another one can stand in.

use atoll_model::{Error, ErrorKind};

/// Returns an error that callers retry, as after a failover. `damage` is the error of the replica.
pub(crate) fn retry_error(damage: &Error) -> Error {
    Error::new(ErrorKind::SerializationFailure, "the transaction has read a damaged replica, which is no longer used")
        .detail(damage.message().to_owned())
        .hint("Retry the transaction.")
}
