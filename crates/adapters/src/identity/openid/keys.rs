//! The public keys of a provider, in the format of RFC 7517.
//!
//! Invariant: a key verifies only algorithms of its own type, and secret keys are ignored. A public key can therefore
//! never serve as the secret of an HMAC.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// The most keys that a provider may publish. A token without a key ID is checked against each.
const MAX_KEYS: usize = 128;
const RSA_ALGORITHMS: &[Algorithm] =
    &[Algorithm::RS256, Algorithm::RS384, Algorithm::RS512, Algorithm::PS256, Algorithm::PS384, Algorithm::PS512];

/// What a token says about its key.
#[derive(Clone)]
pub(super) struct Signer {
    pub(super) key_id: Option<String>,
    pub(super) algorithm: Algorithm,
}

/// The usable keys of a provider.
pub(super) struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    material: DecodingKey,
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<Value>,
}

#[derive(Deserialize)]
struct JsonWebKey {
    kty: String,
    kid: Option<String>,
    alg: Option<Algorithm>,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl KeySet {
    /// Parses a key set. It skips keys for other purposes and algorithms, which many providers also publish.
    pub(super) fn parse(json: &[u8]) -> Result<KeySet, String> {
        let document: Document = serde_json::from_slice(json).map_err(|_| "the response is not a key set")?;
        let keys: Vec<Key> = document.keys.into_iter().filter_map(Key::parse).collect();
        if keys.len() > MAX_KEYS {
            return Err(format!("the key set has more than {MAX_KEYS} keys"));
        }
        Ok(KeySet(keys))
    }

    /// Returns the keys that `signer` can stand for.
    pub(super) fn matching(&self, signer: &Signer) -> Vec<&DecodingKey> {
        let keys = self.0.iter().filter(|key| key.algorithms.contains(&signer.algorithm));
        keys.filter(|key| signer.key_id.is_none() || signer.key_id == key.id).map(|key| &key.material).collect()
    }

    pub(super) fn contains(&self, signer: &Signer) -> bool {
        !self.matching(signer).is_empty()
    }
}

impl Key {
    fn parse(json: Value) -> Option<Key> {
        let key: JsonWebKey = serde_json::from_value(json).ok()?;
        let is_for_signatures = key.usage.as_ref().is_none_or(|usage| usage == "sig")
            && key.key_ops.as_ref().is_none_or(|operations| operations.iter().any(|operation| operation == "verify"));
        let curve_point = || DecodingKey::from_ec_components(key.x.as_deref()?, key.y.as_deref()?).ok();
        let (mut algorithms, material) = match (key.kty.as_str(), key.crv.as_deref()) {
            ("RSA", _) => {
                let modulus = unsigned_integer(key.n.as_deref()?)?;
                let exponent = unsigned_integer(key.e.as_deref()?)?;
                (RSA_ALGORITHMS.to_vec(), DecodingKey::from_rsa_raw_components(&modulus, &exponent))
            }
            ("EC", Some("P-256")) => (vec![Algorithm::ES256], curve_point()?),
            ("EC", Some("P-384")) => (vec![Algorithm::ES384], curve_point()?),
            ("OKP", Some("Ed25519")) => {
                (vec![Algorithm::EdDSA], DecodingKey::from_ed_components(key.x.as_deref()?).ok()?)
            }
            _ => return None,
        };
        algorithms.retain(|algorithm| key.alg.is_none_or(|only| only == *algorithm));
        is_for_signatures.then_some(Key { id: key.kid, algorithms, material })
    }
}

/// Decodes a big-endian number. Some providers add padding or a leading zero, which the verifier does not accept.
fn unsigned_integer(text: &str) -> Option<Vec<u8>> {
    let bytes = BASE64.decode(text.trim_end_matches('=')).ok()?;
    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_serves_only_its_purpose_and_its_algorithms() -> Result<(), String> {
        let keys = KeySet::parse(
            br#"{"keys": [
                {"kid": "any", "kty": "RSA", "n": "AQAB", "e": "AQAB"},
                {"kid": "one", "kty": "RSA", "n": "AQAB", "e": "AQAB", "alg": "PS256", "use": "sig"},
                {"kid": "enc", "kty": "RSA", "n": "AQAB", "e": "AQAB", "use": "enc"},
                {"kid": "wrap", "kty": "RSA", "n": "AQAB", "e": "AQAB", "key_ops": ["wrapKey"]},
                {"kid": "oaep", "kty": "RSA", "n": "AQAB", "e": "AQAB", "alg": "RSA-OAEP"},
                {"kid": "secret", "kty": "oct", "k": "AQAB"},
                7
            ]}"#,
        )?;
        let count = |id: Option<&str>, algorithm: Algorithm| {
            keys.matching(&Signer { key_id: id.map(str::to_owned), algorithm }).len()
        };
        assert_eq!(count(Some("any"), Algorithm::RS512), 1);
        assert_eq!(count(Some("any"), Algorithm::ES256), 0);
        assert_eq!(count(Some("one"), Algorithm::RS256), 0);
        assert_eq!(count(None, Algorithm::PS256), 2);
        assert_eq!(count(None, Algorithm::HS256), 0);
        Ok(())
    }
}
