//! Deletes events that have exceeded their topic's retention, unless a consumer still needs them. Also deletes expired
//! responses of idempotent requests.

use super::internal::{Parameter, compare, finish_transaction, first_rows, run, time};
use super::rounds::next_round;
use crate::ddl::public_name;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{BOOTSTRAP_ROLE, Catalog, EVENT_AT, EVENT_ID, RESPONSES_TABLE, RelationId, Result, SqlType, Value};
use atoll_ports::supervisor::JobHandle;
use atoll_query::uuids;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Expr, ExprKind, QuantifiedSource};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between retention runs.
const RETENTION_INTERVAL: Duration = Duration::from_secs(10);

/// Approximate number of rows deleted per transaction.
const DELETE_BATCH_ROWS: usize = 1000;

/// How long the response of an idempotent request is stored, in microseconds.
const RESPONSE_TTL_MICROS: i64 = 86_400_000_000;

/// Runs while this node is the coordinator.
pub(super) async fn run_retention(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = RETENTION_INTERVAL;
    while let Some(engine) = next_round(&engine, delay).await {
        delay = job.record_round(Box::pin(delete_expired(&engine)).await, RETENTION_INTERVAL);
    }
}

/// Deletes all expired rows. A table that fails does not hold up the others.
async fn delete_expired(engine: &Arc<EngineShared>) -> Result<()> {
    let mut result = Ok(());
    let catalog = engine.cluster.catalog();
    let responses_table = catalog.table(RESPONSES_TABLE).map(|table| table.id);
    for table in catalog.topics().keys().copied().chain(responses_table) {
        // Reread the catalog for each batch, because the retention period may change.
        while let Some(now) = engine.clock.now()
            && let Some(expired) = ExpiredRows::of(&engine.cluster.catalog(), table, now)
        {
            match expired.delete(engine).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    let message = format!("could not delete expired rows of \"{}\": {error}", expired.table);
                    result = Err(error.reworded(message));
                    break;
                }
            }
        }
    }
    result
}

/// Describes the expired rows of one table.
struct ExpiredRows {
    id: RelationId,
    table: String,
    /// The column that determines the order of deletion.
    sort_column: (&'static str, SqlType),
    condition: Expr,
    parameters: Vec<Parameter>,
}

impl ExpiredRows {
    /// Describes the expired rows of a table. Returns `None` if its rows never expire.
    fn of(catalog: &Catalog, id: RelationId, now: i64) -> Option<ExpiredRows> {
        let table = catalog.tables().get(&id)?;
        let Some(topic) = catalog.topics().get(&id) else {
            return Some(ExpiredRows {
                id,
                table: table.name.to_string(),
                sort_column: ("answered_at", SqlType::TimestampTz(None)),
                condition: compare("answered_at", "<", 1),
                parameters: vec![time(now - RESPONSE_TTL_MICROS)],
            });
        };
        let retention = i64::try_from(topic.retention.filter(|_| topic.broker.is_none())?)
            .unwrap_or(i64::MAX)
            .saturating_mul(1_000_000);
        let cutoff = now.saturating_sub(retention);
        // Generated IDs increase with time, so filter by key. Also check the event time, because clients can supply
        // their own IDs.
        let mut conditions = vec![compare(EVENT_ID, "<", 1), compare(EVENT_AT, "<", 2)];
        for consumer in catalog.consumers().of_topic(id) {
            for table in [consumer.definition.queue_table_name(), consumer.definition.dead_letter_table_name()] {
                conditions.push(build::not(is_listed_in(&table)));
            }
        }
        Some(ExpiredRows {
            id,
            table: table.name.to_string(),
            sort_column: (EVENT_ID, SqlType::Uuid),
            condition: build::and(conditions),
            parameters: vec![(SqlType::Uuid, Value::Text(uuids::min_for_time(cutoff))), time(cutoff)],
        })
    }

    /// Deletes one batch. Returns true if more rows may remain.
    async fn delete(&self, engine: &Arc<EngineShared>) -> Result<bool> {
        // Run as the bootstrap role, because the topic and its consumers may have different owners.
        let mut session = SqlSession::internal_with(engine, BOOTSTRAP_ROLE, self.id, "retention", |settings| {
            // A deletion may cascade to a table with triggers.
            settings.isolate_owners();
            Ok(())
        })?;
        let result = self.delete_batch(&mut session).await;
        finish_transaction(session, result).await
    }

    async fn delete_batch(&self, session: &mut SqlSession) -> Result<bool> {
        let ExpiredRows { table, sort_column: (column, ty), condition, .. } = self;
        let expired = build::select([build::column(column)], build::table(public_name(table)), Some(condition.clone()));
        let find = first_rows(expired, &[*column], DELETE_BATCH_ROWS);
        let mut expired_keys = run(session, find.into(), &self.parameters).await?.rows;
        let count = expired_keys.len();
        let Some(last) = expired_keys.pop().and_then(|mut row| row.pop()) else { return Ok(false) };
        let mut parameters = self.parameters.clone();
        parameters.push((ty.clone(), last));
        let filter = build::and([condition.clone(), compare(column, "<=", parameters.len() as u32)]);
        let delete = build::delete(public_name(table), Some(filter));
        run(session, delete.into(), &parameters).await?;
        Ok(count == DELETE_BATCH_ROWS)
    }
}

/// Builds `event_id IN (SELECT event_id FROM table)`.
fn is_listed_in(table: &str) -> Expr {
    let ids = build::select([build::column(EVENT_ID)], build::table(public_name(table)), None);
    let left = Box::new(build::column(EVENT_ID));
    let operator = Box::new(build::name("="));
    ExprKind::Quantified { left, operator, all: false, right: QuantifiedSource::Subquery(Box::new(ids)) }.into()
}
