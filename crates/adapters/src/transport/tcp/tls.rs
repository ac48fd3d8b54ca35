//! Authenticates nodes by mutual TLS, with certificates from the cluster's own certificate authority (CA).
//!
//! Invariant: with TLS, a node can act only as the node that its certificate names. Certificates are verified on every
//! new connection. Session resumption is disabled, because it would extend the life of an old certificate.

use atoll_model::{Error, ErrorKind, NodeId, Result, clock};
use parking_lot::RwLock;
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::client::{ClientConfig, Resumption, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{NoServerSessionStorage, ParsedCertificate, ServerConfig, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, RootCertStore};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::transport::names::node_name;

const REISSUE_HINT: &str = "Issue a new certificate for the node with `atoll cert`.";

/// A node's certificate, and the CA that must have signed its peers' certificates. All clones share them.
#[derive(Clone)]
pub struct PeerTls(Arc<RwLock<Configs>>);

#[derive(Clone)]
struct Configs {
    certificate: CertificateDer<'static>,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl PeerTls {
    /// Builds the configuration from the CA certificate, the node's certificate and its key, all in PEM format.
    ///
    /// # Errors
    /// `ConfigurationFile` if one of them cannot be parsed, they do not match, or the certificate is not currently
    /// valid.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<PeerTls> {
        let mut roots = RootCertStore::empty();
        for authority in parse_certificate_chain(ca, "the authority's certificate")? {
            roots.add(authority).map_err(|error| tls_config_error("the authority's certificate", error))?;
        }
        let roots = Arc::new(roots);
        let provider = atoll_tls::provider();
        let chain = parse_certificate_chain(certificate, "the node's certificate")?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| tls_config_error("the node's key", error))?;

        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let verifier = verifier.build().map_err(|error| tls_config_error("the authority's certificate", error))?;
        // Fail now. Otherwise every peer would reject the certificate and report that only in its own log.
        let now = UnixTime::since_unix_epoch(clock::since_epoch());
        verifier.verify_client_cert(&chain[0], &chain[1..], now).map_err(|error| {
            tls_config_error(
                "the node's certificate",
                describe_certificate_error(&error).unwrap_or_else(|| error.to_string()),
            )
            .hint(REISSUE_HINT)
        })?;

        let mismatch = |error| tls_config_error("the node's certificate and key", error);
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(mismatch)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(mismatch)?;
        // Releases up to 0.4.0 accept no other name, although the connection does not carry HTTP/2.
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(mismatch)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key)
            .map_err(mismatch)?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let configs = Configs { certificate: chain[0].clone(), client: Arc::new(client), server: Arc::new(server) };
        Ok(PeerTls(Arc::new(RwLock::new(configs))))
    }

    /// Replaces the certificates of `node` for new connections.
    ///
    /// # Errors
    /// As [`PeerTls::from_pem`], or if the certificate names another node. The previous ones then stay in use.
    pub fn reload(&self, node: NodeId, ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<()> {
        let replacement = PeerTls::from_pem(ca, certificate, key)?;
        replacement.check_node(node)?;
        *self.0.write() = replacement.configs();
        Ok(())
    }

    fn configs(&self) -> Configs {
        self.0.read().clone()
    }

    /// Checks that the certificate belongs to the given node.
    ///
    /// # Errors
    /// `ConfigurationFile` if it does not.
    pub(super) fn check_node(&self, node: NodeId) -> Result<()> {
        check_node_name(&self.configs().certificate, node)
            .map_err(|reason| tls_config_error("the node's certificate", reason).hint(REISSUE_HINT))
    }

    pub(super) async fn connect<S>(&self, host: &str, stream: S) -> io::Result<client::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(self.configs().client).connect(host, stream).await
    }

    pub(super) async fn accept<S>(&self, stream: S) -> io::Result<(server::TlsStream<S>, Peer)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = TlsAcceptor::from(self.configs().server).accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
        let peer = Peer { certificate, verified_node: OnceLock::new() };
        Ok((stream, peer))
    }
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerTls")
    }
}

/// The client of an accepted connection.
#[derive(Default)]
pub(super) struct Peer {
    /// `None` without TLS, in which case the client is not authenticated.
    certificate: Option<CertificateDer<'static>>,
    verified_node: OnceLock<NodeId>,
}

impl Peer {
    /// Checks that the client's certificate belongs to the node that it claims to be.
    ///
    /// # Errors
    /// `InvalidAuthorization` if it does not.
    pub fn verify(&self, node: NodeId) -> Result<()> {
        match &self.certificate {
            Some(certificate) if self.verified_node.get() != Some(&node) => {
                check_node_name(certificate, node).map_err(|reason| {
                    let message = format!("request from node {node} has a certificate that {reason}");
                    Error::new(ErrorKind::InvalidAuthorization, message).hint(REISSUE_HINT)
                })?;
                self.verified_node.get_or_init(|| node);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Checks that a certificate names a node. The error describes the problem.
fn check_node_name(certificate: &CertificateDer<'_>, node: NodeId) -> Result<(), String> {
    let name = ServerName::try_from(node_name(node)).expect("a node name is a valid DNS name");
    let parsed = ParsedCertificate::try_from(certificate).map_err(|error| error.to_string())?;
    verify_server_name(&parsed, &name)
        .map_err(|error| describe_certificate_error(&error).unwrap_or_else(|| error.to_string()))
}

/// Converts a TLS error to one that states which side's certificate is at fault. Returns `None` for other errors.
pub(super) fn explain_tls_error(error: &io::Error, peer: &str) -> Option<Error> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let (message, hint) = match error {
        rustls::Error::AlertReceived(alert) => {
            let reason = match alert {
                AlertDescription::CertificateExpired => "has expired or is not yet valid",
                AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                    "was not issued by that node's authority"
                }
                _ => return Some(unavailable(format!("{peer} rejected this node's certificate: {alert:?}"))),
            };
            (format!("{peer} rejected this node's certificate, which {reason}"), REISSUE_HINT)
        }
        rustls::Error::NoCertificatesPresented => (format!("{peer} presented no certificate"), REISSUE_HINT),
        rustls::Error::InvalidMessage(_) => (
            format!("{peer} does not use TLS"),
            "Configure certificates either on all nodes of the cluster or on none.",
        ),
        _ => (format!("{peer} presented a certificate that {}", describe_certificate_error(error)?), REISSUE_HINT),
    };
    Some(unavailable(message).hint(hint))
}

/// Describes a certificate error as a verb phrase, such as "has expired".
fn describe_certificate_error(error: &rustls::Error) -> Option<String> {
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    Some(match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired".to_owned(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "is not yet valid".to_owned(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was not issued by the cluster's authority".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            format!("is not valid for {}, only for {}", expected.to_str(), presented.join(", "))
        }
        other => format!("cannot be used: {other}"),
    })
}

fn parse_certificate_chain(pem: &[u8], subject: &str) -> Result<Vec<CertificateDer<'static>>> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| tls_config_error(subject, error))?;
    if chain.is_empty() { Err(tls_config_error(subject, "the file contains no certificate")) } else { Ok(chain) }
}

fn tls_config_error(subject: &str, reason: impl fmt::Display) -> Error {
    Error::new(ErrorKind::ConfigurationFile, format!("{subject}: {reason}"))
}

fn unavailable(message: String) -> Error {
    Error::new(ErrorKind::SiteUnavailable, message)
}
