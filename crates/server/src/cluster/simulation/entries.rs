//! Changes the entries of a global index directly at their group's leader, which no statement can do.
//!
//! Invariants under test: VERIFY reports every kind of difference, and REINDEX repairs it. DDL finds a commit in flight
//! from the moment that it reaches the leader.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_model::{EntryTable, Error, ErrorKind, IndexId, Result, Row, Value};
use atoll_node::Node;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::site::{Branch, BranchOptions, Replica, RowChange, Site};
use atoll_sim::{Run, Trace};
use futures::FutureExt as _;

use super::child;
use super::client::Client;
use super::fixture::{fixed_latency, run_on_first_node};
use super::world::World;
use crate::cluster::process::ThisNode;

const LATENCY: Duration = Duration::from_millis(5);

/// The entry for a value whose fragment this node leads.
struct LocalEntry {
    entries: EntryTable,
    group: Arc<dyn Site>,
    replica: Replica,
    code: i32,
}

impl LocalEntry {
    fn find(node: &Node, mut codes: RangeInclusive<i32>) -> Result<LocalEntry> {
        let entries = node.catalog().global_indexes().all().pop();
        let entries = entries.ok_or_else(|| Error::internal("the table has no global index"))?;
        let found = codes.find_map(|code| {
            let fragment = &entries.stored.fragments[entries.fragment_with(&[Value::Int4(code)])?];
            let site = *fragment.replicas.first()?;
            let replica = Replica::new(site, fragment.id, entries.stored.clone());
            Some(LocalEntry { entries: entries.clone(), group: node.group(site).ok()?, replica, code })
        });
        found.ok_or_else(|| Error::internal("this node leads none of the entries"))
    }

    /// Returns the entry that the row with this ID would have.
    fn of_row(&self, id: i32) -> Row {
        let mut row = vec![Value::Int4(id), Value::Int4(self.code)];
        row.resize(self.entries.indexed.columns.len(), Value::Null);
        self.entries.entry_of(&row).expect("the value is not NULL")
    }

    async fn begin(&self, change: RowChange) -> Result<Arc<dyn Branch>> {
        let branch = self.group.begin(BranchOptions::default()).await?;
        branch.apply(&self.replica, vec![change]).await?;
        Ok(branch)
    }

    async fn write(&self, change: RowChange) -> Result<()> {
        self.begin(change).await?.commit().await.map(drop)
    }
}

async fn assert_finding(client: &mut Client, expected: Option<&str>) -> Result<()> {
    let report = format!("{:?}", client.query("VERIFY TABLE t").await?);
    assert_eq!(report.contains("index t_code_key"), expected.is_some(), "{report}");
    assert!(report.contains(expected.unwrap_or("summary")), "{report}");
    Ok(())
}

/// Inserts an entry without a row. A commit first needs a timestamp from another node, and the node of its session can
/// fail meanwhile.
async fn insert_during_ddl(unused: &LocalEntry) -> Result<()> {
    let writer = unused.begin(RowChange::Insert(unused.of_row(unused.code))).await?;
    let mut commit = std::pin::pin!(writer.commit());
    assert!(commit.as_mut().now_or_never().is_none());
    let options = BranchOptions { lock_timeout: Duration::from_millis(1), ..BranchOptions::default() };
    let ddl = unused.group.begin(options).await?;
    let built = ddl.build_index(&unused.replica, IndexId(1)).await;
    assert_eq!(built.map_err(|error| error.kind()), Err(ErrorKind::LockTimeout));
    ddl.rollback();
    commit.await.map(drop)
}

async fn check(mut client: Client, process: Weak<ThisNode>) -> Result<()> {
    client.set_up_default_groups().await?;
    client.query("CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE) WITH (fragments = 3)").await?;
    client.query("INSERT INTO t SELECT i, i FROM generate_series(1, 30) i").await?;
    assert_finding(&mut client, None).await?;
    let current = process.upgrade().and_then(|process| process.current()).expect("the node runs transactions");
    let used = LocalEntry::find(&current.node(), 1..=30)?;
    let unused = LocalEntry::find(&current.node(), 31..=60)?;

    insert_during_ddl(&unused).await?;
    assert_finding(&mut client, Some("has 31 entries for 30 rows")).await?;
    unused.write(RowChange::Delete(unused.of_row(unused.code))).await?;
    used.write(RowChange::Delete(used.of_row(used.code))).await?;
    assert_finding(&mut client, Some("has 29 entries for 30 rows")).await?;
    used.write(RowChange::Insert(used.of_row(-1))).await?;
    assert_finding(&mut client, Some("has entries that differ from their rows")).await?;

    client.query("REINDEX INDEX t_code_key").await?;
    while client.number("SELECT count(*) FROM atoll.global_indexes WHERE state = 'ready'").await? == 0 {
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    assert_finding(&mut client, None).await?;
    let lookup = format!("SELECT id::bigint FROM t WHERE code = {}", used.code);
    assert_eq!(client.number(&lookup).await?, i64::from(used.code));
    Ok(())
}

fn simulate(seed: u64) -> Result<(), String> {
    let world = World::new(seed, fixed_latency(LATENCY));
    run_on_first_node(world, async |handle| check(handle.client(), handle.process.clone()).await)
}

#[test]
fn verify_finds_wrong_entries_and_ddl_waits_for_a_commit() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
