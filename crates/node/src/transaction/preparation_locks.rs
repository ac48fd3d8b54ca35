//! The locks of a transaction whose schema change is prepared by other transactions.
//!
//! Invariant: the preparation lock excludes no writer, and its holder need not share the DDL lock. It can therefore be
//! held for hours. Test: `schema_changes::works_across_nodes`.

use super::locks::Locker;
use crate::concurrency::table_locks::{DDL_LOCK, ddl_lock_id};
use atoll_model::{DdlLock, DdlScope, Footprint, RelationId, Result};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::Isolation;

impl Locker<'_> {
    /// See [`atoll_ports::cluster::SchemaChanges::lock_preparation`].
    pub(super) async fn lock_preparation(&self, table: RelationId, lock: TableLock) -> Result<()> {
        if let Some(guest) = self.branches.branch_set.guest() {
            return Err(guest.decline());
        }
        self.node.role.check_majority()?;
        self.acquire(ddl_lock_id(&DdlLock::Name(table.0, "\0preparation".to_owned())), lock).await?;
        // A lock that the transaction already had has ended with its term.
        self.node.role.confirm_term().await
    }

    /// See [`atoll_ports::cluster::SchemaChanges::can_delegate`].
    pub(super) fn can_delegate(&self, footprint: &Footprint) -> bool {
        let conflicts = |id: RelationId, is_exclusive: bool| {
            self.lock_set.mode(id).is_some_and(|held| is_exclusive || held == TableLock::Exclusive)
        };
        let locks_rows = |table: RelationId| self.has_gate(table) || conflicts(table, true);
        let is_blocked = |(lock, is_exclusive): (&DdlLock, &bool)| {
            conflicts(ddl_lock_id(lock), *is_exclusive)
                || matches!(lock, DdlLock::Object(id) if *is_exclusive && locks_rows(*id))
        };
        !(self.has_lasting_snapshot()
            || self.branches.catalog.holds_catalog_lock()
            || conflicts(DDL_LOCK, footprint.scope != DdlScope::Objects)
            || footprint.locks.iter().any(is_blocked))
    }

    /// See [`atoll_ports::cluster::SchemaChanges::can_stage`].
    pub(super) fn can_stage(&self, table: RelationId) -> bool {
        !(self.has_lasting_snapshot() || self.has_gate(table) || self.lock_set.holds(table, TableLock::Exclusive))
    }

    fn has_lasting_snapshot(&self) -> bool {
        self.options.isolation != Isolation::ReadCommitted
            && (self.branches.snapshot_state.current().is_some() || !self.branches.branch_set.is_empty())
    }

    fn has_gate(&self, table: RelationId) -> bool {
        self.lock_set.accesses.lock().gates.keys().any(|access| access.relation() == table)
    }
}
