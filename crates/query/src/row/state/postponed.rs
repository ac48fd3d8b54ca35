//! The inserts of routines that wait to be written together. `nested/inserts.rs` has the rules for them.
//!
//! Invariant: no two batches have the same table, or tables that a foreign key connects. Their order does not matter.

use crate::row::bound::plan::RowPlan;
use atoll_macros::dyn_async;
use atoll_model::{Error, RelationId, Result, Row, Sequence, Table};
use std::sync::Arc;

/// The runs of a statement that write their own rows. They also take its table locks.
const DIRECT_RUNS: usize = 2;

/// The maximum number of statements whose runs are counted.
const MAX_STATEMENTS: usize = 16;

/// The size at which the batches are written.
const MAX_ROWS: usize = 512;
const MAX_BYTES: usize = 256 << 10;

/// A column that gets its value from a sequence when its row is written.
pub(crate) struct Identity {
    pub(crate) position: usize,
    pub(crate) sequence: Arc<Sequence>,
}

/// Writes the rows of one statement.
#[dyn_async]
pub(crate) trait BatchWriter: Send + Sync {
    /// `last_sequence` is the one that `lastval` must refer to afterwards, if it belongs to a batch.
    async fn write(&self, rows: Vec<Row>, last_sequence: Option<RelationId>) -> Result<()>;
}

/// The postponed rows of one statement.
pub(crate) struct Batch {
    plan: Arc<RowPlan>,
    pub(crate) rows: Vec<Row>,
    pub(crate) writer: Box<dyn BatchWriter>,
}

/// An INSERT that has run since the routines last did anything that could observe a row.
struct Repeated {
    plan: Arc<RowPlan>,
    runs: usize,
    /// Present once the statement is known to be suitable.
    identities: Option<Arc<[Identity]>>,
}

/// The postponed inserts of a session.
#[derive(Default)]
pub(crate) struct Postponed {
    /// True if the running statement writes the rows that its routines leave behind.
    pub(crate) is_collecting: bool,
    /// The sequence of the session's latest identity value, if that value is postponed.
    pub(crate) last_sequence: Option<RelationId>,
    /// The error of a batch. It has the context of the INSERT, and not of the statement that caused the write.
    pub(crate) failure: Option<Error>,
    statements: Vec<Repeated>,
    batches: Vec<Batch>,
    bytes: usize,
}

impl Postponed {
    /// Counts a run of an INSERT. Returns its identity columns if the run can be postponed. `analyze` finds them, or
    /// returns `None` for an unsuitable statement.
    pub(crate) fn count_run(
        &mut self,
        plan: &Arc<RowPlan>,
        analyze: impl FnOnce() -> Option<Arc<[Identity]>>,
    ) -> Option<Arc<[Identity]>> {
        let Some(statement) = self.statements.iter_mut().find(|own| Arc::ptr_eq(&own.plan, plan)) else {
            if self.statements.len() < MAX_STATEMENTS {
                self.statements.push(Repeated { plan: plan.clone(), runs: 1, identities: None });
            }
            return None;
        };
        if statement.runs == DIRECT_RUNS {
            statement.identities = analyze();
        }
        statement.runs += 1;
        statement.identities.clone()
    }

    /// Makes the next runs of all statements write their own rows.
    pub(crate) fn forget_runs(&mut self) {
        self.statements.clear();
    }

    pub(crate) fn has_rows(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Returns true if the batches must be written before a statement adds a row.
    pub(crate) fn must_write_before(&self, plan: &Arc<RowPlan>) -> bool {
        let refers = |from: &Table, to: &Table| from.foreign_keys.iter().any(|key| key.parent == to.id);
        let is_related = |other: &Arc<Table>| {
            plan.targets.iter().any(|own| own.id == other.id || refers(own, other) || refers(other, own))
        };
        let conflicts = |batch: &Batch| !Arc::ptr_eq(&batch.plan, plan) && batch.plan.targets.iter().any(is_related);
        self.bytes >= MAX_BYTES || self.batches.iter().any(|batch| batch.rows.len() >= MAX_ROWS || conflicts(batch))
    }

    /// Adds a row of this size to the batch of its statement.
    pub(crate) fn add(
        &mut self,
        plan: &Arc<RowPlan>,
        row: Row,
        bytes: usize,
        new_writer: impl FnOnce() -> Box<dyn BatchWriter>,
    ) {
        self.bytes += bytes;
        match self.batches.iter_mut().find(|batch| Arc::ptr_eq(&batch.plan, plan)) {
            Some(batch) => batch.rows.push(row),
            None => self.batches.push(Batch { plan: plan.clone(), rows: vec![row], writer: new_writer() }),
        }
    }

    pub(crate) fn take_batches(&mut self) -> Vec<Batch> {
        self.bytes = 0;
        std::mem::take(&mut self.batches)
    }
}
