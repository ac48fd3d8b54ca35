//! `Idempotency-Key`: a request that is sent again, because its answer was lost, changes nothing and gets the first answer.
//!
//! Invariant: the answer is committed with what the request has changed, and is given again to the same user, endpoint and request alone.

use super::query::{AnswerColumn, QueryAnswer};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::{KeptAnswer, RequestKey, Session};
use axum::http::HeaderValue;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;

/// The header by which a request asks for that.
pub(super) const HEADER: &str = "idempotency-key";

/// The header of an answer to a request that has come before.
pub(super) const REPLAYED: &str = "idempotency-replayed";

/// Longest key, in bytes.
const MAX_KEY: usize = 255;

/// The header's value.
///
/// # Errors
/// 22023 for what is no key.
pub(super) fn key(value: &HeaderValue) -> Result<&str> {
    value.to_str().ok().filter(|key| (1..=MAX_KEY).contains(&key.len())).ok_or_else(|| {
        Error::new(
            ErrorKind::InvalidParameterValue,
            format!("an Idempotency-Key has 1 to {MAX_KEY} characters of ASCII"),
        )
    })
}

/// What is kept of an answer: all that an endpoint gives of it.
#[derive(Serialize, Deserialize)]
struct Kept<'a> {
    columns: Cow<'a, [AnswerColumn]>,
    data: Cow<'a, RawValue>,
}

/// A request that is to count once.
pub(super) struct Once {
    key: RequestKey,
    /// What tells it from other requests.
    request: String,
}

impl Once {
    /// `key`: the header's value; `request`: what tells the request from others.
    ///
    /// # Errors
    /// 22023 for what is no key.
    pub(super) fn of(key: &HeaderValue, endpoint: String, user: &str, request: &[&str]) -> Result<Once> {
        let key = self::key(key)?;
        let mut digest = Context::new(&SHA256);
        for part in request {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part.as_bytes());
        }
        let request = digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let key = RequestKey { endpoint, user: user.to_owned(), key: key.to_owned() };
        Ok(Once { key, request })
    }

    /// The answer that was given before.
    ///
    /// # Errors
    /// 22023: to another request.
    pub(super) async fn before(&self, session: &mut dyn Session) -> Result<Option<QueryAnswer>> {
        let Some(kept) = session.find_answer(&self.key).await? else { return Ok(None) };
        if kept.request != self.request {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                "this Idempotency-Key was used for another request",
            )
            .hint("Each request has a key of its own, which it keeps when it is sent again."));
        }
        let Kept { columns, data } = serde_json::from_str(&kept.answer)
            .map_err(|e| Error::internal(format!("a kept answer is damaged: {e}")))?;
        Ok(Some(QueryAnswer::given_before(columns.into_owned(), data.into_owned())))
    }

    /// Keeps an answer.
    ///
    /// # Errors
    /// Those of writing.
    pub(super) async fn keep(&self, session: &mut dyn Session, answer: &QueryAnswer) -> Result<()> {
        let kept = Kept { columns: Cow::Borrowed(&answer.columns), data: Cow::Borrowed(&answer.data) };
        let answer =
            serde_json::to_string(&kept).map_err(|e| Error::internal(format!("an answer cannot be kept: {e}")))?;
        session.write_answer(&self.key, KeptAnswer { request: self.request.clone(), answer }).await
    }
}
