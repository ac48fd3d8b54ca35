//! The errors for features that the test database lacks.

use atoll_model::{Error, Result};

/// Returns 0A000 for the first feature that is used.
pub(super) fn reject(features: &[(bool, &str)]) -> Result<()> {
    features.iter().find(|(is_used, _)| *is_used).map_or(Ok(()), |(_, feature)| Err(unsupported(feature)))
}

pub(super) fn unsupported(feature: &str) -> Error {
    Error::unsupported(format!("{feature} is not supported by the test database"))
}
