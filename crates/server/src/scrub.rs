//! Runs the scrub of a standalone server or cluster node, reads the store's files for it, and exports its findings.

use crate::config::ServeConfig;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, clock};
use atoll_node::Node;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::scheduler::BulkThread;
use atoll_ports::scrub::{Damage, DamageState, StoreFiles};
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::task::join_error;
use atoll_ports::ticks;
use metrics::{describe_gauge, gauge};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The bounds on the time between two checks for work that is due.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(600);

/// The time for which a repair counts in the metric.
const RECENT_MICROS: i64 = 24 * 3_600_000_000;

const METRIC_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the jobs, which end when the engine is dropped. `node` returns the node of the current term, if there is one.
pub fn start(
    config: &ServeConfig,
    engine: Weak<EmbeddedEngine>,
    node: impl Fn() -> Option<Arc<Node>> + Send + Sync + 'static,
) {
    let interval = config.scrub_interval.0;
    let scrubber = Scrubber { interval, me: config.node_id.map(NodeId), engine, node: Arc::new(node) };
    if !interval.is_zero() {
        let scrubber = scrubber.clone();
        supervisor::spawn("scrub", move |job| scrubber.clone().run(job));
    }
    supervisor::spawn("damage metrics", move |_| scrubber.clone().update_metric());
}

#[derive(Clone)]
struct Scrubber {
    interval: Duration,
    /// `None` on a standalone server.
    me: Option<NodeId>,
    engine: Weak<EmbeddedEngine>,
    node: Arc<dyn Fn() -> Option<Arc<Node>> + Send + Sync>,
}

impl Scrubber {
    fn poll_interval(&self) -> Duration {
        if self.interval.is_zero() {
            return MAX_POLL_INTERVAL;
        }
        (self.interval / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    async fn run(self, job: JobHandle) {
        let mut delay = self.poll_interval();
        while self.engine.strong_count() > 0 {
            ticks::pause(delay).await;
            if let Some(node) = (self.node)() {
                delay = job.record_round(node.scrub(self.interval, &self).await, self.poll_interval());
            }
        }
    }

    async fn update_metric(self) {
        describe_gauge!("atoll_damage", "Rows of atoll.damage by state. Repairs count for a day");
        DamageState::ALL.iter().for_each(|state| gauge!("atoll_damage", "state" => state.name()).set(0));
        while self.engine.strong_count() > 0 {
            ticks::pause(self.poll_interval().min(METRIC_INTERVAL)).await;
            let Some(node) = (self.node)() else { continue };
            let mut findings = node.views().damage().await;
            findings.retain(|damage| {
                damage.state != DamageState::Repaired || damage.found_at > clock::now() - RECENT_MICROS
            });
            for state in DamageState::ALL {
                let count = findings.iter().filter(|damage| damage.state == state).count();
                gauge!("atoll_damage", "state" => state.name()).set(count as f64);
            }
        }
    }
}

#[dyn_async]
impl StoreFiles for Scrubber {
    async fn scrub(&self) -> Result<Vec<Damage>> {
        let engine =
            self.engine.upgrade().ok_or_else(|| Error::new(ErrorKind::AdminShutdown, "the store is closed"))?;
        let me = self.me;
        // Cancelling this call drops the token, which stops the thread.
        let token = Arc::new(());
        let is_wanted = Arc::downgrade(&token);
        let reader = tokio::task::spawn_blocking(move || read_files(&engine, me, &is_wanted));
        reader.await.map_err(join_error)?
    }
}

fn read_files(engine: &EmbeddedEngine, me: Option<NodeId>, is_wanted: &Weak<()>) -> Result<Vec<Damage>> {
    let mut thread = BulkThread::enter();
    let mut pace = |_bytes: u64| {
        thread.give_way();
        is_wanted.strong_count() > 0
    };
    let mut findings = vec![];
    for error in engine.store().verify_files(&mut pace) {
        if error.kind() != ErrorKind::DataCorrupted {
            return Err(error);
        }
        tracing::error!(%error, "the scrub has found a damaged file");
        if me.is_none() {
            findings.push(Damage::of_files(me, DamageState::Damaged, error.message().to_owned()));
        }
        engine.store().report_damage(error);
    }
    for error in engine.segments().verify_files(&mut pace) {
        findings.push(Damage::of_files(me, DamageState::Repaired, error.message().to_owned()));
    }
    Ok(findings)
}
