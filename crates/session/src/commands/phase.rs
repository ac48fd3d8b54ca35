//! Runs one of the transactions of a statement that has several, and retries it after conflicts and failovers for as
//! long as the session's `lock_timeout`.
//!
//! Invariant: each transaction is READ COMMITTED, and is durable before the next one starts.

use crate::statement::{SessionView, StatementContext};
use atoll_model::ErrorKind::{CoordinatorChanged, Deadlock, SerializationFailure, SiteUnavailable};
use atoll_model::{Outcome, Result};
use atoll_ports::site::BranchOptions;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time after which an unavailable site is no longer expected to get a new leader.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of deadlocks after which the work fails. A cycle through the locks of the client's transaction recurs.
const MAX_DEADLOCKS: u32 = 4;

/// Runs work in a side transaction, and commits it.
pub(super) fn run<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
    cx: &'a StatementContext,
    work: impl Fn(StatementContext) -> F + Send + Sync + 'a,
) -> BoxFuture<'a, Result<T>> {
    retry(cx, work).boxed()
}

async fn retry<T, F: Future<Output = Result<T>>>(
    cx: &StatementContext,
    work: impl Fn(StatementContext) -> F,
) -> Result<T> {
    let mut failing_since = None;
    let timeout = cx.txn.options().lock_timeout;
    let notices = &cx.view.session.notices;
    let earlier_notices = notices.lock().len();
    let mut deadlocks = 0;
    loop {
        let txn = cx.view.session.begin(BranchOptions { lock_timeout: timeout, ..BranchOptions::default() });
        txn.work_for(cx.txn.id());
        cx.view.session.check_private()?;
        let attempt = async {
            txn.begin_statement().await?;
            let value = work(StatementContext::new(SessionView { txn: txn.clone(), ..(*cx.view).clone() })).await?;
            txn.commit().await.map(|_| value)
        };
        let error = match attempt.await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        txn.rollback();
        deadlocks += u32::from(error.kind() == Deadlock);
        let can_retry = matches!(error.kind(), SerializationFailure | Deadlock | CoordinatorChanged | SiteUnavailable)
            && deadlocks < MAX_DEADLOCKS;
        // An attempt that reads a large table can itself take longer than the timeout.
        let elapsed = failing_since.get_or_insert_with(Instant::now).elapsed();
        let has_time = match error.kind() {
            SiteUnavailable => elapsed < FAILOVER_TIMEOUT,
            _ => timeout.is_zero() || elapsed < timeout,
        };
        if !(can_retry && has_time && error.outcome() == Outcome::Determinate) {
            return Err(error);
        }
        notices.lock().truncate(earlier_notices);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
