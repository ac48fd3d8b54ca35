//! The change log's values on the home site: the archiver's status, and a record of each catalog change.
//!
//! Invariant: a record commits together with its catalog. The last record before the end of the archive is retained,
//! because it describes the catalog with which the next segment begins. So is the last one before the oldest change
//! that a replication slot may read. Checked in `trim`. Test: `stores_only_the_changes_of_the_catalog`.

use super::catalogs::{self, ChainPosition};
use super::keys::{FORMAT, PREFIX, key};
use crate::cluster::term::NodeRequest;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::sequences::Peak;
use atoll_model::{Catalog, RelationId, Result, Sequence, SiteId, Table, costly_invariant};
use atoll_ports::change_log::{LogPosition, LogStatus, LoggedAction, LoggedChange, SequencePositions, Stamp};
use atoll_ports::site::Branch;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// The effects of a transaction's DDL on stored rows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SchemaEffects {
    /// The changes, with their numbers among all entries of the transaction.
    pub(crate) changes: Vec<(u64, LoggedChange)>,
    /// The encoded [entries](crate::metadata::stream_entry::StreamEntry) for the change stream, numbered likewise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stream_entries: Vec<(u64, Vec<u8>)>,
    /// The sites whose outboxes have lost their content.
    pub(crate) lost_sites: Vec<SiteId>,
}

/// The record of a transaction that has changed the catalog.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CatalogRecord {
    pub(super) stamp: Stamp,
    pub(super) effects: SchemaEffects,
    /// The serving replicas of the captured fragments, without duplicates.
    pub(super) placements: BTreeSet<Vec<SiteId>>,
    /// The last positions of the sequences that were dropped or restarted.
    pub(super) sequences: SequencePositions,
    /// The size of the stored catalog or delta.
    pub(super) bytes: u64,
    /// Absent in the records of release 0.3.0, whose catalogs are all whole.
    #[serde(default)]
    pub(super) position: Option<ChainPosition>,
}

impl CatalogRecord {
    fn chain(&self) -> Stamp {
        self.position.map_or(self.stamp, |position| position.chain)
    }

    pub(super) fn has_gap(&self) -> bool {
        self.effects.changes.iter().any(|(_, change)| matches!(change.action, LoggedAction::Gap(_)))
    }
}

fn record_key(log: RelationId, stamp: Stamp) -> Vec<u8> {
    key(log, format_args!("record/{stamp}"))
}

pub(super) async fn status(node: &NodeContext) -> Result<Option<LogStatus>> {
    let Some(archive) = node.catalog.latest().logging().archive() else { return Ok(None) };
    persist::read(&*node.home.branch().await?, "change log status", &key(archive, "status"), FORMAT)
}

pub(super) fn write_status(branch: &dyn Branch, status: &LogStatus) -> Result<()> {
    persist::write(branch, &key(status.id, "status"), FORMAT, status)
}

/// Returns the stamp at which an operator last accepted the loss of data.
pub(super) fn last_loss(branch: &dyn Branch, log: RelationId) -> Result<Stamp> {
    Ok(persist::read(branch, "change log gap", &key(log, "loss"), FORMAT)?.unwrap_or_default())
}

/// Durably replaces [`last_loss`], and returns its previous value.
pub(super) async fn replace_loss(node: &NodeContext, log: RelationId, stamp: Stamp) -> Result<Stamp> {
    let branch = node.home.branch().await?;
    let previous = last_loss(&*branch, log)?;
    persist::write(&*branch, &key(log, "loss"), FORMAT, &stamp)?;
    branch.commit().await.map(|_| previous)
}

/// The encoded records, in the order of their stamps. A lagging slot can retain many, so few are decoded.
struct StoredRecords {
    log: RelationId,
    entries: Vec<(Vec<u8>, Vec<u8>)>,
}

impl StoredRecords {
    fn read(branch: &dyn Branch, log: RelationId) -> Result<Self> {
        Ok(StoredRecords { log, entries: persist::meta(branch)?.list(&key(log, "record/"))? })
    }

    /// Returns the position of the record that is in force at a stamp.
    fn in_force(&self, stamp: Stamp) -> usize {
        let limit = record_key(self.log, stamp);
        self.entries.partition_point(|(key, _)| *key <= limit).saturating_sub(1)
    }

    fn decode(&self, positions: Range<usize>) -> Result<Vec<CatalogRecord>> {
        let entries = self.entries.get(positions).unwrap_or_default();
        entries.iter().map(|(_, bytes)| persist::decode("change log record", FORMAT, bytes)).collect()
    }
}

/// Returns the record that is in force at a stamp, and the later ones in order.
pub(super) fn list_from(branch: &dyn Branch, log: RelationId, stamp: Stamp) -> Result<Vec<CatalogRecord>> {
    let stored = StoredRecords::read(branch, log)?;
    stored.decode(stored.in_force(stamp)..stored.entries.len())
}

/// Returns the size of the catalogs that have followed the one in force at a stamp.
pub(crate) fn catalog_bytes(branch: &dyn Branch, log: RelationId, stamp: Stamp) -> Result<u64> {
    Ok(list_from(branch, log, stamp)?.iter().skip(1).map(|record| record.bytes).sum())
}

