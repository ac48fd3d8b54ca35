//! Classifies failed S3 requests and converts them to Atoll's errors.
//!
//! Invariant: only `NoSuchKey` means that an object is missing, and only an object that is shorter than the requested
//! range is an `Io` error. Callers report these two as lost data, so a missing bucket or a network fault must never be
//! mistaken for them.

use atoll_model::{Error, ErrorKind};
use hyper::StatusCode;
use std::fmt;

/// The cause of a failed request.
#[derive(Clone, Debug)]
pub(super) enum S3Failure {
    /// The store sent an error. The status may be 200.
    Response { status: StatusCode, code: Option<String>, message: Option<String> },
    /// There was no usable response.
    Transport(String),
}

impl S3Failure {
    /// Parses an error response.
    pub(super) fn response(status: StatusCode, body: &str) -> S3Failure {
        let element = |name: &str| {
            let (_, rest) = body.split_once(&format!("<{name}>"))?;
            rest.split_once('<').map(|(text, _)| text.to_owned())
        };
        S3Failure::Response { status, code: element("Code"), message: element("Message") }
    }

    pub(super) fn timeout() -> S3Failure {
        S3Failure::Transport("the request timed out".to_owned())
    }

    /// Finds the failure among the sources of an error, or else describes its root cause.
    pub(super) fn from_error(error: &(dyn std::error::Error + 'static)) -> S3Failure {
        match (error.downcast_ref::<S3Failure>(), error.source()) {
            (Some(failure), _) => failure.clone(),
            (None, Some(source)) => S3Failure::from_error(source),
            (None, None) => S3Failure::Transport(error.to_string()),
        }
    }

    pub(super) fn has_code(&self, expected: &str) -> bool {
        matches!(self, S3Failure::Response { code: Some(code), .. } if code == expected)
    }

    /// True if the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        let S3Failure::Response { status, .. } = self else { return true };
        (status.is_server_error() && *status != StatusCode::NOT_IMPLEMENTED)
            || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(status)
            || ["InternalError", "RequestTimeout", "ServiceUnavailable", "SlowDown"].iter().any(|c| self.has_code(c))
            // The upload was damaged in transit.
            || self.has_code("BadDigest")
    }

    pub(super) fn has_status(&self, expected: StatusCode) -> bool {
        matches!(self, S3Failure::Response { status, .. } if *status == expected)
    }

    /// Converts the failure of an operation on an object to an error.
    pub(super) fn into_error(self, site: &str) -> Error {
        if self.has_code("NoSuchKey") {
            Error::new(ErrorKind::NoRow, "the object does not exist")
        } else if self.has_status(StatusCode::RANGE_NOT_SATISFIABLE) {
            too_short()
        } else {
            self.describe(ErrorKind::SiteUnavailable, site)
        }
    }

    /// Converts the failure of a new site's access check to an error with a hint.
    pub(super) fn into_check_error(self, site: &str) -> Error {
        let is_denied = self.has_status(StatusCode::UNAUTHORIZED)
            || self.has_status(StatusCode::FORBIDDEN)
            || self.has_code("ExpiredToken")
            || self.has_code("InvalidToken");
        if is_denied {
            self.describe(ErrorKind::InvalidPassword, site).hint("Check the credentials and their permissions.")
        } else {
            self.describe(ErrorKind::SiteUnavailable, site).hint("Check the options \"url\" and \"region\".")
        }
    }

    fn describe(self, kind: ErrorKind, site: &str) -> Error {
        let error = Error::new(kind, format!("request to object store \"{site}\" failed: {self}"));
        match self {
            S3Failure::Response { message: Some(message), .. } => error.detail(message),
            _ => error,
        }
    }
}

impl fmt::Display for S3Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            S3Failure::Response { code: Some(text), .. } | S3Failure::Transport(text) => f.write_str(text),
            S3Failure::Response { status, .. } => write!(f, "unexpected response with status {status}"),
        }
    }
}

impl std::error::Error for S3Failure {}

/// Returns the error for an object that has fewer bytes than were requested.
pub(super) fn too_short() -> Error {
    Error::new(ErrorKind::Io, "the object is too short")
}
