//! Writes to the target fragments of a split or merge.
//!
//! Invariants: a row of an heir is written under the row's lock at the source's first copy, in the transaction that has that lock; heirs begin empty and miss
//! no write. So what an heir has is never out of date, and all that it can lack are rows that nobody has touched since it was begun.

use super::Placed;
use super::backfill::BackfillWriter;
use crate::context::NodeContext;
use crate::route;
use crate::rows;
use crate::transaction::branches::Branches;
use atoll_model::{Error, ErrorKind, Fragment, Result, SiteId, Table, Value};
use atoll_ports::site::{Replica, RowChange};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The changes to each target fragment, by position.
pub(crate) type Inheritance = Vec<Vec<RowChange>>;

/// Translates a table's changes to changes of its target fragments. Returns `None` if there are none.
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

pub(crate) fn heir_of(table: &Table, row: &[Value]) -> Result<usize> {
    table.heir_of(row).ok_or_else(|| misplaced(table))
}

pub(crate) fn misplaced(table: &Table) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a row of table \"{}\" is stored in the wrong fragment", table.name))
        .hint("Run VERIFY to find it.")
        .table(&table.name)
}

pub(crate) fn copies_of<'a>(table: &'a Arc<Table>, heir: &'a Fragment) -> impl Iterator<Item = Replica> + 'a {
    heir.replicas.iter().map(|site| Replica { site: *site, fragment: heir.id, table: table.clone() })
}

/// Repeats the writes to source fragments in their target fragments.
pub(crate) struct TargetWriter<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) backfill: BackfillWriter<'a>,
}

impl TargetWriter<'_> {
    /// Applies changes to the target fragments. The caller must hold the row locks on the sources.
    pub(crate) async fn write_heirs(&self, table: &Arc<Table>, changes: Inheritance) -> Result<()> {
        let written: Vec<_> = table.heirs().iter().zip(changes).filter(|(_, changes)| !changes.is_empty()).collect();
        let mut sites: Vec<SiteId> = written.iter().flat_map(|(heir, _)| heir.replicas.clone()).collect();
        for at in table.sources() {
            sites.push(route::first_replica(table, at)?.site);
        }
        let places =
            sites.into_iter().map(|site| self.node.sites.participant(site)).collect::<Result<BTreeSet<_>>>()?;
        if places.len() > 1 {
            // The previous holder of a row lock may not have committed on the target yet.
            self.node.coordinator.open(places.into_iter().collect(), |_| async { Ok(()) }).await?;
        }
        for (heir, changes) in written {
            let images = rows::images(table, changes);
            for copy in copies_of(table, heir) {
                let outcome = self.backfill.write_images(&copy, false, &images).await;
                self.branches.noting_loss(copy.site, outcome)?;
            }
        }
        Ok(())
    }
}
