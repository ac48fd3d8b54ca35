//! Verifies the certificate of a database server.
//!
//! rustls applies the rules of the web. libpq also accepts what `openssl req -x509` and `openssl x509 -req` produce by
//! default: a server's certificate that is marked as an authority, has version 1, or names its host only in the common
//! name. A certificate that rustls rejects is therefore checked again by libpq's rules.
//!
//! Invariant: one set of rules accepts both the chain and the host. Only rustls checks name constraints, and it does
//! not apply them to a common name.

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;

use crate::certificate::Certificate;
use crate::provider::provider;

/// Maximum number of authorities above a certificate.
const MAX_AUTHORITIES: usize = 8;
/// Maximum number of the peer's further certificates that are tried as issuers.
const MAX_INTERMEDIATES: usize = 16;

/// The trusted certificates, in the forms that both sets of rules need.
#[derive(Debug)]
pub(crate) struct Roots {
    pub(crate) store: RootCertStore,
    pub(crate) certificates: Vec<CertificateDer<'static>>,
}

#[derive(Debug)]
pub(crate) struct Verifier {
    /// If this is `None`, any certificate is accepted. The server must still hold its private key.
    pub(crate) roots: Option<Roots>,
    pub(crate) checks_host: bool,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl Roots {
    /// Follows the issuers of a certificate up to a trusted one that has issued itself, as OpenSSL does. Calls
    /// `check_certificate` for each certificate, and `check_link` for each one with its issuer.
    pub(crate) fn check_chain(
        &self,
        first: &Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        check_certificate: impl Fn(&Certificate<'_>) -> Result<(), CertificateError>,
        check_link: impl Fn(&Certificate<'_>, &Certificate<'_>) -> Result<(), CertificateError>,
    ) -> Result<(), CertificateError> {
        let algorithms = provider().signature_verification_algorithms.all;
        let trusted = self.certificates.iter().map(|der| &der[..]);
        let presented = intermediates.iter().take(MAX_INTERMEDIATES).map(|der| &der[..]);
        let mut candidates: Vec<_> = trusted.chain(presented).filter_map(|der| Certificate::parse(der).ok()).collect();
        // A file may have an expired authority beside its renewal.
        candidates.sort_by_key(|candidate| candidate.check_period(now).is_err());
        let mut current = first;
        for authorities_below in 0..=MAX_AUTHORITIES {
            current.check_period(now)?;
            check_certificate(current)?;
            if current.is_self_issued() && self.certificates.iter().any(|root| root[..] == *current.der) {
                return Ok(());
            }
            let issuer = candidates.iter().find(|issuer| current.is_issued_by(issuer, algorithms));
            let issuer = issuer.ok_or(CertificateError::UnknownIssuer)?;
            issuer.check_authority(authorities_below)?;
            check_link(current, issuer)?;
            current = issuer;
        }
        Err(CertificateError::UnknownIssuer)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let by_web_rules = ParsedCertificate::try_from(certificate).and_then(|server| {
            verify_server_cert_signed_by_trust_anchor(&server, &roots.store, intermediates, now, self.algorithms.all)?;
            if self.checks_host { verify_server_name(&server, host) } else { Ok(()) }
        });
        let Err(web_error) = by_web_rules else { return Ok(ServerCertVerified::assertion()) };
        let by_libpq_rules = Certificate::parse(certificate).and_then(|server| {
            server.check_server_usage()?;
            roots.check_chain(
                &server,
                intermediates,
                now,
                |own| own.check_extensions(ID_KP_SERVER_AUTH),
                |_, _| Ok(()),
            )?;
            if self.checks_host { server.check_host(host) } else { Ok(()) }
        });
        match by_libpq_rules {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            // These do not say what is wrong with a certificate that rustls understands.
            Err(CertificateError::BadEncoding | CertificateError::UnhandledCriticalExtension) => Err(web_error),
            Err(error) => Err(error.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls12_signature(message, certificate, signed, &self.algorithms);
        }
        let server = Certificate::parse(certificate)?;
        let mut offered = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if offered.any(|(_, algorithms)| server.has_signed(message, signed.signature(), algorithms)) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls13_signature(message, certificate, signed, &self.algorithms);
        }
        let key = Certificate::parse(certificate)?.public_key()?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
