//! `Idempotency-Key` support: a retried request has no further effect and receives the original response.
//!
//! Invariant: the response is committed in the same transaction as the request's writes. It is replayed only for the
//! same user, endpoint and request content.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::{RequestKey, Session, StoredResponse};
use axum::http::{HeaderMap, HeaderValue};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;

use super::step::{AnswerColumn, QueryAnswer, SqlStep};

/// The request header that holds the idempotency key.
pub(super) const HEADER: &str = "idempotency-key";

/// The response header that marks a replayed response.
pub(super) const REPLAYED_HEADER: &str = "idempotency-replayed";

/// The endpoint name under which the keys of `POST /query` are stored. No user-defined endpoint can have this name.
pub(super) const QUERY_ENDPOINT: &str = "POST /query";

/// Maximum length of a key, in bytes.
const MAX_KEY_BYTES: usize = 255;

/// Validates the header value and returns the key.
///
/// # Errors
/// 22023 for an invalid key.
pub(super) fn parse_key(value: &HeaderValue) -> Result<&str> {
    value.to_str().ok().filter(|key| (1..=MAX_KEY_BYTES).contains(&key.len())).ok_or_else(|| {
        Error::invalid_value(format!("Idempotency-Key must consist of 1 to {MAX_KEY_BYTES} ASCII characters"))
    })
}

/// Rejects the header on a route whose effect is not transactional, because a retry would repeat that effect.
///
/// # Errors
/// 0A000 if the request has the header.
pub(super) fn reject(headers: &HeaderMap) -> Result<()> {
    if headers.contains_key(HEADER) {
        return Err(Error::unsupported("Idempotency-Key is not supported for this route")
            .hint("Omit the header, and check the state of the cluster before you retry."));
    }
    Ok(())
}

/// The stored part of a response. Responses stored by earlier releases have only `columns` and `data`.
#[derive(Serialize, Deserialize)]
struct StoredResponseBody<'a> {
    columns: Cow<'a, [AnswerColumn]>,
    data: Cow<'a, RawValue>,
    #[serde(default)]
    message: String,
    #[serde(default)]
    rows_affected: u64,
    #[serde(default)]
    truncated: bool,
    timestamp: Option<u64>,
}

/// A request with an idempotency key.
pub(super) struct IdempotentRequest {
    key: RequestKey,
    /// Digest of the request content, used to detect reuse of the key for a different request.
    request_digest: String,
}

impl IdempotentRequest {
    /// Creates an idempotent request from the header value `key`. The strings in `content_parts` are hashed to
    /// identify the request's content.
    ///
    /// # Errors
    /// 22023 for an invalid key.
    pub(super) fn new(
        key: &HeaderValue,
        endpoint: String,
        user: &str,
        content_parts: &[&str],
    ) -> Result<IdempotentRequest> {
        let key = parse_key(key)?;
        let mut digest = Context::new(&SHA256);
        for part in content_parts {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part.as_bytes());
        }
        let request_digest = digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let key = RequestKey { endpoint, user: user.to_owned(), key: key.to_owned() };
        Ok(IdempotentRequest { key, request_digest })
    }

    /// Returns true if the response must be stored. Read-only SQL sent to `/query` is executed again instead.
    ///
    /// # Errors
    /// 0A000 for SQL whose writes cannot commit atomically with the response.
    pub(super) fn applies_to(&self, session: &dyn Session, steps: &[SqlStep]) -> Result<bool> {
        match steps {
            [step] if self.key.endpoint == QUERY_ENDPOINT => session.needs_stored_response(&step.sql),
            _ => Ok(true),
        }
    }

    /// Returns the stored response for this key, if there is one.
    ///
    /// # Errors
    /// 22023 if the key was used for a different request.
    pub(super) async fn find_response(&self, session: &mut dyn Session) -> Result<Option<QueryAnswer>> {
        let stored = session.find_stored_response(&self.key).await?;
        // Discard the usage statistics of this lookup, so that the site that it read is not listed in `executed_on`.
        session.take_usage();
        let Some(stored) = stored else { return Ok(None) };
        if stored.request != self.request_digest {
            return Err(Error::invalid_value("Idempotency-Key was already used for a different request")
                .hint("Use a new key for each request, and reuse it only for retries."));
        }
        let StoredResponseBody { columns, data, message, rows_affected, truncated, timestamp } =
            serde_json::from_str(&stored.response)
                .map_err(|e| Error::new(ErrorKind::DataCorrupted, format!("stored response is corrupt: {e}")))?;
        let mut response = QueryAnswer::replayed(columns.into_owned(), data.into_owned());
        response.message = message;
        response.rows_affected = rows_affected;
        response.truncated = truncated;
        response.timestamp = timestamp;
        Ok(Some(response))
    }

    /// Stores the response in the session's current transaction.
    ///
    /// # Errors
    /// Any error from the write.
    pub(super) async fn store_response(&self, session: &mut dyn Session, response: &QueryAnswer) -> Result<()> {
        let stored = StoredResponseBody {
            columns: Cow::Borrowed(&response.columns),
            data: Cow::Borrowed(&response.data),
            message: response.message.clone(),
            rows_affected: response.rows_affected,
            truncated: response.truncated,
            timestamp: response.timestamp,
        };
        let response = serde_json::to_string(&stored)
            .map_err(|e| Error::internal(format!("could not serialize response: {e}")))?;
        session.store_response(&self.key, StoredResponse { request: self.request_digest.clone(), response }).await
    }
}
