//! The name of a site and the cause of its failure, for use in messages.

use atoll_model::Error;

/// The name of a site.
#[derive(Clone, Debug)]
pub(super) struct SiteName(pub(super) String);

impl SiteName {
    /// Returns the error for a site that cannot be reached.
    pub(super) fn unavailable(&self, reason: impl std::fmt::Display) -> Error {
        Error::site_outage(&self.0, format_args!("is unavailable: {reason}"))
    }
}

/// Returns the message of a driver error's innermost source.
pub(super) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
