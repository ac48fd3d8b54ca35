//! The functions that take the process ID of a session on any node.
//!
//! Invariant: a signal reaches at most one session.

use super::context::{Call, CallContext};
use crate::access::send_signal;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::monitor::{SessionInfo, Signal};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Implements `pg_cancel_backend(pid)` and `pg_terminate_backend(pid, timeout)`.
pub(super) async fn signal(cx: &CallContext<'_>, call: &Call<'_>, signal: Signal) -> Result<Datum> {
    let process_id: i32 = call.argument(0)?;
    let monitor = cx.session.monitor();
    let timeout = u64::try_from(call.argument::<Option<i64>>(1)?.unwrap_or(0))
        .map_err(|_| Error::new(ErrorKind::NumericOutOfRange, "\"timeout\" must not be negative"))?;
    let is_sent = match monitor.find_sessions(Some(process_id)).await?.as_slice() {
        [] => false,
        [target] => send_signal(cx.session, target, signal).await?,
        _ => {
            let message = format!("sessions on several nodes have PID {process_id}");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("Process IDs are unique if the IDs of all nodes differ in their last three digits."));
        }
    };
    if !is_sent || timeout == 0 {
        return Ok(is_sent.into());
    }
    let ended = async {
        while !monitor.find_sessions(Some(process_id)).await.is_ok_and(|found| found.is_empty()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    Ok(tokio::time::timeout(Duration::from_millis(timeout), ended).await.is_ok().into())
}

/// Implements `pg_blocking_pids(pid)`.
pub(super) async fn blocking_pids(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let process_id: i32 = call.argument(0)?;
    let monitor = cx.session.monitor();
    // Most sessions are idle, and need no wait-for graph.
    let is_active =
        monitor.find_sessions(Some(process_id)).await?.iter().any(|found| found.state == SessionInfo::ACTIVE);
    let sessions = if is_active { monitor.sessions_with_blockers().await } else { vec![] };
    let waiters = sessions.into_iter().filter(|session| session.process_id == process_id);
    let blockers = waiters.flat_map(|waiter| waiter.blocked_by).map(Datum::Int4);
    Ok(Array::from_elements(TypeId::INT4, blockers.collect()).into())
}
