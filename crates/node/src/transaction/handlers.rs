//! Constructs the handlers of a [`Txn`]. A handler is a struct that borrows the parts of the transaction's state that
//! it needs for one responsibility. This file lists which state each handler may use.
//!
//! Invariant: a handler owns nothing, so it is cheap to construct and is used for one call.

use super::Txn;
use super::branches::Branches;
use super::capture::Capture;
use super::catalog::CatalogView;
use super::commit::Committer;
use super::constraints::ConstraintChecker;
use super::constraints::deferred::DeferredChecks;
use super::entrance::Entrance;
use super::leaderless::LeaderlessAccess;
use super::locks::Locker;
use super::placement::Placement;
use super::reader::Reader;
use super::row_locks::{RowLockSource, RowLocker};
use super::schema::SchemaChange;
use super::schema::adopt::Adoption;
use super::schema::groups::GroupChange;
use super::schema::replica_sync::ReplicaSync;
use super::schema::storage::StorageChange;
use super::snapshots::Snapshots;
use super::statement::Statements;
use super::target_backfill::TargetFiller;
use super::usage::Usage;
use super::write::Writer;
use super::write::backfill::BackfillWriter;
use super::write::repartition::TargetWriter;
use atoll_ports::cluster::WriteMode;

impl Txn {
    pub(super) fn catalog_view(&self) -> CatalogView<'_> {
        CatalogView {
            node: &self.node,
            catalog_state: &self.catalog_state,
            lock_set: &self.lock_set,
            private_objects: &self.private_objects,
            snapshot_state: &self.snapshot_state,
        }
    }

    pub(super) fn locker(&self) -> Locker<'_> {
        Locker {
            is_yielding: &self.is_yielding,
            node: &self.node,
            id: self.id,
            options: &self.options,
            catalog_state: &self.catalog_state,
            lock_set: &self.lock_set,
            branches: self.branches(),
        }
    }

    pub(crate) fn branches(&self) -> Branches<'_> {
        Branches {
            node: &self.node,
            options: &self.options,
            branch_set: &self.branch_set,
            lock_set: &self.lock_set,
            snapshot_state: &self.snapshot_state,
            catalog: self.catalog_view(),
        }
    }

    pub(crate) fn snapshots(&self) -> Snapshots<'_> {
        Snapshots {
            node: &self.node,
            options: &self.options,
            branch_set: &self.branch_set,
            snapshot_state: &self.snapshot_state,
            branches: self.branches(),
            leaderless: self.leaderless(),
        }
    }

    pub(super) fn usage(&self) -> Usage<'_> {
        Usage { node: &self.node, usage_log: &self.usage_log }
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        Reader {
            txn: &self.this,
            node: &self.node,
            options: &self.options,
            choices: &self.replica_choices,
            leaderless_state: &self.leaderless_state,
            catalog: self.catalog_view(),
            branches: self.branches(),
            snapshots: self.snapshots(),
            usage: self.usage(),
            leaderless: self.leaderless(),
        }
    }

    pub(super) fn leaderless(&self) -> LeaderlessAccess<'_> {
        LeaderlessAccess {
            node: &self.node,
            options: &self.options,
            leaderless_state: &self.leaderless_state,
            catch_up_lock: &self.catch_up_lock,
            branches: self.branches(),
            usage: self.usage(),
        }
    }

    pub(super) fn row_locks(&self) -> RowLocker<'_> {
        RowLocker {
            node: &self.node,
            branches: self.branches(),
            snapshots: self.snapshots(),
            leaderless: self.leaderless(),
            placement: self.placement(),
            usage: self.usage(),
        }
    }

    pub(super) fn placement(&self) -> Placement<'_> {
        Placement { parent_cache: &self.parent_cache, catalog: self.catalog_view(), branches: self.branches() }
    }

    pub(super) fn deferred(&self) -> DeferredChecks<'_> {
        DeferredChecks {
            row_locks: self,
            deferred_state: &self.deferred_state,
            postpones_violations: false,
            catalog: self.catalog_view(),
            branches: self.branches(),
            placement: self.placement(),
            statements: self.statements(),
        }
    }

    pub(super) fn constraints(&self) -> ConstraintChecker<'_> {
        ConstraintChecker {
            node: &self.node,
            branches: self.branches(),
            snapshots: self.snapshots(),
            placement: self.placement(),
            deferred: self.deferred(),
        }
    }

    pub(super) fn capture(&self) -> Capture<'_> {
        Capture {
            node: &self.node,
            id: self.id,
            state: &self.capture_state,
            branches: self.branches(),
            is_hidden: false,
        }
    }

    pub(super) fn entrance(&self) -> Entrance<'_> {
        let has_request_id = self.leaderless_state.lock().has_request_id();
        Entrance {
            is_read_only: self.is_read_only(),
            has_request_id,
            capture_state: &self.capture_state,
            locks: self.locker(),
        }
    }

    pub(super) fn writer<'a>(&'a self, mode: WriteMode<'a>) -> Writer<'a> {
        let postpones_violations = mode.rules().is_some_and(|rules| rules.is_partial());
        let deferred = || DeferredChecks { postpones_violations, ..self.deferred() };
        Writer {
            node: &self.node,
            mode,
            parent_cache: &self.parent_cache,
            outgoing: &self.outgoing,
            has_events: &self.has_events,
            row_version: &self.row_version,
            counters: &self.counters,
            entrance: self.entrance(),
            capture: Capture { is_hidden: matches!(mode, WriteMode::IndexValues), ..self.capture() },
            catalog: self.catalog_view(),
            branches: self.branches(),
            usage: self.usage(),
            leaderless: self.leaderless(),
            row_locks: self.row_locks(),
            placement: self.placement(),
            deferred: deferred(),
            constraints: ConstraintChecker { deferred: deferred(), ..self.constraints() },
            backfill: self.backfill(),
            targets: self.target_writer(),
        }
    }

    pub(crate) fn backfill(&self) -> BackfillWriter<'_> {
        BackfillWriter { node: &self.node, options: &self.options, branches: self.branches() }
    }

    pub(super) fn target_writer(&self) -> TargetWriter<'_> {
        TargetWriter { node: &self.node, branches: self.branches(), backfill: self.backfill() }
    }

    pub(crate) fn target_fill(&self) -> TargetFiller<'_> {
        TargetFiller {
            node: &self.node,
            branches: self.branches(),
            snapshots: self.snapshots(),
            placement: self.placement(),
            targets: self.target_writer(),
        }
    }

    pub(super) fn schema(&self) -> SchemaChange<'_> {
        SchemaChange {
            node: &self.node,
            is_read_only: self.is_read_only(),
            options: &self.options,
            catalog_state: &self.catalog_state,
            parent_cache: &self.parent_cache,
            locks: self.locker(),
            entrance: self.entrance(),
            storage: self.storage(),
            capture: self.capture(),
            adoption: self.adoption(),
            groups: self.groups(),
            replica_sync: self.replica_sync(),
        }
    }

    pub(crate) fn storage(&self) -> StorageChange<'_> {
        StorageChange { node: &self.node, branches: self.branches() }
    }

    pub(super) fn adoption(&self) -> Adoption<'_> {
        Adoption { branches: self.branches(), usage: self.usage(), storage: self.storage() }
    }

    pub(super) fn groups(&self) -> GroupChange<'_> {
        GroupChange { node: &self.node, options: &self.options, catalog: self.catalog_view() }
    }

    pub(crate) fn replica_sync(&self) -> ReplicaSync<'_> {
        ReplicaSync { node: &self.node, locks: self.locker() }
    }

    pub(super) fn statements(&self) -> Statements<'_> {
        Statements {
            node: &self.node,
            options: &self.options,
            catalog_state: &self.catalog_state,
            branch_set: &self.branch_set,
            snapshot_state: &self.snapshot_state,
            choices: &self.replica_choices,
            leaderless_state: &self.leaderless_state,
            branches: self.branches(),
            usage: self.usage(),
        }
    }

    pub(super) fn committer(&self) -> Committer<'_> {
        Committer {
            owner: self,
            capture: self.capture(),
            node: &self.node,
            id: self.id,
            options: &self.options,
            catalog: self.catalog_view(),
            usage: self.usage(),
        }
    }
}

impl RowLockSource for Txn {
    fn row_locker(&self) -> RowLocker<'_> {
        self.row_locks()
    }
}
