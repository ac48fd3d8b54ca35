//! The records of running and recent backups, verifications and restores.
//!
//! Invariant: one task writes all versions of a record, so the outcome is written last. A job never fails because its
//! record cannot be written.

use super::{describe, save};
use atoll_backup::{Progress, ProgressReport};
use atoll_model::Result;
use atoll_model::clock::now;
use atoll_ports::cluster::Cluster;
use atoll_ports::progress::PhaseReport;
use atoll_ports::task::{self, Task};
use atoll_query::access::RunningBackup;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const KEY_PREFIX: &str = "backup/job/";
/// A key with this prefix and the ID of a job asks that job to stop.
const CANCEL_PREFIX: &str = "backup/cancel/";
const MAX_RECORDS: usize = 100;
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum time that a statement waits for a record to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A job that has not reported for this long has ended with its node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub(super) struct JobRecord {
    pub(super) id: String,
    pub(super) kind: String,
    pub(super) repository: String,
    /// The role, or `None` for a scheduled backup.
    pub(super) started_by: Option<String>,
    pub(super) started_at: i64,
    pub(super) updated_at: i64,
    pub(super) progress: ProgressReport,
    pub(super) outcome: Option<Result<(), String>>,
}

/// A running job. If it is dropped, it is recorded as canceled.
pub(crate) struct Job {
    pub(crate) progress: Arc<Progress>,
    outcome: oneshot::Sender<Result<(), String>>,
    reporter: Task<()>,
}

impl Job {
    pub(crate) async fn start(cluster: &Arc<dyn Cluster>, kind: &str, repository: &str, role: Option<&str>) -> Job {
        let started_at = now();
        let record = JobRecord {
            id: format!("{started_at:014x}{:04x}", rand::random::<u16>()),
            kind: kind.to_owned(),
            repository: repository.to_owned(),
            started_by: role.map(str::to_owned),
            started_at,
            updated_at: started_at,
            progress: ProgressReport::default(),
            outcome: None,
        };
        let progress = Arc::<Progress>::default();
        let mut reporter = Reporter { cluster: cluster.clone(), progress: progress.clone(), record };
        let (outcome, finished) = oneshot::channel();
        let (announce, announced) = oneshot::channel::<()>();
        let reporter = task::spawn(async move {
            reporter.report().await;
            drop(announce);
            reporter.run(finished).await;
        });
        let _ = timeout(WRITE_TIMEOUT, announced).await;
        Job { progress, outcome, reporter }
    }

    /// Records the job's result and returns it.
    pub(crate) async fn finish<T>(self, result: Result<T>) -> Result<T> {
        if self.outcome.send(result.as_ref().map(drop).map_err(describe)).is_ok() {
            let _ = timeout(WRITE_TIMEOUT, self.reporter).await;
        }
        result
    }
}

struct Reporter {
    cluster: Arc<dyn Cluster>,
    progress: Arc<Progress>,
    record: JobRecord,
}

impl Reporter {
    async fn run(mut self, mut finished: oneshot::Receiver<Result<(), String>>) {
        let outcome = loop {
            match timeout(REPORT_INTERVAL, &mut finished).await {
                Ok(outcome) => break outcome.unwrap_or_else(|_| Err("the statement was canceled".to_owned())),
                Err(_) => self.report().await,
            };
            let request = self.cluster.job_store().get(&format!("{CANCEL_PREFIX}{}", self.record.id)).await;
            if matches!(request, Ok(Some(_))) {
                self.progress.cancel();
            }
        };
        self.record.outcome = Some(outcome);
        // A job that a change of coordinator has ended can only report that in the next term.
        let finish = async {
            while !self.report().await {
                sleep(REPORT_INTERVAL).await;
            }
            self.remove_old_records().await
        };
        let _ = timeout(REPORT_TIMEOUT, finish).await;
    }

    /// Returns true if the record was written.
    async fn report(&mut self) -> bool {
        (self.record.progress, self.record.updated_at) = (self.progress.get(), now());
        save(&*self.cluster.job_store(), &format!("{KEY_PREFIX}{}", self.record.id), &self.record).await.is_ok()
    }

    async fn remove_old_records(&self) -> Result<()> {
        let store = self.cluster.job_store();
        for (key, _) in store.list(KEY_PREFIX).await?.into_iter().rev().skip(MAX_RECORDS) {
            store.put(&key, None).await?;
        }
        // The requests are listed first, so the job of each has a record by now.
        let requests = store.list(CANCEL_PREFIX).await?;
        if !requests.is_empty() {
            let running = running(&*self.cluster).await?;
            for (key, _) in requests {
                if !running.iter().any(|job| key.strip_prefix(CANCEL_PREFIX) == Some(job.id.as_str())) {
                    store.put(&key, None).await?;
                }
            }
        }
        Ok(())
    }
}

/// Asks a job on any node to stop. Returns false if it is not running.
pub(crate) async fn cancel(cluster: &dyn Cluster, id: &str) -> Result<bool> {
    if !running(cluster).await?.iter().any(|job| job.id == id) {
        return Ok(false);
    }
    cluster.job_store().put(&format!("{CANCEL_PREFIX}{id}"), Some(vec![1])).await.map(|()| true)
}

/// Returns the jobs that are running on any node, oldest first.
pub(crate) async fn running(cluster: &dyn Cluster) -> Result<Vec<RunningBackup>> {
    let describe = |job: JobRecord| RunningBackup {
        id: job.id,
        kind: job.kind,
        repository: job.repository,
        started_by: job.started_by,
        started_at: job.started_at,
        phase: PhaseReport {
            name: Some(job.progress.phase).filter(|name| !name.is_empty()),
            micros: u64::try_from(job.updated_at - job.started_at).unwrap_or(0),
            rows: job.progress.rows,
            total_rows: job.progress.total_rows,
        },
    };
    Ok(records(cluster).await?.into_iter().filter(|job| job.outcome.is_none()).map(describe).collect())
}

/// Returns the records of all nodes, oldest first.
pub(super) async fn records(cluster: &dyn Cluster) -> Result<Vec<JobRecord>> {
    let stored = cluster.job_store().list(KEY_PREFIX).await?;
    let mut records: Vec<JobRecord> = stored.iter().filter_map(|(_, json)| serde_json::from_slice(json).ok()).collect();
    for record in records.iter_mut().filter(|record| now() - record.updated_at > REPORT_TIMEOUT.as_micros() as i64) {
        record.outcome.get_or_insert_with(|| Err("the node that ran the job has stopped".to_owned()));
    }
    Ok(records)
}
