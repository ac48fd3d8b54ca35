//! The leaves of a lowered plan: tables, and relations without tables that the row evaluator computes.
//!
//! Invariant: an evaluated relation depends only on the statement's parameters and environment.

use super::codec::{Codec, Form};
use super::context::Context;
use super::function::SharedEnvironment;
use super::node::{Node, built};
use super::primitive::Primitive;
use super::value::Value;
use crate::read::{AtollTable, ComputedRows, external, map_error};
use crate::row_id;
use crate::schema::Source;
use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Field, Schema, SchemaRef};
use atoll_model::{Domain, IndexId, Result, SqlType, Table};
use atoll_ports::scheduler;
use atoll_sql::algebra::{self, ColumnId, ExprKind, Relation};
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::{Detached, Execution};
use atoll_sql::planner::PartEstimate;
use atoll_sql::types::Datum;
use datafusion_common::{Column, TableReference};
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_expr::{Expr, LogicalPlanBuilder, TableSource};
use datafusion_physical_plan::stream::RecordBatchReceiverStreamBuilder;
use datafusion_physical_plan::streaming::PartitionStream;
use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::sync::Arc;
use std::task::{Poll, Waker};

const MAX_BATCH_ROWS: usize = 8192;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// The number of times that the evaluator may yield while it computes a relation during planning.
const MAX_PLANNING_POLLS: usize = 32;

pub(super) fn scan(cx: &mut Context<'_>, scan: &algebra::Scan) -> Option<Node> {
    let source = cx.inputs.definitions.find_source(&scan.table).filter(|_| scan.sample.is_none())?;
    let (table, fragment) = match &source {
        Source::Table(table) => (table, None),
        Source::Fragment(table, position) => (table, Some(*position)),
        _ => return None,
    };
    let name = TableReference::bare(cx.table_name(scan.alias.as_deref().unwrap_or(&scan.table.name)));
    let mut read = BTreeSet::new();
    let mut column = |position: usize| {
        read.insert(position);
        Expr::Column(Column::new(Some(name.clone()), &table.columns[position].name))
    };
    let mut values = Vec::new();
    for (id, own) in scan.read.iter().map(|index| (scan.columns[*index], &scan.table.columns[*index])) {
        let position = table.position_of(&own.name)?;
        let form = Form::of_declared(&table.columns[position].ty, &own.ty)?;
        values.push((id, Value::new(column(position), own.ty.id, form)));
    }
    if scan.identifies_rows {
        let columns = row_id::identifying_columns(table).into_iter();
        let (columns, types) = columns.map(|position| (column(position), table.columns[position].ty.clone())).unzip();
        let id = Primitive::RowId(types).call(columns);
        values.push((scan.row_id, Value::new(id, TypeId::BYTEA, Form::Stored(SqlType::Bytea))));
    }
    let index = scan.part_index.map(|position| IndexId(scan.table.indexes[position].id));
    let mut unbound = AtollTable::new(table.clone(), fragment, index);
    unbound.implied = implied_fragments(cx, scan, table);
    let estimate = cx.planner.scan(scan);
    let mut node = leaf(cx, name, Arc::new(unbound), Some(read.into_iter().collect()), estimate)?;
    node.define(cx, values).map(|()| node)
}

/// Returns the fragments that can have rows within the implied bounds of a scan, if it has any.
fn implied_fragments(cx: &Context<'_>, scan: &algebra::Scan, table: &Table) -> Option<Vec<usize>> {
    let reduce = |implied: &algebra::ImpliedBound| -> Option<Vec<usize>> {
        let column = &table.columns[table.position_of(&scan.table.columns[implied.column].name)?];
        let folded = cx.fold(&implied.value);
        let values: Vec<Datum> = match folded.as_constant().filter(|_| crate::schema::is_searchable(column))? {
            Datum::Array(array) if implied.is_array => array.elements().to_vec(),
            value => vec![value.clone()],
        };
        let present = values.iter().filter(|value| !value.is_null());
        let stored = present.filter_map(|value| crate::datums::equal_stored(value, &column.ty)).collect();
        Some(table.reduce(&[(column.id, Domain::Values(stored))]))
    };
    scan.implied.iter().filter_map(reduce).reduce(|mut kept, other| {
        kept.retain(|position| other.contains(position));
        kept
    })
}

