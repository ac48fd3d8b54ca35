//! Checks the new unique values of a regional table, so that only the writer's region takes part in the commit.
//!
//! A writer first stores its row, which locks the value in that fragment until the commit. It then *probes* all other
//! fragments at once: it waits for the writers of the value there, and keeps no lock. Of two writers of one value, the
//! one that stores its row later therefore meets the other's lock or row.
//!
//! Invariants:
//! - A row that moves to another fragment is checked like a new one. It could otherwise pass between the probes of
//!   another writer.
//! - A transaction never sees two rows with one value, so its searches may stop at the first.
//!   Test: `value_that_another_region_has_freed_since_the_snapshot_cannot_be_taken`.

use super::{ConstraintChecker, PendingChecks};
use crate::sites::route;
use crate::transaction::phase::Phase;
use crate::transaction::placement::fragments_by_region;
use atoll_model::{ColumnMask, Error, IndexId, ParticipantId, Result, Value};
use atoll_ports::site::{Isolation, LockMode, StepAction};
use atoll_ports::work::try_join_all;
use std::collections::BTreeMap;

/// The maximum number of lookups in one phase. A value counts once for each fragment.
const MAX_PROBES: usize = 16 << 10;

/// The values to look for, by the positions of their fragment and their index.
type Probes = BTreeMap<(usize, usize), Vec<Vec<Value>>>;

impl ConstraintChecker<'_> {
    /// Fails if another fragment has one of the new unique values. The rows must have been written.
    pub(super) async fn probe_unique_values(&self, checks: &PendingChecks<'_>) -> Result<()> {
        let table = checks.table;
        let earlier: Vec<ParticipantId> = self.branches.branch_set.all().into_iter().map(|(own, _)| own).collect();
        // A probe need not wait for lookups, which may be waiting for this writer. A serializable one in a shared mode
        // would report a new duplicate as a concurrent update.
        let is_serializable = self.branches.options.isolation == Isolation::Serializable;
        let mode = if is_serializable { LockMode::Exclusive } else { LockMode::KeyShared };
        for lookups in checks.unique_values.chunks((MAX_PROBES / table.fragments.len()).max(1)) {
            let mut steps = Probes::new();
            for lookup in lookups {
                let index = &checks.indexes[lookup.constraint];
                let only = table.constrained_fragments(index.name);
                let fragments = only.unwrap_or_else(|| fragments_by_region(table, index.columns, &lookup.values));
                for position in fragments.filter(|other| *other != lookup.fragment_index) {
                    steps.entry((position, lookup.constraint)).or_default().push(lookup.values.clone());
                }
            }
            let mut phase = Phase::new(&self.branches);
            for ((position, constraint), values) in &steps {
                let index: Option<IndexId> = checks.indexes[*constraint].index;
                let replica = route::first_replica(table, *position)?.needing(ColumnMask::NONE);
                phase.add(replica, StepAction::FindUnique(index, values.clone(), mode))?;
            }
            let results = phase.run().await?;
            for (((_, constraint), values), result) in steps.iter().zip(results) {
                if let Some((duplicate, _)) = values.iter().zip(result.into_found()?).find(|(_, row)| row.is_some()) {
                    return Err(checks.indexes[*constraint].duplicate_error(table, duplicate));
                }
            }
            self.end_new_branches(&earlier);
            if self.branches.options.isolation != Isolation::ReadCommitted && !checks.builds_index {
                Box::pin(self.check_absent_from_snapshot(checks, steps)).await?;
            }
        }
        Ok(())
    }

    /// Fails if the transaction's snapshot still has a value that another transaction has freed.
    async fn check_absent_from_snapshot(&self, checks: &PendingChecks<'_>, probes: Probes) -> Result<()> {
        let table = checks.table;
        let mut phase = Phase::new(&self.branches);
        for ((position, constraint), prefixes) in probes {
            let index = checks.indexes[constraint].index;
            let scan = StepAction::Scan { index, prefixes, columns: table.key_positions(), limit: 1 };
            phase.add(route::first_replica(table, position)?, scan)?;
        }
        let mut opening = vec![];
        for site in phase.sites() {
            self.snapshots.announce(site);
            opening.push(self.snapshots.branch_for_read(site));
        }
        for result in phase.run_in(&try_join_all(opening).await?).await? {
            if !result.into_scanned()?.is_empty() {
                return Err(Error::concurrent_update());
            }
        }
        Ok(())
    }

    /// Ends the branches that only the probes have used. Any other keeps their locks, and votes on the commit.
    fn end_new_branches(&self, earlier: &[ParticipantId]) {
        let readers = self.branches.snapshot_state.snapshot_set.lock().open_participants.clone();
        for (participant, branch) in self.branches.branch_set.all() {
            if !earlier.contains(&participant) && !readers.contains(&participant) && !branch.has_writes() {
                self.branches.discard_branch(participant);
                branch.rollback();
            }
        }
    }
}
