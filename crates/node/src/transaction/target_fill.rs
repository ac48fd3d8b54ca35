//! Copies existing rows to the target fragments of a split or merge, and verifies the result.
//!
//! Invariant: a row is copied under its lock at the source fragment, or under an exclusive lock on the table.

use super::branches::Branches;
use super::placement::Placement;
use super::snapshots::Snapshots;
use super::write::repartition::{self, Inheritance, TargetWriter, copies_of, heir_of};
use crate::context::NodeContext;
use crate::route;
use crate::rows::{self, Key};
use atoll_model::{Error, ErrorKind, Fragmentation, Replication, Result, Row, Table, Value};
use atoll_ports::digest::Digest;
use atoll_ports::site::{KeyRange, LockMode, LockWait, Replica, RowChange};
use std::sync::Arc;

/// Number of rows read at a time while the table is locked.
const BATCH: usize = 8192;

/// Fills and verifies target fragments.
pub(crate) struct TargetFiller<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) branches: Branches<'a>,
    pub(super) snapshots: Snapshots<'a>,
    pub(super) placement: Placement<'a>,
    pub(super) targets: TargetWriter<'a>,
}

impl TargetFiller<'_> {
    /// Locks rows of a source fragment and copies them to their targets. Returns the keys that were skipped because
    /// other transactions have locked them.
    pub(crate) async fn bequeath(
        &self,
        table: &Arc<Table>,
        at: usize,
        keys: Vec<Key>,
        wait: LockWait,
    ) -> Result<Vec<Key>> {
        let source = route::first_replica(table, at)?;
        let locked =
            self.branches.branch_at(source.site).await?.lock(&source, &keys, LockMode::Exclusive, wait).await?;
        let (mut held, mut changes) = (vec![], vec![vec![]; table.heirs().len()]);
        for (locked, key) in locked.into_iter().zip(keys) {
            match (locked.locked, locked.row) {
                (false, _) => held.push(key),
                (true, Some(row)) => changes[heir_of(table, &row)?].push(RowChange::Insert(row)),
                // The transaction that deleted the row has also written to the targets.
                (true, None) => {}
            }
        }
        self.targets.write_heirs(table, changes).await?;
        Ok(held)
    }

    /// Copies all rows of a table to its empty target fragments. The caller must have locked the table exclusively and
    /// filled the targets of its parent.
    pub(crate) async fn fill_heirs(&self, table: &Arc<Table>) -> Result<()> {
        if let Some(replicator) = self.node.replicator.as_ref().filter(|_| table.leaderless().is_some()) {
            replicator.pass_on_requests(table).await?;
        }
        // The replicas of a leaderless table have converged by now, so each target starts with unversioned rows. Its
        // replicas add these base rows to their clocks after the switch.
        let plain = table.leaderless().map(|_| Arc::new(Table { replication: Replication::All, ..(**table).clone() }));
        let table = plain.as_ref().unwrap_or(table);
        for at in table.sources() {
            let source = route::first_replica(table, at)?;
            let branch = self.branches.branch_at(source.site).await?;
            branch.begin_statement();
            let mut after = None;
            loop {
                let run = rows::run_of(&*branch, &source, after, BATCH).await?;
                after = run.rows.last().map(|row| table.key_of(row));
                self.fill_with(table, run.rows).await?;
                if run.whole {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn fill_with(&self, table: &Arc<Table>, rows: Vec<Row>) -> Result<()> {
        let mut changes: Inheritance = vec![vec![]; table.heirs().len()];
        for row in rows {
            changes[self.find_heir(table, &row).await?].push(RowChange::Insert(row));
        }
        for (heir, changes) in table.heirs().iter().zip(changes).filter(|(_, changes)| !changes.is_empty()) {
            for copy in copies_of(table, heir) {
                self.branches.branch_at(copy.site).await?.apply(&copy, changes.clone()).await?;
            }
        }
        Ok(())
    }

    /// Returns the target fragment for a row, looking up its parent row if necessary.
    async fn find_heir(&self, table: &Table, row: &[Value]) -> Result<usize> {
        if !matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. }) {
            return heir_of(table, row);
        }
        if table.heirs().len() == 1 {
            return Ok(0);
        }
        let (parent, value) = self.placement.parent_of(table, row)?;
        for (at, heir) in parent.heirs().iter().enumerate() {
            let Some(copy) = copies_of(&parent, heir).next() else { continue };
            if self.branches.branch_at(copy.site).await?.get(&copy, std::slice::from_ref(value)).await?.is_some() {
                return Ok(at);
            }
        }
        Err(repartition::misplaced(table))
    }

    /// Checks, in consistent snapshots, that the replicas of each target agree and that the targets' digests add up to
    /// those of the sources. Takes no locks.
    pub(crate) async fn check_heirs(&self, table: &Arc<Table>) -> Result<()> {
        let sources =
            table.sources().into_iter().map(|at| route::first_replica(table, at)).collect::<Result<Vec<_>>>()?;
        sources.iter().for_each(|source| self.snapshots.announce(source.site));
        table.heirs().iter().flat_map(|heir| &heir.replicas).for_each(|site| self.snapshots.announce(*site));
        let (mut left, mut inherited, mut agree) = (Digest::default(), Digest::default(), true);
        for source in &sources {
            left = left.plus(self.digest_of(source).await?);
        }
        for heir in table.heirs() {
            let mut first = None;
            for copy in copies_of(table, heir) {
                let digest = self.digest_of(&copy).await?;
                agree &= *first.get_or_insert(digest) == digest;
            }
            inherited = inherited.plus(first.unwrap_or_default());
        }
        if agree && left == inherited {
            return Ok(());
        }
        let message = format!("the new fragments of table \"{}\" do not match the old ones", table.name);
        Err(Error::new(ErrorKind::DataCorrupted, message)
            .detail(format!("The old fragments have {} rows, and the new ones have {}.", left.rows, inherited.rows))
            .hint("The fragments were modified outside Atoll. The old fragments remain in service.")
            .table(&table.name))
    }

    async fn digest_of(&self, copy: &Replica) -> Result<Digest> {
        self.snapshots.branch_for_read(copy.site).await?.digest(copy, &KeyRange::ALL).await
    }
}
