//! Copies the stored rows of a template's tables to the copy of the database, one chunk at a time.
//!
//! Invariants:
//! - No user-defined routine runs. The rows keep their generated and hidden columns, and no constraint is evaluated.
//! - Only object IDs change, and with them the fragments and index values that depend on them.

use super::copied_object_ids::ObjectIdTranslator;
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::execution::computed::Computer;
use crate::row::state::context::RunContext;
use crate::rows;
use atoll_model::{
    Column, ColumnMask, CopiedIds, Error, HiddenValue, Index, Result, Row, RowPlacement, SqlType, Table,
};
use atoll_ports::cluster::{FragmentRef, WriteMode};
use atoll_ports::scheduler;
use atoll_ports::site::{KeyRange, RowChange, RowChunk, ScanRequest};
use atoll_sql::algebra::{ComputedIndex, Expr, ExprKind};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of rows that are read and written at a time.
const CHUNK_ROWS: usize = 4096;

/// Fills the tables that [`CopyDatabase`](atoll_model::CatalogCommand::CopyDatabase) has created.
pub struct TableCopier {
    cx: RunContext,
    /// An empty query, which supplies the definitions.
    plan: Arc<RowPlan>,
    object_ids: ObjectIdTranslator,
}

impl TableCopier {
    /// Prepares the copy. The definitions of the [empty plan](RowPlan::empty) must have both databases.
    pub fn new(cx: RunContext, plan: AuthorizedPlan<'_>, ids: CopiedIds) -> Self {
        let object_ids = ObjectIdTranslator::new(plan.definitions.catalog(), ids);
        TableCopier { cx, plan: plan.as_arc().clone(), object_ids }
    }

