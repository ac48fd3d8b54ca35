//! Chooses the timestamp at which a transaction or a statement reads embedded data.
//!
//! Invariant: above `ReadCommitted`, the timestamp does not change once a branch has read at it or it is exported.
//! Checked in `branches::open_branch_at`.

use super::Txn;
use super::branches::Branches;
use super::catalog::CatalogState;
use crate::concurrency::snapshot_registry::{ExportedSnapshot, Origin, Snapshot};
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::prepared_registry::is_held;
use crate::snapshots;
use atoll_model::{CatalogVersion, CommitTime, Error, ErrorKind, Result, SiteId, Tag, probes};
use atoll_ports::cluster::{
    CatalogAccess as _, ReadPlacement as _, SnapshotAt, SnapshotId, Staleness, TransactionActivity as _,
};
use atoll_ports::site::{Branch, Isolation, ParticipantId, ReadConsistency};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of snapshots that one transaction can export.
const MAX_EXPORTS: usize = 10_000;

/// The number of timestamps that a transaction requests in search of one during which the catalog does not change.
const MAX_ATTEMPTS: u32 = 3;

/// The age at which a transaction on a standalone server starts to read from the undo log.
const MAX_STORE_SNAPSHOT_AGE: Duration = Duration::from_secs(5);

impl Branches<'_> {
    pub(super) fn uses_timestamp(&self) -> bool {
        let decide = || self.node.role.uses_timestamps() && self.node.coordinator.needs_consistent_reads(self.options);
        *self.snapshot_state.timestamp.lock().is_enabled.get_or_insert_with(decide)
    }

    /// Returns true if the timestamp determines the snapshot at a participant.
    pub(super) fn is_timestamped(&self, participant: ParticipantId) -> bool {
        self.uses_timestamp() && self.has_undo_log(participant)
    }

    /// Returns true if a participant can be read at an earlier timestamp.
    pub(super) fn has_undo_log(&self, participant: ParticipantId) -> bool {
        match self.node.role.term {
            Some(_) => self.node.sites.is_timestamped(participant),
            None => self.node.coordinator.is_home(participant),
        }
    }

    /// Returns true if only a read at a timestamp waits for the participant's prepared transactions. That is so for a
    /// node's unreplicated sites. A replica group always waits.
    pub(super) fn waits_only_at_timestamp(&self, participant: ParticipantId) -> bool {
        self.node.role.term.is_some()
            && !self.node.sites.is_timestamped_group(participant)
            && self.is_timestamped(participant)
    }

    /// Returns true if a transaction is prepared at the site's participant, and may thus be visible at another.
    pub(super) async fn has_commit_in_progress(&self, site: SiteId) -> Result<bool> {
        let prepared = self.node.sites.site(site)?.in_doubt().await;
        Ok(self.detect_site_failure(site, prepared)?.iter().any(|name| !is_held(name)))
    }

    /// Returns the current snapshot, and takes it if there is none.
    pub(super) async fn ensure_timestamp(&self) -> Result<Arc<Snapshot>> {
        if let Some(current) = self.snapshot_state.current() {
            return Ok(current);
        }
        self.snapshot_state.snapshot_set.lock().begin(|| self.node.coordinator.ledger_time());
        let snapshot = match self.claim_recent_snapshot() {
            Some(recent) => Box::pin(self.node.role.confirm_term()).await.map(|()| recent)?,
            None => Box::pin(snapshots::take(self.node)).await?,
        };
        Ok(self.snapshot_state.timestamp.lock().install(snapshot))
    }

    /// Returns the recent snapshot that the statement may use, unless it has read an external database already, or has
    /// another catalog.
    fn claim_recent_snapshot(&self) -> Option<Snapshot> {
        let recent = self.snapshot_state.recent.if_used(|recent| recent.clone())??;
        if recent.snapshot.later_catalog.version() != self.catalog.catalog_state.lock().committed_version() {
            return None;
        }
        let mut set = self.snapshot_state.snapshot_set.lock();
        if !set.open_participants.is_empty() {
            return None;
        }
        // An external database that is added later must be checked against the commits since then.
        set.since = Some(recent.requested);
        probes::rare("snapshot: a reader uses a recent snapshot");
        Some(recent.snapshot.clone())
    }

    /// Returns the timestamp with which a branch begins.
    pub(super) async fn timestamp_for(&self, participant: ParticipantId) -> Result<Option<CommitTime>> {
        let current = self.snapshot_state.current();
        if self.options.isolation == Isolation::ReadCommitted {
            return Ok(current.filter(|_| self.is_timestamped(participant)).map(|current| current.at));
        }
        if self.is_timestamped(participant) {
            return Ok(Some(self.ensure_timestamp().await?.at));
        }
        if current.is_some_and(|current| current.is_adopted()) {
            let site = self.node.sites.describe(participant).unwrap_or_default();
            return Err(Error::unsupported(format!("{site} cannot be used with an earlier snapshot")).detail(
                "AS OF SYSTEM TIME and SET TRANSACTION SNAPSHOT support neither external databases nor the replica \
                 groups of a standalone server.",
            ));
        }
        Ok(None)
    }

    /// Records the snapshot of a branch that has begun without a timestamp, if it is on a standalone server's store.
    pub(super) fn record_store_snapshot(&self, participant: ParticipantId, branch: &dyn Branch) {
        if self.options.isolation != Isolation::ReadCommitted && self.node.coordinator.is_home(participant) {
            let snapshot = self.snapshot_of(branch, Origin::Store);
            self.snapshot_state.timestamp.lock().install(snapshot);
        }
    }

    /// Describes the snapshot of a branch on a standalone server's store.
    pub(super) fn snapshot_of(&self, branch: &dyn Branch, origin: Origin) -> Snapshot {
        let at = CommitTime::at(branch.snapshot().0);
        let later_catalog = self.node.catalog.current.load_full();
        Snapshot::new(at, later_catalog, 0, origin)
    }
}

