//! Reads the credentials of an HTTP request: basic authentication, a bearer token, or none. The gate judges them.
//!
//! Invariant: a request that is trusted for its source address alone must name the host by IP address or as
//! `localhost`, which prevents DNS rebinding attacks.

use super::signed_token::Token;
use crate::client::Client;
use crate::login::{Answer, Attempt, Gate, Login, invalid_token};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::audit::Protocol;
use atoll_ports::session::{Credentials, Database};
use axum::http::{HeaderMap, Uri, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::net::IpAddr;
use std::sync::Arc;

/// Names the role of a request whose credentials do not.
const ROLE_HEADER: &str = "atoll-role";

/// Logs HTTP requests in.
pub(super) struct Authenticator {
    pub(super) gate: Arc<Gate>,
    /// The database of a request that names none.
    pub(super) database_name: String,
}

impl Authenticator {
    /// Logs a request in to the default database.
    ///
    /// # Errors
    /// Those of [`Gate::admit`], or 28000 for malformed credentials.
    pub(super) async fn login(
        &self,
        database: &dyn Database,
        client: &Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Login> {
        self.login_to(&self.database_name, database, client, headers, uri).await
    }

    /// Like [`Authenticator::login`], for the database with this name.
    pub(super) async fn login_to(
        &self,
        database_name: &str,
        database: &dyn Database,
        client: &Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Login> {
        let (user, answer) = read_credentials(database, headers)?;
        let has_own_token = matches!(answer, Answer::Proof(_));
        let attempt = Attempt {
            database,
            client,
            protocol: Protocol::Http,
            user: user.as_deref(),
            database_name,
            may_trust_address: names_no_domain(headers, uri),
            is_monitoring: matches!(uri.path(), "/status" | "/metrics"),
        };
        let login = self.gate.admit(&attempt, answer).await;
        login.map_err(
            |error| if has_own_token && error.kind() == ErrorKind::InvalidPassword { stale_token() } else { error },
        )
    }
}

/// Returns true if a request has a bearer token.
pub(super) fn has_bearer_token(headers: &HeaderMap) -> bool {
    headers.get(header::AUTHORIZATION).is_some_and(|value| credentials_for_scheme("bearer", value.as_bytes()).is_some())
}

fn stale_token() -> Error {
    invalid_token().hint("Request a new token from POST /tokens with the user's name and password.")
}

/// Returns the role that a request names, and its credentials.
fn read_credentials(database: &dyn Database, headers: &HeaderMap) -> Result<(Option<String>, Answer)> {
    let malformed = |name: &str| Error::new(ErrorKind::InvalidAuthorization, format!("malformed {name} header"));
    let role = headers.get(ROLE_HEADER).map(|value| String::from_utf8(value.as_bytes().to_vec()));
    let role = role.transpose().map_err(|_| malformed("Atoll-Role"))?;
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok((role, Answer::Nothing)) };
    match credentials_for_scheme("bearer", value.as_bytes()) {
        // Atoll's own tokens have no periods.
        Some(token) if token.contains('.') => Ok((role, Answer::Token(token.to_owned()))),
        Some(token) => read_own_token(database, token),
        None => match parse_basic_credentials(value.as_bytes()).ok_or_else(|| malformed("Authorization"))? {
            (user, token) if user.is_empty() && token.contains('.') => Ok((role, Answer::Token(token))),
            (user, password) => Ok((Some(user), Answer::Password(password))),
        },
    }
}

/// A token from `POST /tokens` proves that its holder has known the role's current password.
fn read_own_token(database: &dyn Database, text: &str) -> Result<(Option<String>, Answer)> {
    // An expired token is no guess, so a console that was left open does not slow its user's next login.
    let token = Token::parse(text).filter(|token| !token.has_expired()).ok_or_else(stale_token)?;
    let stored = database.credentials(token.user());
    let verifier = match &stored {
        Some(Credentials::Scram(verifier) | Credentials::Md5(verifier)) => Some(verifier.as_str()),
        Some(Credentials::NoPassword) | None => None,
    };
    // Verify the token even for an unknown user, so that timing does not reveal which users exist.
    let is_valid = token.is_valid(verifier.unwrap_or_default()) && verifier.is_some();
    Ok((Some(token.user), Answer::Proof(stored.filter(|_| is_valid))))
}

/// Returns the credentials in an Authorization header if it uses the scheme `name`.
fn credentials_for_scheme<'a>(name: &str, value: &'a [u8]) -> Option<&'a str> {
    let (scheme, credentials) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case(name).then(|| credentials.trim())
}

fn parse_basic_credentials(value: &[u8]) -> Option<(String, String)> {
    let decoded = String::from_utf8(BASE64.decode(credentials_for_scheme("basic", value)?).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some((user.to_string(), password.to_string()))
}

/// Returns true if the request comes from this machine and its host is `localhost`, an IP address or absent.
pub(super) fn is_local(client: &Client, headers: &HeaderMap, uri: &Uri) -> bool {
    client.is_local() && names_no_domain(headers, uri)
}

fn names_no_domain(headers: &HeaderMap, uri: &Uri) -> bool {
    let host = uri.authority().map(|a| a.as_str()).or_else(|| headers.get(header::HOST)?.to_str().ok());
    // HTTP/1.0 clients may omit the Host header, but browsers always send it.
    host.is_none_or(is_localhost_or_ip)
}

fn is_localhost_or_ip(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(v6) => v6.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_localhost_and_ip_addresses_as_hosts() {
        for (host, local) in [
            ("localhost:8080", true),
            ("127.0.0.1", true),
            ("[::1]:80", true),
            ("evil.example", false),
            ("127.0.0.1.evil.example", false),
            ("", false),
        ] {
            assert_eq!(is_localhost_or_ip(host), local, "{host}");
        }
    }

    #[test]
    fn parses_basic_credentials() {
        assert_eq!(parse_basic_credentials(b"Basic YTpiOmM="), Some(("a".into(), "b:c".into())));
        for bad in [&b"Basic"[..], b"Bearer x", b"Basic !!!", b"Basic YQ==", b"\xff"] {
            assert_eq!(parse_basic_credentials(bad), None);
        }
    }
}
