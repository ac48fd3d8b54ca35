//! The network connection of a client, and how the client has logged in.
//!
//! Invariant: these properties do not change during a session.

use crate::identity::Identity;
use atoll_model::identity::{LdapOptions, OAuthOptions};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

/// A client's connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientConnection {
    /// Its two ends.
    pub addresses: Addresses,
    /// `None` if it is not encrypted.
    pub tls: Option<TlsState>,
    /// What the client has proved at its login. Only the session's own node knows it.
    #[serde(skip)]
    pub proofs: Proofs,
}

/// The credentials other than a stored password that were verified at a login.
#[derive(Clone, Debug, Default)]
pub struct Proofs {
    /// The client's certificate.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// The provider that has vouched for the client, and what it has said.
    pub identity: Option<Arc<(Provider, Identity)>>,
}

/// An identity provider, as a host rule describes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Provider {
    /// A directory that checks passwords.
    Ldap(Arc<LdapOptions>),
    /// An issuer of tokens.
    OAuth(Arc<OAuthOptions>),
}

/// The names in a client's certificate, which a trusted authority has issued.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The first common name of the subject.
    pub common_name: Option<String>,
    /// The subject in the format of RFC 2253, such as `CN=ann,O=Example`.
    pub subject: String,
    /// The subject as `pg_stat_ssl` shows it, such as `/O=Example/CN=ann`.
    pub shown_subject: String,
    /// The issuer as `pg_stat_ssl` shows it.
    pub shown_issuer: String,
    /// The serial number in decimal digits.
    pub serial: String,
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// The client's address.
    pub client: SocketAddr,
    /// The address at which the server accepted the connection.
    pub server: SocketAddr,
}

/// The result of a TLS handshake, with the names that OpenSSL uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TlsState {
    /// The protocol version.
    pub version: String,
    /// The cipher suite.
    pub cipher: String,
    /// The length of the cipher's key.
    pub bits: i32,
}
