//! Looks up many unique values of one table within a [phase](super::phase).

use super::phase::Phase;
use atoll_model::{ColumnMask, IndexId, Result, Table, Value, probes};
use atoll_ports::cluster::FoundRow;
use atoll_ports::site::{LockMode, StepAction, StepResult};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of values in the steps of one search. A value counts once for each fragment.
const MAX_PROBES: usize = 16 << 10;

fn max_probes() -> usize {
    probes::threshold("unique search: values of one phase", 1, MAX_PROBES)
}

/// The lookups of one step: their numbers and their values.
#[derive(Default)]
struct Probes {
    numbers: Vec<usize>,
    values: Vec<Vec<Value>>,
}

/// Lookups, grouped into one step for each fragment and index.
#[derive(Default)]
pub(super) struct UniqueSearch {
    steps: BTreeMap<(usize, Option<IndexId>), Probes>,
    lookups: usize,
    probes: usize,
}

impl UniqueSearch {
    /// Adds a lookup in some fragments.
    pub(super) fn add(&mut self, index: Option<IndexId>, values: &[Value], fragments: impl Iterator<Item = usize>) {
        for position in fragments.take((max_probes() + 1).saturating_sub(self.probes)) {
            let probes = self.steps.entry((position, index)).or_default();
            probes.numbers.push(self.lookups);
            probes.values.push(values.to_vec());
            self.probes += 1;
        }
        self.lookups += 1;
    }

    /// Adds the steps to a phase. Returns false instead if they are too many, or if a fragment has no sole replica.
    pub(super) fn add_steps(
        &mut self,
        phase: &mut Phase<'_>,
        table: &Arc<Table>,
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<bool> {
        if self.probes > max_probes() || !self.steps.keys().all(|(position, _)| phase.accepts(table, *position)) {
            return Ok(false);
        }
        for ((position, index), probes) in &mut self.steps {
            phase.try_add_lookup(
                table,
                *position,
                StepAction::FindUnique(*index, std::mem::take(&mut probes.values), mode),
                needed,
            )?;
        }
        Ok(true)
    }

    /// Like [`UniqueSearch::add_steps`], for the parent rows of a foreign key. One copy of a global table locks them.
    pub(super) fn add_parent_steps(&mut self, phase: &mut Phase<'_>, parent: &Arc<Table>) -> Result<bool> {
        if !parent.is_global() || self.probes > max_probes() {
            return self.add_steps(phase, parent, LockMode::KeyShared, ColumnMask::NONE);
        }
        for ((position, index), probes) in &mut self.steps {
            let copy = phase.parent_replica(parent, *position)?.needing(ColumnMask::NONE);
            phase.add(copy, StepAction::FindUnique(*index, std::mem::take(&mut probes.values), LockMode::KeyShared))?;
        }
        Ok(true)
    }

    /// Takes the results of the steps. Returns the fragment and the row of each lookup.
    pub(super) fn finish(self, results: &mut impl Iterator<Item = StepResult>) -> Result<Vec<FoundRow>> {
        let mut found = vec![None; self.lookups];
        for (((position, _), probes), result) in self.steps.into_iter().zip(results) {
            for (number, row) in probes.numbers.into_iter().zip(result.into_found()?) {
                if let Some(row) = row {
                    found[number] = Some((position, row));
                }
            }
        }
        Ok(found)
    }
}
