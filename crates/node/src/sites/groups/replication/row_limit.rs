//! Rejects a row that some member could not store, before it is logged.
//!
//! MySQL servers limit the size of a statement, each by its own `max_allowed_packet`. A committed row that exceeds a
//! follower's limit would prevent that follower from applying the log.
//!
//! Invariant: a large row is checked against the current limit of every reachable member, and against the last known
//! limit of the others. Test: `row_must_fit_packet_limit_of_every_member`.

use super::driver::Driver;
use super::member::Member;
use super::member_handle::MemberHandle;
use atoll_model::{Error, ErrorKind, Result, Row, SiteEngine, Table, Value, text};
use atoll_ports::site::RowChange;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Rows below this size are not checked. A member that stores the log accepts statements several times as large.
const MIN_CHECKED_ROW_BYTES: usize = 64 << 10;
/// Upper bounds on a statement's overhead in bytes: per column, and for the table name and key.
const COLUMN_OVERHEAD: usize = 256;
const STATEMENT_OVERHEAD: usize = 4096;
/// Interval between reads of a member's limit, so that a recent value is available if the member goes down.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps a member's limit up to date. Never returns.
pub(crate) async fn watch(driver: Arc<Driver>, member: Arc<Member>) -> Error {
    while member.site.engine() == SiteEngine::Mysql {
        refresh(&driver, &member).await;
        sleep(REFRESH_INTERVAL).await;
    }
    std::future::pending().await
}

/// Reads a member's limit, or returns the last known one if the member does not respond.
async fn refresh(driver: &Driver, member: &Member) -> Option<usize> {
    match timeout(driver.setup.options.failure_timeout, member.site.statement_limit()).await {
        Ok(Ok(limit)) => {
            driver.update_state(|state| state.member_mut(member.id()).statement_limit = limit);
            limit
        }
        _ => driver.with_state(|state| state.members[&member.id()].statement_limit),
    }
}

/// Checks that every member can store the rows that `changes` write.
///
/// # Errors
/// `ProgramLimit`, naming the member.
pub(crate) async fn check(leader: &MemberHandle, table: &Table, changes: &[RowChange]) -> Result<()> {
    // All members have the same engine.
    if leader.member.site.engine() != SiteEngine::Mysql {
        return Ok(());
    }
    let driver = &*leader.driver;
    let Some(size) = changes.iter().filter_map(|change| statement_size(table, change)).max() else { return Ok(()) };
    let members: Vec<Arc<Member>> = driver
        .with_state(|state| state.members_where(|_| true).map(|member_state| member_state.member.clone()).collect());
    let limits = join_all(members.iter().map(|member| refresh(driver, member))).await;
    let known_limits = members.iter().zip(limits).filter_map(|(member, limit)| Some((limit?, member.name.as_str())));
    match known_limits.min() {
        Some((limit, member)) if size > limit => {
            let group = driver.name();
            let message = format!("row is too large for member \"{member}\" of replica group \"{group}\"");
            Err(Error::new(ErrorKind::ProgramLimit, message)
                .detail(format!(
                    "The row needs {size} bytes, and the member accepts statements of up to {limit} bytes."
                ))
                .hint("Raise max_allowed_packet on every member of the group.")
                .table(&table.name))
        }
        _ => Ok(()),
    }
}

/// Returns an upper bound on the size of a statement that writes the new row. Returns `None` for a deletion or a small
/// row.
fn statement_size(table: &Table, change: &RowChange) -> Option<usize> {
    let row: &Row = match change {
        RowChange::Insert(new) | RowChange::Update { new, .. } => new,
        RowChange::Delete(_) => return None,
    };
    if row.iter().map(Value::size).sum::<usize>() < MIN_CHECKED_ROW_BYTES {
        return None;
    }
    let sizes = table.columns.iter().zip(row).map(|(column, value)| match value {
        // Arrays are sent as text.
        Value::Array(_) => text::to_text(&column.ty, value).len(),
        _ => value.size(),
    });
    Some(sizes.sum::<usize>() + row.len() * COLUMN_OVERHEAD + STATEMENT_OVERHEAD)
}
