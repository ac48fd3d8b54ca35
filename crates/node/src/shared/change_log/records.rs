//! The change log's values on the home site: the archiver's status, and a record of each catalog change.
//!
//! Invariant: a record commits together with its catalog. The last record before the end of the archive is retained,
//! because it describes the catalog with which the next segment begins.

use super::catalogs::{self, ChainPosition};
use super::keys::{FORMAT, PREFIX, key};
use crate::cluster::term::NodeRequest;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::sequences::Peak;
use atoll_model::{Catalog, RelationId, Result, Sequence, SiteId};
use atoll_ports::change_log::{LogPosition, LogStatus, LoggedAction, LoggedChange, SequencePositions, Stamp};
use atoll_ports::site::Branch;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for archiving the changes at a site that is being dropped.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The effects of a transaction's DDL on stored rows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SchemaEffects {
    /// The changes, with their numbers among all entries of the transaction.
    pub(crate) changes: Vec<(u64, LoggedChange)>,
    /// The sites whose outboxes have lost their content.
    pub(crate) lost_sites: Vec<SiteId>,
}

/// The record of a transaction that has changed the catalog.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CatalogRecord {
    pub(super) stamp: Stamp,
    pub(super) effects: SchemaEffects,
    /// The serving replicas of the logged fragments, without duplicates.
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
    let Some(log) = node.catalog.latest().logging().id() else { return Ok(None) };
    persist::read(&*node.home.branch().await?, "change log status", &key(log, "status"), FORMAT)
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

/// Returns the records in the order of their stamps.
pub(super) fn list(branch: &dyn Branch, log: RelationId) -> Result<Vec<CatalogRecord>> {
    persist::list(branch, "change log record", &key(log, "record/"), FORMAT)
}

/// Reads the catalog of a record. See [`catalogs::read`] for `last`.
pub(super) fn catalog(
    branch: &dyn Branch,
    log: RelationId,
    stamp: Stamp,
    last: &mut Option<(Stamp, Catalog)>,
) -> Result<Catalog> {
    let record: Option<CatalogRecord> = persist::read(branch, "change log record", &record_key(log, stamp), FORMAT)?;
    catalogs::read(branch, log, stamp, record.and_then(|record| record.position), last)
}

/// Returns the position of the record that is in force at a stamp.
pub(super) fn in_force(records: &[CatalogRecord], stamp: Stamp) -> usize {
    records.partition_point(|record| record.stamp <= stamp).saturating_sub(1)
}

/// Deletes the records that were superseded at a stamp.
pub(super) async fn trim(node: &NodeContext, log: RelationId, through: Stamp) -> Result<()> {
    let branch = node.home.branch().await?;
    let records = list(&*branch, log)?;
    for (record, next) in records[..in_force(&records, through)].iter().zip(records.iter().skip(1)) {
        persist::remove(&*branch, &record_key(log, record.stamp))?;
        if record.chain() != next.chain() {
            catalogs::remove_chain(&*branch, log, record.chain())?;
        }
    }
    branch.commit().await.map(drop)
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
    if is_switch {
        let archived = LogPosition { log: stamp, stamp };
        write_status(branch, &LogStatus { id: log, archived, pending: None, last_gap: stamp, error: None })?;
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

fn placements(catalog: &Catalog) -> BTreeSet<Vec<SiteId>> {
    let mut placements = BTreeSet::<Vec<SiteId>>::new();
    for table in catalog.tables().values() {
        for fragment in &table.fragments {
            if !placements.contains(&fragment.replicas) && !fragment.lost && catalog.logging().is_logged(table) {
                placements.insert(fragment.replicas.clone());
            }
        }
    }
    placements
}

/// Waits for a limited time until the archiver no longer needs a site's outbox.
pub(crate) async fn await_archived(node: &NodeContext, log: RelationId, site: SiteId) -> Result<()> {
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    let uses_site = |record: &CatalogRecord| record.placements.iter().any(|sites| sites.contains(&site));
    loop {
        let records = list(&*node.home.branch().await?, log)?;
        if records.last().is_some_and(uses_site) || !records.iter().any(uses_site) || Instant::now() > deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
