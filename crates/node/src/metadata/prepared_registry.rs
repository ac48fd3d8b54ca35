//! The records of the transactions that clients have prepared, on the home site, and the names of their branches.
//!
//! A *held* branch has the transaction's rows and row locks at one participant. Reads do not wait for it. A *commit
//! branch* belongs to one attempt to commit. It has the record of the change log, and makes reads wait for the rows of
//! the held branch.
//!
//! Invariant: a held branch commits before its commit branch, so no read sees only a part of the transaction.
//! Test: `random_scenarios_keep_all_guarantees`.

use super::outbox::Pieces;
use super::persist;
use super::stream_entry::Omissions;
use atoll_model::{Catalog, CommitTime, Error, ErrorKind, ParticipantId, RelationId, Result, SiteId};
use atoll_ports::cluster::PreparedTransaction;
use atoll_ports::site::{Branch, BranchOptions, PreparedName, Site};
use atoll_protocol::Incarnation;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const KEY_PREFIX: &str = "prepared/";
const FORMAT: u32 = 1;

/// The prefix of the branches' names. They are not valid global transaction IDs, so recovery does not abort them.
const NAME_PREFIX: &str = "atoll_client:";

/// A prepared transaction.
#[derive(Serialize, Deserialize)]
pub(crate) struct PreparedRecord {
    pub(crate) info: PreparedTransaction,
    /// The node that has prepared the transaction.
    pub(crate) node: Incarnation,
    /// The name of the held branches.
    pub(crate) name: PreparedName,
    pub(crate) participants: Vec<ParticipantId>,
    /// The relations on which the transaction has a writer's lock.
    pub(crate) written: Vec<RelationId>,
    pub(crate) read: Vec<RelationId>,
    /// The entries of the change log in the held branches.
    pub(crate) logged: Vec<(SiteId, Pieces)>,
    /// Absent in the records of release 0.4.0.
    #[serde(default)]
    pub(crate) omissions: Option<Omissions>,
    pub(crate) decision: Option<CommitDecision>,
}

/// The decision to commit. A rollback deletes the record instead.
#[derive(Serialize, Deserialize)]
pub(crate) struct CommitDecision {
    /// The name of the commit branches.
    pub(crate) name: PreparedName,
    /// `None` on a standalone server, whose store assigns the timestamp.
    pub(crate) at: Option<CommitTime>,
}

impl PreparedRecord {
    pub(crate) fn has_branch(&self, name: &PreparedName) -> bool {
        self.name == *name || self.decision.as_ref().is_some_and(|decision| decision.name == *name)
    }

    /// Returns true if the transaction lacks changes that the change log needs under a later catalog.
    pub(crate) fn bypasses_log(&self, catalog: &Catalog) -> bool {
        match &self.omissions {
            Some(omissions) => omissions.matter_in(catalog),
            None => catalog.logging().stream().is_some(),
        }
    }

    /// Commits the branches if that has been decided. Any node may call this at any time.
    pub(crate) async fn apply(&self, site: impl Fn(ParticipantId) -> Option<Arc<dyn Site>>) -> Result<()> {
        let Some(decision) = &self.decision else { return Ok(()) };
        let mut commits = vec![];
        for participant in &self.participants {
            commits.push(decision.apply(site(*participant).ok_or_else(missing_site_error)?, &self.name));
        }
        join_all(commits).await.into_iter().collect()
    }
}

impl CommitDecision {
    async fn apply(&self, site: Arc<dyn Site>, held: &PreparedName) -> Result<()> {
        for name in [held, &self.name] {
            match self.at {
                Some(at) => site.finish_at(name, at).await?,
                None => site.finish(name, true).await?,
            };
        }
        Ok(())
    }
}

pub(crate) fn missing_site_error() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "a site of the prepared transaction is not open")
}

fn key(gid: &str) -> Vec<u8> {
    format!("{KEY_PREFIX}{gid}").into_bytes()
}

pub(crate) fn read(home: &dyn Branch, gid: &str) -> Result<Option<PreparedRecord>> {
    persist::read(home, "prepared transaction", &key(gid), FORMAT)
}

pub(crate) fn list(home: &dyn Branch) -> Result<Vec<PreparedRecord>> {
    persist::list(home, "prepared transaction", KEY_PREFIX.as_bytes(), FORMAT)
}

/// Returns the names of the branches that commit, if a value of the home site is a record with a decision.
pub(crate) fn committed_branches(key: &[u8], value: &[u8]) -> Result<Vec<PreparedName>> {
    if !key.starts_with(KEY_PREFIX.as_bytes()) {
        return Ok(vec![]);
    }
    let PreparedRecord { name, decision, .. } = persist::decode("prepared transaction", FORMAT, value)?;
    Ok(decision.map(|decision| vec![name, decision.name]).unwrap_or_default())
}

/// Lists the records without a request. The result may be stale.
pub(crate) async fn list_local(home: &dyn Site) -> Result<Vec<PreparedRecord>> {
    list(&*home.begin(BranchOptions::default()).await?)
}

pub(crate) fn count(home: &dyn Branch) -> Result<usize> {
    Ok(persist::keys(home, KEY_PREFIX.as_bytes())?.len())
}

/// Durably writes a record.
pub(crate) async fn store(home: &dyn Site, record: &PreparedRecord) -> Result<()> {
    let branch = home.begin(BranchOptions::default()).await?;
    persist::require_durable(&*branch)?;
    persist::write(&*branch, &key(&record.info.gid), FORMAT, record)?;
    branch.commit().await.map(drop)
}

/// Deletes a record, and makes the branch's commit durable.
pub(crate) fn remove(home: &dyn Branch, gid: &str) -> Result<()> {
    persist::require_durable(home)?;
    persist::remove(home, &key(gid))
}

/// Returns the name of the held branches of a node's transaction. `lock` protects its record.
pub(crate) fn held_name(lock: RelationId, node: Incarnation, transaction: u64) -> Result<PreparedName> {
    PreparedName::new(format!("{NAME_PREFIX}{}:{}-{transaction}", lock.0, node.number))
}

/// Returns the name of the commit branches that a node's transaction prepares.
pub(crate) fn commit_name(held: &PreparedName, node: Incarnation, transaction: u64) -> Result<PreparedName> {
    PreparedName::new(format!("{held}.{}-{transaction}", node.number))
}

/// Returns the lock that protects a branch's record, or `None` if no client has prepared the branch.
pub(crate) fn lock_of(name: &PreparedName) -> Option<RelationId> {
    name.as_str().strip_prefix(NAME_PREFIX)?.split_once(':')?.0.parse().ok().map(RelationId)
}

pub(crate) fn is_held(name: &PreparedName) -> bool {
    lock_of(name).is_some() && !name.as_str().contains('.')
}

/// Returns the held branch that belongs to a commit branch.
pub(crate) fn held_branch_of(name: &PreparedName) -> Option<PreparedName> {
    lock_of(name)?;
    PreparedName::new(name.as_str().split_once('.')?.0).ok()
}
