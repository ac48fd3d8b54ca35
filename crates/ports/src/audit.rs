//! What the listeners report to the audit log. Sessions record their statements themselves.
//!
//! Invariant: no field holds a password or a token.

use std::net::SocketAddr;

/// The kind of a client's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// PostgreSQL's wire protocol.
    Sql,
    /// The same, with replication commands.
    Replication,
    /// HTTP, where each request logs in.
    Http,
}

impl Protocol {
    /// Returns the name that records use.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Sql => "sql",
            Protocol::Replication => "replication",
            Protocol::Http => "http",
        }
    }
}

/// An attempt to log in.
#[derive(Clone, Copy, Debug)]
pub struct Login<'a> {
    /// The role, or the name that the client has tried.
    pub user: &'a str,
    /// The requested database.
    pub database: &'a str,
    /// The client's address.
    pub address: SocketAddr,
    /// The kind of the connection.
    pub protocol: Protocol,
    /// The authentication method. Empty if none was chosen.
    pub method: &'a str,
    /// The name under which a certificate, a directory or a token knows the client.
    pub identity: Option<&'a str>,
    /// The line of the host rule that has matched.
    pub rule: Option<u32>,
    /// The cause of a failure, which the client is not told.
    pub reason: Option<&'a str>,
}

/// An HTTP client's request for an election.
#[derive(Clone, Copy, Debug)]
pub struct RequestedElection<'a> {
    /// The role that has logged in.
    pub user: &'a str,
    /// The client's address.
    pub address: SocketAddr,
    /// The replica group, if the request names one.
    pub group: Option<&'a str>,
    /// The election policy, if the request names one.
    pub policy: Option<&'a str>,
}
