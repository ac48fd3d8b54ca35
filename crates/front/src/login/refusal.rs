//! The ways in which a login fails.
//!
//! Invariant: the client's error does not depend on whether the role exists or on what was wrong with a secret. Only
//! the log has that reason.

use super::attempt::Grounds;
use atoll_hba::{Method, Rule};
use atoll_model::{Error, ErrorKind};
use atoll_ports::identity::Denial;

/// The kind of a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The client has sent no credentials, as a browser does at first. This is not recorded.
    Anonymous,
    /// A password or a token is wrong. Only this slows further attempts.
    Password,
    Certificate,
    /// The rules do not admit the client, whatever it proves.
    Rule,
    /// The provider is unavailable.
    Provider,
    Throttled,
}

/// A failed login.
pub(super) struct Refusal {
    pub(super) cause: Cause,
    /// What the client is told.
    pub(super) error: Error,
    /// What the log is told.
    pub(super) reason: String,
    pub(super) grounds: Grounds,
}

pub(super) type Decision<T> = Result<T, Box<Refusal>>;

impl Refusal {
    pub(super) fn new(cause: Cause, error: Error, reason: impl Into<String>, rule: Option<&Rule>) -> Box<Refusal> {
        Box::new(Refusal { cause, error, reason: reason.into(), grounds: rule.map(grounds).unwrap_or_default() })
    }

    pub(super) fn anonymous() -> Box<Refusal> {
        let error = unauthorized("credentials are required".to_owned())
            .hint("Send the user's name and password with HTTP basic authentication.");
        Refusal::new(Cause::Anonymous, error, "", None)
    }

    /// Refuses credentials that do not satisfy the method of `rule`.
    pub(super) fn failed(rule: &Rule, user: &str, reason: impl Into<String>) -> Box<Refusal> {
        let (cause, kind, method) = match rule.method {
            Method::Certificate => (Cause::Certificate, ErrorKind::InvalidAuthorization, "certificate"),
            Method::Ldap(_) => (Cause::Password, ErrorKind::InvalidAuthorization, "LDAP"),
            Method::OAuth(_) => (Cause::Password, ErrorKind::InvalidAuthorization, "OAuth bearer"),
            Method::Jwt(_) => (Cause::Password, ErrorKind::InvalidAuthorization, "JWT"),
            _ => (Cause::Password, ErrorKind::InvalidPassword, "password"),
        };
        let error = Error::new(kind, format!("{method} authentication failed for user \"{user}\""));
        Refusal::new(cause, error, reason, Some(rule))
    }

    /// Refuses credentials that the provider of `rule` has denied.
    pub(super) fn denied(rule: &Rule, user: &str, denial: Denial) -> Box<Refusal> {
        match denial {
            Denial::Rejected(reason) => Refusal::failed(rule, user, reason),
            Denial::Unavailable(reason) => {
                let error = Refusal::failed(rule, user, "").error.detail("The identity provider is unavailable.");
                Refusal::new(Cause::Provider, error, reason, Some(rule))
            }
        }
    }
}

/// A login is refused if the rules cannot be evaluated.
impl From<Error> for Box<Refusal> {
    fn from(error: Error) -> Box<Refusal> {
        Refusal::new(Cause::Rule, unauthorized("could not evaluate the host rules".to_owned()), error.message(), None)
    }
}

pub(super) fn grounds(rule: &Rule) -> Grounds {
    Grounds { rule: rule.written_line(), method: rule.method.name(), identity: None }
}

pub(super) fn unauthorized(message: String) -> Error {
    Error::new(ErrorKind::InvalidAuthorization, message)
}

/// Returns the error for a bearer token that no rule accepts.
pub(crate) fn invalid_token() -> Error {
    unauthorized("token is invalid or has expired".to_owned())
}
