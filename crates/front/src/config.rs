//! The configuration of the listeners.

use crate::origin::CorsOrigin;
use crate::proxy::AddressRange;
use atoll_ports::identity::{IdentityProviders, NoProviders};
use atoll_tls::ClientAuthorities;
use parking_lot::RwLock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::{TlsAcceptor, rustls};

/// The addresses, TLS settings and limits of the listeners.
#[derive(Clone)]
pub struct FrontConfig {
    /// The address of the wire protocol listener. Port 0 selects any free port.
    pub sql_addr: SocketAddr,
    /// The addresses of the HTTP listeners; at least one is required. Port 0 selects any free port.
    pub http_addrs: Vec<SocketAddr>,
    /// The origins whose pages may call endpoints and use blobs. If empty, CORS is off.
    pub cors_origins: Vec<CorsOrigin>,
    /// The TLS configuration for both protocols. If `None`, clients that require TLS are rejected.
    pub tls: Option<Tls>,
    /// True if wire protocol clients must use TLS. HTTP always does if `tls` is set.
    pub requires_tls: bool,
    /// The addresses whose connections begin with a PROXY header.
    pub trusted_proxies: Vec<AddressRange>,
    /// True if superusers log in from loopback addresses without credentials, whatever the host rules say.
    pub unlocks_superusers: bool,
    /// The clients for directories and OpenID providers.
    pub providers: Arc<dyn IdentityProviders>,
    /// This node's ID, if it is part of a cluster.
    pub node_id: Option<u16>,
    /// The resource limits.
    pub limits: Limits,
    /// The secret from which the mock SCRAM salts of unknown users are derived, or `None` for a random secret. The
    /// secret must persist across restarts, or changing salts would reveal which users do not exist.
    pub mock_secret: Option<[u8; 32]>,
    /// The user for HTTP requests that name none.
    pub default_user: String,
    /// The database name for HTTP requests.
    pub database: String,
    /// True if a role already has a password at startup, before the database is open. Until a role has a password, the
    /// listeners bind only to loopback addresses.
    pub has_password: bool,
    /// True while the server is setting its initial password. Meanwhile, clients wait unless a role already has a
    /// password.
    pub password_pending: watch::Receiver<bool>,
}

impl Default for FrontConfig {
    fn default() -> Self {
        FrontConfig {
            sql_addr: SocketAddr::from(([127, 0, 0, 1], 5433)),
            http_addrs: vec![SocketAddr::from(([127, 0, 0, 1], 8080))],
            cors_origins: vec![],
            tls: None,
            requires_tls: false,
            trusted_proxies: vec![],
            unlocks_superusers: false,
            providers: Arc::new(NoProviders),
            node_id: None,
            limits: Limits::default(),
            mock_secret: None,
            default_user: "atoll".to_string(),
            database: "atoll".to_string(),
            has_password: false,
            password_pending: watch::channel(false).1,
        }
    }
}

/// Limits on clients' resource use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum number of wire protocol sessions on this node. Further ones are rejected with 53300.
    pub max_connections: usize,
    /// The maximum size of a client message in bytes.
    pub max_message_bytes: usize,
    /// The maximum number of prepared statements per connection.
    pub max_statements: usize,
    /// The maximum number of portals per connection.
    pub max_portals: usize,
    /// The time within which a client must authenticate.
    pub authentication_timeout: Duration,
    /// How long a client waits for an unavailable database before it gets error 57P03.
    pub access_timeout: Duration,
    /// How long running statements may continue before they are cancelled, at shutdown or after a coordinator change.
    pub shutdown_grace: Duration,
    /// The maximum number of HTTP connections.
    pub max_http_connections: usize,
    /// The maximum size of an HTTP request body in bytes.
    pub max_http_body_bytes: usize,
    /// The maximum number of rows in an HTTP response. Further rows are omitted, and the response is marked as
    /// truncated.
    pub max_http_rows: usize,
    /// The maximum size of an HTTP response in bytes. A larger one is an error.
    pub max_http_response_bytes: usize,
    /// The timeout of an HTTP request.
    pub http_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_connections: 500,
            max_message_bytes: 64 << 20,
            max_statements: 16_384,
            max_portals: 1024,
            authentication_timeout: Duration::from_secs(30),
            access_timeout: Duration::from_secs(10),
            shutdown_grace: Duration::from_secs(5),
            max_http_connections: 512,
            max_http_body_bytes: 8 << 20,
            max_http_rows: 10_000,
            max_http_response_bytes: 64 << 20,
            http_timeout: Duration::from_secs(60),
        }
    }
}

