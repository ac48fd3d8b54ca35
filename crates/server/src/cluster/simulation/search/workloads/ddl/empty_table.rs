//! DDL that changes no row, on a table that has just been truncated. Such DDL commits without the table's replica
//! groups, so only the table lock orders it with the first write.
//!
//! Invariant under test: the index and the constraint cover every row, also one that is inserted meanwhile.

use futures::future::join;
use tokio::time::sleep;

use super::excuse_rejected_change;
use crate::cluster::simulation::search::draw::{millis_between, one_of};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Verdict, ensure};

const TABLE: &str = "ddl_empty";
const INDEX: &str = "ddl_empty_index";
const CHECK: &str = "ddl_empty_check";

pub async fn create(cx: &mut Context, placement: &Placement) -> Verdict {
    cx.client.query(&format!("CREATE TABLE {TABLE} (id int PRIMARY KEY, v int) {}", placement.clause("id"))).await?;
    Ok(())
}

/// Empties the table, and then adds the index or the constraint while another session inserts a row.
pub async fn change(cx: &mut Context) -> Verdict {
    let drop_check = format!("ALTER TABLE {TABLE} DROP CONSTRAINT IF EXISTS {CHECK}");
    let reset = format!("TRUNCATE {TABLE}; DROP INDEX IF EXISTS {INDEX}; {drop_check}");
    cx.client.query(&reset).await.map_err(excuse_rejected_change)?;
    let statement = if cx.rng.chance(600) {
        format!("CREATE INDEX IF NOT EXISTS {INDEX} ON {TABLE} (v)")
    } else {
        format!("{drop_check}, ADD CONSTRAINT {CHECK} CHECK (v >= 0)")
    };
    let id = cx.rng.below(100);
    let value = one_of(&mut cx.rng, &[-1, 1]);
    let insert = format!("INSERT INTO {TABLE} VALUES ({id}, {value}) ON CONFLICT (id) DO NOTHING");
    let pause = millis_between(&mut cx.rng, 1, 100);
    let mut writer = cx.client.another();
    let write = async {
        sleep(pause).await;
        writer.query(&insert).await
    };
    let (changed, written) = join(cx.client.query(&statement), write).await;
    // A statement that has failed may still have committed, and the next truncation would hide its effects.
    inspect(cx).await?;
    changed.and(written).map(drop).map_err(excuse_rejected_change)
}

pub async fn inspect(cx: &mut Context) -> Verdict {
    // A snapshot alone does not cover TRUNCATE or the constraint.
    cx.client.query(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK {TABLE} IN ROW EXCLUSIVE MODE")).await?;
    // The batch executor ignores the settings of the planner.
    let avoid_indexes =
        "SET LOCAL atoll.executor = rows; SET LOCAL enable_indexscan = off; SET LOCAL enable_indexonlyscan = off";
    let scanned = cx.client.number(&format!("{avoid_indexes}; SELECT count(*) FROM {TABLE}")).await?;
    let has_check = format!("EXISTS (SELECT FROM pg_constraint WHERE conname = '{CHECK}')");
    let violations = cx.client.number(&format!("SELECT count(*) FROM {TABLE} WHERE v < 0 AND {has_check}")).await?;
    ensure(violations == 0, || format!("{violations} rows violate {CHECK}"))?;
    let avoid_scans = "SET LOCAL enable_indexscan = on; SET LOCAL enable_seqscan = off";
    let found = cx.client.number(&format!("{avoid_scans}; SELECT count(*) FROM {TABLE} WHERE v >= -1")).await?;
    ensure(found == scanned, || format!("{INDEX} finds {found} of {scanned} rows"))?;
    cx.client.query("COMMIT").await?;
    Ok(())
}
