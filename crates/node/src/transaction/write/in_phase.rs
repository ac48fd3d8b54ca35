//! Sends the changes of a write and the lookups of its checks in one [phase](crate::transaction::phase).
//!
//! Invariant: at each participant, the deletions come first and the lookups last, as they do without a phase.

use super::batches::{by_fragment, non_empty_batches, takes_new_locks};
use super::entries::EntryChanges;
use super::{Writer, parallel_write_rows};
use crate::transaction::constraints::PendingChecks;
use crate::transaction::entrance::WritableTable;
use crate::transaction::phase::Phase;
use crate::transaction::placement::PlacedChange;
use atoll_model::{Result, Table};
use atoll_ports::site::{Step, StepAction};

impl Writer<'_> {
    /// Returns true if [`Writer::write_in_phase`] may save round trips.
    pub(super) fn prefers_phase(&self, table: &Table, placed: &[PlacedChange], has_other_steps: bool) -> bool {
        let is_scattered = || placed.len() > 1 && table.fragments.len() > 1 && takes_new_locks(table, placed);
        self.node.role.term.is_some()
            && placed.len() < parallel_write_rows()
            && (has_other_steps || is_scattered())
            && self.branches.has_remote_fragment(table)
    }

    /// Applies changes, and takes over as many of `entries` and `checks` as it can. Returns false if it has done
    /// nothing.
    pub(super) async fn write_in_phase(
        &self,
        table: &WritableTable<'_>,
        placed: &[PlacedChange],
        entries: &mut Vec<EntryChanges>,
        checks: Option<&mut PendingChecks<'_>>,
    ) -> Result<bool> {
        let mut phase = Phase::new(&self.branches);
        // Waiting for a row and its entries at the same time could deadlock.
        let insertions = if phase.can_be_tried() { self.entry_insertions(entries).await? } else { vec![] };
        let has_entries = !insertions.is_empty();
        if !add_changes(&mut phase, table, placed.to_vec())? {
            return Ok(false);
        }
        for (stored, placed) in insertions {
            if !add_changes(&mut phase, &stored, placed)? {
                return Ok(false);
            }
        }
        let writes = phase.steps().count();
        let checks_parents = !self.skips_foreign_keys(table, table);
        let lookups = checks.as_deref().map(|checks| self.constraints.add_steps(&mut phase, checks, checks_parents));
        let lookups = lookups.transpose()?;
        if !phase.saves_round_trips() {
            return Ok(false);
        }
        // One participant runs the steps in their usual order. Only the usual path reports a duplicate entry properly.
        let is_ordered = phase.sites().len() == 1 && !has_entries;
        // Within a region, the phase is over long before the floor arrives, and a probe or a stamp would discard that.
        let is_regional = || self.catalog.definitions().placement().is_regional(table);
        let results = if table.fragments.len() > 1 && phase.may_take_floor() && !is_regional() {
            phase.try_run_with_floor().await?
        } else if is_ordered {
            Some(phase.run().await?)
        } else {
            phase.try_run().await?
        };
        let Some(results) = results else { return Ok(false) };
        if has_entries {
            entries.drain(..).try_for_each(|changes| self.check_entries_valid(&changes.entries))?;
        }
        phase.steps().try_for_each(|step| self.count_write(step))?;
        let Some(lookups) = lookups else { return Ok(true) };
        let is_unique = self.constraints.finish_steps(lookups, &mut results.into_iter().skip(writes))?;
        if let Some(checks) = checks.filter(|_| is_unique) {
            checks.skip_unique_values();
        }
        Ok(true)
    }

    fn count_write(&self, Step { replica, action }: &Step) -> Result<()> {
        let table = &replica.table;
        if let (StepAction::Apply(changes), Some(position)) = (action, table.fragment_position(replica.fragment)) {
            self.node.meters.count_changes(table, position, changes);
            self.usage.record_write(&table.fragments[position]);
            self.node.sites.write_metrics(replica.site)?.count(changes);
        }
        Ok(())
    }
}

/// Adds the steps that apply changes. Returns false if the phase does not accept them.
fn add_changes(phase: &mut Phase<'_>, table: &WritableTable<'_>, placed: Vec<PlacedChange>) -> Result<bool> {
    let (removed, added) = by_fragment(table, placed)?;
    for (position, changes) in non_empty_batches(removed).chain(non_empty_batches(added)) {
        if !phase.try_add(table, position, StepAction::Apply(changes))? {
            return Ok(false);
        }
    }
    Ok(true)
}
