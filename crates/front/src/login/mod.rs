//! Decides who may log in, for SQL, replication and HTTP alike.
//!
//! A listener collects the client's credentials, and passes them to [`Gate::admit`]. The wire protocol first asks
//! [`Gate::challenge`] which ones to request.
//!
//! Invariants:
//! - Only [`Gate::admit`] creates a [`Login`], and it records every decision.
//! - It uses the rules and roles that are current after the client has answered. A client therefore gains nothing by
//!   prolonging an exchange, and no token or cached password outlasts the rule that has admitted it.

mod attempt;
mod gate;
mod passwords;
mod refusal;
mod report;
mod screening;
mod throttle;

pub(crate) use attempt::{Answer, Attempt, Challenge, Login};
pub(crate) use gate::Gate;
pub(crate) use passwords::mock_verifier;
pub(crate) use refusal::invalid_token;