/// The server's TLS certificate and key, which all clones share.
#[derive(Clone)]
pub struct Tls(Arc<RwLock<Acceptors>>);

struct Acceptors {
    sql: TlsAcceptor,
    http: TlsAcceptor,
    channel_binding: Option<Vec<u8>>,
    /// The server's chain and key, from which the acceptors are built again if the authorities change.
    certificates: Vec<u8>,
    key: Vec<u8>,
    clients: Option<Arc<ClientAuthorities>>,
}

/// An error in a certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The input is not valid PEM or lacks the required section.
    #[error("could not read the {what}: {why}")]
    Pem {
        /// Either "certificate" or "key".
        what: &'static str,
        /// The cause.
        why: String,
    },
    /// The key does not match the certificate, or their type is not supported.
    #[error("could not use the certificate: {0}")]
    Unusable(#[from] rustls::Error),
    /// The authorities of clients or their revocation lists are unusable.
    #[error("{0}")]
    Clients(String),
}

impl Tls {
    /// Builds the configuration from a PEM certificate chain and its PEM key.
    ///
    /// # Errors
    /// Fails if either cannot be parsed or they do not match.
    pub fn from_pem(certificates: &[u8], key: &[u8]) -> Result<Tls, TlsError> {
        Ok(Tls(Arc::new(RwLock::new(Acceptors::from_pem(certificates, key, None)?))))
    }

    /// Replaces the certificate for new connections.
    ///
    /// # Errors
    /// As [`Tls::from_pem`]. The previous certificate then stays in use.
    pub fn reload(&self, certificates: &[u8], key: &[u8]) -> Result<(), TlsError> {
        let mut acceptors = self.0.write();
        *acceptors = Acceptors::from_pem(certificates, key, acceptors.clients.clone())?;
        Ok(())
    }

    /// Asks clients for a certificate from one of `authorities`. With `revocation_lists`, each authority needs a list.
    ///
    /// # Errors
    /// Fails if either is unusable. The previous ones then stay in use.
    pub fn trust_clients(&self, authorities: &[u8], revocation_lists: Option<&[u8]>) -> Result<(), TlsError> {
        let clients = ClientAuthorities::from_pem(authorities, revocation_lists).map_err(TlsError::Clients)?;
        let mut acceptors = self.0.write();
        *acceptors = Acceptors::from_pem(&acceptors.certificates, &acceptors.key, Some(Arc::new(clients)))?;
        Ok(())
    }

    pub(crate) fn client_authorities(&self) -> Option<Arc<ClientAuthorities>> {
        self.0.read().clients.clone()
    }

    /// Returns the acceptor together with the channel binding data of its certificate, which a reload changes.
    pub(crate) fn sql(&self) -> (TlsAcceptor, Option<Vec<u8>>) {
        let acceptors = self.0.read();
        (acceptors.sql.clone(), acceptors.channel_binding.clone())
    }

    pub(crate) fn http(&self) -> TlsAcceptor {
        self.0.read().http.clone()
    }
}

impl Acceptors {
    fn from_pem(certificates: &[u8], key: &[u8], clients: Option<Arc<ClientAuthorities>>) -> Result<Self, TlsError> {
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(certificates)
            .collect::<Result<_, _>>()
            .map_err(|e| TlsError::Pem { what: "certificate", why: e.to_string() })?;
        if chain.is_empty() {
            return Err(TlsError::Pem { what: "certificate", why: "the file contains no certificate".to_string() });
        }
        let channel_binding = atoll_tls::channel_binding(&chain[0]);
        let private_key =
            PrivateKeyDer::from_pem_slice(key).map_err(|e| TlsError::Pem { what: "key", why: e.to_string() })?;
        let config = atoll_tls::server_config(chain, private_key, clients.as_deref())?;
        let mut sql = config.clone();
        // Clients that use direct TLS (`sslnegotiation=direct`) must negotiate the protocol with ALPN.
        sql.alpn_protocols = vec![b"postgresql".to_vec()];
        let mut http = config;
        http.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Acceptors {
            sql: Arc::new(sql).into(),
            http: Arc::new(http).into(),
            channel_binding,
            certificates: certificates.to_vec(),
            key: key.to_vec(),
            clients,
        })
    }
}
