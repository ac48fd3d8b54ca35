//! The cryptography of all TLS connections: that of ring, and the curve P-521, which ring lacks.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use p521::elliptic_curve::sec1::ToSec1Point as _;
use p521::{PublicKey, SecretKey};
use ring::digest::{self, SHA256, SHA384, SHA512};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio_rustls::rustls::crypto::{
    self, ActiveKeyExchange, CryptoProvider, KeyProvider, SharedSecret, SupportedKxGroup, WebPkiSupportedAlgorithms,
};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    alg_id,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey, public_key_to_spki};
use tokio_rustls::rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};

/// The size of a scalar. Only one bit of its first byte is used.
const SCALAR_BYTES: usize = 66;
/// The first byte of a point with both coordinates, the only form that TLS allows.
const UNCOMPRESSED_POINT: u8 = 4;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[expect(deprecated, reason = "the post-quantum provider needs a second cryptographic library")]
    let mut provider = crypto::ring::default_provider();
    let WebPkiSupportedAlgorithms { all, mapping } = provider.signature_verification_algorithms;
    let mut mapping = mapping.to_vec();
    // P-521 comes last, so that a peer chooses it only if it must.
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, &[]));
    // TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme fixes the hash but not the curve.
    for (scheme, algorithms) in &mut mapping {
        if let Some(index) = SCHEMES.iter().position(|own| *own == *scheme) {
            *algorithms = [*algorithms, &ALGORITHMS[index..=index]].concat().leak();
        }
    }
    provider.signature_verification_algorithms =
        WebPkiSupportedAlgorithms { all: [all, ALGORITHMS].concat().leak(), mapping: mapping.leak() };
    provider.kx_groups.push(&Group);
    provider.key_provider = &Keys;
    Arc::new(provider)
});

/// The scheme with the hash of each of the [`ALGORITHMS`].
const SCHEMES: [SignatureScheme; 3] = [
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP256_SHA256,
];

static ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    &Ecdsa { hash: &SHA512, id: alg_id::ECDSA_SHA512 },
    &Ecdsa { hash: &SHA384, id: alg_id::ECDSA_SHA384 },
    &Ecdsa { hash: &SHA256, id: alg_id::ECDSA_SHA256 },
];

/// Returns the provider for a TLS configuration.
pub fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Makes [`provider`] the default of the process. Call this before using a driver that builds its own configuration.
pub fn install_provider() {
    // An error means that it is installed already.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

#[derive(Debug)]
struct Ecdsa {
    hash: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        key.verify_prehash(digest::digest(self.hash, message).as_ref(), &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

fn public_point(secret: &SecretKey) -> Vec<u8> {
    secret.public_key().to_sec1_point(false).as_bytes().to_vec()
}

/// The key exchange. In TLS 1.2, a server uses a P-521 certificate only if the client offers this group.
#[derive(Debug)]
struct Group;

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut bytes = [0; SCALAR_BYTES];
        SystemRandom::new().fill(&mut bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        bytes[0] &= 1;
        // Only one in 2^260 such numbers is not a valid scalar.
        let secret = SecretKey::from_slice(&bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        Ok(Box::new(Exchange { public: public_point(&secret), secret }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct Exchange {
    secret: SecretKey,
    public: Vec<u8>,
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer = PublicKey::from_sec1_bytes(peer).ok().filter(|_| peer.first() == Some(&UNCOMPRESSED_POINT));
        let shared = self.secret.diffie_hellman(&peer.ok_or(PeerMisbehaved::InvalidKeyShare)?);
        Ok(SharedSecret::from(shared.raw_secret_bytes().to_vec()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        crypto::ring::sign::any_supported_type(&key).or_else(|error| {
            let secret = SecretKey::from_der(key.secret_der()).map_err(|_| error)?;
            Ok(Arc::new(PrivateKey { public: public_point(&secret), key: secret.into() }) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Clone, Debug)]
struct PrivateKey {
    public: Vec<u8>,
    key: p521::ecdsa::SigningKey,
}

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, &self.public))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self.key.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
