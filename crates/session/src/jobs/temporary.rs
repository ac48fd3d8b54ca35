//! Drops the temporary schemas of sessions that have ended, also by a crash, and purges private tables.
//!
//! Invariant: each node drops the schemas of its own sessions. The coordinator also drops those of removed nodes.

use super::internal::finish_transaction;
use crate::commands::temporary;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{BOOTSTRAP_ROLE, RelationId, Result, Schema, SessionKey};
use atoll_ports::supervisor::JobHandle;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between searches for abandoned schemas while no session ends.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the engine is dropped.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut needs_purge = true;
    while let Some(engine) = engine.upgrade() {
        let catalog = engine.cluster.catalog();
        let registry = engine.temporary_schemas.clone();
        let mut result = Ok(());
        if needs_purge || !registry.is_empty() {
            let open = registry.clone();
            result = engine.cluster.maintenance().purge_private(Box::new(move |number| open.contains(number))).await;
            needs_purge = result.is_err();
        }
        for schema in catalog.schemas().values() {
            if schema.temporary.is_some_and(|key| is_abandoned(&engine, key)) {
                result = Box::pin(drop_schema(&engine, schema)).await.and(result);
            }
        }
        drop((catalog, engine));
        let delay = job.record_round(result, SEARCH_INTERVAL);
        tokio::select! {
            () = registry.abandoned.notified() => needs_purge = true,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

fn is_abandoned(engine: &EngineShared, key: SessionKey) -> bool {
    if key.node == Some(SessionKey::NODE_OF_PRIMARY) && engine.cluster.catalog().is_standby() {
        return false;
    }
    let node = || engine.cluster.nodes().into_iter().find(|node| Some(node.node) == key.node);
    !engine.temporary_schemas.contains(key.number)
        && node().map_or_else(|| engine.cluster.is_cluster_coordinator(), |node| node.is_local)
}

async fn drop_schema(engine: &Arc<EngineShared>, schema: &Schema) -> Result<()> {
    let mut session = SqlSession::internal(engine, BOOTSTRAP_ROLE, RelationId(schema.id.0), "temporary tables")?;
    let result = temporary::drop_schema(&session.begin_statement().await?, schema.id).await;
    finish_transaction(session, result).await
}
