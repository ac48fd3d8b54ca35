//! Deletes events that have exceeded their topic's retention, unless a consumer still needs them. Also deletes expired
//! responses of idempotent requests.

use super::batch::{ended, parsed, run};
use crate::clock;
use crate::ddl::quoted;
use crate::pg::uuids;
use crate::session::Shared;
use atoll_model::{ANSWERS, BOOTSTRAP_ROLE, Catalog, EVENT_AT, EVENT_ID, RelationId, Result, SqlType, Value};
use atoll_ports::session::Session;
use std::sync::Arc;
use std::time::Duration;

/// Interval between retention runs.
pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// Approximate number of rows deleted per transaction.
const MOST: usize = 1000;

/// How long the response of an idempotent request is stored, in microseconds.
const ANSWERS_STAY: i64 = 86_400_000_000;

/// Deletes all expired rows.
pub(super) async fn apply(engine: Arc<Shared>) {
    let catalog = engine.cluster.catalog();
    let answers = catalog.table(ANSWERS).map(|table| table.id);
    for table in catalog.topics.keys().copied().chain(answers) {
        // Reread the catalog for each batch, because the retention period may change.
        while let Some(old) = Old::of(&engine.cluster.catalog(), table) {
            match old.delete(&engine).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(table = old.table, %error, "could not delete expired rows");
                    break;
                }
            }
        }
    }
}

/// Describes the expired rows of one table.
struct Old {
    id: RelationId,
    /// The quoted table name.
    table: String,
    /// The column that determines the order of deletion.
    order: (&'static str, SqlType),
    condition: String,
    parameters: Vec<(SqlType, Value)>,
}

impl Old {
    /// Describes the expired rows of a table. Returns `None` if its rows never expire.
    fn of(catalog: &Catalog, id: RelationId) -> Option<Old> {
        let table = catalog.tables.get(&id)?;
        let time = |time| (SqlType::TimestampTz(None), Value::TimestampTz(time));
        let Some(topic) = catalog.topics.get(&id) else {
            return Some(Old {
                id,
                table: quoted(&table.name),
                order: ("answered_at", SqlType::TimestampTz(None)),
                condition: "answered_at < $1".to_owned(),
                parameters: vec![time(clock::now() - ANSWERS_STAY)],
            });
        };
        let stay = i64::try_from(topic.retention.filter(|_| topic.broker.is_none())?)
            .unwrap_or(i64::MAX)
            .saturating_mul(1_000_000);
        let until = clock::now().saturating_sub(stay);
        // Generated IDs increase with time, so filter by key. Also check the event time, because clients can supply
        // their own IDs.
        let mut condition = format!("{EVENT_ID} < $1 AND {EVENT_AT} < $2");
        for consumer in catalog.consumers_of(id) {
            for table in [consumer.definition.waiting(), consumer.definition.rejected()] {
                condition += &format!(" AND {EVENT_ID} NOT IN (SELECT {EVENT_ID} FROM {})", quoted(&table));
            }
        }
        Some(Old {
            id,
            table: quoted(&table.name),
            order: (EVENT_ID, SqlType::Uuid),
            condition,
            parameters: vec![(SqlType::Uuid, Value::Text(uuids::first_of(until))), time(until)],
        })
    }

    /// Deletes one batch. Returns true if more rows may remain.
    async fn delete(&self, engine: &Arc<Shared>) -> Result<bool> {
        // Run as the bootstrap role, because the topic and its consumers may have different owners.
        let mut session = engine.own_session(BOOTSTRAP_ROLE, self.id, "retention")?;
        let done = self.delete_some(&mut *session).await;
        ended(session, done).await
    }

    async fn delete_some(&self, session: &mut dyn Session) -> Result<bool> {
        let Old { table, order: (column, ty), condition, .. } = self;
        let find = format!("SELECT {column} FROM {table} WHERE {condition} ORDER BY {column} LIMIT {MOST}");
        let mut found = run(session, parsed(&find)?, &self.parameters).await?.rows;
        let count = found.len();
        let Some(last) = found.pop().and_then(|mut row| row.pop()) else { return Ok(false) };
        let mut parameters = self.parameters.clone();
        parameters.push((ty.clone(), last));
        let delete = format!("DELETE FROM {table} WHERE {condition} AND {column} <= ${}", parameters.len());
        run(session, parsed(&delete)?, &parameters).await?;
        Ok(count == MOST)
    }
}
