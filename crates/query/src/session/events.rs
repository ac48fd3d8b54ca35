//! Event processing for the consumers of a topic: dequeues pending events, and runs statements in which the topic's
//! name refers to just those events.

use super::SqlSession;
use super::bound::Bound as BoundStatement;
use super::routing::Executor;
use crate::broker::visible_columns;
use crate::dml;
use crate::jobs::batch_plan::BatchPlan;
use crate::jobs::offsets::concurrent_worker_error;
use crate::pg::parse::{self, Statement};
use crate::read;
use crate::rows;
use atoll_model::{
    Catalog, Consumer, ConsumerDefinition, Deferral, Error, ErrorKind, RelationId, Result, Row, SqlType, Table, Value,
};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction};
use atoll_ports::session::Execution;
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use datafusion::catalog::TableProvider;
use datafusion::datasource::MemTable;
use datafusion::sql::sqlparser::ast::{Insert, Statement as Ast, TableObject};
use futures::TryStreamExt as _;
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

/// Number of rows per scan batch.
const SCAN_BATCH_SIZE: usize = 1024;

/// A pending event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// The event's ID.
    pub(crate) id: String,
    /// The index of the fragment that stores the event and its entry in the consumer's queue table.
    fragment_index: usize,
}

/// The rows of events, in the order in which a consumer must process them.
pub(crate) struct Events {
    /// The table definition that the rows match.
    pub(crate) topic: Arc<Table>,
    pub(crate) rows: Vec<Row>,
}

