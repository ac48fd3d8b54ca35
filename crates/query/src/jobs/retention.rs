//! Deletes events that have exceeded their topic's retention, unless a consumer still needs them. Also deletes expired
//! responses of idempotent requests.

use super::batch::{finish_transaction, parse_internal, run};
use crate::clock;
use crate::ddl::quoted;
use crate::pg::uuids;
use crate::session::EngineShared;
use atoll_model::{BOOTSTRAP_ROLE, Catalog, EVENT_AT, EVENT_ID, RESPONSES_TABLE, RelationId, Result, SqlType, Value};
use atoll_ports::session::Session;
use std::sync::Arc;
use std::time::Duration;

/// Interval between retention runs.
pub(super) const RETENTION_INTERVAL: Duration = Duration::from_secs(10);

/// Approximate number of rows deleted per transaction.
const DELETE_BATCH_ROWS: usize = 1000;

/// How long the response of an idempotent request is stored, in microseconds.
const RESPONSE_TTL_MICROS: i64 = 86_400_000_000;

/// Deletes all expired rows.
pub(super) async fn apply(engine: Arc<EngineShared>) {
    let catalog = engine.cluster.catalog();
    let responses_table = catalog.table(RESPONSES_TABLE).map(|table| table.id);
    for table in catalog.topics.keys().copied().chain(responses_table) {
        // Reread the catalog for each batch, because the retention period may change.
        while let Some(expired) = ExpiredRows::of(&engine.cluster.catalog(), table) {
            match expired.delete(&engine).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(table = expired.table, %error, "could not delete expired rows");
                    break;
                }
            }
        }
    }
}

/// Describes the expired rows of one table.
struct ExpiredRows {
    id: RelationId,
    /// The quoted table name.
    table: String,
    /// The column that determines the order of deletion.
    sort_column: (&'static str, SqlType),
    condition: String,
    parameters: Vec<(SqlType, Value)>,
}

impl ExpiredRows {
    /// Describes the expired rows of a table. Returns `None` if its rows never expire.
    fn of(catalog: &Catalog, id: RelationId) -> Option<ExpiredRows> {
        let table = catalog.tables.get(&id)?;
        let time = |time| (SqlType::TimestampTz(None), Value::TimestampTz(time));
        let Some(topic) = catalog.topics.get(&id) else {
            return Some(ExpiredRows {
                id,
                table: quoted(&table.name),
                sort_column: ("answered_at", SqlType::TimestampTz(None)),
                condition: "answered_at < $1".to_owned(),
                parameters: vec![time(clock::now() - RESPONSE_TTL_MICROS)],
            });
        };
        let retention = i64::try_from(topic.retention.filter(|_| topic.broker.is_none())?)
            .unwrap_or(i64::MAX)
            .saturating_mul(1_000_000);
        let cutoff = clock::now().saturating_sub(retention);
        // Generated IDs increase with time, so filter by key. Also check the event time, because clients can supply
        // their own IDs.
        let mut condition = format!("{EVENT_ID} < $1 AND {EVENT_AT} < $2");
        for consumer in catalog.consumers_of(id) {
            for table in [consumer.definition.queue_table_name(), consumer.definition.dead_letter_table_name()] {
                condition += &format!(" AND {EVENT_ID} NOT IN (SELECT {EVENT_ID} FROM {})", quoted(&table));
            }
        }
        Some(ExpiredRows {
            id,
            table: quoted(&table.name),
            sort_column: (EVENT_ID, SqlType::Uuid),
            condition,
            parameters: vec![(SqlType::Uuid, Value::Text(uuids::min_for_time(cutoff))), time(cutoff)],
        })
    }

    /// Deletes one batch. Returns true if more rows may remain.
    async fn delete(&self, engine: &Arc<EngineShared>) -> Result<bool> {
        // Run as the bootstrap role, because the topic and its consumers may have different owners.
        let mut session = engine.internal_session(BOOTSTRAP_ROLE, self.id, "retention")?;
        let result = self.delete_batch(&mut *session).await;
        finish_transaction(session, result).await
    }

    async fn delete_batch(&self, session: &mut dyn Session) -> Result<bool> {
        let ExpiredRows { table, sort_column: (column, ty), condition, .. } = self;
        let find =
            format!("SELECT {column} FROM {table} WHERE {condition} ORDER BY {column} LIMIT {DELETE_BATCH_ROWS}");
        let mut expired_keys = run(session, parse_internal(&find)?, &self.parameters).await?.rows;
        let count = expired_keys.len();
        let Some(last) = expired_keys.pop().and_then(|mut row| row.pop()) else { return Ok(false) };
        let mut parameters = self.parameters.clone();
        parameters.push((ty.clone(), last));
        let delete = format!("DELETE FROM {table} WHERE {condition} AND {column} <= ${}", parameters.len());
        run(session, parse_internal(&delete)?, &parameters).await?;
        Ok(count == DELETE_BATCH_ROWS)
    }
}
