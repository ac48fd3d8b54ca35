//! The messages by which a client presents the credentials that its rule requires.
//!
//! Invariant: nothing that depends on the credentials is sent before the [gate](crate::login::Gate) has decided. As in
//! PostgreSQL, the method `md5` reveals a role that has an MD5 hash.

use super::backend;
use super::channel::Channel;
use super::frontend::{Fields, protocol_violation};
use super::oauth;
use super::scram::{BOUND_MECHANISM, Binding, Exchange, MECHANISM, ScramError};
use super::server::Server;
use super::stop::Stop;
use crate::login::{Answer, Attempt, Challenge, Login, mock_verifier};
use crate::md5_password;
use crate::params::utf8;
use atoll_model::identity::OAuthOptions;
use atoll_model::{Error, ErrorKind};
use atoll_ports::scram::{Verifier, random};
use atoll_ports::session::Credentials;
use bytes::Bytes;

/// The codes of the authentication messages.
const CLEARTEXT_PASSWORD: i32 = 3;
const MD5_PASSWORD: i32 = 5;
const SASL: i32 = 10;
const SASL_CONTINUE: i32 = 11;
const SASL_FINAL: i32 = 12;

/// Asks for the client's credentials, and has them judged. `binding` is the channel binding data of a TLS connection.
pub(super) async fn authenticate(
    channel: &mut Channel,
    attempt: &Attempt<'_>,
    server: &Server,
    binding: Option<&[u8]>,
) -> Result<Login, Stop> {
    let user = attempt.user.unwrap_or_default();
    let mut scram_final = None;
    let answer = match server.gate.challenge(attempt) {
        Challenge::Nothing => Answer::Nothing,
        Challenge::Scram(stored) => {
            let verifier = stored.as_deref().and_then(Verifier::parse);
            if stored.is_some() && verifier.is_none() {
                tracing::error!(user, "could not parse stored password verifier");
            }
            let is_mock = verifier.is_none();
            let verifier = verifier.unwrap_or_else(|| mock_verifier(&server.mock_secret, user));
            scram_final = exchange_scram(channel, verifier, is_mock, binding).await?;
            Answer::Proof(stored.filter(|_| scram_final.is_some()).map(Credentials::Scram))
        }
        Challenge::Md5(hash) => {
            let salt: [u8; 4] = random().map_err(|error| Stop::Fatal(Error::internal(error.to_string())))?;
            backend::authentication(&mut channel.out, MD5_PASSWORD, &salt);
            let response = read_password(channel).await?;
            let is_correct = md5_password::accepts_response(&hash, &salt, &response);
            Answer::Proof(is_correct.then_some(Credentials::Md5(hash)))
        }
        Challenge::Password => {
            backend::authentication(&mut channel.out, CLEARTEXT_PASSWORD, &[]);
            Answer::Password(read_password(channel).await?)
        }
        Challenge::Token(options) => return authenticate_bearer(channel, attempt, server, &options).await,
    };
    let login = server.gate.admit(attempt, answer).await.map_err(Stop::Fatal)?;
    if let Some(message) = scram_final {
        backend::authentication(&mut channel.out, SASL_FINAL, message.as_bytes());
    }
    Ok(login)
}

/// Runs an exchange up to the client's proof. Returns the server's last message if that proof is correct.
async fn exchange_scram(
    channel: &mut Channel,
    verifier: Verifier,
    is_mock: bool,
    binding: Option<&[u8]>,
) -> Result<Option<String>, Stop> {
    let bound = binding.map(|_| format!("{BOUND_MECHANISM}\0")).unwrap_or_default();
    backend::authentication(&mut channel.out, SASL, format!("{bound}{MECHANISM}\0\0").as_bytes());
    let message = read_response(channel).await?;
    let mut fields = Fields::new(&message);
    let mechanism = fields.text().map_err(Stop::Fatal)?;
    let binding = match (mechanism, binding) {
        (BOUND_MECHANISM, Some(data)) => Binding::Selected(data),
        (MECHANISM, Some(_)) => Binding::Declined,
        (MECHANISM, None) => Binding::NotOffered,
        _ => return Err(Stop::Fatal(protocol_violation("client selected an invalid SASL authentication mechanism"))),
    };
    // A length of -1 means no initial response, but SCRAM requires one.
    let len = fields.i32().map_err(Stop::Fatal)?;
    let first = fields.rest();
    if usize::try_from(len).ok() != Some(first.len()) {
        return Err(Stop::Fatal(protocol_violation("malformed SASL initial response")));
    }
    let first = utf8(first).map_err(Stop::Fatal)?;
    let started = Exchange::start(verifier, is_mock, binding, first);
    let outcome = match started.map_err(|error| Stop::Fatal(Error::internal(error.to_string())))? {
        Ok(exchange) => {
            backend::authentication(&mut channel.out, SASL_CONTINUE, exchange.server_first().as_bytes());
            let message = read_response(channel).await?;
            exchange.finish(utf8(&message).map_err(Stop::Fatal)?)
        }
        Err(error) => Err(error),
    };
    match outcome {
        Ok(last) => Ok(Some(last)),
        Err(ScramError::AuthenticationFailed) => Ok(None),
        Err(ScramError::Malformed(reason)) => Err(Stop::Fatal(protocol_violation(reason))),
    }
}

async fn authenticate_bearer(
    channel: &mut Channel,
    attempt: &Attempt<'_>,
    server: &Server,
    options: &OAuthOptions,
) -> Result<Login, Stop> {
    backend::authentication(&mut channel.out, SASL, format!("{}\0\0", oauth::MECHANISM).as_bytes());
    let message = read_response(channel).await?;
    let token = oauth::initial_token(&message).map_err(Stop::Fatal)?.map(str::to_owned);
    let error = match token {
        Some(token) => match server.gate.admit(attempt, Answer::Token(token)).await {
            Ok(login) => return Ok(login),
            Err(error) => error,
        },
        // The client only asks for the issuer, which is no failed login.
        None => {
            let user = attempt.user.unwrap_or_default();
            let message = format!("OAuth bearer authentication failed for user \"{user}\"");
            Error::new(ErrorKind::InvalidAuthorization, message)
        }
    };
    backend::authentication(&mut channel.out, SASL_CONTINUE, &oauth::challenge(options));
    read_response(channel).await?;
    Err(Stop::Fatal(error))
}

async fn read_password(channel: &mut Channel) -> Result<String, Stop> {
    let message = read_response(channel).await?;
    // The decoder's error could quote bytes of the password.
    let password = Fields::new(&message).text().map(str::to_owned);
    password.map_err(|_| Stop::Fatal(protocol_violation("invalid password packet")))
}

/// Sends the buffered output and reads the client's SASL response or password.
async fn read_response(channel: &mut Channel) -> Result<Bytes, Stop> {
    channel.mark_all_due();
    let frame = channel.next_frame().await?;
    match frame.tag {
        b'p' => Ok(frame.body),
        b'X' => Err(Stop::Disconnected),
        tag => Err(Stop::Fatal(protocol_violation(format!("expected SASL response, got message type {tag}")))),
    }
}
