//! The catalog, the sequences and the outcomes of distributed commits, as far as the survivors know them.
//!
//! Invariant: all values come from one survivor. It has the newest Raft log of those whose stores are intact, if any is.

use super::survivor::Survivor;
use crate::membership;
use crate::metadata::{persist, prepared_registry};
use crate::shared::sequences;
use crate::sites::groups::Roster;
use atoll_model::{Catalog, ClusterId, Error, RelationId, Result, SiteId};
use atoll_ports::site::PreparedName;
use atoll_protocol::{Gid, TransactionId};
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The format version of the cluster ID, decisions and history entries.
const FORMAT: u32 = 1;

pub(super) struct Metadata {
    pub(super) cluster: ClusterId,
    pub(super) catalog: Arc<Catalog>,
    pub(super) sequences: BTreeMap<RelationId, (i64, bool)>,
    pub(super) rosters: BTreeMap<SiteId, Roster>,
    /// True if the values are from a damaged store.
    pub(super) is_damaged: bool,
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
    pub(super) fn read(survivors: &[Survivor], problems: &mut Vec<String>) -> Result<Metadata> {
        let mut ranked: Vec<&Survivor> = survivors.iter().collect();
        ranked.sort_by_key(|survivor| (survivor.has_damaged_store(), Reverse(survivor.position)));
        let is_usable = |survivor: &&Survivor| !survivor.has_damaged_store() || Metadata::of(survivor).is_ok();
        let source = ranked.iter().copied().find(is_usable).or(ranked.first().copied()).ok_or_else(empty_error)?;
        let metadata = Metadata::of(source)?;
        let mut nodes = BTreeSet::new();
        for survivor in survivors {
            match cluster_of(survivor) {
                Ok(cluster) if cluster != metadata.cluster => {
                    return Err(Error::invalid_value("the data directories belong to different clusters"));
                }
                Err(error) if !survivor.has_damaged_store() => return Err(error),
                _ => {}
            }
            if !nodes.insert(survivor.node) {
                let message = "two data directories belong to the same node";
                return Err(Error::invalid_value(message).hint("Name only the newer one."));
            }
        }
        if metadata.is_damaged {
            problems.push("The catalog may be outdated or incomplete: it is from a damaged data directory.".to_owned());
        } else if survivors.iter().any(|survivor| survivor.position > source.position) {
            problems.push("The catalog may lack its last changes: only a damaged data directory has them.".to_owned());
        }
        Ok(metadata)
    }

    /// Reads what one survivor knows.
    pub(super) fn of(survivor: &Survivor) -> Result<Metadata> {
        let cluster = cluster_of(survivor)?;
        let catalog = Arc::new(membership::catalog(|key| survivor.values.get(key).cloned())?.ok_or_else(empty_error)?);
        let (sequences, rosters, outcomes, client_commits) = Default::default();
        let is_damaged = survivor.has_damaged_store();
        let mut metadata = Metadata { cluster, catalog, sequences, rosters, is_damaged, outcomes, client_commits };
        for group in metadata.catalog.sites().groups() {
            if let Some(stored) = survivor.values.get(&persist::roster_key(group.id)) {
                metadata.rosters.insert(group.id, Roster::decode(stored)?);
            }
        }
        for sequence in metadata.catalog.sequences().values() {
            let stored = survivor.values.get(&persist::sequence_key(sequence.id)).map(Vec::as_slice);
            metadata.sequences.insert(sequence.id, sequences::position_after_crash(sequence, stored)?);
        }
        for (key, value) in &survivor.values {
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

fn cluster_of(survivor: &Survivor) -> Result<ClusterId> {
    persist::decode("cluster ID", FORMAT, survivor.values.get(persist::CLUSTER).ok_or_else(empty_error)?)
}

fn empty_error() -> Error {
    Error::invalid_value("a data directory contains no database")
}