impl SqlSession {
    /// Returns up to `limit` pending events in order, starting after the ID `after` if it is given.
    pub(crate) async fn pending_events(
        &mut self,
        consumer: &Consumer,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Event>> {
        let txn = self.begin_statement().await?;
        let queue_table = events_table(&txn, consumer.queue_table)?;
        let mut pending = vec![];
        for fragment_index in 0..queue_table.fragments.len() {
            let lower = after.map_or(Bound::Unbounded, |after| Bound::Excluded(vec![id(after)]));
            let range = KeyRange { lower, upper: Bound::Unbounded };
            let rows = scan_rows(&txn, &queue_table, fragment_index, range, Some(limit)).await?;
            pending.extend(rows.into_iter().flatten().filter_map(|value| match value {
                Value::Text(id) => Some(Event { id, fragment_index }),
                _ => None,
            }));
        }
        pending.sort_by(|a, b| a.id.cmp(&b.id));
        pending.truncate(limit);
        Ok(pending)
    }

    /// Dequeues events and returns their rows. They are no longer pending once the transaction commits.
    ///
    /// # Errors
    /// `SerializationFailure` if another transaction has dequeued one of them.
    pub(crate) async fn take_events(&mut self, consumer: &Consumer, events: &[Event]) -> Result<Events> {
        let txn = self.begin_statement().await?;
        let (topic, queue_table) = (events_table(&txn, consumer.topic)?, events_table(&txn, consumer.queue_table)?);
        txn.lock_table(&queue_table, TableLock::Write).await?;
        let mut by_fragment: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
        events.iter().for_each(|event| by_fragment.entry(event.fragment_index).or_default().push(&event.id));
        let mut event_rows = vec![];
        for (fragment_index, ids) in by_fragment {
            let keys: Vec<Vec<Value>> = ids.iter().map(|key| vec![id(key)]).collect();
            let fragment = FragmentRef { table: queue_table.clone(), position: fragment_index };
            let locked = txn.lock(&fragment, &keys, LockMode::Exclusive, LockWait::Wait).await?;
            let deletes: Vec<RowChange> = locked.into_iter().filter_map(|l| l.row).map(RowChange::Delete).collect();
            if deletes.len() != ids.len() {
                return Err(concurrent_worker_error());
            }
            txn.write(&queue_table, deletes).await?;
            // The IDs are close together, so scan their range and skip the events that belong to other batches.
            let (Some(first), Some(last)) = (ids.first(), ids.last()) else { continue };
            let range = KeyRange { lower: Bound::Included(vec![id(first)]), upper: Bound::Included(vec![id(last)]) };
            let key = topic.key_positions();
            let ids: HashSet<&str> = ids.into_iter().collect();
            let is_requested = |row: &Row| matches!(key.first().map(|position| &row[*position]), Some(Value::Text(id)) if ids.contains(id.as_str()));
            event_rows
                .extend(scan_rows(&txn, &topic, fragment_index, range, None).await?.into_iter().filter(is_requested));
        }
        // The events are sorted within each fragment, but not across fragments.
        if let Some(&key) = topic.key_positions().first() {
            event_rows.sort_by(|a, b| id_text(&a[key]).cmp(id_text(&b[key])));
        }
        Ok(Events { topic, rows: event_rows })
    }

    /// Returns the plan for processing a consumer's events in batches, or `None` if its statements must run once per
    /// event.
    pub(crate) fn batch_plan(&self, catalog: &Catalog, consumer: &Consumer) -> Result<Option<BatchPlan>> {
        let state = self.state(&self.catalog(), false)?;
        Ok(BatchPlan::of(catalog, state.scalar_functions(), consumer))
    }

    /// Checks that a consumer and its plan, which were read from `catalog`, are still valid in the transaction's
    /// catalog.
    ///
    /// # Errors
    /// `SerializationFailure` if they have changed.
    pub(crate) fn check_plan(&self, catalog: &Catalog, consumer: &Consumer, plan: Option<&BatchPlan>) -> Result<()> {
        let current = self.catalog();
        if current.version == catalog.version {
            return Ok(());
        }
        let is_same = current
            .consumers
            .get(&consumer.id)
            .is_some_and(|current_consumer| current_consumer.definition == consumer.definition);
        if is_same && (plan.is_none() || self.batch_plan(&current, consumer)?.as_ref() == plan) {
            return Ok(());
        }
        let message =
            format!("consumer \"{}\" or one of its tables was changed concurrently", consumer.definition.name);
        Err(Error::new(ErrorKind::SerializationFailure, message))
    }

    /// Runs a consumer's statements with the effect of running them once per event, in order.
    pub(crate) async fn process_events(
        &mut self,
        consumer: &ConsumerDefinition,
        plan: Option<&BatchPlan>,
        events: &Events,
    ) -> Result<()> {
        let batches: Vec<&[Row]> = match plan {
            Some(plan) => plan.split(&events.rows),
            None => events.rows.chunks(1).collect(),
        };
        let has_deferred_keys = batches.len() > 1 && has_deferred_keys(&self.catalog());
        for batch in batches {
            let relation = relation_of(&events.topic, batch)?;
            // For a single event, run the statements as written, so that an error caused by the batch rewrite cannot
            // reject the event.
            let plan = plan.filter(|_| batch.len() > 1);
            for (statement_index, statement) in consumer.statements.iter().enumerate() {
                let batch_form = plan.map(|plan| &plan.statements[statement_index]);
                self.run_for_events(statement, batch_form, &consumer.topic, &relation).await?;
            }
            if has_deferred_keys {
                self.check_deferred_keys().await?;
            }
        }
        Ok(())
    }

    /// Checks deferred foreign keys now, so that a later event in the transaction cannot hide a violation.
    async fn check_deferred_keys(&mut self) -> Result<()> {
        let txn = self.begin_statement().await?;
        let savepoint = txn.savepoint();
        txn.set_constraints(None, false).await?;
        // Restores the constraints' modes for the next event.
        txn.rollback_to(savepoint);
        Ok(())
    }

    /// Runs a consumer's statement, or its batch form, with the topic's name bound to `events`.
    async fn run_for_events(
        &mut self,
        statement: &str,
        batch_form: Option<&Ast>,
        topic: &str,
        events: &Arc<dyn TableProvider>,
    ) -> Result<()> {
        let (sql, tree) = (statement.into(), Arc::new(parse_dml(statement)?));
        // Only the planner can read the events in place of the topic.
        let prepared = self.bind_for(Executor::Planner, sql, tree, &[]).await?;
        let bound: Arc<BoundStatement> = prepared
            .plan
            .clone()
            .downcast()
            .map_err(|_| Error::internal("statement was prepared by a different engine"))?;
        let txn = self.begin_statement().await?;
        self.authorize(&bound, txn.catalog())?;
        let mut cx = self.context(&txn, &bound, vec![])?;
        let mut state = read::with_row_override(&cx.state, topic, events)?;
        if batch_form.is_some() {
            // Events keep their order only while they stay in one DataFusion partition.
            let optimizer = &mut state.config_mut().options_mut().optimizer;
            optimizer.enable_round_robin_repartition = false;
            optimizer.repartition_file_scans = false;
            cx.allows_repeated_upserts = true;
        }
        cx.state = Arc::new(state);
        cx.state_with_hidden_columns = Arc::new(read::with_row_override(&cx.state_with_hidden_columns, topic, events)?);
        let started_at = Instant::now();
        let result = match batch_form {
            Some(ast) => dml::run(&cx, ast).await,
            None => super::change::run_dml(&cx, &bound).await,
        };
        let result = result.map(|(tag, dml_result)| Execution::Done { tag, rows: Some(dml_result.rows) });
        self.engine
            .statement_stats
            .record_statement(&prepared, Some(&txn), &self.replica_usage, started_at, result)
            .map(|_| ())
    }

    /// Validates a consumer's statements by running them with no events.
    pub(super) async fn check_consumer(&mut self, consumer: &ConsumerDefinition) -> Result<()> {
        let txn = self.begin_statement().await?;
        // CREATE CONSUMER itself reports a relation that is not a topic.
        let catalog = txn.catalog();
        let topic = catalog.table(&consumer.topic).filter(|table| catalog.topics.contains_key(&table.id));
        let Some(topic) = topic else { return Ok(()) };
        let (savepoint, no_events) = (txn.savepoint(), relation_of(topic, &[])?);
        for statement in &consumer.statements {
            if let Statement::Sql(ast) = parse_dml(statement)?
                && let Ast::Insert(Insert { table: TableObject::TableName(name), .. }) = &*ast
                && catalog.broker_topic(dml::target_table(&catalog, name)?.id).is_some()
            {
                return Err(Error::unsupported("consumer cannot send events to a broker")
                    .detail("The broker cannot commit together with the consumer's position."));
            }
            // Error positions refer to the consumer's statements, not to the text that the client sent.
            self.run_for_events(statement, None, &topic.name, &no_events).await.map_err(Error::without_position)?;
        }
        txn.rollback_to(savepoint);
        Ok(())
    }

    /// Begins a statement that uses the transaction directly, and returns the transaction.
    pub(crate) async fn begin_statement(&mut self) -> Result<Arc<dyn Transaction>> {
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        Ok(txn)
    }
}

/// Parses a consumer statement, which must be DML.
fn parse_dml(statement: &str) -> Result<Statement> {
    let parsed = parse::parse(statement)?.pop().map(|item| item.statement);
    let modifies_data = |ast: &Ast| match ast {
        Ast::Query(query) => dml::changes_rows(query),
        other => matches!(other, Ast::Insert(_) | Ast::Update(_) | Ast::Delete(_)),
    };
    match parsed {
        Some(Statement::Sql(ast)) if modifies_data(&ast) => Ok(Statement::Sql(ast)),
        _ => Err(Error::unsupported("consumers only support INSERT, UPDATE and DELETE")),
    }
}

fn id(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn id_text(id: &Value) -> &str {
    if let Value::Text(text) = id { text } else { "" }
}

fn has_deferred_keys(catalog: &Catalog) -> bool {
    catalog.tables.values().flat_map(|table| &table.foreign_keys).any(|key| key.deferral == Deferral::Deferred)
}

/// Returns the table of a topic or of one of its consumers.
pub(crate) fn events_table(txn: &Arc<dyn Transaction>, id: RelationId) -> Result<Arc<Table>> {
    let table = txn.catalog().tables.get(&id).cloned();
    table.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "consumer was dropped concurrently"))
}

