//! The supervisor of background jobs. It restarts a job that panics, sets the delay before a retry, and reports failures.
//!
//! A job is a loop that can start again from the catalog and other shared state. Like the metrics recorder, the list of
//! jobs belongs to the process.
//!
//! Invariant: a job's state exists exactly as long as the job runs, so no error outlives its job.

use crate::task;
use atoll_model::{Error, RelationId, Result};
use atoll_scheduler::Work;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use metrics::{Gauge, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The delay after a job's first failure. It doubles up to `MAX_RETRY_DELAY`.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A periodic job is retried after this time if its interval is longer.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Time for which a job may fail without a warning. Short failures are normal while nodes start and stop.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// A restarted job that reports no failure for this time has recovered from its panic.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

static JOBS: Mutex<Vec<Weak<Mutex<JobState>>>> = Mutex::new(Vec::new());

/// Names a job. Nodes exchange this type, so its fields never change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobId {
    /// What the job does. It is a metric label, so it comes from a closed set.
    pub kind: String,
    /// The object for which the job runs.
    pub object: Option<RelationId>,
}

impl JobId {
    /// The kind of job that runs a consumer.
    pub const CONSUMER: &str = "consumer";
    /// The kind of job that publishes a changefeed.
    pub const CHANGEFEED: &str = "changefeed";
    /// The kind of job that refreshes a materialized view.
    pub const REFRESH: &str = "refresh";

    /// Names a job that runs for one object.
    pub fn of(kind: &'static str, object: RelationId) -> JobId {
        JobId { kind: kind.to_owned(), object: Some(object) }
    }

    /// Returns this job's error if it is among `jobs` and failing.
    pub fn error_in<'a>(&self, jobs: &'a [JobStatus]) -> Option<&'a str> {
        jobs.iter().find(|job| job.id == *self)?.error.as_deref()
    }
}

impl From<&'static str> for JobId {
    fn from(kind: &'static str) -> JobId {
        JobId { kind: kind.to_owned(), object: None }
    }
}

/// The state of a running job. Nodes exchange this type, so its fields never change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobStatus {
    /// The job.
    pub id: JobId,
    /// The number of failures since the last success.
    pub failures: u32,
    /// The number of restarts after a panic.
    pub panics: u32,
    /// The last error, while the job is failing.
    pub error: Option<String>,
}

struct JobState {
    status: JobStatus,
    /// The object's name, for the log.
    name: Option<String>,
    failing_since: Option<Instant>,
    /// True if the current error has been logged as a warning.
    has_warned: bool,
    failing_jobs: Gauge,
}

impl JobState {
    fn clear_error(&mut self) {
        if self.failing_since.take().is_some() {
            self.failing_jobs.decrement(1);
            (self.status.failures, self.status.error, self.has_warned) = (0, None, false);
        }
    }
}

impl Drop for JobState {
    fn drop(&mut self) {
        self.clear_error();
    }
}

/// The handle through which a job reports its results.
pub struct JobHandle(Arc<Mutex<JobState>>);

impl JobHandle {
    fn register(id: JobId) -> JobHandle {
        describe_gauge!("atoll_jobs_failing", "Background jobs whose last attempt has failed, by kind");
        describe_counter!("atoll_job_panics_total", "Restarts of background jobs after a panic, by kind");
        counter!("atoll_job_panics_total", "kind" => id.kind.clone()).increment(0);
        let failing_jobs = gauge!("atoll_jobs_failing", "kind" => id.kind.clone());
        let status = JobStatus { id, failures: 0, panics: 0, error: None };
        let state = JobState { status, name: None, failing_since: None, has_warned: false, failing_jobs };
        let state = Arc::new(Mutex::new(state));
        let mut jobs = JOBS.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&state));
        JobHandle(state)
    }

    /// Sets the name under which the job's object appears in the log.
    pub fn set_name(&self, name: &str) {
        self.0.lock().name = Some(name.to_owned());
    }

    /// Records that the job has made progress or has nothing to do.
    pub fn record_success(&self) {
        let mut state = self.0.lock();
        if state.has_warned {
            let job = state.status.id.kind.as_str();
            let object = state.name.as_deref();
            tracing::info!(job, object, "background job has recovered");
        }
        state.clear_error();
    }

    /// Records a failure, and returns the delay before the retry.
    #[must_use]
    pub fn record_failure(&self, error: &Error) -> Duration {
        let mut guard = self.0.lock();
        let state = &mut *guard;
        if state.failing_since.is_none() {
            state.failing_jobs.increment(1);
        }
        let is_lasting = state.failing_since.get_or_insert_with(Instant::now).elapsed() >= WARNING_DELAY;
        let previous = state.status.error.replace(error.to_string());
        let is_new = previous != state.status.error;
        let job = state.status.id.kind.as_str();
        let object = state.name.as_deref();
        if is_lasting && (is_new || !state.has_warned) {
            tracing::warn!(job, object, %error, "background job keeps failing; retrying");
            state.has_warned = true;
        } else if is_new && !error.kind().sqlstate().starts_with("40") {
            tracing::info!(job, object, %error, "background job failed; retrying");
        }
        let delay = FIRST_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(state.status.failures));
        state.status.failures = state.status.failures.saturating_add(1);
        delay.min(MAX_RETRY_DELAY)
    }

    /// Records the result of a job that runs every `interval`, and returns the delay before its next round.
    #[must_use]
    pub fn record_round(&self, result: Result<()>, interval: Duration) -> Duration {
        match result {
            Ok(()) => {
                self.record_success();
                interval
            }
            Err(error) => self.record_failure(&error).max(interval.min(MAX_RETRY_INTERVAL)),
        }
    }

    fn record_panic(&self, payload: Box<dyn Any + Send>) -> Duration {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("unknown cause");
        let error = Error::panicked(format!("background job panicked: {text}"));
        let delay = self.record_failure(&error);
        let mut state = self.0.lock();
        state.status.panics = state.status.panics.saturating_add(1);
        let job = state.status.id.kind.as_str();
        let object = state.name.as_deref();
        counter!("atoll_job_panics_total", "kind" => job.to_owned()).increment(1);
        tracing::error!(job, object, %error, "restarting a background job");
        delay
    }

    fn failures(&self) -> u32 {
        self.0.lock().status.failures
    }
}

