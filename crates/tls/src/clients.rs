//! Verifies the certificates of clients.
//!
//! The handshake only proves that the client holds the key of its certificate. The listener verifies the certificate
//! at each login, so that a revocation also affects resumed TLS sessions and open HTTP connections.
//!
//! Invariant: a certificate says nothing about a client until [`ClientAuthorities::verify`] has accepted it.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_cert::der::oid::db::rfc5280::ID_KP_CLIENT_AUTH;

use crate::certificate::Certificate;
use crate::names::CertificateNames;
use crate::provider::provider;
use crate::revocation::Revocations;
use crate::verifier::{Roots, Verifier};

/// The authorities that issue the certificates of clients, and their revocation lists.
pub struct ClientAuthorities {
    roots: Roots,
    by_web_rules: Arc<dyn ClientCertVerifier>,
    revocations: Option<Revocations>,
}

impl ClientAuthorities {
    /// Reads the certificates of the authorities, and their lists if revocation is checked.
    ///
    /// # Errors
    /// A message that says which of the two is unusable.
    pub fn from_pem(certificates: &[u8], lists: Option<&[u8]>) -> Result<ClientAuthorities, String> {
        let unusable = |why: String| format!("could not read the authorities of clients: {why}");
        let found = CertificateDer::pem_slice_iter(certificates).collect::<Result<Vec<_>, _>>();
        let certificates = found.map_err(|error| unusable(error.to_string()))?;
        let mut store = RootCertStore::empty();
        for certificate in &certificates {
            store.add(certificate.clone()).map_err(|error| unusable(error.to_string()))?;
        }
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(store.clone()), provider());
        let by_web_rules = builder.build().map_err(|error| unusable(error.to_string()))?;
        let revocations = lists.map(Revocations::from_pem).transpose();
        let revocations = revocations.map_err(|why| format!("could not read the revocation lists: {why}"))?;
        Ok(ClientAuthorities { roots: Roots { store, certificates }, by_web_rules, revocations })
    }

    /// Verifies the certificates that a client has presented, and returns the names in the first.
    ///
    /// # Errors
    /// The reason why the certificate is not valid now.
    pub fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<CertificateNames, String> {
        self.check(chain, UnixTime::now()).map_err(|error| match error {
            CertificateError::UnknownIssuer => "no trusted authority has issued the certificate".to_owned(),
            CertificateError::Revoked => "the certificate or its authority has been revoked".to_owned(),
            CertificateError::UnknownRevocationStatus => "an authority in the chain has no revocation list".to_owned(),
            CertificateError::ExpiredRevocationList => "the revocation list has expired".to_owned(),
            CertificateError::InvalidPurpose => "the certificate is not meant for clients".to_owned(),
            error => error.to_string(),
        })
    }

    fn check(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<CertificateNames, CertificateError> {
        let (first, intermediates) = chain.split_first().ok_or(CertificateError::BadEncoding)?;
        let client = Certificate::parse(first)?;
        client.check_client_usage()?;
        self.roots.check_chain(
            &client,
            intermediates,
            now,
            |own| match own.check_extensions(ID_KP_CLIENT_AUTH) {
                // Only rustls checks name constraints.
                Err(CertificateError::UnhandledCriticalExtension)
                    if self.by_web_rules.verify_client_cert(first, intermediates, now).is_ok() =>
                {
                    Ok(())
                }
                result => result,
            },
            |own, issuer| self.revocations.as_ref().map_or(Ok(()), |lists| lists.check(own, issuer, now)),
        )?;
        Ok(CertificateNames::of(&client))
    }

    /// Returns the part of a server's configuration that asks for a certificate.
    pub(crate) fn request(&self) -> Arc<dyn ClientCertVerifier> {
        let algorithms = provider().signature_verification_algorithms;
        let signatures = Verifier { roots: None, checks_host: false, algorithms };
        Arc::new(CertificateRequest { authorities: self.roots.store.subjects(), signatures })
    }
}

/// Asks for an optional certificate, and accepts any whose key the client holds.
#[derive(Debug)]
struct CertificateRequest {
    authorities: Vec<DistinguishedName>,
    signatures: Verifier,
}

impl ClientCertVerifier for CertificateRequest {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authorities
    }

    fn verify_client_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
