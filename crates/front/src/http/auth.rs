//! HTTP authentication: basic authentication against stored passwords, bearer tokens, or no credentials on loopback.
//!
//! Invariant: requests from other machines and from web pages need credentials. A request that is trusted for its
//! source address alone must name the host by IP address or as `localhost`, which prevents DNS rebinding attacks.

use super::signed_token::Token;
use crate::client::Client;
use crate::md5_password;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::scram::{Verifier, sign};
use atoll_ports::session::{Credentials, Database};
use atoll_ports::task::join_error;
use axum::http::{HeaderMap, Uri, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of cached password logins.
const MAX_CACHED_LOGINS: usize = 1024;
/// Maximum number of concurrent password checks. Each takes milliseconds of CPU time.
const MAX_CONCURRENT_CHECKS: usize = 2;

/// An authenticated user.
pub(super) struct Login {
    pub(super) user: String,
    pub(super) method: AuthMethod,
}

/// The method by which a user was authenticated.
pub(super) enum AuthMethod {
    /// The client is local and the user has no password.
    Address,
    /// The password matched this verifier.
    Password { verifier: String },
    /// The client sent a valid bearer token.
    Token,
}

/// Checks the credentials of HTTP requests.
pub(super) struct Authenticator {
    default_user: String,
    secret: [u8; 32],
    /// Cache of successful logins. Maps a user name to the verifier and a keyed digest of the password that matched it.
    login_cache: Mutex<HashMap<String, (String, [u8; 32])>>,
    check_permits: Arc<Semaphore>,
}

impl Authenticator {
    pub(super) fn new(default_user: String, secret: [u8; 32]) -> Self {
        Authenticator {
            default_user,
            secret,
            login_cache: Mutex::default(),
            check_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS)),
        }
    }

    /// Authenticates a request against the roles of `database` and returns the user name.
    ///
    /// # Errors
    /// 28P01 for a wrong password, or 28000 for missing or invalid credentials.
    pub(super) async fn user(
        &self,
        database: &dyn Database,
        client: Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<String> {
        self.login(database, client, headers, uri).await.map(|login| login.user)
    }

    /// Like [`Authenticator::user`], but also returns the authentication method.
    ///
    /// # Errors
    /// See [`Authenticator::user`].
    pub(super) async fn login(
        &self,
        database: &dyn Database,
        client: Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Login> {
        match headers.get(header::AUTHORIZATION) {
            None => match database.credentials(&self.default_user) {
                Some(Credentials::NoPassword) if is_local(client, headers, uri) => {
                    Ok(Login { user: self.default_user.clone(), method: AuthMethod::Address })
                }
                _ => Err(Error::new(ErrorKind::InvalidAuthorization, "credentials are required")
                    .hint("Send the user's name and password with HTTP basic authentication.")),
            },
            Some(value) => {
                if let Some(token) = credentials_for_scheme("bearer", value.as_bytes()) {
                    return authenticate_bearer(database, token);
                }
                let (user, password) = parse_basic_credentials(value.as_bytes())
                    .ok_or_else(|| Error::new(ErrorKind::InvalidAuthorization, "malformed Authorization header"))?;
                match self.authenticate_basic(database, client, headers, uri, &user, password).await? {
                    Some(method) => Ok(Login { user, method }),
                    None => Err(Error::new(
                        ErrorKind::InvalidPassword,
                        format!("password authentication failed for user \"{user}\""),
                    )),
                }
            }
        }
    }

    /// Checks basic authentication credentials. Returns the authentication method, or `None` if they are rejected.
    async fn authenticate_basic(
        &self,
        database: &dyn Database,
        client: Client,
        headers: &HeaderMap,
        uri: &Uri,
        user: &str,
        password: String,
    ) -> Result<Option<AuthMethod>> {
        let stored_verifier = match database.credentials(user) {
            Some(Credentials::NoPassword) => return Ok(is_local(client, headers, uri).then_some(AuthMethod::Address)),
            Some(Credentials::Scram(stored_verifier)) => Some(stored_verifier),
            Some(Credentials::Md5(hash)) if md5_password::accepts_password(&hash, user, &password) => {
                return Ok(Some(AuthMethod::Password { verifier: hash }));
            }
            // A wrong guess then takes as long as for any other user.
            Some(Credentials::Md5(_)) | None => None,
        };
        let digest = sign(&self.secret, password.as_bytes());
        if let Some(stored_verifier) = &stored_verifier
            && self.login_cache.lock().get(user).is_some_and(|(v, d)| v == stored_verifier && *d == digest)
        {
            return Ok(Some(AuthMethod::Password { verifier: stored_verifier.clone() }));
        }
        // Check a password even for an unknown user, so that timing does not reveal which users exist.
        let verifier = stored_verifier.as_deref().and_then(Verifier::parse);
        let is_correct = self.verify_password(verifier, password, user).await?;
        let Some(stored_verifier) = stored_verifier.filter(|_| is_correct) else { return Ok(None) };
        let mut cache = self.login_cache.lock();
        if cache.len() >= MAX_CACHED_LOGINS {
            cache.clear();
        }
        cache.insert(user.to_string(), (stored_verifier.clone(), digest));
        Ok(Some(AuthMethod::Password { verifier: stored_verifier }))
    }

    async fn verify_password(&self, verifier: Option<Verifier>, password: String, user: &str) -> Result<bool> {
        let closed = |_| Error::new(ErrorKind::AdminShutdown, "the server is shutting down");
        let permit = self.check_permits.clone().acquire_owned().await.map_err(closed)?;
        let mock = crate::wire::mock_verifier(&self.secret, user);
        let check = tokio::task::spawn_blocking(move || {
            let is_correct = verifier.as_ref().unwrap_or(&mock).accepts(&password) && verifier.is_some();
            drop(permit);
            is_correct
        });
        check.await.map_err(join_error)
    }
}

/// Validates a bearer token and returns the login of its user.
fn authenticate_bearer(database: &dyn Database, token: &str) -> Result<Login> {
    let invalid_token = || {
        Error::new(ErrorKind::InvalidAuthorization, "token is invalid or has expired")
            .hint("Request a new token from POST /tokens with the user's name and password.")
    };
    let token = Token::parse(token).ok_or_else(invalid_token)?;
    let verifier = match database.credentials(token.user()) {
        Some(Credentials::Scram(verifier) | Credentials::Md5(verifier)) => Some(verifier),
        Some(Credentials::NoPassword) | None => None,
    };
    // Verify the token even for an unknown user, so that timing does not reveal which users exist.
    let is_valid = token.is_valid(verifier.as_deref().unwrap_or_default());
    if verifier.is_none() || !is_valid {
        return Err(invalid_token());
    }
    Ok(Login { user: token.user().to_owned(), method: AuthMethod::Token })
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
pub(super) fn is_local(client: Client, headers: &HeaderMap, uri: &Uri) -> bool {
    if !client.is_local() {
        return false;
    }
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