pub(super) fn has_snapshot(txn: &Txn) -> bool {
    txn.snapshot_state.current().is_some() || !txn.branch_set.is_empty()
}

/// See [`TransactionSettings::set_staleness`](atoll_ports::cluster::TransactionSettings::set_staleness).
pub(super) fn set_staleness(txn: &Txn, staleness: Option<Staleness>) {
    if staleness.is_none() && !txn.snapshot_state.has_recent() {
        return;
    }
    let can_choose = match txn.options.isolation {
        Isolation::ReadCommitted => true,
        Isolation::RepeatableRead => txn.options.read_only && !has_snapshot(txn),
        Isolation::Serializable => false,
    };
    let node = &txn.node;
    let has_timestamps = node.role.term.is_some() && node.role.uses_timestamps();
    if !can_choose || !has_timestamps || txn.options.read_consistency == ReadConsistency::Site {
        return;
    }
    if !txn.branch_set.is_empty() {
        // The next statement may write, which the branches on followers cannot.
        txn.branches().switch_to_leader_reads();
    }
    let is_first = txn.branch_set.is_empty() && !txn.has_writes();
    let staleness = staleness.filter(|_| is_first);
    *txn.snapshot_state.recent.lock() = staleness.and_then(|staleness| snapshots::recent::find(node, staleness));
}

/// Takes the snapshot of a transaction above `ReadCommitted`, with the catalog of the same moment.
pub(super) async fn fix(txn: &Txn) -> Result<()> {
    if txn.options.isolation == Isolation::ReadCommitted || has_snapshot(txn) {
        return Ok(());
    }
    let node = &*txn.node;
    let branches = txn.branches();
    let mut catalog = node.catalog.current.load_full();
    if node.role.term.is_none() {
        // Other participants and leaderless replicas must be known before the snapshot is taken.
        if node.coordinator.has_single_participant() && !catalog.tags().any(Tag::Leaderless) {
            txn.catalog_state.lock().refresh(&catalog)?;
            branches.branch_at(node.home.site.id()).await?;
        }
    } else if branches.uses_timestamp() {
        for _ in 0..MAX_ATTEMPTS {
            txn.snapshot_state.discard_timestamp();
            txn.catalog_state.lock().refresh(&catalog)?;
            let later = branches.ensure_timestamp().await?.later_catalog.clone();
            if later.version() == catalog.version() {
                break;
            }
            probes::rare("snapshot: the catalog has changed during the request for a timestamp");
            catalog = later;
        }
    }
    Ok(())
}

/// Like [`fix`], and also takes the snapshots of those sites that do not read at the timestamp.
pub(super) async fn pin(txn: &Txn, sites: &[SiteId]) -> Result<()> {
    let node = &*txn.node;
    txn.snapshot_state.refuse_recent();
    txn.catalog_state.lock().refresh(&node.catalog.current.load_full())?;
    let mut untimed = Vec::from_iter(node.role.term.is_none().then(|| node.home.site.id()));
    for site in sites {
        if !txn.branches().is_timestamped(node.sites.participant(*site)?) {
            untimed.push(*site);
        }
    }
    untimed.iter().for_each(|site| txn.snapshots().announce(*site));
    if !untimed.is_empty() {
        // A participant that is opened later would conflict with the commits that follow the pause.
        sites.iter().for_each(|site| txn.snapshots().announce(*site));
    }
    fix(txn).await?;
    for site in untimed {
        txn.snapshots().branch_for_read(site).await?.take_snapshot().await?;
    }
    txn.snapshot_state.timestamp.lock().is_pinned = true;
    Ok(())
}

