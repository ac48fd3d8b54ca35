//! Reports index builds to `pg_stat_progress_create_index`.
//!
//! Invariant: the counts of rows are those of the latest pass over the table.

use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, Fragment, Index, Table};
use atoll_ports::progress::{Command, IndexCommand, IndexPhase, Progress};
use atoll_query::system::index_oids;

pub(super) fn start(cx: &StatementContext, command: IndexCommand, table: Option<&Table>) -> Progress {
    cx.view.session.commands.start(Command::Index(command), table.map_or(0, |table| table.id.0))
}

/// Reports a step of DDL if it creates an index.
pub(super) fn start_step(cx: &StatementContext, command: &CatalogCommand) -> Progress {
    let CatalogCommand::CreateIndex { table, .. } = command else { return Progress::default() };
    start(cx, IndexCommand::Create, cx.catalog().table(table).map(|table| &**table))
}

pub(super) fn set_index(progress: &Progress, catalog: &Catalog, table: &Table, name: &str) {
    if let Some(oids) = index_oids(catalog, table.id, name) {
        progress.update(|state| (state.relation, state.index) = oids);
    }
}

/// Reports the start of a pass over the rows of an index.
pub(super) fn begin_pass(progress: &Progress, cx: &StatementContext, table: &Table, index: &Index) {
    progress.update(|state| state.phase = IndexPhase::Building);
    progress.begin_phase("computing index values", indexed_rows(cx, table, index));
}

/// Reports the start of a validation that will read about `total_rows`, or an unknown number if that is zero.
pub(super) fn begin_validation(progress: &Progress, total_rows: u64) {
    progress.update(|state| state.phase = IndexPhase::Validating);
    progress.begin_phase("validating index", total_rows);
}

/// Returns the number of rows in a table, according to its statistics.
pub(super) fn estimated_rows(cx: &StatementContext, table: &Table) -> u64 {
    rows_in(cx, table, &table.fragments)
}

/// Like [`estimated_rows`], for the fragments that the build of an index reads.
pub(super) fn indexed_rows(cx: &StatementContext, table: &Table, index: &Index) -> u64 {
    rows_in(cx, table, &table.fragments[table.indexed_fragments(index)])
}

fn rows_in(cx: &StatementContext, table: &Table, fragments: &[Fragment]) -> u64 {
    let sites = cx.shared.cluster.sites();
    fragments.iter().map(|fragment| sites.statistics(table, fragment.id).rows).sum()
}
