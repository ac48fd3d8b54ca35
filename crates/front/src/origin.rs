//! The web origins from which browsers may call the HTTP API.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use url::Url;

/// A web origin, normalized to the form that browsers send in the `Origin` header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct CorsOrigin(pub(crate) String);

impl FromStr for CorsOrigin {
    type Err = InvalidOrigin;

    fn from_str(text: &str) -> Result<Self, InvalidOrigin> {
        let invalid = |reason: &'static str| InvalidOrigin { text: text.to_owned(), reason };
        if text.contains('*') {
            return Err(invalid("wildcards are not supported; list each origin"));
        }
        let url = Url::parse(text)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https") && !text.contains(','))
            .ok_or_else(|| invalid("expected http://HOST[:PORT] or https://HOST[:PORT]"))?;
        let origin = url.origin().ascii_serialization();
        if url.as_str().strip_suffix('/') != Some(origin.as_str()) {
            return Err(invalid("an origin has no user name, path, query or fragment"));
        }
        Ok(CorsOrigin(origin))
    }
}

impl TryFrom<String> for CorsOrigin {
    type Error = InvalidOrigin;

    fn try_from(text: String) -> Result<Self, InvalidOrigin> {
        text.parse()
    }
}

/// The error for text that is not a valid [`CorsOrigin`].
#[derive(Debug, thiserror::Error)]
#[error("invalid origin \"{text}\": {reason}")]
pub struct InvalidOrigin {
    text: String,
    reason: &'static str,
}
