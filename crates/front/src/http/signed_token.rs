//! The format and the signature of a bearer token.

use std::fmt;

use atoll_model::clock;
use atoll_ports::scram::{KEY_LEN, constant_time_eq, sign};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

const VERSION: u8 = 1;

/// A parsed or newly issued token. A parsed token is not yet verified.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) user: String,
    pub(super) expires: u64,
    pub(super) signature: [u8; KEY_LEN],
}

impl Token {
    pub(super) fn new(user: String, verifier: &str, expires: u64) -> Token {
        let signature = signature(verifier, expires, &user);
        Token { user, expires, signature }
    }

    /// Parses a token. Returns `None` if it is malformed.
    pub(super) fn parse(text: &str) -> Option<Token> {
        let bytes = BASE64.decode(text).ok()?;
        let (version, rest) = bytes.split_first()?;
        let (expires, rest) = rest.split_first_chunk()?;
        let (signature, user) = rest.split_first_chunk()?;
        let user = String::from_utf8(user.to_vec()).ok()?;
        (*version == VERSION).then(|| Token { user, expires: u64::from_be_bytes(*expires), signature: *signature })
    }

    /// Returns the user name that the token claims.
    pub(super) fn user(&self) -> &str {
        &self.user
    }

    /// Returns true if the token was signed with `verifier` and has not expired.
    pub(super) fn is_valid(&self, verifier: &str) -> bool {
        constant_time_eq(&self.signature, &signature(verifier, self.expires, &self.user)) && !self.has_expired()
    }

    pub(super) fn has_expired(&self) -> bool {
        now() >= self.expires
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&[VERSION], &self.expires.to_be_bytes()[..], &self.signature, self.user.as_bytes()].concat();
        f.write_str(&BASE64.encode(bytes))
    }
}

fn signature(verifier: &str, expires: u64, user: &str) -> [u8; KEY_LEN] {
    let key = sign(verifier.as_bytes(), b"Atoll token");
    sign(&key, &[&[VERSION], &expires.to_be_bytes()[..], user.as_bytes()].concat())
}

pub(super) fn now() -> u64 {
    clock::since_epoch().as_secs()
}
