//! The locks of single partitions, under which TRUNCATE replaces their fragments while others write to the table.
//!
//! A transaction passes the [gates](crate::concurrency::reader_gates) of a partition and of those above it before it
//! locks or writes a row there. TRUNCATE closes one gate until its transaction ends, and only shares the table lock.
//! While it waits for a long writer, it has only closed a *marker*, at which other writers do not wait.
//!
//! A writer waits at a gate while it shares the table lock, so it deadlocks with an owner that goes on to lock the
//! table exclusively. DETACH and DROP need that lock, and therefore use no gate.
//!
//! A guest declines at a closed gate, and its caller takes over the gates that it has passed. Until then the caller
//! holds the table's *call gate*, which TRUNCATE closes while it looks for writers.
//!
//! Invariant: a writer reads the catalog after it has passed. A gate opens only once all nodes have the new catalog.
//! Test: `truncate_blocks_only_the_writers_of_its_partition_on_other_nodes`.

use super::lock_set::{self, LockSet};
use super::locks::Locker;
use super::truncation::{has_independent_partitions, has_partition_gates};
use crate::cluster::term::wire::Access;
use crate::concurrency::table_locks::{ddl_lock_id, is_ddl_lock};
use atoll_model::{Catalog, CatalogCommand, DdlLock, Error, ErrorKind, RelationId, Result, Table, probes};
use atoll_ports::cluster::{Release, TableLock};
use atoll_ports::site::Isolation;
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// The number of gates beyond which a transaction locks whole tables instead. Every statement scans the gates.
const MAX_GATES: usize = 64;

/// Returns the ID of a partition's gate, which stops a read, so that a prepared transaction keeps it. The marker stops
/// the write of that ID. Fragments and relations have distinct numbers.
fn gate_id(table: &Table, position: usize) -> RelationId {
    ddl_lock_id(&DdlLock::Object(RelationId(table.fragments[position].id.0)))
}

fn call_gate(table: RelationId) -> Access {
    Access::Read(ddl_lock_id(&DdlLock::Name(table.0, "\0calls".to_owned())))
}

/// Returns the error for a row whose partition has got a new fragment.
pub(super) fn truncated_error(table: &Table) -> Error {
    let message = format!("a partition of table \"{}\" was truncated or removed after the snapshot", table.name);
    Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction.").table(&table.name)
}

/// Opens one of the transaction's gates on drop.
struct Reopener<'a>(&'a LockSet, Access);

impl Drop for Reopener<'_> {
    fn drop(&mut self) {
        let guard = self.0.accesses.lock().gates.remove(&self.1);
        drop(guard);
    }
}