/// Wraps a topic's rows in a table provider.
fn relation_of(topic: &Table, events: &[Row]) -> Result<Arc<dyn TableProvider>> {
    let schema = rows::schema_of(visible_columns(topic).map(|column| (column.name.as_str(), &column.ty)));
    let types: Vec<SqlType> = visible_columns(topic).map(|column| column.ty.clone()).collect();
    let batch = rows::to_batch(&schema, &types, events)?;
    Ok(Arc::new(MemTable::try_new(schema, vec![vec![batch]]).map_err(read::map_error)?))
}

/// Reads all columns of the rows in a key range of a fragment.
pub(crate) async fn scan_rows(
    txn: &Arc<dyn Transaction>,
    table: &Arc<Table>,
    fragment_index: usize,
    range: KeyRange,
    limit: Option<usize>,
) -> Result<Vec<Row>> {
    let columns = (0..table.columns.len()).collect();
    let request = ScanRequest { columns, index: None, range, reverse: false, limit, batch_size: SCAN_BATCH_SIZE };
    let types: Vec<SqlType> = table.columns.iter().map(|column| column.ty.clone()).collect();
    let (_, mut batches) = txn.scan(&FragmentRef { table: table.clone(), position: fragment_index }, request)?;
    let mut scanned_rows = vec![];
    while let Some(batch) = batches.try_next().await? {
        scanned_rows.append(&mut rows::from_batch(&batch, &types)?);
    }
    Ok(scanned_rows)
}
