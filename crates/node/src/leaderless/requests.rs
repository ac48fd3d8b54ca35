//! Passing request ids on to the fragments that a split or a merge creates.
//!
//! A request's record does not name its rows, so every new fragment gets all ids of the old ones. The ids are written
//! before the switch and outside its transaction. If that fails, they expire unused.
//!
//! Invariant: when a new fragment serves, each of its replicas refuses every id that an old fragment refused.

use super::wire::Question;
use super::{CopyId, Replicator};
use atoll_model::leaderless::RequestRecord;
use atoll_model::{ErrorKind, FragmentId, Result, SiteId, Table};
use std::time::Duration;

const RPC_TIMEOUT: Duration = Duration::from_secs(30);

impl Replicator {
    /// Gives the request ids of a table's source fragments to all replicas of their heirs. The caller has locked the
    /// table, and its replicas have caught up with each other.
    ///
    /// # Errors
    /// `SiteUnavailable`; those of writing.
    pub async fn pass_on_requests(&self, table: &Table) -> Result<()> {
        for at in table.sources() {
            let source = &table.fragments[at];
            let Some(site) = source.replicas.first().copied() else { continue };
            let mut after = vec![];
            loop {
                let records = unless_old_release(table, self.requests((source.id, site), after).await)?;
                let Some(last) = records.last() else { break };
                after = last.key.clone();
                for heir in table.heirs() {
                    for target in &heir.replicas {
                        let outcome = self.inherit_requests((source.id, *target), heir.id, records.clone()).await;
                        unless_old_release(table, outcome)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// The next page of a replica's request records.
    pub(super) async fn requests(&self, copy: CopyId, after: Vec<u8>) -> Result<Vec<RequestRecord>> {
        let layout = self.layout.load_full();
        match layout.node_of(copy.1) {
            Some(node) => self.ask(node, &Question::Requests(copy, after), RPC_TIMEOUT).await,
            None => self.store.requests(&layout.local(copy)?.0.replica(copy.1), &after),
        }
    }

    /// Stores records of `source` at a site, for the heir. The heir is in no committed catalog yet.
    pub(super) async fn inherit_requests(
        &self,
        (source, site): (FragmentId, SiteId),
        heir: FragmentId,
        records: Vec<RequestRecord>,
    ) -> Result<()> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(site) {
            return self.ask(node, &Question::InheritRequests((source, site), heir, records), RPC_TIMEOUT).await;
        }
        let mut at = layout.local((source, site))?.0.replica(site);
        at.fragment = heir;
        self.store.inherit_requests(&at, &records).await
    }
}

/// A node of an older release cannot pass on or take request ids. That must not prevent splits during an upgrade.
fn unless_old_release<T: Default>(table: &Table, outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotSupported => {
            let table = &table.name;
            tracing::warn!(table, "request ids do not move to the new fragments at a node of an older release");
            Ok(T::default())
        }
        outcome => outcome,
    }
}
