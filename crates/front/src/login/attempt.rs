//! What a listener and the gate exchange.

use crate::client::Client;
use atoll_model::identity::OAuthOptions;
use atoll_ports::audit::Protocol;
use atoll_ports::connection::ClientConnection;
use atoll_ports::session::{Credentials, Database};
use std::sync::Arc;

/// A client's wish to log in.
pub(crate) struct Attempt<'a> {
    pub(crate) database: &'a dyn Database,
    pub(crate) client: &'a Client,
    pub(crate) protocol: Protocol,
    /// The requested role. An HTTP client may leave it to its token or certificate.
    pub(crate) user: Option<&'a str>,
    /// The requested database.
    pub(crate) database_name: &'a str,
    /// False if a web page may have made the client's browser connect, so that its address proves nothing.
    pub(crate) may_trust_address: bool,
    /// True if the request only reads the node's status or metrics. They must be able to show that the audit log fails.
    pub(crate) is_monitoring: bool,
}

/// What the wire protocol must ask of a client.
pub(crate) enum Challenge {
    /// Nothing can change the decision.
    Nothing,
    /// A SCRAM exchange for this verifier, or a mock exchange.
    Scram(Option<String>),
    /// A response for this MD5 hash.
    Md5(String),
    /// A password or a token in clear text.
    Password,
    /// A token through `OAUTHBEARER`.
    Token(Arc<OAuthOptions>),
}

/// The credentials that a client has presented.
pub(crate) enum Answer {
    Nothing,
    /// The stored password that the client has proved to know, or `None` if its proof was wrong. The listener must not
    /// reveal which before the gate has answered.
    Proof(Option<Credentials>),
    /// A password, or a token in its place.
    Password(String),
    /// The token of an OpenID provider.
    Token(String),
}

/// A client that has been admitted.
pub(crate) struct Login {
    pub(crate) role: String,
    pub(crate) connection: ClientConnection,
    /// The stored form of the role's password, if the client has sent that password.
    pub(crate) verifier: Option<String>,
    pub(super) grounds: Grounds,
}

/// The basis of a decision, for the logs.
#[derive(Default)]
pub(super) struct Grounds {
    /// The line of the rule.
    pub(super) rule: Option<u32>,
    pub(super) method: &'static str,
    /// The name that a certificate or a provider has given the client.
    pub(super) identity: Option<String>,
}