impl Locker<'_> {
    /// Locks the partitions at some positions for writing. Returns false if that needs a wait, or one was replaced.
    pub(super) fn try_lock_partitions(&self, table: &Arc<Table>, positions: impl Iterator<Item = usize>) -> bool {
        if !has_partition_gates(table) {
            return true;
        }
        let positions = distinct(positions);
        let mut gates = positions.iter().flat_map(|position| table.fragments.ancestors(*position));
        gates.all(|position| self.try_pass_partition(gate_id(table, position))) && self.has_kept(table, &positions)
    }

    /// Like [`Locker::try_lock_partitions`], but waits. Returns false if one of the partitions has been replaced.
    pub(super) async fn wait_for_partitions(&self, table: &Arc<Table>, positions: Vec<usize>) -> Result<bool> {
        let positions = distinct(positions.into_iter());
        let gates = distinct(positions.iter().flat_map(|position| table.fragments.ancestors(*position)));
        for position in gates {
            let id = gate_id(table, position);
            if self.try_pass_partition(id) {
                continue;
            }
            if let Some(guest) = self.branches.branch_set.guest() {
                return Err(guest.decline());
            }
            probes::rare("partition lock: a writer waits for TRUNCATE");
            self.pass_gates(Access::Read(id)).await?;
            lock_set::try_lock(self.node, self.lock_set, Access::Write(id));
        }
        let has_kept = self.has_kept(table, &positions);
        match self.branches.branch_set.guest() {
            Some(guest) if !has_kept => Err(guest.decline()),
            _ => Ok(has_kept),
        }
    }

    /// Locks a partition in which rows are about to be locked. If it has been replaced, the statement can start again.
    pub(super) async fn lock_partition(&self, table: &Arc<Table>, position: usize) -> Result<()> {
        if self.try_lock_partitions(table, std::iter::once(position))
            || Box::pin(self.wait_for_partitions(table, vec![position])).await?
        {
            return Ok(());
        }
        Err(truncated_error(table).before_any_effect())
    }

    fn try_pass_partition(&self, id: RelationId) -> bool {
        if self.lock_set.accesses.lock().held.contains(&Access::Read(id)) {
            return true;
        }
        if !lock_set::try_lock(self.node, self.lock_set, Access::Read(id)) {
            return false;
        }
        lock_set::try_lock(self.node, self.lock_set, Access::Write(id));
        if let Some(guest) = self.branches.branch_set.guest() {
            guest.used_locks.lock().insert(id);
        }
        true
    }

    /// Returns false if the latest definition of a table lacks one of the fragments at these positions.
    fn has_kept(&self, table: &Arc<Table>, positions: &[usize]) -> bool {
        self.branches.catalog.with_latest(|latest, _| match latest.tables().get(&table.id) {
            Some(current) if !Arc::ptr_eq(current, table) => {
                positions.iter().all(|position| current.fragment_position(table.fragments[*position].id).is_some())
            }
            _ => true,
        })
    }

    /// Passes the call gates of the tables that a guest may write to. Returns `None` if one is closed.
    pub(super) fn try_pass_call_gates(&self, tables: &[RelationId]) -> Option<Vec<Access>> {
        let gates: Vec<Access> = self.branches.catalog.with_definitions(|catalog| {
            let has_gates = |id: &RelationId| catalog.tables().get(id).is_some_and(|table| has_partition_gates(table));
            tables.iter().copied().filter(has_gates).map(call_gate).collect()
        });
        if gates.iter().all(|access| lock_set::try_lock(self.node, self.lock_set, *access)) {
            return Some(gates);
        }
        self.leave_call_gates(&gates, &[]);
        None
    }

    /// Ends a call, and takes over the gates among the locks that its guest has `used`.
    pub(super) fn leave_call_gates(&self, gates: &[Access], used: &[RelationId]) {
        for id in used.iter().copied().filter(|id| is_ddl_lock(*id)) {
            // A gate may have closed since. Its owner is then still waiting at the call gate.
            self.lock_set.accesses.lock().held.insert(Access::Read(id));
            lock_set::try_lock(self.node, self.lock_set, Access::Write(id));
        }
        for gate in gates {
            self.lock_set.accesses.lock().held.remove(gate);
        }
    }

    /// Returns the partitions that a command truncates, apart from those whose tables it must lock exclusively.
    pub(super) fn separately_truncated(&self, catalog: &Catalog, command: &CatalogCommand) -> Vec<(Arc<Table>, usize)> {
        let CatalogCommand::Truncate { tables, .. } = command else { return vec![] };
        let gate_count = self.lock_set.accesses.lock().gates.len() + tables.len();
        // The writers of release 0.5.0 pass no gates.
        if gate_count > MAX_GATES || !self.node.role.all_nodes_run(Release::V0_6) {
            return vec![];
        }
        let mut partitions = vec![];
        for name in tables {
            let Some((table, position)) = catalog.fragment(name) else { continue };
            // A changefeed gets the removed rows. Only the table lock can show that a snapshot has them all.
            let reads_snapshot =
                self.options.isolation != Isolation::ReadCommitted && catalog.logging().has_changefeed(table.id);
            let is_own = self.lock_set.holds(table.id, TableLock::Exclusive)
                || self.lock_set.is_postponed(table.id)
                || self.has_created(table.id)
                || catalog.schemas().is_temporary(table.name.schema());
            if !(reads_snapshot || is_own || tables.contains(&table.name)) && has_independent_partitions(catalog, table)
            {
                partitions.push((Arc::clone(table), position));
            }
        }
        partitions
    }

    /// Waits for the writers of a partition, and stops new ones until the transaction ends.
    pub(super) async fn exclude_partition_writers(&self, table: &Table, position: usize) -> Result<()> {
        self.acquire_table_lock(table.id, TableLock::Write).await?;
        let id = gate_id(table, position);
        let _marker = Reopener(self.lock_set, Access::Write(id));
        self.exclude(Access::Write(id), false).await?;
        let _calls = Reopener(self.lock_set, call_gate(table.id));
        self.exclude(call_gate(table.id), false).await?;
        delay_point("partition lock: before the gate closes").await;
        self.exclude(Access::Read(id), false).await?;
        self.wait_for_orphans(table.id).await
    }
}

fn distinct(positions: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut positions: Vec<usize> = positions.collect();
    positions.sort_unstable();
    positions.dedup();
    positions
}
