//! A consumer's statements, in their forms for single events and for batches.
//!
//! Invariant: a transaction commits only if the statements and the batch plan that it used are those of its catalog.

use super::events::Events;
use crate::batch_plan::BatchPlan;
use crate::services::consumers::ConsumerStatement;
use crate::session::SqlSession;
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogVersion, Consumer, Deferral, Error, ErrorKind, Result, Row};
use atoll_ports::cluster::Transaction;
use atoll_query::schema::Definitions;
use std::sync::Arc;

/// Maximum events in a transaction that runs the statements once per event. Bounds how long it holds its locks.
const MAX_UNBATCHED_EVENTS: usize = 100;

/// Maximum events in a transaction whose batch plan may split the events into many small batches.
const MAX_SPLIT_EVENTS: usize = 1000;

/// The statements of a consumer in one catalog version.
pub(super) struct Program {
    pub(super) version: CatalogVersion,
    statements: Vec<ConsumerStatement>,
    plan: Option<BatchPlan>,
    /// The statements of `plan`.
    batched: Vec<ConsumerStatement>,
}

impl Program {
    pub(super) fn new(definitions: &Definitions, consumer: &Consumer) -> Result<Program> {
        let statements: Vec<ConsumerStatement> =
            consumer.definition.statements.iter().map(|text| ConsumerStatement::parse(text)).collect::<Result<_>>()?;
        let plan = BatchPlan::of(definitions, consumer);
        let trees = plan.iter().flat_map(|plan| &plan.statements);
        let batched = statements.iter().zip(trees).map(|(statement, tree)| statement.batched(tree.clone())).collect();
        Ok(Program { version: definitions.catalog().version(), statements, plan, batched })
    }

    /// Returns the greatest number of events that one transaction should process.
    pub(super) fn events_per_transaction(&self) -> usize {
        match &self.plan {
            None => MAX_UNBATCHED_EVENTS,
            Some(plan) if plan.may_split() => MAX_SPLIT_EVENTS,
            Some(_) => usize::MAX,
        }
    }

    /// Runs the statements with the effect of running them once per event, in order.
    pub(super) async fn run(&self, session: &mut SqlSession, consumer: &Consumer, events: &Events) -> Result<()> {
        let cx = session.begin_statement().await?;
        self.check_current(&cx, consumer)?;
        let batches: Vec<&[Row]> = match &self.plan {
            Some(plan) => plan.split(&events.rows),
            None => events.rows.chunks(1).collect(),
        };
        let has_deferred_keys = batches.len() > 1 && has_deferred_keys(&cx.catalog());
        for batch in batches {
            // For a single event, run the statements as written, so that an error caused by the batch rewrite cannot
            // reject the event.
            let statements = if batch.len() > 1 { &self.batched } else { &self.statements };
            let rows: Arc<[Row]> = batch.into();
            for statement in statements {
                statement.run(&session.begin_statement().await?, &events.topic, rows.clone()).await?;
            }
            // At the commit, a deferred trigger would see the writes of later events.
            if cx.txn.has_deferred_triggers() {
                let context = Box::new(session.begin_statement().await?.run_context());
                Box::pin(atoll_query::row::fire_deferred_triggers(&context, true)).await?;
            }
            // Each event starts with the same settings, whether or not it shares its transaction.
            if cx.view.session.has_pending_settings() {
                cx.view.session.pending_settings.lock().clear();
            }
            if has_deferred_keys {
                let checked = check_deferred_keys(&*cx.txn).await;
                checked.map_err(|error| atoll_query::row::redact_violation(error, &*cx.txn, cx.identity(), &[]))?;
            }
        }
        // Check again, because concurrent DDL can commit until the statements have locked their tables.
        self.check_current(&cx, consumer)
    }

    /// Checks that the consumer and its plan are still valid in the transaction's catalog.
    ///
    /// # Errors
    /// `SerializationFailure` if they have changed.
    fn check_current(&self, cx: &StatementContext, consumer: &Consumer) -> Result<()> {
        let catalog = cx.catalog();
        if catalog.version() == self.version {
            return Ok(());
        }
        let is_same =
            catalog.consumers().get(&consumer.id).is_some_and(|current| current.definition == consumer.definition);
        if is_same && (self.plan.is_none() || BatchPlan::of(&cx.definitions(), consumer) == self.plan) {
            return Ok(());
        }
        let message =
            format!("consumer \"{}\" or one of its tables was changed concurrently", consumer.definition.name);
        Err(Error::new(ErrorKind::SerializationFailure, message))
    }
}

fn has_deferred_keys(catalog: &Catalog) -> bool {
    catalog.tables().values().any(|table| {
        let indexes = table.indexes.iter().filter_map(|index| Some(index.definition.as_ref()?.deferral));
        table.foreign_keys.iter().map(|key| key.deferral).chain(indexes).any(|deferral| deferral == Deferral::Deferred)
    })
}

/// Checks deferred foreign keys now, so that a later event in the transaction cannot hide a violation.
async fn check_deferred_keys(txn: &dyn Transaction) -> Result<()> {
    txn.begin_statement().await?;
    let savepoint = txn.savepoint();
    txn.set_constraints(None, false).await?;
    // Restores the constraints' modes for the next event.
    txn.rollback_to(savepoint);
    Ok(())
}