/// Returns the jobs of this process.
pub fn jobs() -> Vec<JobStatus> {
    JOBS.lock().iter().filter_map(Weak::upgrade).map(|job| job.lock().status.clone()).collect()
}

/// Runs a job in a task of its own. See [`supervise`].
pub fn spawn<F>(id: impl Into<JobId>, start: impl FnMut(JobHandle) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    task::spawn(supervise(id.into(), start));
}

/// Runs a job until it returns or the future is dropped. Calls `start` again after each panic.
pub fn supervise<F>(id: JobId, mut start: impl FnMut(JobHandle) -> F + Send + 'static) -> BoxFuture<'static, ()>
where
    F: Future<Output = ()> + Send + 'static,
{
    run_as_job(id, Box::new(move |job| start(job).boxed()))
}

fn run_as_job(id: JobId, start: StartJob) -> BoxFuture<'static, ()> {
    Work::job().run(restart_on_panic(id, start).boxed()).boxed()
}

type StartJob = Box<dyn FnMut(JobHandle) -> BoxFuture<'static, ()> + Send>;

async fn restart_on_panic(id: JobId, mut start: StartJob) {
    let job = JobHandle::register(id);
    loop {
        let attempt = async {
            let failures = job.failures();
            let mut running = start(JobHandle(job.0.clone()));
            if timeout(RECOVERY_TIME, &mut running).await.is_err() {
                if job.failures() == failures {
                    job.record_success();
                }
                running.await;
            }
        };
        let Err(payload) = AssertUnwindSafe(attempt).catch_unwind().await else { return };
        sleep(job.record_panic(payload)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(kind: &str) -> Option<JobStatus> {
        jobs().into_iter().find(|job| job.id.kind == kind)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_panics_shows_the_error_and_restarts() {
        let mut starts = 0;
        spawn("panicking", move |_| {
            starts += 1;
            async move {
                assert!(starts > 2, "start {starts}");
                sleep(RECOVERY_TIME * 2).await;
            }
        });
        sleep(Duration::from_secs(1)).await;
        assert!(JobId::from("panicking").error_in(&jobs()).is_some_and(|error| error.contains("panicked: start 2")));
        sleep(RECOVERY_TIME).await;
        assert_eq!(status("panicking").map(|job| (job.panics, job.failures, job.error)), Some((2, 0, None)));
        sleep(RECOVERY_TIME).await;
        assert!(status("panicking").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_ends_with_its_job() {
        let mut running = supervise("cancelled".into(), |job| async move {
            loop {
                let delay = job.record_failure(&Error::internal("broken"));
                sleep(delay).await;
            }
        });
        assert!(timeout(RECOVERY_TIME * 2, &mut running).await.is_err());
        assert!(status("cancelled").is_some_and(|job| job.error.is_some()));
        drop(running);
        assert!(status("cancelled").is_none());
    }

    #[test]
    fn the_retry_delay_doubles_until_a_success() {
        let job = JobHandle::register("retried".into());
        let error = Error::internal("broken");
        let delays: Vec<u128> = (0..100).map(|_| job.record_failure(&error).as_millis()).collect();
        assert_eq!([delays[0], delays[1], delays[6], delays[7], delays[99]], [50, 100, 3200, 5000, 5000]);
        job.record_success();
        assert_eq!(job.record_failure(&error), FIRST_RETRY_DELAY);
        assert_eq!(job.record_round(Err(error), Duration::from_secs(3600)), MAX_RETRY_INTERVAL);
    }
}
