//! Runs the archiver of the change log on the coordinator.
//!
//! Invariant: each round belongs to one epoch of the coordinator, so a deposed one cannot change the archiver's status.

use crate::backups::access::open_for_log;
use crate::backups::logged::awaited_stamp;
use crate::shared::EngineShared;
use atoll_backup::log::{Archiver, CopyBlob};
use atoll_backup::{RepositoryStore, blobs};
use atoll_model::{Catalog, ErrorKind, Repository, Result, Row, clock, probes};
use atoll_ports::cluster::NodeInfo;
use atoll_ports::supervisor::JobHandle;
use futures::FutureExt as _;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

const INTERVAL: Duration = Duration::from_secs(1);

/// Archives until the engine is dropped.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    describe_gauge!("atoll_change_log_lag_seconds", "Time since the end of the archived change log");
    describe_counter!("atoll_change_log_archived_bytes_total", "Compressed bytes of archived changes");
    describe_counter!("atoll_change_log_gaps_total", "Times that unarchived changes were lost or discarded");
    counter!("atoll_change_log_gaps_total").increment(0);
    describe_gauge!("atoll_change_log_missing_regions", "Regions without a live node, for which the change log waits");
    let mut missing_regions = vec![];
    let mut archiver = Archiver::default();
    let interval = probes::threshold("backup: interval of the archiver", INTERVAL / 5, INTERVAL);
    let mut rounds = tokio::time::interval(interval);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Some(engine) = engine.upgrade() else { return };
        let catalog = engine.cluster.catalog();
        report_missing_regions(&engine, &catalog, &mut missing_regions);
        let result = match catalog.repositories().logged().filter(|_| engine.cluster.is_cluster_coordinator()) {
            Some(repository) => Box::pin(archive(&engine, repository, &mut archiver)).await,
            None => Ok(false),
        };
        if matches!(result, Ok(false)) {
            gauge!("atoll_change_log_lag_seconds").set(0.0);
        }
        match result {
            Ok(_) => job.record_success(),
            Err(error) => rounds.reset_after(job.record_round(Err(error), interval)),
        }
    }
}

/// Reports the regions that hold up the archive and the slots. The others keep committing, and thus fill `max_log`.
fn report_missing_regions(engine: &EngineShared, catalog: &Catalog, reported: &mut Vec<String>) {
    let sites = catalog.sites();
    let mut missing = vec![];
    if catalog.change_log().is_some() && engine.cluster.is_cluster_coordinator() && !sites.regions().is_empty() {
        let nodes = engine.cluster.nodes();
        for region in sites.regions() {
            let is_live = |node: &NodeInfo| node.region.as_deref() == Some(region) && node.state == NodeInfo::ALIVE;
            if !nodes.iter().any(is_live) {
                missing.push(region.to_owned());
            }
        }
    }
    for region in missing.iter().filter(|region| !reported.contains(*region)) {
        tracing::warn!(%region, "the change log waits for the regional tables of a region that does not respond");
    }
    gauge!("atoll_change_log_missing_regions").set(missing.len() as f64);
    *reported = missing;
}

/// Runs one round. Returns false if this node has no log to archive.
async fn archive(engine: &Arc<EngineShared>, repository: &Repository, archiver: &mut Archiver) -> Result<bool> {
    let term = engine.cluster.term();
    let capture = engine.cluster.change_log();
    let Some(mut status) = capture.status().await? else { return Ok(false) };
    let log = engine.cluster.catalog().change_log().clone();
    let is_current = log.is_some_and(|log| (log.archive(), log.repository) == (Some(status.id), Some(repository.id)));
    if !is_current || !engine.cluster.is_cluster_coordinator() || engine.cluster.term() != term {
        return Ok(false);
    }
    let round = async {
        let store = Box::pin(open_for_log(engine, repository)).await?;
        archiver.hurry_to(awaited_stamp(&*engine.cluster).await?);
        archiver.archive(&*capture, &mut status, store.objects().clone(), blob_copier(engine, store)).await
    };
    let result = round.await;
    if let Err(error) = &result
        && error.kind() != ErrorKind::CoordinatorChanged
    {
        Archiver::handle_failure(&*capture, &mut status, error, repository.max_log()).await?;
    }
    gauge!("atoll_change_log_lag_seconds").set((clock::now() - status.archived.stamp.time).max(0) as f64 / 1e6);
    result.map(|()| true)
}

fn blob_copier(engine: &Arc<EngineShared>, store: RepositoryStore) -> CopyBlob {
    let shared = Arc::new((store, engine.cluster.backups().cluster(), engine.blob_stores()));
    Arc::new(move |row: Row| {
        let shared = shared.clone();
        let copied = async move {
            let (store, cluster, sources) = &*shared;
            let blob = blobs::from_row(&row)?;
            match blobs::copy(store, *cluster, &blob, &**sources).await {
                // One blob that no longer exists must not stop the log of all tables.
                Err(error) if matches!(error.kind(), ErrorKind::NoRow | ErrorKind::DataCorrupted) => {
                    tracing::error!(blob = blob.id, %error, "could not archive a blob");
                    Ok(())
                }
                copied => copied.map(drop),
            }
        };
        copied.boxed()
    })
}