fn leaf(
    cx: &mut Context<'_>,
    name: TableReference,
    source: Arc<dyn TableSource>,
    projection: Option<Vec<usize>>,
    estimate: PartEstimate,
) -> Option<Node> {
    let record = Some(cx.estimates.add_scan(name.clone(), estimate));
    let scan = LogicalPlanBuilder::scan(name, source, projection);
    Some(Node { record, ..Node::new(built(scan.and_then(LogicalPlanBuilder::build))?, [], estimate) })
}

/// Returns true if a relation reads no table and holds no rows. It gains nothing from batches, and keeps its order in
/// the row evaluator.
pub(super) fn is_streaming(relation: &Relation) -> bool {
    let mut pending = vec![relation];
    while let Some(relation) = pending.pop() {
        relation.for_each_subquery(&mut |subquery| pending.push(&subquery.relation));
        match relation {
            Relation::Unit | Relation::Values { .. } | Relation::Functions { .. } => {}
            Relation::Filter(input, _)
            | Relation::Map(input, _)
            | Relation::Project(input, _)
            | Relation::Limit(input, _) => pending.push(input),
            Relation::Join(join) if join.lateral => pending.extend([&*join.left, &*join.right]),
            _ => return false,
        }
    }
    true
}

/// Returns true if a relation reads no table, session or enclosing query.
fn is_self_contained(relation: &Relation) -> bool {
    let operators = relation.operators();
    let mut tables = HashSet::new();
    let mut defined = HashSet::new();
    let mut is_contained = true;
    // An operator precedes its inputs, so a common table is seen before its references.
    for operator in &operators {
        match operator {
            Relation::Scan(_) | Relation::Modify(..) => return false,
            Relation::CommonTableScan { id, .. } if !tables.contains(id) => return false,
            Relation::With(_, own) => tables.extend(own.iter().map(|table| table.id)),
            Relation::Recursion(recursion) => tables.extend([recursion.id]),
            _ => {}
        }
    }
    operators.iter().for_each(|operator| defined.extend(operator.columns()));
    for operator in operators {
        operator.for_each_expr(&mut |expr| {
            is_contained &= !expr.reads(|column| !defined.contains(&column))
                && !expr.any(&mut |part| matches!(&part.kind, ExprKind::Call(call) if call.code.is_none()));
        });
    }
    is_contained
}

pub(super) fn evaluated(cx: &mut Context<'_>, relation: &Relation) -> Option<Node> {
    let ids = is_self_contained(relation).then(|| relation.columns())?;
    let (codecs, schema) = layout(cx, &ids, &[])?;
    let rows = EvaluatedRows {
        relation: Arc::new(relation.clone()),
        all_columns: cx.column_types.len(),
        codecs: codecs.clone(),
        schema: schema.clone(),
        parameters: cx.inputs.parameters.clone(),
        environment: cx.inputs.environment.clone(),
    };
    let batch = rows.only_batch();
    let expected_rows = || cx.planner.estimator.rows(relation).max(MAX_BATCH_ROWS as f64);
    let count = batch.as_ref().map_or_else(expected_rows, |batch| batch.num_rows() as f64);
    let source = match batch {
        Some(batch) => built(ComputedRows::ready(schema, vec![batch]))?,
        None => ComputedRows::streamed(Arc::new(rows)),
    };
    leaf_with_columns(cx, "rows", source, count, &ids, codecs)
}

/// Lowers a scan of one of the [`ComputedTables`](super::ComputedTables).
pub(super) fn computed(cx: &mut Context<'_>, table: &algebra::CommonTable, ids: &[ColumnId]) -> Option<Node> {
    let (codecs, schema) = layout(cx, ids, &table.column_names)?;
    let columns = codecs.iter().zip(cx.inputs.computed_tables.get(&table.id)?);
    let arrays = columns.map(|(codec, values)| codec.encode(values).ok()).collect::<Option<Vec<_>>>()?;
    let batch = RecordBatch::try_new(schema.clone(), arrays).ok()?;
    let slice = |start: usize| batch.slice(start, MAX_BATCH_ROWS.min(batch.num_rows() - start));
    let batches = (0..batch.num_rows()).step_by(MAX_BATCH_ROWS).map(slice).collect();
    let source = built(ComputedRows::ready(schema, batches))?;
    leaf_with_columns(cx, table.name.as_str(), source, batch.num_rows() as f64, ids, codecs)
}

