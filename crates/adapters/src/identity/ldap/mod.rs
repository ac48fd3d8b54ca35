//! Checks passwords at an LDAP directory. Each login has its own connection, because a bind changes its identity.

mod connection;
mod frames;
mod login;
mod names;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_model::identity::{Endpoint, LdapEncryption, LdapOptions};
use atoll_ports::identity::Denial;
use tokio::time::{Instant, timeout};

use super::gate::Gate;
use super::trust::Trust;
use connection::Connection;
use login::Login;

/// The time in which one server must complete a login.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a login tries no further server.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(9);

/// What distinguishes one directory from another.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct DirectoryAddress {
    servers: Vec<Endpoint>,
    encryption: LdapEncryption,
    ca_file: Option<String>,
}

impl DirectoryAddress {
    pub(super) fn of(options: &LdapOptions) -> DirectoryAddress {
        let LdapOptions { servers, encryption, ca_file, .. } = options;
        DirectoryAddress { servers: servers.clone(), encryption: *encryption, ca_file: ca_file.clone() }
    }
}

/// The replicas of one directory.
pub(super) struct Directory {
    address: DirectoryAddress,
    trust: Trust,
    gate: Gate,
    /// The position of the server that is tried first. It moves on when that server fails.
    preferred: AtomicUsize,
}

impl Directory {
    pub(super) fn new(address: DirectoryAddress, gate: Gate) -> Directory {
        let trust = Trust::new(address.ca_file.as_deref());
        Directory { address, trust, gate, preferred: AtomicUsize::new(0) }
    }

    /// Checks a user's password, and returns the user's groups.
    pub(super) async fn log_in(
        &self,
        options: &LdapOptions,
        user: &str,
        password: &str,
    ) -> Result<Vec<String>, Denial> {
        let login = Login::new(options, user, password)?;
        let admission = self.gate.enter().await?;
        let result = self.try_servers(&login).await;
        admission.finish();
        result
    }

    /// Returns the answer of the first server that gives one. A rejection is final, so that a wrong password counts
    /// only once toward the directory's lockout.
    async fn try_servers(&self, login: &Login<'_>) -> Result<Vec<String>, Denial> {
        let start = Instant::now();
        let count = self.address.servers.len();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = vec![];
        for offset in 0..count {
            let position = (first + offset) % count;
            let server = &self.address.servers[position];
            let failure = match timeout(SERVER_TIMEOUT, self.try_server(server, login)).await {
                Ok(Err(Denial::Unavailable(reason))) => reason,
                Ok(answer) => return answer,
                Err(_) => format!("no answer within {} seconds", SERVER_TIMEOUT.as_secs()),
            };
            failures.push(format!("LDAP server {server}: {failure}"));
            // This fails if another login has already moved on.
            let next = (position + 1) % count;
            let _ = self.preferred.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed);
            if start.elapsed() > FAILOVER_TIMEOUT {
                break;
            }
        }
        Err(Denial::Unavailable(failures.join("; ")))
    }

    async fn try_server(&self, server: &Endpoint, login: &Login<'_>) -> Result<Vec<String>, Denial> {
        let opened = Connection::open(server, self.address.encryption, &self.trust).await;
        let (connection, client) = opened.map_err(|error| Denial::Unavailable(error.to_string()))?;
        let result = connection.serve(Box::pin(login.run(client))).await;
        result.map_err(|error| Denial::Unavailable(error.to_string()))?
    }
}
