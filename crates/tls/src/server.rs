//! The TLS configuration of a listener.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{Error, ServerConfig};

use crate::clients::ClientAuthorities;
use crate::own_certificate::with_key;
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
    Ok(ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(
            clients.map_or_else(WebPkiClientVerifier::no_client_auth, ClientAuthorities::request),
        )
        .with_cert_resolver(Arc::new(with_key(chain, key)?)))
}
