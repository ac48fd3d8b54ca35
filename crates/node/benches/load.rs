//! Measures the cost per row of writing through the node into the embedded store. Covers simple tables, derived
//! fragmentation (which looks up the parent row), and the demo's readings in COPY-sized batches with sorted and
//! shuffled keys.
//!
//! `cargo bench -p atoll-node [-- NAME]` prints microseconds per row. The differences between the lines are the cost of
//! row placement, cross-fragment uniqueness checks and foreign keys.

#[path = "../tests/node/fixture/mod.rs"]
mod fixture;

use atoll_model::{NewFragmentation, Result, Row, Value};
use atoll_ports::cluster::{Cluster, WriteMode};
use atoll_ports::site::RowChange;
use fixture::*;
use std::time::{Duration, Instant};

/// The allocator that the server uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USERS: i32 = 10_000;
const ROWS: i32 = 400_000;
const READINGS: i32 = 1_000_000;
/// Number of rows per batch, as in COPY.
const BATCH_ROWS: i32 = 2048;

async fn load(fixture: &TestNode, name: &str, count: i32, row: impl Fn(i32) -> Row) -> Result<()> {
    let name_filter = std::env::args().skip(1).find(|a| !a.starts_with('-'));
    if name_filter.is_some_and(|name_filter| name_filter != name) {
        return Ok(());
    }
    let table = fixture.table(name);
    let txn = fixture.node.begin(short_timeout_options());
    let mut write_time = Duration::ZERO;
    for from in (0..count).step_by(BATCH_ROWS as usize) {
        let rows = (from..(from + BATCH_ROWS).min(count)).map(|i| RowChange::Insert(row(i))).collect();
        let start = Instant::now();
        txn.write(&table, rows, WriteMode::Plain).await?;
        write_time += start.elapsed();
    }
    let start = Instant::now();
    txn.commit().await?;
    let commit_time = start.elapsed();
    let micros = |d: Duration| d.as_secs_f64() * 1e6 / f64::from(count);
    println!("{name:>12}  written {:.3} us/row, committed {:.3} us/row", micros(write_time), micros(commit_time));
    Ok(())
}

/// Generates a row like those of the readings table in the news demo.
fn reading(i: i32) -> Row {
    let hash = i.wrapping_mul(7919);
    vec![
        Value::Int8(i.into()),
        text(&format!("u{}", hash.rem_euclid(USERS))),
        text(&format!("a{}", hash.wrapping_mul(31).rem_euclid(USERS))),
        Value::Timestamp(1_500_000_000_000_000 + i64::from(i) * 10_000_000),
        int(hash.rem_euclid(100)),
        Value::Bool(hash % 3 == 0),
        Value::Bool(hash % 5 == 0),
        Value::Bool(hash % 7 == 0),
    ]
}

async fn run() -> Result<()> {
    let fixture = TestNode::new().await?;
    let mut unfragmented = table("one_piece", "id int key, uid text, n int");
    unfragmented.sites = vec!["s1".into()];
    fixture.create(unfragmented).await?;
    fixture.create(table("hash", "id int key, uid text, n int")).await?;
    fixture.create(by_list(table("users", "uid text key, region text"), "region")).await?;
    fixture.ddl(list_fragment("users", "users_bj", &["bj"], "s1")).await?;
    fixture.ddl(list_fragment("users", "users_hk", &["hk"], "s2")).await?;
    fixture.create(derived(table("reads", "id int key, uid text, n int"), "users", "uid")).await?;
    let mut global_key_table = table("spanning", "id int key, uid text, n int");
    global_key_table.fragmentation = NewFragmentation::Hash(vec!["n".into()]);
    global_key_table.fragments = Some(2);
    fixture.create(global_key_table).await?;
    let user = |i: i32| vec![text(&format!("u{i}")), text(if i % 3 == 0 { "bj" } else { "hk" })];
    fixture.insert("users", (0..USERS).map(user).collect()).await?;
    let row = |i: i32| vec![int(i), text(&format!("u{}", (i.wrapping_mul(7919)).rem_euclid(USERS))), int(i % 100)];
    for name in ["one_piece", "hash", "spanning", "reads"] {
        load(&fixture, name, ROWS, row).await?;
    }
    for name in ["readings", "shuffled"] {
        let columns = "rid int8 key, uid text, aid text, read_at timestamp, read_time_s int, \
            agree bool, comment bool, share bool";
        let mut readings = table(name, columns);
        readings.sites = vec!["s1".into()];
        fixture.create(readings).await?;
    }
    load(&fixture, "readings", READINGS, reading).await?;
    // The multiplier is coprime with the row count, so every key occurs exactly once.
    load(&fixture, "shuffled", READINGS, |i| reading((i64::from(i) * 611_953 % i64::from(READINGS)) as i32)).await?;
    Ok(())
}

fn main() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().map_err(|e| atoll_model::Error::internal(e.to_string()))?;
    runtime.block_on(run())
}