/// Chooses the arrays for columns that the evaluator computes. Any `names` follow the generated ones, for EXPLAIN.
fn layout(
    cx: &mut Context<'_>,
    ids: &[ColumnId],
    names: &[atoll_sql::syntax::tree::Name],
) -> Option<(Vec<Codec>, SchemaRef)> {
    let codecs = ids.iter().map(|id| Codec::of(&cx.column_types[id.index()])).collect::<Option<Vec<_>>>()?;
    let mut fields = Vec::<Field>::new();
    for (position, codec) in codecs.iter().enumerate() {
        let suffix = names.get(position).map(|name| format!(":{name}")).unwrap_or_default();
        fields.push(Field::new(format!("{}{suffix}", cx.new_name()), codec.form.arrow(), true));
    }
    Some((codecs, Arc::new(Schema::new(fields))))
}

fn leaf_with_columns(
    cx: &mut Context<'_>,
    name: &str,
    source: ComputedRows,
    rows: f64,
    ids: &[ColumnId],
    codecs: Vec<Codec>,
) -> Option<Node> {
    let name = TableReference::bare(cx.table_name(name));
    let node = leaf(cx, name, Arc::new(source), None, PartEstimate::computed(rows, 0.0))?;
    let columns = node.plan.schema().columns().into_iter().map(Expr::Column);
    let values = columns.zip(codecs).map(|(column, codec)| Value::new(column, codec.ty, codec.form));
    Some(Node { columns: ids.iter().copied().zip(values).collect(), ..node })
}

#[derive(Clone)]
struct EvaluatedRows {
    relation: Arc<Relation>,
    /// The number of columns in the whole statement.
    all_columns: usize,
    codecs: Vec<Codec>,
    schema: SchemaRef,
    parameters: Arc<[Datum]>,
    environment: SharedEnvironment,
}

impl EvaluatedRows {
    fn start<'a>(&'a self, backend: &'a mut Detached) -> Result<Execution<'a>> {
        Execution::of_relation(&self.relation, self.all_columns, &self.parameters, backend, &*self.environment)
    }

    /// Returns the next batch, and true if it is the last.
    async fn next_batch(&self, execution: &mut Execution<'_>) -> Result<(RecordBatch, bool)> {
        let mut columns = vec![Vec::new(); self.codecs.len()];
        let mut rows = 0;
        let mut bytes = 0;
        let is_last = loop {
            let Some(row) = execution.next_row().await? else { break true };
            (rows, bytes) = (rows + 1, bytes + row.iter().map(Datum::memory_size).sum::<usize>());
            columns.iter_mut().zip(row).for_each(|(column, value)| column.push(value));
            if rows == MAX_BATCH_ROWS || bytes >= MAX_BATCH_BYTES {
                break false;
            }
        };
        let arrays = self.codecs.iter().zip(&columns).map(|(codec, values)| codec.encode(values));
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), arrays.collect::<Result<_>>()?, &options);
        Ok((batch.map_err(|error| map_error(error.into()))?, is_last))
    }

    /// Computes a small relation at once. A join then knows its size, and can look its values up in an index.
    fn only_batch(&self) -> Option<RecordBatch> {
        let mut backend = Detached;
        let mut execution = self.start(&mut backend).ok()?;
        let mut next = std::pin::pin!(self.next_batch(&mut execution));
        let mut context = std::task::Context::from_waker(Waker::noop());
        match (0..MAX_PLANNING_POLLS).map(|_| next.as_mut().poll(&mut context)).find(Poll::is_ready)? {
            Poll::Ready(Ok((batch, true))) => Some(batch),
            _ => None,
        }
    }
}

impl PartitionStream for EvaluatedRows {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let mut stream = RecordBatchReceiverStreamBuilder::new(self.schema.clone(), 1);
        let rows = self.clone();
        let sender = stream.tx();
        stream.spawn(async move {
            let mut backend = Detached;
            let mut execution = rows.start(&mut backend).map_err(external)?;
            loop {
                let (batch, is_last) = rows.next_batch(&mut execution).await.map_err(external)?;
                if sender.send(Ok(batch)).await.is_err() || is_last {
                    return Ok(());
                }
                scheduler::admitted().await;
            }
        });
        stream.build()
    }
}

impl fmt::Debug for EvaluatedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EvaluatedRows").field("codecs", &self.codecs).finish_non_exhaustive()
    }
}
