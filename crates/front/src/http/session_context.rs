//! Session state that a client passes between requests, possibly to different nodes: the session clock, and the request
//! ID of a retried write. The session clock summarizes the versions of leaderless rows that the client has read or
//! written.
//!
//! Invariant: each request runs in its own session, and these values are applied as session settings before its first
//! statement. Error responses also carry the clock, because a write may have been applied despite error 40003.

use atoll_model::{Error, Result};
use atoll_ports::session::Session;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use std::sync::{Arc, OnceLock};
use utoipa::ToSchema;

use super::error::HttpError;

/// The request and response header that holds the session clock.
pub(super) const SESSION_HEADER: HeaderName = HeaderName::from_static("atoll-session");

const CLOCK_SETTING: &str = "atoll.session_clock";

/// The session clocks and request ID of one request.
#[derive(Default)]
pub(super) struct SessionContext {
    /// The clocks sent by the client. A request can depend on several sessions.
    clocks: Vec<String>,
    request_id: Option<String>,
    /// The session clock after the request's transaction has ended.
    final_clock: OnceLock<String>,
}

impl SessionContext {
    /// Reads the session clocks from `headers`.
    ///
    /// # Errors
    /// 22023 if a header value is not valid text.
    pub(super) fn from_headers(headers: &HeaderMap, request_id: Option<&str>) -> Result<Arc<SessionContext>> {
        let text = |value: &HeaderValue| value.to_str().map(str::to_owned);
        let clocks = headers.get_all(SESSION_HEADER).iter().map(text).collect::<Result<_, _>>().map_err(|_| {
            Error::invalid_value("invalid session clock in Atoll-Session header")
                .hint("Send the header exactly as it appeared in the last response.")
        })?;
        Ok(Arc::new(SessionContext { clocks, request_id: request_id.map(str::to_owned), final_clock: OnceLock::new() }))
    }

    /// Applies the clocks and the request ID to `session`.
    ///
    /// # Errors
    /// 22023 for an invalid clock or request ID.
    pub(super) fn apply_to(&self, session: &mut dyn Session) -> Result<()> {
        for clock in self.clocks.iter().filter(|clock| !clock.is_empty()) {
            session.set_setting(CLOCK_SETTING, clock)?;
        }
        self.request_id.as_ref().map_or(Ok(()), |id| session.set_setting("atoll.request_id", id))
    }

    /// Records the clock of `session` after the request has run.
    pub(super) fn capture_clock(&self, session: &dyn Session) {
        // If the client sent a clock, return even an empty one so that the client replaces its own.
        if let Some(clock) = session.setting(CLOCK_SETTING).filter(|clock| !clock.is_empty() || !self.clocks.is_empty())
        {
            self.final_clock.get_or_init(|| clock);
        }
    }

    /// Converts a handler result into a response and adds the session clock header.
    pub(super) fn response_with_clock(&self, result: Result<impl IntoResponse, HttpError>) -> Response {
        let mut response = result.into_response();
        if let Some(clock) = self.final_clock.get().and_then(|clock| HeaderValue::from_str(clock).ok()) {
            response.headers_mut().insert(SESSION_HEADER, clock);
        }
        response
    }
}

/// The numbers of durable acknowledgments that a write to a leaderless table had received when it was confirmed to the
/// client.
#[derive(Clone, Copy, Serialize, ToSchema)]
pub(super) struct Achieved {
    /// Acknowledgments from replicas.
    natural: u32,
    /// Acknowledgments from sites that store hints for unavailable replicas.
    hinted: u32,
}

impl Achieved {
    /// Returns the counts for the session's last commit, if it wrote to a leaderless table.
    pub(super) fn from_session(session: &dyn Session) -> Option<Achieved> {
        let text = session.setting("atoll.last_write")?;
        let number = |name| text.split(' ').find_map(|part| part.strip_prefix(name))?.parse().ok();
        Some(Achieved { natural: number("natural=")?, hinted: number("hinted=")? })
    }
}