    /// Copies all rows of `source`, which the caller has locked against writers. The fragments of `target` must
    /// correspond to those of `source`, and the parent of a co-located table must have been copied.
    ///
    /// # Errors
    /// `NotSupported` if only a user's function could compute an index, and any error from the sites.
    pub fn copy<'a>(&'a self, source: &'a Arc<Table>, target: &'a Arc<Table>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.copy_rows(source, target))
    }

    async fn copy_rows(&self, source: &Arc<Table>, target: &Arc<Table>) -> Result<()> {
        let outdated = self.outdated_indexes(target)?;
        let may_move = self.has_placement_by_object_ids(target);
        let types: Vec<SqlType> = target.columns.iter().map(|column| column.ty.clone()).collect();
        for position in 0..source.fragments.len() {
            let fragment = FragmentRef { table: source.clone(), position };
            let mut chunks = self.cx.txn.scan_rows(&fragment, scan_request(source, target)?, ColumnMask::ALL)?;
            while let Some(chunk) = chunks.try_next().await? {
                self.cx.interrupt.check()?;
                let mut rows = match chunk {
                    RowChunk::Decoded { rows, .. } => rows,
                    RowChunk::Batch(batch) => rows::from_batch(&batch, &types)?,
                };
                self.object_ids.translate_rows(&self.plan.catalog, target, &mut rows)?;
                if !outdated.is_empty() {
                    Computer::new(&self.plan, &self.cx, target)?.fill(&outdated, &mut rows).await?;
                }
                let placed = if may_move { self.place(target, rows).await? } else { [(position, rows)].into() };
                for (position, rows) in placed {
                    if !rows.is_empty() {
                        let changes = rows.into_iter().map(RowChange::Insert).collect();
                        self.cx.txn.write(target, changes, WriteMode::Load(position)).await?;
                    }
                }
                // Embedded sites seldom wait, and the thread also serves other sessions.
                scheduler::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns true if the fragment of a row depends on object IDs, of its own or of its parent row.
    fn has_placement_by_object_ids(&self, table: &Table) -> bool {
        let co_located = self.plan.catalog.placement().co_located_tables(table.id);
        co_located.iter().any(|own| own.placement_positions().into_iter().any(|at| own.columns[at].holds_object_ids()))
    }

    /// Groups rows by the position of their fragment.
    async fn place(&self, table: &Arc<Table>, rows: Vec<Row>) -> Result<BTreeMap<usize, Vec<Row>>> {
        let mut placed: BTreeMap<usize, Vec<Row>> = BTreeMap::new();
        for row in rows {
            let position = match table.place(&row) {
                RowPlacement::Fragment(position) => position,
                RowPlacement::WithParent | RowPlacement::Nowhere => self.cx.txn.place(table, &row).await?,
            };
            placed.entry(position).or_default().push(row);
        }
        Ok(placed)
    }

    /// Returns the indexes whose hidden columns are computed from object IDs.
    fn outdated_indexes(&self, table: &Table) -> Result<Vec<Index>> {
        if table.indexes.iter().all(|index| index.hidden.is_empty()) {
            return Ok(vec![]);
        }
        let bound = self.plan.definitions.relation(&table.name)?;
        let bound = bound.ok_or_else(|| Error::internal(format!("the copy of table \"{}\" is missing", table.name)))?;
        if let Some(error) = &bound.computed.error {
            return if table.columns.iter().any(Column::holds_object_ids) { Err(error.clone()) } else { Ok(vec![]) };
        }
        let mut outdated = vec![];
        for index in table.indexes.iter().filter(|index| !index.hidden.is_empty()) {
            let Some(computed) = bound.computed.index(&index.name) else { continue };
            if !hidden_inputs(index, computed).into_iter().any(uses_object_ids) {
                continue;
            }
            let mut expressions = computed.keys.iter().map(|key| &key.expr).chain(&computed.predicate);
            if expressions.any(calls_routine) {
                return Err(cannot_recompute(index, "it calls a user-defined function"));
            }
            if index.invalid {
                return Err(cannot_recompute(index, "it is invalid"));
            }
            outdated.push(index.clone());
        }
        Ok(outdated)
    }
}

/// Returns the request for the rows of `source` with the columns of `target`.
fn scan_request(source: &Table, target: &Table) -> Result<ScanRequest> {
    let columns: Option<Vec<usize>> = target.columns.iter().map(|column| source.position(column.id)).collect();
    let columns = columns.ok_or_else(|| Error::internal(format!("table \"{}\" differs from its copy", source.name)))?;
    Ok(ScanRequest { columns, index: None, range: KeyRange::ALL, reverse: false, limit: None, batch_size: CHUNK_ROWS })
}

/// Returns the expressions whose values determine the hidden columns of an index. Sites index the other keys directly.
fn hidden_inputs<'c>(index: &Index, computed: &'c ComputedIndex) -> Vec<&'c Expr> {
    let mut inputs = Vec::from_iter(&computed.predicate);
    for (position, key) in computed.keys.iter().enumerate() {
        let is_input = index.hidden.iter().any(|(_, content)| match *content {
            HiddenValue::SortKey(nth) | HiddenValue::Intervals(nth) | HiddenValue::End(nth) => nth == position,
            HiddenValue::Terms => key.terms.is_some(),
            HiddenValue::Vector => true,
            HiddenValue::Member | HiddenValue::Guard | HiddenValue::Pending => false,
        });
        inputs.extend(is_input.then_some(&key.expr));
    }
    inputs
}

fn uses_object_ids(expr: &Expr) -> bool {
    expr.any(&mut |part| part.ty.reference().holds_object_ids())
}

fn calls_routine(expr: &Expr) -> bool {
    expr.any(&mut |part| match &part.kind {
        ExprKind::Call(call)
        | ExprKind::Distinct(call)
        | ExprKind::NullIf(call)
        | ExprKind::Any(call)
        | ExprKind::All(call) => call.routine.is_some(),
        ExprKind::CompareRows(calls) => calls.iter().any(|call| call.routine.is_some()),
        _ => false,
    })
}

fn cannot_recompute(index: &Index, reason: &str) -> Error {
    Error::unsupported(format!("cannot copy index \"{}\"", index.name))
        .detail(format!("The index is computed from object IDs, which change in a copy, and {reason}."))
        .hint("Drop the index from the template, and create it in the copy.")
}
