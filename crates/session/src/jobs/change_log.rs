//! Runs the archiver of the change log on the coordinator.
//!
//! Invariant: each round belongs to one epoch of the coordinator, so a deposed one cannot change the archiver's status.

use super::failover::demotion::Demotion;
use super::failover::fence::stop_if_superseded;
use crate::backups::access::{open_for_fenced_log, open_for_log};
use crate::backups::logged::awaited_stamp;
use crate::shared::EngineShared;
use atoll_backup::log::{Archiver, CopyBlob, Fork, Forks};
use atoll_backup::{RepositoryStore, blobs};
use atoll_model::{Catalog, ErrorKind, Repository, Result, Row, Stamp, StandbyPhase, clock, probes};
use atoll_ports::change_log::{ChangeCapture, LogStatus};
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
    let mut forked = None;
    let interval = probes::threshold("backup: interval of the archiver", INTERVAL / 5, INTERVAL);
    let mut rounds = tokio::time::interval(interval);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Some(engine) = engine.upgrade() else { return };
        let catalog = engine.cluster.catalog();
        report_missing_regions(&engine, &catalog, &mut missing_regions);
        let archives = engine.cluster.is_cluster_coordinator() && !catalog.is_following();
        let result = match catalog.repositories().logged().filter(|_| archives) {
            Some(repository) => Box::pin(archive(&engine, repository, &mut archiver, &mut forked)).await,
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
async fn archive(
    engine: &Arc<EngineShared>,
    repository: &Repository,
    archiver: &mut Archiver,
    forked: &mut Option<Stamp>,
) -> Result<bool> {
    let term = engine.cluster.term();
    let capture = engine.cluster.change_log();
    let Some(mut status) = capture.status().await? else { return Ok(false) };
    let log = engine.cluster.catalog().change_log().clone();
    let is_current = log.is_some_and(|log| (log.archive(), log.repository) == (Some(status.id), Some(repository.id)));
    if !is_current || !engine.cluster.is_cluster_coordinator() || engine.cluster.term() != term {
        return Ok(false);
    }
    let standby = engine.cluster.catalog().standby().clone();
    let mut round = Round { engine, repository, capture: &*capture, status: &mut status, archiver, forked };
    let result = match standby.as_deref() {
        None => round.continue_log().await,
        Some(standby) if standby.phase == StandbyPhase::Demoting => {
            Box::pin(round.end_log(&Demotion { engine, repository, options: &standby.options })).await
        }
        Some(_) => return Box::pin(round.complete_abandoned_log()).await.map(|()| false),
    };
    if let Err(error) = &result {
        if error.kind() == ErrorKind::ObjectInUse && Box::pin(stop_if_superseded(engine, repository)).await? {
            return Ok(false);
        }
        // A former primary discards nothing. It accepts no more changes, and may have the only record of its last ones.
        if error.kind() != ErrorKind::CoordinatorChanged && !engine.cluster.catalog().is_standby() {
            Archiver::handle_failure(&*capture, &mut status, error, repository.max_log()).await?;
        }
    }
    gauge!("atoll_change_log_lag_seconds").set((clock::now() - status.archived.stamp.time).max(0) as f64 / 1e6);
    result.map(|()| true)
}

/// The work of one round.
struct Round<'a> {
    engine: &'a Arc<EngineShared>,
    repository: &'a Repository,
    capture: &'a dyn ChangeCapture,
    status: &'a mut LogStatus,
    archiver: &'a mut Archiver,
    /// The last log whose fork is known to be in the repository.
    forked: &'a mut Option<Stamp>,
}

impl Round<'_> {
    async fn continue_log(&mut self) -> Result<()> {
        let store = self.open().await?;
        self.archiver.hurry_to(awaited_stamp(&*self.engine.cluster).await?);
        self.archive(&store).await
    }

    /// Archives the last commits of a primary that is being demoted, and hands over.
    async fn end_log(&mut self, demotion: &Demotion<'_>) -> Result<()> {
        let Some(last) = demotion.prepare(self.status).await? else { return Ok(()) };
        let store = self.open().await?;
        self.archive_through(&store, last).await?;
        // A segment has the furthest position of each sequence in its span. Only the next one shows a lower `setval`.
        let end = self.status.archived.stamp;
        self.archive_through(&store, Stamp { time: end.time + 1, ..end }).await?;
        demotion.finish(&store, self.status).await
    }

    async fn archive_through(&mut self, store: &RepositoryStore, stamp: Stamp) -> Result<()> {
        while self.status.archived.stamp < stamp {
            self.archiver.hurry_to(stamp);
            self.archive(store).await?;
        }
        Ok(())
    }

    /// Archives the commits of a fenced primary, once a fork tells all readers to ignore them.
    async fn complete_abandoned_log(&mut self) -> Result<()> {
        let store = Box::pin(open_for_fenced_log(self.engine, self.repository)).await?;
        if Forks::read(store.objects()).await?.successor(self.status.archived.log).is_none() {
            return Ok(());
        }
        self.archiver.hurry_to(awaited_stamp(&*self.engine.cluster).await?);
        self.archive(&store).await
    }

    /// Opens the repository as its writer. Records where the log continues that of the previous primary.
    async fn open(&mut self) -> Result<RepositoryStore> {
        let store = Box::pin(open_for_log(self.engine, self.repository)).await?;
        let log = self.status.archived.log;
        let catalog = self.engine.cluster.catalog();
        let own = catalog.change_log().as_ref().filter(|own| own.archive() == Some(self.status.id));
        if let Some(parent) = own.and_then(|own| own.parent).filter(|_| *self.forked != Some(log)) {
            let cluster = self.engine.cluster.backups().cluster();
            let fork = Fork { generation: parent.generation, cluster, parent: parent.position, log };
            Box::pin(fork.write(store.objects())).await?;
            *self.forked = Some(log);
        }
        Ok(store)
    }

    async fn archive(&mut self, store: &RepositoryStore) -> Result<()> {
        let copy_blob = blob_copier(self.engine, store.clone());
        Box::pin(self.archiver.archive(self.capture, self.status, store.objects().clone(), copy_blob)).await
    }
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
