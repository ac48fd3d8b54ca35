//! The batch executor: runs the lowered parts of a query in DataFusion, and converts their results.
//!
//! Invariants:
//! - All parts are planned before any of them reads, so the transaction knows their sites when it takes its snapshots.
//! - A part has no effects, so a statement can still run without parts after [`Parts::prepare`] has failed.

use super::recursions;
use crate::lower::{self, ComputedTables, PartColumn};
use crate::node_address::address;
use crate::read::{self, PhysicalPlan, PlannedPart, Refresh};
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::output;
use crate::row::reads::observer::PartSummary;
use crate::row::routing::statistics::PlanStatistics;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::schema::is_embedded;
use crate::system::functions;
use crate::{datums, rows};
use arrow::array::{ArrayRef, RecordBatch};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, SqlType};
use atoll_ports::scheduler;
use atoll_ports::session::{BatchStream, ResultColumn};
use atoll_sql::algebra::{self, ColumnId, Expr, Reach, Relation, Scan};
use atoll_sql::eval::{StoredRow, TableRows};
use atoll_sql::planner::PartPlanner;
use atoll_sql::types::{Datum, Settings};
use futures::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Instant;

/// The planned parts of a query that the evaluator has not asked for yet.
#[derive(Default)]
pub(crate) struct Parts {
    /// The parts by the address of their relation.
    parts: HashMap<usize, Part>,
    /// True if one part has all scans of the query.
    pub(crate) cover_all_scans: bool,
}

struct Part {
    plan: PhysicalPlan,
    columns: Vec<PartColumn>,
    settings: Settings,
    /// See [`read::is_speculative`].
    is_speculative: bool,
    /// The rows, if the part has run ahead. The mutex only makes the stream `Sync`.
    computed: Option<Mutex<BatchStream>>,
}

/// The running part that computes all of a query.
pub(crate) struct WholeQuery {
    pub(crate) batches: BatchStream,
    /// One for each column of the result.
    pub(crate) columns: Vec<PartColumn>,
    /// The settings with which the columns are decoded.
    pub(crate) settings: Settings,
}

impl Parts {
    /// Plans the parts, and runs those ahead whose errors could otherwise come too late for a restart.
    pub(crate) async fn prepare(
        plan: &RowPlan,
        program: &Program,
        cx: &RunContext,
        parameters: &[Datum],
    ) -> Result<Parts> {
        if !program.uses_batches {
            return Ok(Parts::default());
        }
        let computed_tables = recursions::compute(plan, program, cx, parameters).await?;
        plan.declare_reads(&*cx.txn, false);
        let observed_since = cx.observer.is_some().then(Instant::now);
        let mut parts = Parts::plan(plan, program, cx, parameters, computed_tables, cx.observer.is_some()).await?;
        if let Some((observer, started_at)) = cx.observer_of(plan).zip(observed_since) {
            observer.record_parts(parts.summaries(), started_at.elapsed());
        }
        if scheduler::current_account().is_some_and(|account| account.limits_bulk_statements())
            && plan.reads_remote_site(&*cx.cluster)
            && parts.parts.values().any(|part| part.plan.is_large())
        {
            scheduler::become_bulk().await;
        }
        let root = &program.algebra.root;
        let exposed = if plan.has_effects { root.operators() } else { streamed_operators(root) };
        for relation in exposed {
            if let Some(part) = parts.parts.get_mut(&address(relation))
                && part.is_speculative
            {
                part.computed = Some(Mutex::new(cx.engine.run_ahead(&part.plan, &cx.interrupt).boxed().await?));
            }
        }
        Ok(parts)
    }

    pub(crate) async fn plan(
        plan: &RowPlan,
        program: &Program,
        cx: &RunContext,
        parameters: &[Datum],
        computed_tables: ComputedTables,
        is_explained: bool,
    ) -> Result<Parts> {
        // Planning changes no rows, so the row evaluator can still run a statement on which DataFusion has panicked.
        let lowering = Parts::lower(plan, program, cx, parameters, computed_tables, is_explained);
        let planned = AssertUnwindSafe(lowering).catch_unwind().await;
        planned.unwrap_or_else(|_| Err(Error::panicked("the batch executor could not plan the statement")))
    }

