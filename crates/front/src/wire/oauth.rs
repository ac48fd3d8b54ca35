//! The messages of the SASL mechanism `OAUTHBEARER` (RFC 7628), as PostgreSQL 18 uses it.
//!
//! A client that has no token yet sends an empty one. The server answers with the issuer and the scope, and ends the
//! connection. The client gets a token from that issuer and connects again.
//!
//! Invariant: no error quotes a message, which may contain a token.

use atoll_model::Error;
use atoll_model::identity::OAuthOptions;

use super::frontend::{Fields, protocol_violation};

pub(super) const MECHANISM: &str = "OAUTHBEARER";
/// Ends each pair of a key and a value, and then the list of pairs.
const SEPARATOR: char = '\x01';

/// Returns the token in the body of a SASLInitialResponse, or `None` if the client only asks for the issuer.
///
/// # Errors
/// 08P01 for another mechanism or a malformed message.
pub(super) fn initial_token(message: &[u8]) -> Result<Option<&str>, Error> {
    let mut fields = Fields::new(message);
    if fields.text().ok() != Some(MECHANISM) {
        return Err(protocol_violation("client selected an invalid SASL authentication mechanism"));
    }
    let length = fields.i32()?;
    let response = fields.rest();
    if usize::try_from(length).ok() != Some(response.len()) {
        return Err(protocol_violation("malformed SASL initial response"));
    }
    let response = std::str::from_utf8(response).map_err(|_| malformed("The message is not valid UTF-8."))?;
    let credentials = auth_value(response)?;
    if credentials.is_empty() {
        return Ok(None);
    }
    match credentials.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("Bearer") => Ok(Some(token.trim_start_matches(' '))),
        _ => Err(malformed("The value of \"auth\" does not begin with \"Bearer\".")),
    }
}

fn auth_value(response: &str) -> Result<&str, Error> {
    let pairs = response.strip_prefix("n,,\x01").or_else(|| response.strip_prefix("y,,\x01"));
    let pairs = pairs.ok_or_else(|| malformed("Channel binding and authorization identities are not supported."))?;
    let pairs = pairs.strip_suffix("\x01\x01").ok_or_else(|| malformed("The message has no final terminator."))?;
    let mut auth = None;
    for pair in pairs.split(SEPARATOR) {
        let (key, value) = pair.split_once('=').ok_or_else(|| malformed("The message has a key without a value."))?;
        if key == "auth" && auth.replace(value).is_some() {
            return Err(malformed("The message has several values of \"auth\"."));
        }
    }
    auth.ok_or_else(|| malformed("The message has no value of \"auth\"."))
}

/// Returns the answer to a missing or denied token, which tells the client where to get one.
pub(super) fn challenge(options: &OAuthOptions) -> Vec<u8> {
    // libpq removes the path and compares the rest with its own issuer, so a final slash of the issuer must stay.
    let document = format!("{}{}", options.issuer, options.discovery_path);
    let challenge =
        serde_json::json!({"status": "invalid_token", "openid-configuration": document, "scope": options.scope});
    challenge.to_string().into_bytes()
}

fn malformed(detail: &str) -> Error {
    protocol_violation("malformed OAUTHBEARER message").detail(detail)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::initial_token;

    fn message(response: &str) -> Vec<u8> {
        let length = i32::try_from(response.len()).expect("the response is short");
        [b"OAUTHBEARER\0".as_slice(), length.to_be_bytes().as_slice(), response.as_bytes()].concat()
    }

    #[test]
    fn reads_a_token_or_a_request_for_the_issuer() {
        for (response, expected) in [
            ("n,,|auth=Bearer a.b.c||", Some(Some("a.b.c"))),
            ("y,,|host=h|auth=bearer  a=|port=1||", Some(Some("a="))),
            ("n,,|auth=||", Some(None)),
            ("n,a=admin,|auth=Bearer a||", None),
            ("p=tls-server-end-point,,|auth=Bearer a||", None),
            ("n,,|auth=Bearer a|auth=Bearer b||", None),
            ("n,,|auth=Basic a||", None),
            ("n,,|auth=Bearer a|", None),
            ("n,,|host=h||", None),
        ] {
            assert_eq!(initial_token(&message(&response.replace('|', "\x01"))).ok(), expected, "{response}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(2000) })]

        #[test]
        fn no_error_quotes_the_token(position in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = message("n,,\x01auth=Bearer hunter2\x01\x01");
            *position.get_mut(bytes.as_mut_slice()) = byte;
            let quotes_token = initial_token(&bytes).is_err_and(|error| format!("{error:?}").contains("hunter"));
            prop_assert!(!quotes_token);
        }
    }
}
