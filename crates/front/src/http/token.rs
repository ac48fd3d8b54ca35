//! Bearer tokens: time-limited credentials that replace a password.
//!
//! A token contains a user name and an expiry time, and is signed with a key derived from the user's password verifier.
//! Tokens are therefore not stored: any node that has the roles can validate one. Changing the password or dropping the
//! role invalidates all earlier tokens.
//!
//! A client that has the password could create tokens of any lifetime. The verifier alone is also enough to create
//! tokens, although it is not enough for a SCRAM login, so no view exposes verifiers.
//!
//! The format is URL-safe Base64 of the version, the expiry in seconds since 1970 (8 bytes, big-endian), the signature
//! and the user name. The signature covers all other fields.
//!
//! Invariant: no field of a token is trusted until its signature has been verified.

use super::auth::{Authenticator, has_bearer_token};
use super::body;
use super::error::HttpError;
use super::signed_token::{Token, now};
use crate::client::Client;
use crate::login::Login;
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::Database;
use axum::Json;
use axum::extract::{Extension, Request, State};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use utoipa::ToSchema;

/// Default lifetime of a token, in seconds.
const DEFAULT_TTL_SECONDS: u32 = 60 * 60;
const MAX_TTL_SECONDS: u32 = 24 * 60 * 60;

/// A request for a token.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TokenRequest {
    /// The token's lifetime in seconds. Defaults to one hour.
    #[schema(minimum = 1, maximum = 86400)]
    seconds: Option<u32>,
}

/// An issued token.
#[derive(Serialize, ToSchema)]
pub(super) struct TokenAnswer {
    /// The token. Send it to any node as `Authorization: Bearer …`.
    token: String,
    /// The token's lifetime in seconds.
    seconds: u32,
}

/// Issues a time-limited token to use instead of the user name and password. Changing the password invalidates it.
#[utoipa::path(
    post,
    path = "/tokens",
    request_body = Option<TokenRequest>,
    responses(
        (status = 200, description = "A token", body = TokenAnswer),
        (status = 401, description = "The user name or password is incorrect", body = super::error::ErrorAnswer),
        (status = 409, description = "The user has not logged in with a stored password", body = super::error::ErrorAnswer),
        (status = "4XX", description = "The request is invalid", body = super::error::ErrorAnswer),
        (status = "5XX", description = "The roles are currently unavailable", body = super::error::ErrorAnswer),
    ),
    security(("basic" = [])),
)]
pub(super) async fn issue(
    State(authenticator): State<Arc<Authenticator>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Json<TokenAnswer>, HttpError> {
    let Login { role: user, verifier, .. } =
        authenticator.login(&*database, &client, request.headers(), request.uri()).await?;
    if has_bearer_token(request.headers()) {
        let error = Error::new(ErrorKind::InvalidAuthorization, "cannot use a token to request another token");
        return Err(error.hint("Send the user's name and password with HTTP basic authentication.").into());
    }
    let Some(verifier) = verifier else {
        let message = format!("cannot issue a token for user \"{user}\", who has not logged in with a stored password");
        let hint = "Use ALTER ROLE … PASSWORD to set one, or keep sending the same credentials.";
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint(hint).into());
    };
    let TokenRequest { seconds } = body::optional(request).await?;
    let seconds = seconds.unwrap_or(DEFAULT_TTL_SECONDS);
    if !(1..=MAX_TTL_SECONDS).contains(&seconds) {
        let message = format!("token lifetime must be between 1 and {MAX_TTL_SECONDS} seconds, not {seconds}");
        return Err(Error::invalid_value(message).into());
    }
    let token = Token::new(user, &verifier, now() + u64::from(seconds));
    Ok(Json(TokenAnswer { token: token.to_string(), seconds }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_bound_to_user_verifier_and_expiry() {
        let token = Token::new("änn".to_owned(), "verifier", now() + 1000);
        let parsed = Token::parse(&token.to_string());
        assert!(parsed.as_ref().is_some_and(|parsed| *parsed == token && parsed.user() == "änn"));
        assert!(token.is_valid("verifier") && !token.is_valid("another") && !token.is_valid(""));
        assert!(!Token::new("änn".to_owned(), "verifier", now()).is_valid("verifier"), "the token has expired");
        let later = Token { expires: token.expires + 1, ..token.clone() };
        let foreign = Token { user: "bob".to_owned(), ..token };
        assert!(!later.is_valid("verifier") && !foreign.is_valid("verifier"));
    }

    #[test]
    fn rejects_truncated_and_modified_tokens() {
        let text = Token::new("ann".to_owned(), "verifier", now() + 1000).to_string();
        let is_valid = |text: &str| Token::parse(text).is_some_and(|token| token.is_valid("verifier"));
        assert!(is_valid(&text));
        for position in 0..text.len() {
            assert!(!is_valid(&text[..position]), "truncated at {position}");
            let other = if &text[position..=position] == "A" { "B" } else { "A" };
            let forged = [&text[..position], other, &text[position + 1..]].concat();
            assert!(!is_valid(&forged), "{position}");
        }
        assert!(!is_valid(&format!("{text}AAAA")));
    }
}
