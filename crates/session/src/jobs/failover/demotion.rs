//! The steps of a demotion before and after its last segment. The archiver's job runs them.
//!
//! Invariant: the handover is written only when the archive has every commit, and nothing is archived after it.

use crate::backups::standby::{change, check_demotion};
use crate::backups::{BackupFlags, Job, back_up, standby_needs_backup};
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::standbys::{hand_over, handover};
use atoll_model::{Error, ErrorKind, LogPosition, Repository, Result, Stamp, StandbyChange, StandbyOptions};
use atoll_ports::change_log::LogStatus;
use atoll_ports::cluster::TableLock;
use atoll_ports::site::BranchOptions;
use atoll_ports::task::delay_point;
use std::sync::Arc;

/// A demotion in progress.
pub(in crate::jobs) struct Demotion<'a> {
    pub(in crate::jobs) engine: &'a Arc<EngineShared>,
    pub(in crate::jobs) repository: &'a Repository,
    pub(in crate::jobs) options: &'a StandbyOptions,
}

impl Demotion<'_> {
    /// Returns the stamp that the archive must reach, or `None` if the demotion has ended.
    pub(in crate::jobs) async fn prepare(&self, status: &LogStatus) -> Result<Option<Stamp>> {
        let engine = self.engine;
        // A deposed coordinator may have written an earlier handover for a demotion that was canceled.
        if handover(&engine.repository(self.repository).await?, status.archived.log).await? == Some(status.archived) {
            return self.follow(status.archived).await.map(|()| None);
        }
        // The statement's own commit may not have reached all nodes yet.
        change(engine, StandbyChange::Demote(self.options.clone())).await?;
        match check_demotion(engine).await {
            Err(error) if error.kind() == ErrorKind::NotInPrerequisiteState => {
                tracing::warn!(%error, "canceled a demotion");
                return change(engine, StandbyChange::Cancel(error.message().to_owned())).await.map(|()| None);
            }
            checked => checked?,
        }
        let has_leaderless_tables = self.settle_leaderless_tables().await?;
        if has_leaderless_tables || standby_needs_backup(&*engine.cluster, self.repository, status).await? {
            let job = Job::start(&engine.cluster, "backup", &self.repository.name, None).await;
            let mut notices = vec![];
            let result =
                Box::pin(back_up(engine, self.repository, BackupFlags::default(), &job.progress, &mut notices));
            let result = result.await;
            job.finish(result).await?;
        }
        delay_point("demotion: before the last segment").await;
        Ok(engine.cluster.change_log().position().await?.map(|position| position.stamp))
    }

    /// Checks that any replica of a leaderless table has all its writes. Returns false if there is no such table.
    async fn settle_leaderless_tables(&self) -> Result<bool> {
        let cluster = &self.engine.cluster;
        let catalog = cluster.catalog();
        let tables: Vec<_> = catalog.tables().values().filter(|table| table.leaderless().is_some()).cloned().collect();
        if tables.is_empty() {
            return Ok(false);
        }
        // These commits have no stamps, so only their locks show that they have ended.
        for table in &tables {
            let txn = cluster.begin(BranchOptions::default());
            txn.begin_statement().await?;
            txn.lock_table(table, TableLock::Exclusive).await?;
            txn.rollback();
        }
        let replicas = cluster.views().leaderless_replicas().await;
        for replica in &replicas {
            if replica.counts.is_none() || !cluster.is_fully_replicated(replica.fragment, &replica.progress.clock) {
                let site = catalog.sites().name_of(replica.site);
                let message = format!("waiting for the writes to leaderless tables at site \"{site}\"");
                return Err(Error::new(ErrorKind::SiteUnavailable, message));
            }
        }
        Ok(true)
    }

    /// Hands over, once the archive has reached the stamp from [`Demotion::prepare`].
    pub(in crate::jobs) async fn finish(&self, store: &RepositoryStore, status: &LogStatus) -> Result<()> {
        // The last segments have revealed a gap, so the next round takes a backup.
        if standby_needs_backup(&*self.engine.cluster, self.repository, status).await? {
            return Ok(());
        }
        delay_point("demotion: before the handover").await;
        hand_over(store, status.archived).await?;
        delay_point("demotion: after the handover").await;
        self.follow(status.archived).await
    }

    async fn follow(&self, origin: LogPosition) -> Result<()> {
        change(self.engine, StandbyChange::Follow { options: self.options.clone(), origin }).await?;
        tracing::info!("this cluster has been demoted, and all its commits are archived");
        Ok(())
    }
}
