//! The client's side of PostgreSQL's password authentication, without I/O.
//!
//! Invariant: if channel binding is required, no password or hash is sent, and only a bound SCRAM exchange succeeds.

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::backend::{AuthenticationSaslBody, Message};
use postgres_protocol::message::frontend;
use std::io;

/// What a client can prove, and what it demands of the server.
pub struct Credentials<'a> {
    /// The name in the startup message.
    pub user: &'a str,
    /// The password, if the client has one.
    pub password: Option<&'a [u8]>,
    /// The connection's [`channel_binding`](crate::channel_binding), unless it has none or the client disables it.
    pub binding: Option<Vec<u8>>,
    /// True if the server must prove that it is the other end of the TLS connection.
    pub needs_binding: bool,
}

/// Why a login has failed. The caller words the error.
#[derive(Debug)]
pub enum LoginError {
    /// The server asks for a password, and the client has none.
    NoPassword,
    /// Channel binding is required, but the server does not use it.
    NoBinding,
    /// The server offers no SASL mechanism that the client supports.
    NoMechanism,
    /// The server has sent a message that belongs to no supported method.
    UnsupportedMethod,
    /// The server continues a SCRAM exchange that has not started.
    ExchangeNotStarted,
    /// The server has left a SCRAM exchange without proving that it knows the password.
    ExchangeIncomplete,
    /// A message is malformed, or the server's proof is wrong.
    Invalid(io::Error),
}

impl From<io::Error> for LoginError {
    fn from(error: io::Error) -> Self {
        LoginError::Invalid(error)
    }
}

/// One authentication in progress.
pub struct Login<'a> {
    credentials: Credentials<'a>,
    /// The SCRAM exchange that has started and not yet finished.
    exchange: Option<ScramSha256>,
}

impl<'a> Login<'a> {
    /// Starts after the startup message has been sent.
    pub fn new(credentials: Credentials<'a>) -> Self {
        Login { credentials, exchange: None }
    }

    /// Handles a message other than a notice or an error, and appends any response to `out`. Returns true if the
    /// client is now authenticated.
    ///
    /// # Errors
    /// The connection must be closed after any error.
    pub fn respond(&mut self, message: Message, out: &mut BytesMut) -> Result<bool, LoginError> {
        match (message, self.exchange.take()) {
            (Message::AuthenticationSasl(body), None) => self.start_exchange(&body, out)?,
            (Message::AuthenticationSaslContinue(body), Some(mut exchange)) => {
                exchange.update(body.data())?;
                frontend::sasl_response(exchange.message(), out)?;
                self.exchange = Some(exchange);
            }
            (Message::AuthenticationSaslFinal(body), Some(mut exchange)) => {
                exchange.finish(body.data())?;
                self.credentials.needs_binding = false;
            }
            (Message::AuthenticationSaslContinue(_) | Message::AuthenticationSaslFinal(_), None) => {
                return Err(LoginError::ExchangeNotStarted);
            }
            _ if self.credentials.needs_binding => return Err(LoginError::NoBinding),
            (_, Some(_)) => return Err(LoginError::ExchangeIncomplete),
            (Message::AuthenticationOk, None) => return Ok(true),
            (Message::AuthenticationCleartextPassword, None) => frontend::password_message(self.password()?, out)?,
            (Message::AuthenticationMd5Password(body), None) => {
                let hash = md5_hash(self.credentials.user.as_bytes(), self.password()?, body.salt());
                frontend::password_message(hash.as_bytes(), out)?;
            }
            (_, None) => return Err(LoginError::UnsupportedMethod),
        }
        Ok(false)
    }

    fn start_exchange(&mut self, offer: &AuthenticationSaslBody, out: &mut BytesMut) -> Result<(), LoginError> {
        let is_offered = |mechanism: &str| offer.mechanisms().any(|name| Ok(name == mechanism));
        let offers_binding = is_offered(SCRAM_SHA_256_PLUS)?;
        let (mechanism, channel) = match self.credentials.binding.clone() {
            Some(data) if offers_binding => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(data)),
            _ if self.credentials.needs_binding => return Err(LoginError::NoBinding),
            Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        };
        if !is_offered(mechanism)? {
            return Err(LoginError::NoMechanism);
        }
        let exchange = ScramSha256::new(self.password()?, channel);
        frontend::sasl_initial_response(mechanism, exchange.message(), out)?;
        self.exchange = Some(exchange);
        Ok(())
    }

    fn password(&self) -> Result<&'a [u8], LoginError> {
        self.credentials.password.ok_or(LoginError::NoPassword)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OK: &[u8] = b"\0\0\0\0";
    const CLEARTEXT: &[u8] = b"\0\0\0\x03";
    const MD5: &[u8] = b"\0\0\0\x05salt";
    const SCRAM: &[u8] = b"\0\0\0\x0aSCRAM-SHA-256\0\0";
    const BOUND_SCRAM: &[u8] = b"\0\0\0\x0aSCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0";
    const OAUTH: &[u8] = b"\0\0\0\x0aOAUTHBEARER\0\0";
    const FINAL: &[u8] = b"\0\0\0\x0cv=";

    /// Passes authentication requests to a login. Returns the last result, and whether the client has sent anything.
    fn run(needs_binding: bool, requests: &[&[u8]]) -> (String, bool) {
        let password = Some(b"secret".as_slice());
        let mut login = Login::new(Credentials { user: "ada", password, binding: Some(vec![1]), needs_binding });
        let mut out = BytesMut::new();
        let mut result = String::new();
        for body in requests {
            let length = (body.len() as u32 + 4).to_be_bytes();
            let bytes = [b"R".as_slice(), length.as_slice(), *body].concat();
            let message = Message::parse(&mut BytesMut::from(bytes.as_slice())).expect("valid").expect("complete");
            result = format!("{:?}", login.respond(message, &mut out));
        }
        (result, !out.is_empty())
    }

    #[test]
    fn server_cannot_skip_a_proof() {
        for (needs_binding, requests, result, has_sent) in [
            (false, vec![OK], "Ok(true)", false),
            (false, vec![CLEARTEXT, OK], "Ok(true)", true),
            (false, vec![MD5, OK], "Ok(true)", true),
            (false, vec![SCRAM, OK], "Err(ExchangeIncomplete)", true),
            (false, vec![FINAL], "Err(ExchangeNotStarted)", false),
            (false, vec![OAUTH], "Err(NoMechanism)", false),
            (true, vec![OK], "Err(NoBinding)", false),
            (true, vec![CLEARTEXT], "Err(NoBinding)", false),
            (true, vec![MD5], "Err(NoBinding)", false),
            (true, vec![SCRAM], "Err(NoBinding)", false),
            (true, vec![BOUND_SCRAM], "Ok(false)", true),
            (true, vec![BOUND_SCRAM, OK], "Err(NoBinding)", true),
        ] {
            assert_eq!(run(needs_binding, &requests), (result.to_owned(), has_sent), "{needs_binding} {requests:?}");
        }
    }
}