/// Gives an unused transaction an earlier snapshot.
pub(super) async fn adopt(txn: &Txn, at: SnapshotAt) -> Result<()> {
    if txn.options.isolation == Isolation::ReadCommitted {
        return Err(Error::internal("a READ COMMITTED transaction cannot keep a snapshot"));
    }
    if has_snapshot(txn) || txn.has_writes() || txn.branch_set.has_savepoints() {
        return Err(Error::new(ErrorKind::ActiveTransaction, "the snapshot must be set before any query"));
    }
    snapshots::check_available(&txn.node)?;
    txn.snapshot_state.refuse_recent();
    let (mut snapshot, catalog) = match at {
        SnapshotAt::Exported(id) => snapshots::export::import(&txn.node, id).await?,
        SnapshotAt::Time(time) => {
            let snapshot = snapshots::take_at(&txn.node, time).await?;
            let catalog = snapshot.later_catalog.clone();
            (snapshot, catalog)
        }
    };
    if matches!(snapshot.origin, Origin::Past(_)) && !txn.options.read_only {
        return Err(Error::unsupported("a transaction that reads at a past time must be read-only"));
    }
    if snapshots::layouts::are_needed(&snapshot) {
        // No purge may start until the layouts are known.
        txn.snapshot_state.timestamp.lock().layout_version = Some(CatalogVersion(0));
        let version = snapshots::layouts::attach(&txn.node, &mut snapshot).await?;
        txn.snapshot_state.timestamp.lock().layout_version = version;
    }
    switch_catalog(&mut txn.catalog_state.lock(), catalog)?;
    let mut timestamp = txn.snapshot_state.timestamp.lock();
    timestamp.is_enabled = Some(true);
    timestamp.install(snapshot);
    Ok(())
}

fn switch_catalog(state: &mut CatalogState, catalog: Arc<IndexedCatalog>) -> Result<()> {
    // The private objects may depend on shared ones that an older catalog lacks.
    if state.ddl.is_some() && catalog.version() < state.committed_version() {
        if state.can_adopt(&catalog) {
            return Ok(());
        }
        return Err(Error::unsupported(
            "cannot import a snapshot with older table definitions in a session that has temporary objects",
        ));
    }
    state.refresh(&catalog)
}

/// Exports the transaction's snapshot, or a new one in `ReadCommitted`.
pub(super) async fn export(txn: &Txn) -> Result<SnapshotId> {
    let node = &*txn.node;
    let branches = txn.branches();
    snapshots::check_available(node)?;
    let earlier = txn.snapshot_state.catalog.get().map(|earlier| earlier.0.clone());
    let catalog = earlier.unwrap_or_else(|| txn.catalog_state.lock().committed().clone());
    let snapshot = if txn.options.isolation == Isolation::ReadCommitted {
        Arc::new(snapshots::take(node).await?)
    } else {
        if node.role.term.is_none() {
            branches.branch_at(node.home.site.id()).await?;
        } else if !branches.uses_timestamp() {
            return Err(Error::unsupported(
                "cannot export the snapshot of a transaction that reads each site separately",
            ));
        }
        branches.ensure_timestamp().await?
    };
    let mut timestamp = txn.snapshot_state.timestamp.lock();
    if timestamp.exports.len() >= MAX_EXPORTS {
        let message = format!("cannot export more than {MAX_EXPORTS} snapshots from one transaction");
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    timestamp.oldest.get_or_insert(snapshot.at);
    timestamp.exports.push(ExportedSnapshot { snapshot, catalog });
    let number = timestamp.exports.len() as u32;
    Ok(SnapshotId { incarnation: node.coordinator.me().number, transaction: txn.id, number })
}

/// Returns the timestamp at which the current statement reads, and takes it if necessary.
pub(super) async fn of_statement(txn: &Txn) -> Result<CommitTime> {
    let node = &*txn.node;
    snapshots::check_available(node)?;
    let current = txn.snapshot_state.current();
    if current.as_ref().is_some_and(|current| matches!(current.origin, Origin::Past(_))) {
        return Err(Error::unsupported("cannot list the transactions of a snapshot with AS OF SYSTEM TIME"));
    }
    if let Some(current) = current {
        return Ok(current.at);
    }
    if node.role.term.is_none() {
        let branch = txn.snapshots().branch_for_read(node.home.site.id()).await?;
        branch.take_snapshot().await?;
        return Ok(CommitTime::at(branch.snapshot().0));
    }
    let branches = txn.branches();
    let has_read = !txn.snapshot_state.snapshot_set.lock().open_participants.is_empty();
    if has_read || !branches.uses_timestamp() {
        return Err(Error::unsupported("cannot list the transactions of a snapshot that has no timestamp")
            .hint("Use REPEATABLE READ and the default read consistency."));
    }
    txn.set_reads_announced(false);
    Ok(branches.ensure_timestamp().await?.at)
}

/// Makes a long transaction's branch on a standalone server's store read at its timestamp.
pub(super) fn release_store_snapshot(txn: &Txn) {
    let max_age =
        probes::threshold("snapshot: age at which it uses the undo log", Duration::ZERO, MAX_STORE_SNAPSHOT_AGE);
    // Leaderless tables have no undo log.
    if txn.started_at.elapsed() < max_age || txn.catalog().tags().any(Tag::Leaderless) {
        return;
    }
    let Ok(Some(branch)) = txn.branches().existing_branch(txn.node.home.site.participant()) else { return };
    let mut timestamp = txn.snapshot_state.timestamp.lock();
    if let Some(current) = timestamp.current.as_mut().filter(|current| matches!(current.origin, Origin::Store)) {
        branch.read_at(current.at);
        Arc::make_mut(current).origin = Origin::Own;
    }
}
