//! Terminates the connections on which an ended incarnation could still commit.
//!
//! Invariant: a terminated backend stays listed until its transaction has ended, so a fence returns only afterwards.

use super::connection::SiteConnection;
use super::shared::SharedSite;
use crate::site::owner::Owner;
use atoll_model::Result;
use atoll_ports::site::FenceTarget;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio_postgres::types::Type;

/// The interval between checks that terminated connections have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Selects the connections by their [markers](Owner).
const MARKED: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
     WHERE datname = current_database() AND application_name LIKE $1 AND application_name NOT LIKE $2";

/// Selects this user's transactions that have written in the schema `$1`, and are older than `$2` seconds.
const EARLIER_WRITERS: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
     WHERE datname = current_database() AND usename = session_user \
     AND xact_start < now() - $2::float8 * interval '1 second' \
     AND pid IN (SELECT l.pid FROM pg_locks l JOIN pg_class c ON c.oid = l.relation \
         JOIN pg_namespace n ON n.oid = c.relnamespace WHERE l.mode = 'RowExclusiveLock' AND n.nspname = $1)";

/// No transaction of this process is older.
static FIRST_USE: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Must be called before a site connects.
pub(super) fn record_first_use() {
    LazyLock::force(&FIRST_USE);
}

/// Implements [`Site::fence_incarnations`](atoll_ports::site::Site::fence_incarnations). The connections of a standalone
/// server have no marker, so those of its previous run are recognized by the age of their transactions.
pub(super) async fn terminate(site: &SharedSite, target: FenceTarget) -> Result<()> {
    let conn = SiteConnection::autocommit(&site.control).await?;
    let terminate_all = async {
        loop {
            let (sql, [first, second]) = match &site.owner {
                Some(owner) => (MARKED, name_patterns(owner, target)),
                None => (EARLIER_WRITERS, [site.options.schema.clone(), FIRST_USE.elapsed().as_secs_f64().to_string()]),
            };
            let rows = conn.query(sql, &[(&first, Type::TEXT), (&second, Type::TEXT)]).await?;
            if rows.first().and_then(|row| row.try_get::<_, i64>(0).ok()) == Some(0) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    site.control.with_control_timeout(terminate_all).await
}

/// Returns the patterns that the name of a fenced connection does and does not match.
fn name_patterns(owner: &Owner, target: FenceTarget) -> [String; 2] {
    match target {
        FenceTarget::Incarnation(incarnation) => [format!("%[{}]", owner.marker_of(incarnation)), String::new()],
        FenceTarget::AllOthers => [format!("%[{}%]", owner.cluster_prefix()), format!("%[{}]", owner.own_marker())],
    }
}
