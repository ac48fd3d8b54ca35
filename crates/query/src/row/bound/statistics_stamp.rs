//! Tells when the tables of a statement have changed enough to plan it again.
//!
//! Invariant: nothing here waits. Asking about a table starts the collection of a sample, if one is due.

use atoll_model::Table;
use atoll_ports::cluster::{Cluster, TransactionActivity};
use atoll_ports::counters::{Event, Subject};
use atoll_ports::statistics::TableEstimate;
use std::sync::Arc;

/// The factor by which a table can grow or shrink before its plans expire.
const MAX_SIZE_FACTOR: u64 = 3;
/// Smaller tables count as having this size.
const MIN_COMPARED_ROWS: u64 = 32;

/// The state of the tables for which a plan was made.
#[derive(Default)]
pub(crate) struct StatisticsStamp(Vec<TableState>);

impl StatisticsStamp {
    pub(crate) fn add(&mut self, state: TableState) {
        if !self.0.iter().any(|own| own.table.id == state.table.id && own.fragment == state.fragment) {
            self.0.push(state);
        }
    }

    /// Returns false if a table has a new sample, or several times more or fewer rows.
    pub(crate) fn is_current(&self, cluster: &dyn Cluster, txn: &dyn TransactionActivity) -> bool {
        self.0.iter().all(|planned| {
            let (current, _) = TableState::read(&planned.table, planned.fragment, cluster, txn);
            let smaller = current.rows.min(planned.rows).max(MIN_COMPARED_ROWS);
            current.sample == planned.sample && current.rows.max(planned.rows) / MAX_SIZE_FACTOR < smaller
        })
    }
}

/// A table, or a partition with those below it.
pub(crate) struct TableState {
    table: Arc<Table>,
    fragment: Option<usize>,
    /// The number of rows, with the transaction's own changes.
    pub(crate) rows: u64,
    /// See [`TableEstimate::generation`].
    sample: u64,
}

impl TableState {
    pub(crate) fn read(
        table: &Arc<Table>,
        fragment: Option<usize>,
        cluster: &dyn Cluster,
        txn: &dyn TransactionActivity,
    ) -> (TableState, TableEstimate) {
        let sites = cluster.sites();
        let estimate = sites.table_estimate(table);
        let fragment_rows = |position: usize| sites.statistics(table, table.fragments[position].id).rows;
        let committed: u64 = match fragment {
            Some(position) => table.fragments.subtree(position).map(fragment_rows).sum(),
            None => estimate.rows,
        };
        let own = txn.counters().get(Subject::Table(table.id));
        let rows = own.map_or(committed, |own| {
            committed.saturating_add(own.get(Event::Insert)).saturating_sub(own.get(Event::Delete))
        });
        (TableState { table: table.clone(), fragment, rows, sample: estimate.generation }, estimate)
    }
}
