//! The TLS configuration of a listener.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{Error, InconsistentKeys, ServerConfig};

use crate::certificate::Certificate;
use crate::clients::ClientAuthorities;
use crate::provider::provider;

/// Builds the configuration of a server. With `clients`, it asks for a certificate, which the caller must
/// [verify](ClientAuthorities::verify).
///
/// # Errors
/// Fails if the key's type is not supported, or if it does not match the first certificate.
pub fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    clients: Option<&ClientAuthorities>,
) -> Result<ServerConfig, Error> {
    let provider = provider();
    let certified = CertifiedKey::new(chain, provider.key_provider.load_private_key(key)?);
    // rustls cannot read a certificate of version 1.
    if certified.keys_match().is_err() {
        let expected = Certificate::parse(certified.end_entity_cert()?)?.public_key()?;
        if certified.key.public_key().is_none_or(|own| own[..] != expected[..]) {
            return Err(InconsistentKeys::KeyMismatch.into());
        }
    }
    Ok(ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(
            clients.map_or_else(WebPkiClientVerifier::no_client_auth, ClientAuthorities::request),
        )
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified))))
}
