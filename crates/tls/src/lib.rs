//! TLS and password authentication for client connections, with libpq's semantics for `sslmode`.
//!
//! `prefer` (the default) and `require` encrypt but accept any certificate, so they protect against eavesdropping but
//! not against a man-in-the-middle. With `sslrootcert`, the certificate must be signed by that CA. `verify-full` also
//! checks the host name. `sslrootcert=system` trusts the operating system's CAs, and implies `verify-full`.

mod binding;
mod certificate;
mod clients;
mod der;
mod login;
mod names;
mod own_certificate;
mod parameters;
mod provider;
mod revocation;
mod server;
mod verifier;

pub use binding::channel_binding;
pub use clients::ClientAuthorities;
pub use login::{Credentials, Login, LoginError};
pub use names::CertificateNames;
pub use own_certificate::ClientFiles;
pub use provider::{install_provider, provider};
pub use server::server_config;

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use parameters::ConnectionString;
use verifier::{Roots, Verifier};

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
    /// Extracts `sslrootcert` and `sslmode=verify-full` from a URL or from `key=value` pairs. Returns the options and
    /// the remaining string for the driver's parser.
    ///
    /// # Errors
    /// A message that describes the unsupported or missing option.
    pub fn take(url: &str) -> Result<(Self, String), String> {
        let Some(string) = ConnectionString::parse(url) else {
            return Ok((Self::default(), url.to_owned()));
        };
        let mut options = Self::default();
        let mut rest = Vec::new();
        let mut verify_ca = false;
        for parameter in &string.parameters {
            match (parameter.key, parameter.value.as_str()) {
                ("sslrootcert", file) => options.root = Some(file.to_owned()),
                ("sslmode", "verify-full") => {
                    options.verify = true;
                    rest.push("sslmode=require");
                }
                ("sslmode", "verify-ca") => {
                    verify_ca = true;
                    rest.push("sslmode=require");
                }
                _ => rest.push(parameter.text),
            }
        }
        if options.root.as_deref() == Some(SYSTEM_ROOTS) {
            // Anyone can get a certificate from a public CA, so only the host name identifies the server.
            if string.parameters.iter().any(|other| other.key == "sslmode" && other.value != "verify-full") {
                return Err("sslrootcert=system requires sslmode=verify-full".into());
            }
            if !std::mem::replace(&mut options.verify, true) {
                rest.push("sslmode=require");
            }
        }
        if (options.verify || verify_ca) && options.root.is_none() {
            return Err("sslmode=verify-full and verify-ca require sslrootcert=FILE or sslrootcert=system".into());
        }
        Ok((options, string.with_parameters(&rest)))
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
        let verifier = Verifier {
            roots: self.root.as_deref().map(|file| read_roots(Path::new(file))).transpose()?,
            checks_host: self.verify,
            algorithms: provider().signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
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
    read_roots(file).map(|roots| roots.store)
}

fn read_roots(file: &Path) -> Result<Roots, String> {
    let fail = |e: &dyn std::fmt::Display| format!("{}: {e}", file.display());
    let is_system = file == Path::new(SYSTEM_ROOTS);
    let certificates = if is_system {
        system_certificates()
    } else {
        let found = CertificateDer::pem_file_iter(file).map_err(|e| fail(&e))?;
        found.collect::<Result<Vec<_>, _>>().map_err(|e| fail(&e))?
    };
    if certificates.is_empty() {
        let problem = if is_system { "no CA certificates are installed" } else { "file contains no certificate" };
        return Err(fail(&problem));
    }
    let mut store = RootCertStore::empty();
    for certificate in &certificates {
        store.add(certificate.clone()).map_err(|e| fail(&e))?;
    }
    Ok(Roots { store, certificates })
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

    #[test]
    fn extracts_tls_options_from_pairs() {
        let strict = Options { root: Some("my ca's.pem".into()), verify: true };
        assert_eq!(
            Options::take(r"password='a://b?sslmode=x' sslmode = verify-full sslrootcert='my ca\'s.pem' port=1"),
            Ok((strict, "password='a://b?sslmode=x' sslmode=require port=1".into()))
        );
        assert!(Options::take("host=h sslmode=verify-ca").is_err());
        assert_eq!(Options::take("host='h"), Ok((Options::default(), "host='h".into())));
    }
}
