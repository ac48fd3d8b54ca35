//! TLS for client connections, with libpq's semantics for `sslmode`.
//!
//! `prefer` (the default) and `require` encrypt but accept any certificate, so they protect against eavesdropping but
//! not against a man-in-the-middle. With `sslrootcert`, the certificate must be signed by that CA. `verify-full` also
//! checks the host name. `sslrootcert=system` trusts the operating system's CAs, and implies `verify-full`.

mod binding;

pub use binding::channel_binding;

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// The value of `sslrootcert` that stands for the operating system's CAs.
pub const SYSTEM_ROOTS: &str = "system";

/// The certificate options of a connection string that the driver's parser does not support.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The path of the CA certificate that must have signed the server's certificate.
    pub root: Option<String>,
    /// True if the certificate must be valid and match the host name.
    pub verify: bool,
}

impl Options {
    /// Extracts `sslrootcert` and `sslmode=verify-full` from a URL. Returns the options and the remaining URL for the
    /// driver's parser.
    ///
    /// # Errors
    /// A message that describes the unsupported or missing option.
    pub fn take(url: &str) -> Result<(Self, String), String> {
        let Some((head, query)) = url.split_once('?').filter(|_| url.contains("://")) else {
            return Ok((Self::default(), url.to_owned()));
        };
        let (mut options, mut rest, mut verify_ca) = (Self::default(), Vec::new(), false);
        for parameter in query.split('&') {
            match parameter.split_once('=') {
                Some(("sslrootcert", file)) => options.root = Some(file.to_owned()),
                Some(("sslmode", "verify-full")) => {
                    options.verify = true;
                    rest.push("sslmode=require");
                }
                Some(("sslmode", "verify-ca")) => {
                    verify_ca = true;
                    rest.push("sslmode=require");
                }
                _ => rest.push(parameter),
            }
        }
        if options.root.as_deref() == Some(SYSTEM_ROOTS) {
            // Anyone can get a certificate from a public CA, so only the host name identifies the server.
            if query
                .split('&')
                .any(|parameter| parameter.strip_prefix("sslmode=").is_some_and(|mode| mode != "verify-full"))
            {
                return Err("sslrootcert=system requires sslmode=verify-full".into());
            }
            if !std::mem::replace(&mut options.verify, true) {
                rest.push("sslmode=require");
            }
        }
        if (options.verify || verify_ca) && options.root.is_none() {
            return Err("sslmode=verify-full and verify-ca require sslrootcert=FILE or sslrootcert=system".into());
        }
        let separator = if rest.is_empty() { "" } else { "?" };
        Ok((options, format!("{head}{separator}{}", rest.join("&"))))
    }

    /// Like [`Options::client_config`], but announces PostgreSQL's protocol, as `sslnegotiation=direct` requires.
    ///
    /// # Errors
    /// Those of [`Options::client_config`].
    pub fn postgres_config(&self) -> Result<ClientConfig, String> {
        let mut config = self.client_config()?;
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    /// Builds the rustls client configuration.
    ///
    /// # Errors
    /// A message that names the CA file and describes its problem.
    pub fn client_config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        let authority = match &self.root {
            Some(file) => {
                let authority = roots(Path::new(file))?;
                if self.verify {
                    return Ok(builder.with_root_certificates(authority).with_no_client_auth());
                }
                let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(authority), provider.clone());
                Some(verifier.build().map_err(|e| format!("{file}: {e}"))?)
            }
            None => None,
        };
        let verifier = Arc::new(AnyHost { authority, provider });
        Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
    }
}

/// Returns the operating system's usable CA certificates. `SSL_CERT_FILE` and `SSL_CERT_DIR` override their location.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    certificates.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    certificates
}

/// Reads trusted CA certificates from a PEM file, or those of [the system](SYSTEM_ROOTS).
///
/// # Errors
/// Fails if the file cannot be read or contains no valid certificate.
pub fn roots(file: &Path) -> Result<RootCertStore, String> {
    let fail = |e: &dyn std::fmt::Display| format!("{}: {e}", file.display());
    let mut store = RootCertStore::empty();
    if file == Path::new(SYSTEM_ROOTS) {
        store.add_parsable_certificates(system_certificates());
        return if store.is_empty() { Err(fail(&"no CA certificates are installed")) } else { Ok(store) };
    }
    for certificate in CertificateDer::pem_file_iter(file).map_err(|e| fail(&e))? {
        store.add(certificate.map_err(|e| fail(&e))?).map_err(|e| fail(&e))?;
    }
    if store.is_empty() {
        return Err(fail(&"file contains no certificate"));
    }
    Ok(store)
}

/// A certificate verifier that ignores the host name. Accepts certificates signed by the CA, or any certificate if
/// there is no CA. The server must still hold the certificate's private key.
#[derive(Debug)]
struct AnyHost {
    authority: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AnyHost {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(authority) = &self.authority else { return Ok(ServerCertVerified::assertion()) };
        // The name is checked last, so a name error implies that all other checks passed.
        match authority.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::Options;

    #[test]
    fn extracts_tls_options_from_url() {
        let take = |url: &str| Options::take(url);
        assert_eq!(take("postgres://h/d"), Ok((Options::default(), "postgres://h/d".into())));
        let strict = Options { root: Some("ca.pem".into()), verify: true };
        assert_eq!(
            take("postgres://h/d?sslmode=verify-full&sslrootcert=ca.pem&connect_timeout=3"),
            Ok((strict, "postgres://h/d?sslmode=require&connect_timeout=3".into()))
        );
        assert!(take("postgres://h/d?sslmode=verify-full").is_err());
        assert!(take("postgres://h/d?sslmode=verify-ca").is_err());
        let system = Options { root: Some("system".into()), verify: true };
        assert_eq!(take("postgres://h/d?sslrootcert=system"), Ok((system, "postgres://h/d?sslmode=require".into())));
        assert!(take("postgres://h/d?sslrootcert=system&sslmode=require").is_err());
    }
}