/// Returns true if a catalog is at least as new as the last record.
pub(super) fn are_known(branch: &dyn Branch, log: RelationId, catalog: &Catalog) -> Result<bool> {
    let last = list_from(branch, log, Stamp { run: u32::MAX, time: 0 })?.pop();
    Ok(last.and_then(|record| record.position).is_none_or(|position| position.version <= catalog.version()))
}

/// Reads the catalog of a record. See [`catalogs::read`] for `last`.
pub(crate) fn catalog(
    branch: &dyn Branch,
    log: RelationId,
    stamp: Stamp,
    last: &mut Option<(Stamp, Catalog)>,
) -> Result<Catalog> {
    let record: Option<CatalogRecord> = persist::read(branch, "change log record", &record_key(log, stamp), FORMAT)?;
    catalogs::read(branch, log, stamp, record.and_then(|record| record.position), last)
}

/// Deletes the records that were superseded at `through`. The archive and the stream have read the outboxes up to
/// `passed`, which is later if a slot lags.
pub(super) fn trim(branch: &dyn Branch, log: RelationId, through: Stamp, passed: Stamp) -> Result<()> {
    let stored = StoredRecords::read(branch, log)?;
    let first_kept = stored.in_force(through);
    let records = stored.decode(0..first_kept + 1)?;
    for (record, next) in records.iter().zip(records.iter().skip(1)) {
        costly_invariant!(next.stamp <= through, "record {} is superseded at {through}", record.stamp);
        persist::remove(branch, &record_key(log, record.stamp))?;
        if record.chain() != next.chain() {
            costly_invariant!(
                records.last().is_some_and(|kept| kept.chain() != record.chain()),
                "the chain of a retained record is kept"
            );
            catalogs::remove_chain(branch, log, record.chain())?;
        }
    }
    let position = stored.in_force(passed);
    if position > first_kept
        && let Some(record) = stored.decode(position..position + 1)?.pop()
        && last_passed(branch, log)? < record.stamp
    {
        persist::write(branch, &key(log, "passed"), FORMAT, &record.stamp)?;
    }
    Ok(())
}

/// Returns a stamp before which records remain only for their catalogs.
pub(super) fn last_passed(branch: &dyn Branch, log: RelationId) -> Result<Stamp> {
    Ok(persist::read(branch, "change log position", &key(log, "passed"), FORMAT)?.unwrap_or_default())
}

/// Returns a position that is not behind the rows of any commit that has yet to be archived.
async fn sequence_position(node: &NodeContext, sequence: &Arc<Sequence>) -> Result<(i64, bool)> {
    let position: (i64, bool) = match &node.role.term {
        Some(term) => term.call_coordinator(&NodeRequest::SequencePosition(sequence.id)).await?,
        None => node.sequences.position(sequence, &node.home).await?,
    };
    let peak = Peak::read(&*node.home.branch().await?, sequence.id)?;
    Ok(peak.map_or(position, |peak| peak.advance(sequence, position)))
}

/// Records a catalog change in the branch that commits it. `stamp` is set if the log is on in `next`.
pub(crate) async fn write_change(
    node: &NodeContext,
    branch: &dyn Branch,
    next: &Catalog,
    stamp: Option<Stamp>,
    effects: SchemaEffects,
) -> Result<()> {
    let previous = node.catalog.latest();
    let is_switch = previous.logging().id() != next.logging().id();
    if is_switch {
        let keys = persist::keys(&*node.home.branch().await?, PREFIX.as_bytes())?;
        keys.iter().try_for_each(|key| persist::remove(branch, key))?;
    }
    let Some((log, stamp)) = next.logging().id().zip(stamp) else { return Ok(()) };
    let old_archive = previous.logging().archive();
    let new_archive = next.logging().archive();
    if let Some(id) = old_archive.filter(|_| old_archive != new_archive) {
        persist::remove(branch, &key(id, "status"))?;
    }
    if let Some(id) = new_archive.filter(|_| old_archive != new_archive) {
        let archived = LogPosition { log: stamp, stamp };
        write_status(branch, &LogStatus { id, archived, pending: None, last_gap: stamp, error: None })?;
    }
    let mut sequences = SequencePositions::new();
    for (id, sequence) in previous.sequences().added_since(next.sequences()) {
        sequences.insert(*id, sequence_position(node, sequence).await?);
    }
    let head = catalogs::head(&*node.home.branch().await?, log, &previous)?;
    let head = head.filter(|_| !is_switch);
    let (position, bytes) = catalogs::write(branch, log, stamp, head.map(|head| (head, &*previous)), next)?;
    let record =
        CatalogRecord { stamp, effects, placements: placements(next), sequences, bytes, position: Some(position) };
    persist::write(branch, &record_key(log, stamp), FORMAT, &record)?;
    persist::require_durable(branch)
}

/// Returns the serving replicas of the captured fragments.
pub(super) fn placements(catalog: &Catalog) -> BTreeSet<Vec<SiteId>> {
    let logging = catalog.logging();
    // Messages are recorded at the sites of the stream's table.
    let is_captured = |table: &Table| logging.is_captured(table) || logging.is_stream(table);
    let mut placements = BTreeSet::<Vec<SiteId>>::new();
    for table in catalog.tables().values() {
        for fragment in &table.fragments {
            if !placements.contains(&fragment.replicas) && !fragment.lost && is_captured(table) {
                placements.insert(fragment.replicas.clone());
            }
        }
    }
    placements
}
