//! The checks of a JSON Web Token, as RFC 8725 recommends them.
//!
//! Invariant: before its signature is verified, the content of a token can only get it rejected or select one of the
//! issuer's keys.

use std::time::Duration;

use atoll_model::identity::OAuthOptions;
use atoll_ports::identity::{Denial, Identity};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::keys::{KeySet, Signer};
use super::signatures::verified_claims;

const MAX_TOKEN_BYTES: usize = 64 << 10;
/// How far the provider's clock may be ahead. A client presents its token right after it was issued.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(10);

type Claims = Map<String, Value>;

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    typ: Option<String>,
    crit: Option<Value>,
}

/// A token that claims to come from the issuer of a rule.
pub(super) struct UnverifiedToken<'a> {
    text: &'a str,
    options: &'a OAuthOptions,
    pub(super) signer: Signer,
}

impl<'a> UnverifiedToken<'a> {
    /// Makes the checks that need no key.
    pub(super) fn parse(text: &'a str, options: &'a OAuthOptions) -> Result<Self, Denial> {
        let (header, claims) = split(text).ok_or_else(|| rejected("is not a signed JSON Web Token"))?;
        if claims.get("iss").and_then(Value::as_str) != Some(options.issuer.as_str()) {
            return Err(rejected("is from another issuer"));
        }
        let permitted = options.algorithms.iter().find(|name| **name == header.alg);
        let algorithm = permitted.and_then(|name| name.parse::<Algorithm>().ok());
        let algorithm = algorithm.ok_or_else(|| rejected("has an algorithm that is not permitted"))?;
        if header.crit.is_some() {
            return Err(rejected("has a critical extension"));
        }
        // The provider also signs other statements with its keys, such as `logout+jwt`.
        let media_type = header.typ.unwrap_or_default().to_ascii_lowercase();
        if media_type.ends_with("+jwt") && media_type.trim_start_matches("application/") != "at+jwt" {
            return Err(rejected("is neither an access token nor an ID token"));
        }
        Ok(UnverifiedToken { text, options, signer: Signer { key_id: header.kid, algorithm } })
    }

    /// Checks the signature and the claims, at `now` since 1970.
    pub(super) fn verify(&self, keys: &KeySet, now: Duration) -> Result<Identity, Denial> {
        let claims = self.signed_claims(keys)?;
        let expires = check_period(&claims, now)?;
        if claims.contains_key("cnf") {
            return Err(rejected("is bound to a key of the client, so it is not a bearer token"));
        }
        let user_claim = self.options.user_claim.as_str();
        let name = claim(&claims, user_claim).and_then(Value::as_str);
        let name = name.ok_or_else(|| rejected(&format!("has no text in the claim \"{user_claim}\"")))?;
        // Some providers write this claim as a string.
        let is_true = |value: &Value| value.as_bool() == Some(true) || value.as_str() == Some("true");
        if user_claim == "email" && !claims.get("email_verified").is_none_or(is_true) {
            return Err(rejected("has an email address that the provider has not verified"));
        }
        let groups = match claim(&claims, &self.options.groups_claim) {
            Some(Value::Array(groups)) => groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            Some(Value::String(group)) => vec![group.clone()],
            _ => vec![],
        };
        Ok(Identity { name: name.to_owned(), groups, expires: Some(expires) })
    }

    /// Returns the claims if the signature, the issuer and the audience are right.
    fn signed_claims(&self, keys: &KeySet) -> Result<Claims, Denial> {
        let mut validation = Validation::new(self.signer.algorithm);
        validation.set_required_spec_claims(&["iss", "aud"]);
        validation.set_issuer(&[&self.options.issuer]);
        validation.set_audience(&[&self.options.audience]);
        // The library would read the system's clock, and ignore a time that is not a number.
        validation.validate_exp = false;
        for key in keys.matching(&self.signer) {
            match verified_claims(self.text, key, &validation).map_err(|error| error.into_kind()) {
                Ok(claims) => return Ok(claims),
                Err(ErrorKind::InvalidSignature) => {}
                Err(ErrorKind::InvalidAudience | ErrorKind::MissingRequiredClaim(_)) => {
                    return Err(rejected("is for another audience"));
                }
                Err(_) => return Err(rejected("is malformed")),
            }
        }
        Err(rejected("has a wrong signature"))
    }
}

fn split(text: &str) -> Option<(Header, Claims)> {
    let parts: Vec<&str> = text.splitn(4, '.').collect();
    match parts.as_slice() {
        [header, claims, _] if text.len() <= MAX_TOKEN_BYTES => Some((decode(header)?, decode(claims)?)),
        _ => None,
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}

/// Checks that a token is valid at `now`, and returns its expiry in seconds.
fn check_period(claims: &Claims, now: Duration) -> Result<u64, Denial> {
    let expires = claims.get("exp").and_then(Value::as_f64).ok_or_else(|| rejected("has no time of expiry"))?;
    if expires <= now.as_secs_f64() {
        return Err(rejected("has expired"));
    }
    let has_begun = |start: &Value| start.as_f64().is_some_and(|start| start <= (now + MAX_CLOCK_SKEW).as_secs_f64());
    if !claims.get("nbf").is_none_or(has_begun) {
        return Err(rejected("is not valid yet"));
    }
    Ok(expires as u64)
}

/// Finds a claim by its name, or else by a path such as `realm_access.roles`. Names are often URLs, which have dots.
fn claim<'c>(claims: &'c Claims, name: &str) -> Option<&'c Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        rest.split('.').try_fold(claims.get(first)?, |value, field| value.get(field))
    })
}

