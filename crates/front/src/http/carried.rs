//! What a client carries from one request to the next, at whichever node: its session's clock, and the id of a write that it sends again.
//!
//! Invariant: a request is a session of its own, so these are that session's settings, in force before its first statement. The clock goes back with errors too:
//! after 40003 something is written.

use super::Failure;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::Session;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use std::sync::{Arc, OnceLock};
use utoipa::ToSchema;

/// The header that has the clock, in both directions.
pub(super) const SESSION: HeaderName = HeaderName::from_static("atoll-session");

const CLOCK: &str = "atoll.session_clock";

/// That of one request.
#[derive(Default)]
pub(super) struct Carried {
    /// A request may follow several sessions.
    clocks: Vec<String>,
    request_id: Option<String>,
    /// The clock when the request's transaction has ended.
    left: OnceLock<String>,
}

impl Carried {
    /// # Errors
    /// 22023 for a header that is no text.
    pub(super) fn of(headers: &HeaderMap, request_id: Option<&str>) -> Result<Arc<Carried>> {
        let text = |value: &HeaderValue| value.to_str().map(str::to_owned);
        let clocks = headers.get_all(SESSION).iter().map(text).collect::<Result<_, _>>().map_err(|_| {
            Error::new(ErrorKind::InvalidParameterValue, "Atoll-Session is no session's clock")
                .hint("Send it as the last answer had it.")
        })?;
        Ok(Arc::new(Carried { clocks, request_id: request_id.map(str::to_owned), left: OnceLock::new() }))
    }

    /// Gives it to the request's session.
    ///
    /// # Errors
    /// 22023 for what is no clock, or no id.
    pub(super) fn enter(&self, session: &mut dyn Session) -> Result<()> {
        for clock in self.clocks.iter().filter(|clock| !clock.is_empty()) {
            session.set_setting(CLOCK, clock)?;
        }
        self.request_id.as_ref().map_or(Ok(()), |id| session.set_setting("atoll.request_id", id))
    }

    /// Takes the clock from the session, which has done its work.
    pub(super) fn leave(&self, session: &dyn Session) {
        // An empty one is news to a client that has sent one.
        if let Some(clock) = session.setting(CLOCK).filter(|clock| !clock.is_empty() || !self.clocks.is_empty()) {
            self.left.get_or_init(|| clock);
        }
    }

    /// An answer, with the clock.
    pub(super) fn onto(&self, answer: Result<impl IntoResponse, Failure>) -> Response {
        let mut response = answer.into_response();
        if let Some(clock) = self.left.get().and_then(|clock| HeaderValue::from_str(clock).ok()) {
            response.headers_mut().insert(SESSION, clock);
        }
        response
    }
}

/// How many had a write to a leaderless table on disk when it was acknowledged.
#[derive(Clone, Copy, Serialize, ToSchema)]
pub(super) struct Achieved {
    /// Copies.
    natural: u32,
    /// Sites that stand in for copies.
    hinted: u32,
}

impl Achieved {
    /// Of a session's last commit, if that has written to such a table.
    pub(super) fn of(session: &dyn Session) -> Option<Achieved> {
        let text = session.setting("atoll.last_write")?;
        let number = |name| text.split(' ').find_map(|part| part.strip_prefix(name))?.parse().ok();
        Some(Achieved { natural: number("natural=")?, hinted: number("hinted=")? })
    }
}
