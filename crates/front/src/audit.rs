//! What the listeners need from the audit log of the process, for requests that run no SQL.

use atoll_model::{Catalog, Error, Result};
use std::net::SocketAddr;

/// A client's request for an election.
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

/// The audit log of the process.
pub trait RequestAudit: Send + Sync {
    /// Returns true if a login would be refused now, because its record cannot be written.
    fn refuses_login(&self, catalog: &Catalog, user: &str, database: &str) -> bool;

    /// Counts a record that was left out.
    fn count_lost_record(&self);

    /// Checks that an election can be recorded, if it needs a record.
    ///
    /// # Errors
    /// `Io`. The election must then not be held.
    fn check_election(&self, catalog: &Catalog, user: &str) -> Result<()>;

    /// Records an election and its outcome, if the audit settings ask for it.
    fn record_election(&self, catalog: &Catalog, election: RequestedElection<'_>, error: Option<&Error>);
}

/// Records nothing.
pub(crate) struct NoAudit;

impl RequestAudit for NoAudit {
    fn refuses_login(&self, _: &Catalog, _: &str, _: &str) -> bool {
        false
    }

    fn count_lost_record(&self) {}

    fn check_election(&self, _: &Catalog, _: &str) -> Result<()> {
        Ok(())
    }

    fn record_election(&self, _: &Catalog, _: RequestedElection<'_>, _: Option<&Error>) {}
}
