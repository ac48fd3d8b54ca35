//! The certificate that a server or a client presents.

use std::fmt::Display;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, Error, InconsistentKeys};

use crate::certificate::Certificate;
use crate::parameters::ConnectionString;
use crate::provider::provider;

/// Combines a chain with the key of its first certificate.
pub(crate) fn with_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<SingleCertAndKey, Error> {
    let certified = CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?);
    // rustls cannot read a certificate of version 1.
    if certified.keys_match().is_err() {
        let expected = Certificate::parse(certified.end_entity_cert()?)?.public_key()?;
        if certified.key.public_key().is_none_or(|own| own[..] != expected[..]) {
            return Err(InconsistentKeys::KeyMismatch.into());
        }
    }
    Ok(SingleCertAndKey::from(certified))
}

/// The files with which a command logs in. They are not among the [`Options`](crate::Options) that a server accepts
/// too, because a role could then log in elsewhere with any key on the server's host.
#[derive(Clone, Debug)]
pub struct ClientFiles {
    /// The value of `sslcert`.
    pub certificate: String,
    /// The value of `sslkey`.
    pub key: String,
}

impl ClientFiles {
    /// Extracts `sslcert` and `sslkey` from a connection string. Also returns the remaining string.
    ///
    /// # Errors
    /// A message if only one of them is given.
    pub fn take(url: &str) -> Result<(Option<ClientFiles>, String), String> {
        let Some(string) = ConnectionString::parse(url) else { return Ok((None, url.to_owned())) };
        let mut certificate = None;
        let mut key = None;
        let mut rest = Vec::new();
        for parameter in &string.parameters {
            match parameter.key {
                "sslcert" => certificate = Some(parameter.value.clone()),
                "sslkey" => key = Some(parameter.value.clone()),
                _ => rest.push(parameter.text),
            }
        }
        if certificate.is_some() != key.is_some() {
            return Err("sslcert and sslkey must be given together".to_owned());
        }
        let files = certificate.zip(key).map(|(certificate, key)| ClientFiles { certificate, key });
        Ok((files, string.with_parameters(&rest)))
    }

    /// Makes a client present the certificate.
    ///
    /// # Errors
    /// A message that names the unusable file.
    pub fn add_to(&self, config: &mut ClientConfig) -> Result<(), String> {
        let unusable = |error: &dyn Display| format!("{}: {error}", self.certificate);
        let found = CertificateDer::pem_file_iter(&self.certificate).map_err(|error| unusable(&error))?;
        let chain = found.collect::<Result<Vec<_>, _>>().map_err(|error| unusable(&error))?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| format!("{}: {error}", self.key))?;
        config.client_auth_cert_resolver = Arc::new(with_key(chain, key).map_err(|error| unusable(&error))?);
        Ok(())
    }
}
