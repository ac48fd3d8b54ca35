//! The statements of consumers, in which the topic's name refers only to the events that are being processed.
//!
//! Invariant: a statement is bound once for each catalog and role, and its privileges are checked whenever it runs.

use super::changes_rows;
use crate::settings::AuditLevel;
use crate::statement::StatementContext;
use crate::statement::audit::{AuditedStatement, StatementSource};
use crate::stats::{CallPlan, StatementRun, StatsSlot};
use atoll_model::{Catalog, ConsumerDefinition, EVENT_ID, Error, Result, Row, Table};
use atoll_query::broker::visible_columns;
use atoll_query::row::{self, BindOptions, RowPlan, RunContext};
use atoll_query::{schema, user_types};
use atoll_sql::algebra::{self, UniqueKey};
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{Dml, Name, Statement};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// One statement of a consumer, with its latest plan.
pub(crate) struct ConsumerStatement {
    /// The statement as it was written, which also identifies its batched form in the statistics.
    text: String,
    tree: Dml,
    is_batched: bool,
    bound: Mutex<Option<Arc<BoundStatement>>>,
}

struct BoundStatement {
    /// The definition that the events must match.
    topic: Arc<Table>,
    plan: Arc<RowPlan>,
    stats: StatsSlot,
}

impl ConsumerStatement {
    /// Parses a statement that runs for a single event.
    ///
    /// # Errors
    /// Syntax errors, or 0A000 if the statement changes no rows.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match syntax::parse(text)?.pop().map(|parsed| parsed.statement) {
            Some(Statement::Dml(tree)) if changes_rows(&tree) && !matches!(tree, Dml::Merge(_)) => {
                Ok(ConsumerStatement { text: text.to_owned(), tree, is_batched: false, bound: Mutex::default() })
            }
            _ => Err(Error::unsupported("consumers only support INSERT, UPDATE and DELETE")),
        }
    }

    /// Returns the statement that runs `tree` in place of this one for many events.
    pub(crate) fn batched(&self, tree: Dml) -> Self {
        ConsumerStatement { text: self.text.clone(), tree, is_batched: true, bound: Mutex::default() }
    }

    /// Runs the statement for `events`, which are rows of `topic`. The caller has begun the statement.
    pub(crate) async fn run(&self, cx: &StatementContext, topic: &Arc<Table>, events: Arc<[Row]>) -> Result<()> {
        if !cx.settings().audit().is_on() {
            return self.execute(cx, topic, events).await;
        }
        let statement = Statement::Dml(self.tree.clone());
        let source = StatementSource::new(&statement, &self.text, AuditLevel::Routine);
        let audited = AuditedStatement::begin_nested(&cx.view, source)?;
        let result = self.execute(cx, topic, events).await;
        AuditedStatement::finish_nested(audited, &cx.view, source, result, |_| None)
    }

    async fn execute(&self, cx: &StatementContext, topic: &Arc<Table>, events: Arc<[Row]>) -> Result<()> {
        let bound = self.bind(cx, topic)?;
        let plan = cx.authorize(&bound.plan)?;
        let started_at = Instant::now();
        let result = row::run(plan, RunContext { input: Some(events), ..cx.run_context() }, vec![]).await;
        let run = StatementRun {
            slot: &bound.stats,
            sql: &self.text,
            plan: CallPlan { plan: &bound.plan, values: &[], types: &[] },
            identity: cx.identity(),
            txn: Some(&cx.txn),
            replica_usage: None,
            started_at,
            lock_wait: Duration::ZERO,
        };
        cx.shared.statement_stats.record(run, result).map(drop)
    }

    fn bind(&self, cx: &StatementContext, topic: &Arc<Table>) -> Result<Arc<BoundStatement>> {
        let catalog = cx.catalog();
        let mut cached = self.bound.lock();
        if let Some(bound) = &*cached
            && Arc::ptr_eq(&bound.topic, topic)
            && bound.plan.is_valid_for(&catalog, cx.identity())
        {
            return Ok(bound.clone());
        }
        let options = BindOptions {
            text: &self.text,
            input: Some(input_table(&catalog, topic)?),
            allows_repeated_upserts: self.is_batched,
            ..BindOptions::default()
        };
        let plan = cx.bind(&self.tree, options)?;
        // A consumer has no parameter values, so this rejects `$1`.
        plan.parameters(&[], &[], cx.view.transaction_start)?;
        if plan.targets.iter().any(|table| catalog.topics().broker_topic(table.id).is_some()) {
            return Err(Error::unsupported("consumer cannot send events to a broker")
                .detail("The broker cannot commit together with the consumer's position."));
        }
        Ok(cached.insert(Arc::new(BoundStatement { topic: topic.clone(), plan, stats: StatsSlot::default() })).clone())
    }
}

/// Defines the table of events that takes the place of a topic.
fn input_table(catalog: &Catalog, topic: &Table) -> Result<Arc<algebra::Table>> {
    let columns =
        visible_columns(topic).map(|column| Ok((Name::from(&column.name), user_types::column_type(catalog, column)?)));
    let mut table = schema::input_table(&topic.name, columns.collect::<Result<Vec<_>>>()?);
    // The primary key lets a statement that groups by the event's ID select its other columns.
    if let (Some(name), Some(id)) = (&topic.primary_key, table.column_index(EVENT_ID)) {
        Arc::make_mut(&mut table).unique_keys.push(UniqueKey { name: name.into(), columns: vec![id], primary: true });
    }
    Ok(table)
}

/// Validates a consumer's statements by running them with no events.
pub(crate) async fn check(cx: &StatementContext, consumer: &ConsumerDefinition) -> Result<()> {
    // CREATE CONSUMER itself reports a relation that is not a topic.
    let catalog = cx.catalog();
    let topic = catalog.table(&consumer.topic).filter(|table| catalog.topics().contains_key(&table.id));
    let Some(topic) = topic else { return Ok(()) };
    let trackers = &cx.view.session.nesting.trackers;
    let savepoint = trackers.savepoint(&*cx.txn);
    for text in &consumer.statements {
        cx.txn.begin_statement().await?;
        // Error positions refer to the consumer's statements, not to the text that the client sent.
        let statement = ConsumerStatement::parse(text).map_err(Error::without_position)?;
        statement.run(cx, topic, Arc::default()).await.map_err(Error::without_position)?;
    }
    trackers.rollback_to(&*cx.txn, savepoint);
    Ok(())
}