    async fn lower(
        plan: &RowPlan,
        program: &Program,
        cx: &RunContext,
        parameters: &[Datum],
        computed_tables: ComputedTables,
        is_explained: bool,
    ) -> Result<Parts> {
        let Some(reader) = cx.only_reader(plan).filter(|reader| plan.can_use_all_indexes(&*reader.txn)) else {
            return Ok(Parts::default());
        };
        let reads_remote_site = plan.reads_remote_site(&*cx.cluster);
        let needs_samples = is_explained || needs_samples(plan, reads_remote_site);
        if needs_samples {
            plan.load_statistics(&*cx.cluster).boxed().await;
        }
        let environment = Arc::new(StatementEnvironment::new(plan, cx));
        let settings = environment.settings.clone();
        let lowered = {
            let statistics = PlanStatistics::new(plan, &*cx.cluster, &*cx.txn);
            let statistics = if needs_samples || reads_remote_site { statistics } else { statistics.without_samples() };
            let can_distribute = reader.engine.can_distribute(cx.distribution) && has_only_shareable_tables(plan);
            let planner = PartPlanner::new(&program.algebra, &statistics, parameters, &*environment, can_distribute);
            let inputs = lower::Inputs {
                definitions: &plan.definitions,
                computed_tables,
                parameters: parameters.into(),
                environment: environment.clone(),
                session: &|function, values| {
                    functions::call(&cx.call_context(plan, &settings), function, values).now_or_never()?.ok()
                },
                cluster: &*cx.cluster,
                reads_remote_site,
            };
            lower::parts(&program.algebra, program.estimate.executor, planner, inputs)
        };
        let mut parts = Parts::default();
        let mut localized = Vec::new();
        let RunContext { engine, txn, interrupt, .. } = reader;
        for lower::Part { relation, plan: logical, estimates, columns, has_all_scans, risks_overflow } in lowered {
            let mut logical = engine.optimize(logical, interrupt)?;
            let is_speculative = read::is_speculative(&logical, risks_overflow);
            if let Some(partials) = &cx.partials {
                let refresh = Refresh { engine, txn, identity: &plan.identity, interrupt };
                logical = partials.substitute_partials(&refresh, logical).await?;
            }
            localized.push((relation, engine.localize(logical, estimates, txn)?, columns, is_speculative));
            parts.cover_all_scans |= has_all_scans;
        }
        // Distributing a part takes the snapshots.
        for (relation, part, columns, is_speculative) in localized {
            let plan = engine.plan_distributed(part, txn, cx.distribution, interrupt).await?;
            let part = Part { plan, columns, settings: settings.clone(), is_speculative, computed: None };
            parts.parts.insert(address(relation), part);
        }
        Ok(parts)
    }

    /// Adds the estimates that EXPLAIN shows.
    pub(crate) fn add_estimates(&mut self) {
        self.parts.values_mut().for_each(|part| part.plan.add_estimates());
    }

