//! The batch executor: runs the lowered parts of a query in DataFusion, and converts their results.
//!
//! Invariant: all parts are planned before any of them reads, so the transaction knows their sites when it takes its
//! snapshots.

use super::environment::StatementEnvironment;
use super::plan::RowPlan;
use super::{RunContext, functions, output};
use crate::lower::{self, PartColumn};
use crate::read::{self, PhysicalPlan};
use crate::{datums, rows};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, SqlType};
use atoll_ports::session::{BatchStream, ResultColumn};
use atoll_sql::algebra::{ColumnId, Relation};
use atoll_sql::eval::{StoredRow, TableRows};
use atoll_sql::types::{Datum, Settings};
use datafusion::arrow::array::{ArrayRef, RecordBatch};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::sync::Arc;

/// The planned parts of a query that have not been started.
#[derive(Default)]
pub(super) struct Parts {
    /// The parts by the address of their relation.
    parts: HashMap<usize, Part>,
    /// True if one part has all scans of the query.
    pub(super) cover_all_scans: bool,
}

struct Part {
    plan: PhysicalPlan,
    columns: Vec<PartColumn>,
    settings: Settings,
}

impl Parts {
    pub(super) async fn plan(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Parts> {
        let environment = StatementEnvironment::new(plan, cx);
        let settings = environment.settings.clone();
        let lowered = lower::parts(
            &plan.algebra,
            lower::Inputs {
                catalog: &plan.catalog,
                parameters: parameters.into(),
                environment: Arc::new(environment),
                session: &|function, values| functions::call(plan, &*cx.session, function, values).now_or_never()?.ok(),
                reads_remote_site: plan.reads_remote_site(&*cx.cluster),
            },
        );
        let mut parts = Parts::default();
        for lower::Part { relation, plan, columns, has_all_scans } in lowered {
            let plan = cx.engine.plan_lowered(plan, &cx.txn, &cx.interrupt).await?;
            parts.parts.insert(address(relation), Part { plan, columns, settings: settings.clone() });
            parts.cover_all_scans |= has_all_scans;
        }
        Ok(parts)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the number of fragments that the parts read.
    pub(super) fn fragments(&self) -> usize {
        self.parts.values().map(|part| part.plan.fragments()).sum()
    }

    pub(super) fn get(&self, relation: &Relation) -> Option<&PhysicalPlan> {
        self.parts.get(&address(relation)).map(|part| &part.plan)
    }

    /// Starts the part that computes a relation, for the row evaluator.
    pub(super) fn start(
        &mut self,
        relation: &Relation,
        cx: &RunContext,
    ) -> Option<(Vec<ColumnId>, Box<dyn TableRows>)> {
        let part = (!self.is_empty()).then(|| self.parts.remove(&address(relation)))??;
        let ids = part.columns.iter().map(|column| column.id).collect();
        Some((ids, Box::new(PartRows { batches: cx.engine.start_lowered(&part.plan), part })))
    }

    /// Starts a query that is a single part, if its batches can go to the client without becoming rows.
    pub(super) fn start_result(&mut self, plan: &RowPlan, cx: &RunContext) -> Option<BatchStream> {
        let root = address(&plan.algebra.root);
        let is_columnar = |(own, result): (&PartColumn, &ResultColumn)| {
            own.codec.is_result_form(&result.ty) || output::is_always_text(&result.ty)
        };
        let is_columnar = self.parts.get(&root)?.columns.iter().zip(&plan.columns).all(is_columnar);
        let part = (is_columnar && !plan.columns.is_empty()).then(|| self.parts.remove(&root))??;
        crate::metrics::record_statement(part.plan.fragments());
        let results = plan.columns.clone();
        Some(cx.engine.start_lowered(&part.plan).map(move |batch| part.result(&batch?, &results)).boxed())
    }
}

/// Returns true if the row evaluator may succeed where the batch executor has failed. That holds for the errors that a
/// plan or a value causes, as opposed to a site, a lock or the client.
pub(super) fn may_be_own_limit(error: &Error) -> bool {
    let sqlstate = error.kind().sqlstate();
    tracing::debug!(%error, sqlstate, "batch execution failed");
    ["0A", "21", "22", "42", "54", "XX000"].iter().any(|class| sqlstate.starts_with(class))
}

fn address(relation: &Relation) -> usize {
    std::ptr::from_ref(relation).addr()
}

impl Part {
    fn decode(&self, column: &PartColumn, batch: &RecordBatch) -> Result<Vec<Datum>> {
        column.codec.decode(&mut column.arrays.iter().map(|at| batch.column(*at)), &self.settings)
    }

    fn result(&self, batch: &RecordBatch, results: &[ResultColumn]) -> Result<RecordBatch> {
        let convert = |(own, result): (&PartColumn, &ResultColumn)| -> Result<(SqlType, ArrayRef)> {
            if own.codec.is_result_form(&result.ty) {
                return Ok((result.ty.clone(), rows::cast_to_sql_type(batch.column(own.arrays[0]), &result.ty)?));
            }
            let values = self.decode(own, batch)?.into_iter();
            let texts = values.map(|value| datums::to_result(&value, &result.ty, &self.settings));
            Ok((
                SqlType::Text,
                rows::build(&SqlType::Text, batch.num_rows(), texts.collect::<Result<Vec<_>>>()?.iter())?,
            ))
        };
        let (types, arrays): (Vec<_>, Vec<_>) = self.columns.iter().zip(results).map(convert).collect::<Result<_>>()?;
        let schema = rows::schema_of(results.iter().map(|result| result.name.as_str()).zip(&types));
        RecordBatch::try_new(schema, arrays).map_err(|error| read::map_error(error.into()))
    }
}

struct PartRows {
    part: Part,
    batches: BatchStream,
}

#[dyn_async]
impl TableRows for PartRows {
    fn is_ordered(&self) -> bool {
        false
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let mut rows = Vec::new();
        while rows.is_empty()
            && let Some(batch) = self.batches.try_next().await?
        {
            let width = self.part.columns.len();
            rows.resize_with(batch.num_rows(), || StoredRow { id: None, values: Vec::with_capacity(width) });
            for column in &self.part.columns {
                rows.iter_mut().zip(self.part.decode(column, &batch)?).for_each(|(row, value)| row.values.push(value));
            }
        }
        Ok(rows)
    }
}
