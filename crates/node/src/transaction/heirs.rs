//! Heirs as transactions meet them: how writes reach them, how they get the rows that were there before, and how it is seen that they have all.
//!
//! Invariants: a row of an heir is written under the row's lock at the source's first copy, in the transaction that has that lock; heirs begin empty and miss
//! no write. So what an heir has is never out of date, and all that it can lack are rows that nobody has touched since it was begun.

use super::Txn;
use super::write::Placed;
use crate::copies::{self, Key};
use atoll_model::{Catalog, Error, ErrorKind, Fragment, Fragmentation, Replication, Result, Row, SiteId, Table, Value};
use atoll_ports::digest::Digest;
use atoll_ports::site::{KeyRange, LockMode, LockWait, Replica, RowChange};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Rows that are read at once while the table is locked.
const BATCH: usize = 8192;

/// Changes of the heirs, by their positions.
pub(super) type Inheritance = Vec<Vec<RowChange>>;

/// What changes of a table mean to its heirs; `None`: nothing.
pub(super) fn inheritance(table: &Table, placed: &[Placed]) -> Result<Option<Inheritance>> {
    if table.heirs().is_empty() {
        return Ok(None);
    }
    let mut changes = vec![vec![]; table.heirs().len()];
    let is_source = |at: Option<usize>| at.is_some_and(|at| table.succession_of(at).is_some());
    for Placed { change, from, to } in placed {
        if let RowChange::Update { old, .. } | RowChange::Delete(old) = change
            && is_source(*from)
        {
            changes[heir_of(table, old)?].push(RowChange::Delete(old.clone()));
        }
        if let RowChange::Update { new, .. } | RowChange::Insert(new) = change
            && is_source(*to)
        {
            changes[heir_of(table, new)?].push(RowChange::Insert(new.clone()));
        }
    }
    Ok(changes.iter().any(|some| !some.is_empty()).then_some(changes))
}

fn heir_of(table: &Table, row: &[Value]) -> Result<usize> {
    table.heir_of(row).ok_or_else(|| misplaced(table))
}

fn misplaced(table: &Table) -> Error {
    Error::new(
        ErrorKind::DataCorrupted,
        format!("a row of table \"{}\" lies in a fragment that is not its own", table.name),
    )
    .hint("VERIFY shows it.")
    .table(&table.name)
}

fn copies_of<'a>(table: &'a Arc<Table>, heir: &'a Fragment) -> impl Iterator<Item = Replica> + 'a {
    heir.replicas.iter().map(|site| Replica { site: *site, fragment: heir.id, table: table.clone() })
}

impl Txn {
    /// Lets the sites make room for the heirs that a catalog has and the one before it has not.
    pub(super) async fn define_heirs(&self, before: &Catalog, next: &Catalog) -> Result<()> {
        let is_new = |table: &&Arc<Table>| before.tables.get(&table.id).is_some_and(|old| old.heirs().is_empty());
        let mut copies = vec![];
        for table in next.tables.values().filter(is_new) {
            table.heirs().iter().for_each(|heir| copies.extend(copies_of(table, heir)));
        }
        for copy in copies {
            self.branch_at(copy.site).await?.define(&copy, None).await?;
        }
        Ok(())
    }

    /// Brings rows of heirs to what they are at the sources, where the caller has their locks.
    pub(super) async fn write_heirs(&self, table: &Arc<Table>, changes: Inheritance) -> Result<()> {
        let written: Vec<_> = table.heirs().iter().zip(changes).filter(|(_, changes)| !changes.is_empty()).collect();
        let mut sites: Vec<SiteId> = written.iter().flat_map(|(heir, _)| heir.replicas.clone()).collect();
        for at in table.sources() {
            sites.push(Self::first_replica(table, at)?.site);
        }
        let places = sites.into_iter().map(|site| self.node.participant(site)).collect::<Result<BTreeSet<_>>>()?;
        if places.len() > 1 {
            // Who had a row's lock before may have yet to commit at the heir.
            self.node.coordinator.open(places.into_iter().collect(), |_| async { Ok(()) }).await?;
        }
        for (heir, changes) in written {
            let images = copies::images(table, changes);
            for copy in copies_of(table, heir) {
                let outcome = self.write_images(&copy, false, &images).await;
                self.noting_loss(copy.site, outcome)?;
            }
        }
        Ok(())
    }

