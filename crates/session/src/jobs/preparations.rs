//! Discards the hidden parts of the schema changes whose session has ended, also by a crash.

use super::internal::finish_transaction;
use crate::commands::online;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{BOOTSTRAP_ROLE, RelationId, Result, Tag};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between attempts to lock the preparations.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs while this node is the coordinator and a table has a preparation.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = SEARCH_INTERVAL;
    loop {
        ticks::pause(delay).await;
        let Some(engine) = engine.upgrade().filter(|engine| engine.cluster.is_cluster_coordinator()) else { return };
        let preparations = list(&engine);
        if preparations.is_empty() {
            return;
        }
        let mut result = Ok(());
        for (table, id) in preparations {
            result = Box::pin(discard_if_abandoned(&engine, table, id)).await.and(result);
        }
        delay = job.record_round(result, SEARCH_INTERVAL);
    }
}

/// Returns the table and the ID of each preparation.
fn list(engine: &EngineShared) -> Vec<(RelationId, u64)> {
    let catalog = engine.cluster.catalog();
    catalog.tags().tables(Tag::Preparing).filter_map(|table| Some((table.id, table.preparation.as_ref()?.id))).collect()
}

async fn discard_if_abandoned(engine: &Arc<EngineShared>, table: RelationId, id: u64) -> Result<()> {
    let mut session = SqlSession::internal(engine, BOOTSTRAP_ROLE, table, "abandoned schema changes")?;
    let result = online::discard_if_abandoned(&session.begin_statement().await?, table, id).await;
    finish_transaction(session, result).await
}
