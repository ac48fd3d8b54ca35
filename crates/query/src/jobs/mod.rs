//! What the engine does by itself: consumers work on events, materialized views are refreshed, and what nobody needs any more goes.
//!
//! Invariant: each job is a transaction as a client would run it, with the privileges of whoever it belongs to, so it is done wholly or not at all. The node that leads works, as two would only get
//! into each other's way.

mod batch;
pub(crate) mod batch_plan;
mod blob_presence;
pub(crate) mod blobs;
mod consumer;
mod consumer_stats;
pub(crate) mod offsets;
mod refresh;
mod retention;
mod subscription;

use crate::session::Shared;
use atoll_model::{Catalog, Error, RelationId};
use consumer_stats::ConsumerStats;
use metrics::describe_counter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// What stand among those that are at work for what concerns no single relation.
const CLEANING: RelationId = RelationId(0);
const BLOBS: RelationId = RelationId(1);

/// How often it is looked for new ones.
const PERIOD: Duration = Duration::from_millis(250);

/// What sessions and jobs tell each other.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Events have come.
    arrived: Arc<Notify>,
    /// Why a consumer, known by the table of its events that wait, or a materialized view does not get on.
    troubles: Mutex<BTreeMap<RelationId, String>>,
    /// What materialized views have read when they were last refreshed.
    read: Mutex<BTreeMap<RelationId, refresh::Read>>,
    /// The metrics of consumers.
    pub(crate) consumers: ConsumerStats,
}

impl Jobs {
    /// Events have been committed.
    pub(crate) fn wake(&self) {
        self.arrived.notify_waiters();
    }

    /// Why a job does not get on, if this node knows.
    pub(crate) fn trouble(&self, of: RelationId) -> Option<String> {
        self.troubles.lock().get(&of).cloned()
    }

    fn works(&self, of: RelationId) {
        self.troubles.lock().remove(&of);
    }

    /// Notes an error, and says whether it is worth a warning: it is a new one, and no conflict that passes.
    fn fails(&self, of: RelationId, error: &Error) -> bool {
        let text = error.to_string();
        let is_new = self.troubles.lock().insert(of, text.clone()).is_none_or(|last| last != text);
        is_new && !error.kind().sqlstate().starts_with("40")
    }
}

/// Starts a job unless it is at work.
fn start(
    working: &Arc<Mutex<BTreeSet<RelationId>>>,
    id: RelationId,
    job: impl Future<Output = ()> + Send + 'static,
) -> bool {
    let begins = working.lock().insert(id);
    if begins {
        let working = working.clone();
        tokio::spawn(async move {
            job.await;
            working.lock().remove(&id);
        });
    }
    begins
}

/// Logs the endpoints that have become disabled since the `previous` catalog, and replaces that with the current one.
fn log_disabled_endpoints(previous: &mut Arc<Catalog>, current: &Arc<Catalog>) {
    if !Arc::ptr_eq(previous, current) {
        for warning in current.newly_disabled_endpoints(previous) {
            tracing::warn!("{warning}");
        }
        *previous = current.clone();
    }
}

/// Works until the engine is gone.
pub(crate) async fn run(engine: Weak<Shared>) {
    describe_counter!("atoll_cache_hits_total", "Queries that were given an answer that was kept");
    describe_counter!("atoll_cache_misses_total", "Queries whose answer could have been kept, and was not there");
    describe_counter!("atoll_refresh_fragments_total", "Fragments that a refresh has read, or whose part was kept");
    let mut previous_catalog = Arc::new(Catalog::initial());
    let working: Arc<Mutex<BTreeSet<RelationId>>> = Arc::default();
    let (mut cleaned, mut swept, mut known) = (Instant::now(), None::<Instant>, None);
    loop {
        {
            let Some(engine) = engine.upgrade() else { return };
            let catalog = engine.cluster.catalog();
            log_disabled_endpoints(&mut previous_catalog, &catalog);
            engine.tallies.history.tick(crate::clock::now());
            if known.replace(catalog.version) != Some(catalog.version) {
                engine.tallies.retain(&catalog);
                engine.jobs.consumers.retain(&catalog);
                engine.jobs.troubles.lock().retain(|id, _| catalog.tables.contains_key(id));
            }
            if let Ok(services) = engine.outside.services() {
                services.retain(&catalog.services.values().map(|site| &**site).collect::<Vec<_>>());
            }
            if engine.cluster.leads() {
                let weak = Arc::downgrade(&engine);
                for id in catalog.consumers.keys().copied() {
                    start(&working, id, consumer::work(weak.clone(), id));
                }
                for id in refresh::due(&catalog) {
                    start(&working, id, refresh::refresh(weak.clone(), id));
                }
                if swept.is_none_or(|swept| swept.elapsed() > blobs::PERIOD)
                    && start(&working, BLOBS, blobs::sweep(engine.clone()))
                {
                    swept = Some(Instant::now());
                }
                if cleaned.elapsed() > retention::PERIOD && start(&working, CLEANING, retention::apply(engine)) {
                    cleaned = Instant::now();
                }
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}