    /// Returns a summary of each part, by the address of its relation. No part may have been started.
    pub(crate) fn summaries(&self) -> HashMap<usize, PartSummary> {
        let summary = |part: &Part| PartSummary {
            plan: PlannedPart::new(&part.plan),
            columns: part.columns.iter().map(|column| (column.id, column.arrays[0])).collect(),
        };
        self.parts.iter().map(|(relation, part)| (*relation, summary(part))).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the number of fragments that the parts read.
    pub(crate) fn fragments(&self) -> usize {
        self.parts.values().map(|part| part.plan.fragments()).sum()
    }

    pub(crate) fn get(&self, relation: &Relation) -> Option<&PhysicalPlan> {
        self.parts.get(&address(relation)).map(|part| &part.plan)
    }

    /// Starts the part that computes a relation, for the row evaluator.
    pub(crate) fn start(
        &mut self,
        relation: &Relation,
        cx: &RunContext,
    ) -> Option<(Vec<ColumnId>, Box<dyn TableRows>)> {
        let mut part = (!self.is_empty()).then(|| self.parts.remove(&address(relation)))??;
        let ids = part.columns.iter().map(|column| column.id).collect();
        Some((ids, Box::new(PartRows { batches: part.start(cx), part })))
    }

    /// Starts a query if it is a single part, and has columns.
    pub(crate) fn start_whole_query(&mut self, program: &Program, cx: &RunContext) -> Option<WholeQuery> {
        let root = &program.algebra.root;
        let columns = &self.parts.get(&address(root))?.columns;
        if columns.is_empty() || !columns.iter().map(|column| column.id).eq(root.columns()) {
            return None;
        }
        let mut part = self.parts.remove(&address(root))?;
        crate::metrics::record_statement(part.plan.fragments());
        let batches = part.start(cx);
        let Part { plan, columns, settings, .. } = part;
        // The batches may need the snapshots that the plan holds.
        let batches = batches.inspect(move |_| {
            let _running = &plan;
        });
        Some(WholeQuery { batches: batches.boxed(), columns, settings })
    }

    /// Starts a query that is a single part, if its batches can go to the client without becoming rows.
    pub(crate) fn start_result(&mut self, plan: &RowPlan, program: &Program, cx: &RunContext) -> Option<BatchStream> {
        let root = address(&program.algebra.root);
        let is_columnar = |(own, result): (&PartColumn, &ResultColumn)| {
            own.codec.is_result_form(&result.ty) || output::is_always_text(&result.ty)
        };
        let is_columnar = self.parts.get(&root)?.columns.iter().zip(plan.columns.iter()).all(is_columnar);
        let mut part = (is_columnar && !plan.columns.is_empty()).then(|| self.parts.remove(&root))??;
        crate::metrics::record_statement(part.plan.fragments());
        let results = plan.columns.clone();
        let settings = cx.result_settings(&part.settings).clone();
        Some(part.start(cx).map(move |batch| part.result(&batch?, &results, &settings)).boxed())
    }
}

/// Returns true if the row evaluator may succeed where the batch executor has failed. That holds for the errors that a
/// plan or a value causes, as opposed to a site, a lock or the client.
///
/// It also holds for a bug in the batch executor. The second attempt does not hide it, because internal errors and
/// panics are reported where they arise.
pub(crate) fn may_be_own_limit(plan: &RowPlan, error: &Error) -> bool {
    let sqlstate = error.kind().sqlstate();
    tracing::debug!(%error, sqlstate, "batch execution failed");
    ["0A", "21", "22", "42", "54", "XX000"].iter().any(|class| sqlstate.starts_with(class))
        || (error.kind() == ErrorKind::OutOfMemory && plan.algebra.root.operators().into_iter().any(may_not_spill))
}

/// Returns true for an operator that a part may have to keep in memory. A part cannot divide the rows that one group
/// collects, and has no spill files for a relation without tables that it leaves to the evaluator.
fn may_not_spill(operator: &Relation) -> bool {
    matches!(operator, Relation::Aggregate(..) | Relation::Window(..) | Relation::Recursion(_))
}

/// Returns the operators that run to their end while a statement already returns or writes rows.
fn streamed_operators(root: &Relation) -> Vec<&Relation> {
    let mut streamed = Vec::new();
    let mut pending = vec![(root, true)];
    while let Some((relation, is_only_source)) = pending.pop() {
        streamed.push(relation);
        let is_only_source = match relation {
            Relation::Limit(..) => continue,
            // These read all their input before the statement has a row.
            Relation::Aggregate(..) | Relation::Sort(..) if is_only_source => continue,
            Relation::Join(_) | Relation::SetOperation(_) | Relation::With(..) => false,
            _ => is_only_source,
        };
        relation.for_each_input(&mut |input| pending.push((input, is_only_source)));
    }
    streamed
}

/// Returns true if estimates decide something in the parts of a plan: the order of joins, or where groups are computed.
fn needs_samples(plan: &RowPlan, reads_remote_site: bool) -> bool {
    let root = &plan.algebra.root;
    let is_searched = |(scan, conditions): &(&Scan, Vec<&Expr>)| {
        Reach::of(&scan.table, &algebra::bounds(scan, conditions, &mut Expr::is_constant)) != Reach::Key
    };
    // Lookups by unique key come first whatever the statistics say, so one further input leaves no choice.
    let searched_tables = algebra::scans(root).into_iter().filter(is_searched).count();
    let operators = root.operators();
    let is_other_input = |operator: &&&Relation| {
        matches!(operator, Relation::Values { .. } | Relation::Functions { .. } | Relation::CommonTableScan { .. })
    };
    let has_groups = |operator: &&Relation| match operator {
        Relation::Aggregate(_, aggregate) => !aggregate.keys.is_empty(),
        _ => matches!(operator, Relation::Distinct(..)),
    };
    let inputs = searched_tables + operators.iter().filter(is_other_input).count();
    searched_tables > 0 && (inputs > 1 || (reads_remote_site && operators.iter().any(has_groups)))
}

/// Returns true if the tasks of a distributed query could read all tables of a plan.
fn has_only_shareable_tables(plan: &RowPlan) -> bool {
    plan.scanned_tables().all(|table| table.leaderless().is_none() && is_embedded(&plan.catalog, table))
}

impl Part {
    fn start(&mut self, cx: &RunContext) -> BatchStream {
        self.computed.take().map_or_else(|| cx.engine.start(&self.plan), Mutex::into_inner)
    }

    fn decode(&self, column: &PartColumn, batch: &RecordBatch) -> Result<Vec<Datum>> {
        column.codec.decode(&mut column.arrays.iter().map(|at| batch.column(*at)), &self.settings)
    }

    fn result(&self, batch: &RecordBatch, results: &[ResultColumn], settings: &Settings) -> Result<RecordBatch> {
        let convert = |(own, result): (&PartColumn, &ResultColumn)| -> Result<(SqlType, ArrayRef)> {
            if own.codec.is_result_form(&result.ty) {
                return Ok((result.ty.clone(), rows::cast_to_sql_type(batch.column(own.arrays[0]), &result.ty)?));
            }
            if own.codec.is_result_text() {
                return Ok((SqlType::Text, rows::jsonb_texts(batch.column(own.arrays[0]))?));
            }
            let values = self.decode(own, batch)?.into_iter();
            let texts = values.map(|value| datums::to_result(&value, &result.ty, settings));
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

/// Chooses the error to report after a statement has failed in DataFusion and then in the row evaluator. An error at a
/// site may have aborted the transaction there, and DataFusion needs less memory.
pub(crate) fn better_error(first: Error, second: Error) -> Error {
    if second.kind().sqlstate().starts_with("25") || second.kind() == ErrorKind::OutOfMemory { first } else { second }
}