fn rejected(reason: &str) -> Denial {
    Denial::Rejected(format!("the token {reason}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use ring::rand::SystemRandom;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    const NOW: Duration = Duration::from_secs(1000);

    /// An issuer with one Ed25519 key.
    struct Provider {
        key: Ed25519KeyPair,
        keys: KeySet,
        options: OAuthOptions,
    }

    impl Provider {
        fn new() -> Provider {
            let encoded = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).expect("a key can be generated");
            let key = Ed25519KeyPair::from_pkcs8(encoded.as_ref()).expect("the key is valid");
            let x = BASE64.encode(key.public_key());
            let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": x}]}).to_string();
            let options =
                [("issuer", "https://a"), ("audience", "db"), ("user_claim", "email"), ("groups_claim", "realm.roles")];
            let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
            Provider {
                key,
                keys: KeySet::parse(keys.as_bytes()).expect("the key set is valid"),
                options: OAuthOptions::parse(&options).expect("the options are valid"),
            }
        }

        /// Signs a valid token after changes to its fields. A null removes a field.
        fn sign(&self, header: Value, claims: Value) -> String {
            let encode = |usual: Value, changes: Value| {
                let mut fields = usual.as_object().cloned().unwrap_or_default();
                fields.extend(changes.as_object().cloned().unwrap_or_default());
                fields.retain(|_, value| !value.is_null());
                BASE64.encode(Value::Object(fields).to_string())
            };
            let header = encode(json!({"alg": "EdDSA", "kid": "k", "typ": "at+jwt"}), header);
            let claims = encode(json!({"iss": "https://a", "aud": "db", "exp": 1001, "email": "ann@a"}), claims);
            let message = format!("{header}.{claims}");
            let signature = BASE64.encode(self.key.sign(message.as_bytes()));
            format!("{message}.{signature}")
        }

        fn verify(&self, token: &str) -> Result<Identity, Denial> {
            UnverifiedToken::parse(token, &self.options)?.verify(&self.keys, NOW)
        }
    }

    #[test]
    fn reads_the_user_and_nested_groups() {
        let provider = Provider::new();
        let claims = json!({"aud": ["web", "db"], "nbf": 1005, "email_verified": true, "realm": {"roles": ["x", 1]}});
        let expected = Identity { name: "ann@a".into(), groups: vec!["x".into()], expires: Some(1001) };
        assert_eq!(provider.verify(&provider.sign(json!({"kid": null}), claims)), Ok(expected));
    }

    #[test]
    fn rejects_each_defect_of_a_signed_token() {
        let provider = Provider::new();
        for (header, reason) in [
            (json!({"alg": "none"}), "has an algorithm that is not permitted"),
            (json!({"alg": "HS256"}), "has an algorithm that is not permitted"),
            (json!({"alg": "RS256"}), "has a wrong signature"),
            (json!({"crit": ["b64"]}), "has a critical extension"),
            (json!({"typ": "logout+jwt"}), "is neither an access token nor an ID token"),
        ] {
            assert_eq!(provider.verify(&provider.sign(header, json!({}))), Err(rejected(reason)));
        }
        for (claims, reason) in [
            (json!({"iss": "https://a/"}), "is from another issuer"),
            (json!({"iss": ["https://a"]}), "is from another issuer"),
            (json!({"aud": "web"}), "is for another audience"),
            (json!({"aud": []}), "is for another audience"),
            (json!({"aud": null}), "is for another audience"),
            (json!({"exp": 1000}), "has expired"),
            (json!({"exp": null}), "has no time of expiry"),
            (json!({"nbf": 1011}), "is not valid yet"),
            (json!({"nbf": "2000"}), "is not valid yet"),
            (json!({"cnf": {}}), "is bound to a key of the client, so it is not a bearer token"),
            (json!({"email": 7}), "has no text in the claim \"email\""),
            (json!({"email_verified": "false"}), "has an email address that the provider has not verified"),
        ] {
            assert_eq!(provider.verify(&provider.sign(json!({}), claims)), Err(rejected(reason)));
        }
        let foreign = Provider::new().sign(json!({}), json!({}));
        assert_eq!(provider.verify(&foreign), Err(rejected("has a wrong signature")));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(300) })]

        #[test]
        fn a_changed_token_is_rejected(position in any::<prop::sample::Index>(), replacement in "[A-Za-z.=é]{0,2}") {
            let provider = Provider::new();
            let token = provider.sign(json!({}), json!({}));
            let position = position.index(token.len());
            let mut changed = token.clone();
            changed.replace_range(position..=position, &replacement);
            prop_assert_eq!(provider.verify(&changed).is_ok(), changed == token);
        }
    }
}
