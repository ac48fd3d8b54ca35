//! The catalog, the sequences and the outcomes of distributed commits, as far as the survivors know them.
//!
//! Invariant: all values come from the survivor with the newest Raft log.

use super::survivor::Survivor;
use crate::membership;
use crate::metadata::{persist, prepared_registry};
use crate::shared::sequences;
use crate::sites::groups::Roster;
use atoll_model::{Catalog, ClusterId, Error, ErrorKind, RelationId, Result, SiteId};
use atoll_ports::site::PreparedName;
use atoll_protocol::{Gid, TransactionId};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The format version of the cluster ID, decisions and history entries.
const FORMAT: u32 = 1;

pub(super) struct Metadata {
    pub(super) cluster: ClusterId,
    pub(super) catalog: Arc<Catalog>,
    pub(super) sequences: BTreeMap<RelationId, (i64, bool)>,
    pub(super) rosters: BTreeMap<SiteId, Roster>,
    outcomes: BTreeMap<TransactionId, bool>,
    /// The branches of the COMMIT PREPARED commands that were decided but not completed.
    client_commits: BTreeSet<PreparedName>,
}

/// A history entry, or a decision, which always stands for a commit.
#[derive(Deserialize)]
struct Outcome {
    transaction: TransactionId,
    committed: Option<bool>,
}

impl Metadata {
    pub(super) fn read(survivors: &[Survivor]) -> Result<Metadata> {
        let invalid = |message: &'static str| Error::new(ErrorKind::InvalidParameterValue, message);
        let empty = || invalid("a data directory contains no database");
        let cluster_of = |survivor: &Survivor| {
            persist::decode::<ClusterId>("cluster ID", FORMAT, survivor.values.get(persist::CLUSTER).ok_or_else(empty)?)
        };
        let newest = survivors.iter().max_by_key(|survivor| survivor.position).ok_or_else(empty)?;
        let (cluster, mut nodes) = (cluster_of(newest)?, BTreeSet::new());
        for survivor in survivors {
            if cluster_of(survivor)? != cluster {
                return Err(invalid("the data directories belong to different clusters"));
            }
            if !nodes.insert(survivor.node) {
                return Err(invalid("two data directories belong to the same node").hint("Name only the newer one."));
            }
        }
        let catalog = Arc::new(membership::catalog(|key| newest.values.get(key).cloned())?.ok_or_else(empty)?);
        let (sequences, rosters, outcomes, client_commits) = Default::default();
        let mut metadata = Metadata { cluster, catalog, sequences, rosters, outcomes, client_commits };
        for group in metadata.catalog.sites().groups() {
            if let Some(stored) = newest.values.get(&persist::roster_key(group.id)) {
                metadata.rosters.insert(group.id, Roster::decode(stored)?);
            }
        }
        for sequence in metadata.catalog.sequences().values() {
            let stored = newest.values.get(&persist::sequence_key(sequence.id)).map(Vec::as_slice);
            metadata.sequences.insert(sequence.id, sequences::position_after_crash(sequence, stored)?);
        }
        for (key, value) in &newest.values {
            metadata.client_commits.extend(prepared_registry::committed_branches(key, value)?);
            if key.starts_with(persist::DECISIONS) || key.starts_with(persist::HISTORY) {
                let Outcome { transaction, committed } = persist::decode("transaction outcome", FORMAT, value)?;
                metadata.outcomes.insert(transaction, committed.unwrap_or(true));
            }
        }
        Ok(metadata)
    }

    /// Returns whether the transaction of a prepared branch has committed, or `None` if that is unknown. A branch that
    /// no client or transaction coordinator of this cluster has prepared counts as rolled back.
    pub(super) fn is_committed(&self, name: &PreparedName) -> Option<bool> {
        match name.as_str().parse::<Gid>() {
            Ok(gid) if gid.transaction.cluster == self.cluster => self.outcomes.get(&gid.transaction).copied(),
            _ if prepared_registry::lock_of(name).is_some() => self.client_commits.contains(name).then_some(true),
            _ => Some(false),
        }
    }
}
