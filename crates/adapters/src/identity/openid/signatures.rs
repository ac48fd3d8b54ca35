//! Verifies signatures for `jsonwebtoken` with `ring`. The library's own providers would each add a second
//! cryptographic library.
//!
//! Invariant: an algorithm accepts only public keys of its own family. Algorithms with a shared secret accept none.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::de::DeserializeOwned;

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier::new(*algorithm, key)?)),
    // Only the library's conversions to JSON Web Keys need these.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Returns the claims of a token that `key` has signed and that passes `validation`.
pub(super) fn verified_claims<T: DeserializeOwned>(
    token: &str,
    key: &DecodingKey,
    validation: &Validation,
) -> Result<T> {
    // The library panics without a provider. Installation fails only if an earlier call has done it.
    let _ = PROVIDER.install_default();
    jsonwebtoken::decode(token, key, validation).map(|token| token.claims)
}

struct RingVerifier {
    algorithm: Algorithm,
    key: PublicKey,
}

enum PublicKey {
    Rsa(&'static RsaParameters, RsaPublicKeyComponents<Vec<u8>>),
    Curve(UnparsedPublicKey<Vec<u8>>),
}

impl RingVerifier {
    fn new(algorithm: Algorithm, key: &DecodingKey) -> Result<RingVerifier> {
        if key.family() != algorithm.family() {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        let key = match algorithm {
            Algorithm::RS256 => PublicKey::rsa(&signature::RSA_PKCS1_2048_8192_SHA256, key),
            Algorithm::RS384 => PublicKey::rsa(&signature::RSA_PKCS1_2048_8192_SHA384, key),
            Algorithm::RS512 => PublicKey::rsa(&signature::RSA_PKCS1_2048_8192_SHA512, key),
            Algorithm::PS256 => PublicKey::rsa(&signature::RSA_PSS_2048_8192_SHA256, key),
            Algorithm::PS384 => PublicKey::rsa(&signature::RSA_PSS_2048_8192_SHA384, key),
            Algorithm::PS512 => PublicKey::rsa(&signature::RSA_PSS_2048_8192_SHA512, key),
            Algorithm::ES256 => PublicKey::curve(&signature::ECDSA_P256_SHA256_FIXED, key),
            Algorithm::ES384 => PublicKey::curve(&signature::ECDSA_P384_SHA384_FIXED, key),
            Algorithm::EdDSA => PublicKey::curve(&signature::ED25519, key),
            _ => Err(ErrorKind::UnsupportedAlgorithm.into()),
        }?;
        Ok(RingVerifier { algorithm, key })
    }
}

impl PublicKey {
    fn rsa(parameters: &'static RsaParameters, key: &DecodingKey) -> Result<PublicKey> {
        let DecodingKeyKind::RsaModulusExponent { n, e } = key.kind() else {
            return Err(ErrorKind::InvalidKeyFormat.into());
        };
        Ok(PublicKey::Rsa(parameters, RsaPublicKeyComponents { n: n.clone(), e: e.clone() }))
    }

    fn curve(algorithm: &'static dyn VerificationAlgorithm, key: &DecodingKey) -> Result<PublicKey> {
        Ok(PublicKey::Curve(UnparsedPublicKey::new(algorithm, key.try_get_as_bytes()?.to_vec())))
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    /// An invalid or short key fails like a wrong signature, so the caller goes on to the issuer's other keys.
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), SignatureError> {
        let verified = match &self.key {
            PublicKey::Rsa(parameters, key) => key.verify(parameters, message, signature),
            PublicKey::Curve(key) => key.verify(message, signature),
        };
        verified.map_err(|_| SignatureError::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use super::super::keys::{KeySet, Signer};
    use super::*;

    /// A key set, with tokens that Node.js has signed with its keys.
    const SAMPLES: &str = include_str!("signatures.json");

    /// Checks each token in a list of the samples, after `change` has been applied to it.
    fn check(list: &str, change: fn(&str) -> String) -> Vec<std::result::Result<(), ErrorKind>> {
        let keys = KeySet::parse(SAMPLES.as_bytes()).expect("the key set is valid");
        let samples: serde_json::Value = serde_json::from_str(SAMPLES).expect("the samples are JSON");
        let tokens: Vec<String> = serde_json::from_value(samples[list].clone()).expect("the list exists");
        let check_token = |token: &String| {
            let header = jsonwebtoken::decode_header(token).expect("the header is valid");
            let key = keys.matching(&Signer { key_id: header.kid, algorithm: header.alg })[0];
            let mut validation = Validation::new(header.alg);
            validation.required_spec_claims.clear();
            let claims = verified_claims::<serde_json::Value>(&change(token), key, &validation);
            claims.map(drop).map_err(|error| error.into_kind())
        };
        tokens.iter().map(check_token).collect()
    }

    #[test]
    fn each_algorithm_accepts_only_the_signed_claims() {
        assert_eq!(check("valid", str::to_owned), vec![Ok(()); 9]);
        // The claims change from `{}` to `{ }`.
        let changed = check("valid", |token| token.replace(".e30.", ".eyB9."));
        assert_eq!(changed, vec![Err(ErrorKind::InvalidSignature); 9]);
    }

    #[test]
    fn short_rsa_keys_are_rejected() {
        assert_eq!(check("short_key", str::to_owned), vec![Err(ErrorKind::InvalidSignature); 6]);
    }

    #[test]
    fn secrets_and_keys_of_other_families_are_rejected() -> Result<()> {
        let secret = DecodingKey::from_secret(&[1; 32])?;
        let error = |algorithm| RingVerifier::new(algorithm, &secret).err().map(|error| error.into_kind());
        assert_eq!(error(Algorithm::HS256), Some(ErrorKind::UnsupportedAlgorithm));
        assert_eq!(error(Algorithm::EdDSA), Some(ErrorKind::InvalidAlgorithm));
        Ok(())
    }
}
