//! Takes an invalid index through the states of its build. Each starts with a short exclusive lock on the table, so all
//! writers agree on the state.
//!
//! 1. Writers write no entries on embedded sites, and external databases build their own B-trees.
//! 2. The index [is ready](Index::is_ready). Writers maintain it, and the build adds the existing rows.
//! 3. It is valid.
//!
//! Invariant: a transaction that excludes the table's writers reads no rows.

use crate::commands::{index_fill, index_progress, phase};
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Index, IndexId, KeySource, NewIndex, PreparationStep, RelationId,
    Result, Table, TableChange, probes,
};
use atoll_ports::cluster::Release;
use atoll_ports::progress::{IndexPhase, Progress};
use atoll_ports::task::delay_point;
use atoll_query::schema;
use std::sync::Arc;

/// An index. Each transaction looks up its current definition.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) table: RelationId,
    pub(super) index: IndexId,
}

impl Target {
    fn resolve(self, catalog: &Catalog) -> Result<(Arc<Table>, Index)> {
        let found =
            catalog.tables().get(&self.table).and_then(|own| Some((own.clone(), own.index(self.index)?.clone())));
        found.ok_or_else(|| {
            Error::new(ErrorKind::UndefinedObject, "the index was dropped or rebuilt by another statement")
                .hint("Check whether it exists.")
        })
    }

    /// Ignores the `error` of a build whose index another statement has replaced with a valid one. A rewrite of the
    /// table does that, because it builds all indexes again under new IDs.
    pub(super) fn ignore_if_rebuilt(self, cx: &StatementContext, name: &str, error: Error) -> Result<()> {
        let catalog = cx.view.session.committed_catalog();
        let is_rebuilt = catalog.tables().get(&self.table).is_some_and(|table| {
            table.index(self.index).is_none() && table.valid_indexes().any(|index| index.name == name)
        });
        if error.kind() != ErrorKind::UndefinedObject || !is_rebuilt {
            return Err(error);
        }
        probes::rare("index build: another statement has completed the index");
        Ok(())
    }

    /// Runs the remaining phases of the build, except for the last. One [`TableChange::AdvanceIndex`] then makes the
    /// index valid, at any later time.
    pub(super) async fn fill(self, cx: &StatementContext, progress: &Progress) -> Result<()> {
        let enter = |phase: IndexPhase| progress.update(|state| state.phase = phase);
        let (table, index) = self.resolve(&cx.shared.cluster.catalog())?;
        index_progress::set_index(progress, &cx.shared.cluster.catalog(), &table, &index.name);
        if !index.is_ready() {
            let build = |cx: StatementContext| async move {
                let (table, index) = self.resolve(&cx.catalog())?;
                if index.is_ready() { Ok(()) } else { cx.txn.build_external_index(&table, index.id).await }
            };
            phase::run(cx, build).await?;
            enter(IndexPhase::WaitingToBuild);
            self.advance(cx, false).await?;
            enter(IndexPhase::Building);
            delay_point("index build: after writers have begun to maintain it").await;
        }
        index_fill::fill(cx, self.table, self.index, progress).await?;
        enter(IndexPhase::WaitingToValidate);
        delay_point("index build: before the index becomes valid").await;
        Ok(())
    }

    /// Ends the phase in which the index `is_ready` or not, unless that phase is over.
    pub(super) async fn advance(self, cx: &StatementContext, is_ready: bool) -> Result<()> {
        // Such a build has no rows to update, and markers would make the rows of all other partitions slower to read.
        let is_empty_partition = !is_ready && self.belongs_to_empty_partition(cx).await?;
        let advance = |cx: StatementContext| async move {
            crate::commands::locks::lock_relations(&cx, &[self.table]).await?;
            let (table, index) = self.resolve(&cx.catalog())?;
            if !index.invalid || index.is_ready() != is_ready {
                return Ok(());
            }
            let may_sort =
                !is_ready && !is_empty_partition && cx.shared.cluster.maintenance().all_nodes_run(Release::V0_6);
            let change =
                if may_sort { maintain_index(&cx, &table, &index)? } else { TableChange::AdvanceIndex(index.id) };
            cx.txn.apply(CatalogCommand::AlterTable { table: table.name.clone(), change }).await
        };
        phase::run(cx, advance).await
    }

    async fn belongs_to_empty_partition(self, cx: &StatementContext) -> Result<bool> {
        let (table, index) = self.resolve(&cx.shared.cluster.catalog())?;
        let Some(positions) = table.guarded_fragments(&index) else { return Ok(false) };
        for position in positions {
            let size = cx.shared.cluster.sites().current_size(&table, table.fragments[position].id).await;
            if size.is_none_or(|size| size.rows > 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the change that makes writers maintain an index, and tells sites how to derive its hidden values.
fn maintain_index(cx: &StatementContext, table: &Table, index: &Index) -> Result<TableChange> {
    let bound = cx.definitions().relation(&table.name)?;
    let form = bound.and_then(|own| schema::derivable_form(table, index, &own.computed, &schema::DEFINITION_SETTINGS));
    let is_derivable = form.is_some();
    let case_locale = form.and_then(|form| form.case_locale);
    Ok(TableChange::MaintainIndex { index: index.id, is_derivable, case_locale })
}

/// Returns the changes that turn a hidden index, which has all its rows, into `index`.
pub(super) fn publish_index(id: IndexId, index: &NewIndex) -> Vec<TableChange> {
    let name = index.name.clone().unwrap_or_default();
    let primary = index.declared().primary;
    let publish = PreparationStep::PublishIndex { index: id, name, constraint: index.constraint, primary };
    vec![TableChange::AdvanceIndex(id), TableChange::Preparation(publish)]
}

/// Returns the key expressions and the predicate of an index.
pub(super) fn index_expressions(index: &NewIndex) -> Vec<String> {
    let declared = index.declared();
    let keys = declared.keys.into_iter().filter_map(|key| match key.source {
        KeySource::Expression { text, .. } => Some(text),
        KeySource::Column(_) => None,
    });
    keys.chain(declared.predicate).collect()
}