    /// Locks rows of a source, and gives them to their heirs. The answer is the keys of those that others hold, unless these are waited for.
    pub(crate) async fn bequeath(
        &self,
        table: &Arc<Table>,
        at: usize,
        keys: Vec<Key>,
        wait: LockWait,
    ) -> Result<Vec<Key>> {
        let source = Self::first_replica(table, at)?;
        let locked = self.branch_at(source.site).await?.lock(&source, &keys, LockMode::Exclusive, wait).await?;
        let (mut held, mut changes) = (vec![], vec![vec![]; table.heirs().len()]);
        for (locked, key) in locked.into_iter().zip(keys) {
            match (locked.locked, locked.row) {
                (false, _) => held.push(key),
                (true, Some(row)) => changes[heir_of(table, &row)?].push(RowChange::Insert(row)),
                // Whoever has taken it away has told the heirs.
                (true, None) => {}
            }
        }
        self.write_heirs(table, changes).await?;
        Ok(held)
    }

    /// Gives a table's empty heirs all rows. The caller has locked it exclusively, and has filled the heirs of its parent.
    pub(crate) async fn fill_heirs(&self, table: &Arc<Table>) -> Result<()> {
        if let Some(replicator) = self.node.replicator.as_ref().filter(|_| table.leaderless().is_some()) {
            replicator.pass_on_requests(table).await?;
        }
        // The replicas of a leaderless table are identical by now, so each heir begins with rows without versions.
        // Its replicas enter these base rows in their clocks after the switch.
        let plain = table.leaderless().map(|_| Arc::new(Table { replication: Replication::All, ..(**table).clone() }));
        let table = plain.as_ref().unwrap_or(table);
        for at in table.sources() {
            let source = Self::first_replica(table, at)?;
            let branch = self.branch_at(source.site).await?;
            branch.begin_statement();
            let mut after = None;
            loop {
                let run = copies::run_of(&*branch, &source, after, BATCH).await?;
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
                self.branch_at(copy.site).await?.apply(&copy, changes.clone()).await?;
            }
        }
        Ok(())
    }

    /// The heir of a row, also of one that lies with its parent's.
    async fn find_heir(&self, table: &Table, row: &[Value]) -> Result<usize> {
        if !matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. }) {
            return heir_of(table, row);
        }
        if table.heirs().len() == 1 {
            return Ok(0);
        }
        let (parent, value) = self.parent_of(table, row)?;
        for (at, heir) in parent.heirs().iter().enumerate() {
            let Some(copy) = copies_of(&parent, heir).next() else { continue };
            if self.branch_at(copy.site).await?.get(&copy, std::slice::from_ref(value)).await?.is_some() {
                return Ok(at);
            }
        }
        Err(misplaced(table))
    }

    /// Makes sure that all copies of the heirs together have what the sources have, in snapshots that go together: digests add up. Locks nothing.
    pub(crate) async fn check_heirs(&self, table: &Arc<Table>) -> Result<()> {
        let sources =
            table.sources().into_iter().map(|at| Self::first_replica(table, at)).collect::<Result<Vec<_>>>()?;
        sources.iter().for_each(|source| self.announce(source.site));
        table.heirs().iter().flat_map(|heir| &heir.replicas).for_each(|site| self.announce(*site));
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
        let message = format!("the new fragments of table \"{}\" do not have the rows of the old ones", table.name);
        Err(Error::new(ErrorKind::DataCorrupted, message)
            .detail(format!("The old ones have {} rows, the new ones {}.", left.rows, inherited.rows))
            .hint("Somebody has written to them without Atoll. The old ones serve as before.")
            .table(&table.name))
    }

    async fn digest_of(&self, copy: &Replica) -> Result<Digest> {
        self.branch_for_read(copy.site).await?.digest(copy, &KeyRange::ALL).await
    }
}
