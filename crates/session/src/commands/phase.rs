//! Runs one of the transactions of a statement that has several, and retries it until the session's `lock_timeout`
//! has passed.
//!
//! Invariant: each transaction is READ COMMITTED, and is durable before the next one starts.

use crate::statement::{SessionView, StatementContext};
use atoll_model::ErrorKind::CoordinatorChanged;
use atoll_model::{Outcome, Result};
use atoll_ports::site::BranchOptions;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::time::{Duration, Instant};

/// The bounds on one wait for an exclusive lock, which grows with the total wait.
const MIN_LOCK_WAIT: Duration = Duration::from_millis(50);
const MAX_LOCK_WAIT: Duration = Duration::from_secs(5);

/// Runs work that shares its tables with writers.
pub(super) fn shared<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
    cx: &'a StatementContext,
    work: impl Fn(StatementContext) -> F + Send + Sync + 'a,
) -> BoxFuture<'a, Result<T>> {
    retry(cx, false, work).boxed()
}

/// Runs work that locks a table exclusively. New writers queue behind that request, so each attempt waits only briefly.
pub(super) fn exclusive<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
    cx: &'a StatementContext,
    work: impl Fn(StatementContext) -> F + Send + Sync + 'a,
) -> BoxFuture<'a, Result<T>> {
    retry(cx, true, work).boxed()
}

async fn retry<T, F: Future<Output = Result<T>>>(
    cx: &StatementContext,
    is_exclusive: bool,
    work: impl Fn(StatementContext) -> F,
) -> Result<T> {
    let started_at = Instant::now();
    let timeout = cx.txn.options().lock_timeout;
    let notices = &cx.view.session.notices;
    let earlier_notices = notices.lock().len();
    loop {
        let wait = (started_at.elapsed() / 10).clamp(MIN_LOCK_WAIT, MAX_LOCK_WAIT);
        let lock_timeout = if is_exclusive { wait } else { timeout };
        let txn = cx.view.session.begin(BranchOptions { lock_timeout, ..BranchOptions::default() });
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
        let can_retry = error.kind().is_conflict() || error.kind() == CoordinatorChanged;
        let has_time = timeout.is_zero() || started_at.elapsed() < timeout;
        if !(can_retry && has_time && error.outcome() == Outcome::Determinate) {
            return Err(error);
        }
        notices.lock().truncate(earlier_notices);
        tokio::time::sleep(2 * wait).await;
    }
}
