//! Large moves and splits reach embedded targets as ingested files, and not through the journal.

use crate::fixture::{TestNode, by_list, index, int, list_fragment, table, text};
use crate::rig::TestResult;
use atoll_model::{CatalogCommand, NewFragmentation, NewTable, RepartitionOp, Row, SiteEngine};
use atoll_ports::cluster::{Cluster, MoveRequest};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Enough rows for the single chunks with which a copy begins, and for one slice.
const MOVED_ROWS: i32 = 38_000;

/// Enough rows for those chunks, and for a slice at each of two sites.
const SPLIT_ROWS: i32 = 56_000;

/// The start of each row's body, by which the row is found in the journal.
const MARKER: &str = "marker_of_a_row";

const COLUMNS: &str = "id int key, region text, u int, body text";

fn row(id: i32, u: i32) -> Row {
    vec![int(id), text("a"), int(u), text(&format!("{MARKER:x<100}"))]
}

async fn fill(test_node: &TestNode, rows: i32) -> TestResult {
    Ok(test_node.insert("t", (0..rows).map(|id| row(id, id)).collect()).await?)
}

/// Creates the table `t` with the empty fragment `t_a` on `s1`.
async fn list_table() -> TestResult<TestNode> {
    let test_node = TestNode::new().await?;
    test_node.create(NewTable { sites: vec![], ..by_list(table("t", COLUMNS), "region") }).await?;
    test_node.ddl(list_fragment("t", "t_a", &["a"], "s1")).await?;
    Ok(test_node)
}

/// Creates the table `t` with one empty hash fragment.
async fn hash_table() -> TestResult<TestNode> {
    let test_node = TestNode::new().await?;
    let fragmentation = NewFragmentation::Hash(vec!["id".into()]);
    test_node.create(NewTable { fragmentation, fragments: Some(1), ..table("t", COLUMNS) }).await?;
    Ok(test_node)
}

fn start_move(test_node: &TestNode, to: &str) -> JoinHandle<atoll_model::Result<()>> {
    let maintenance = test_node.node.maintenance();
    let request = MoveRequest { table: "t".into(), fragment: "t_a".into(), from: None, to: to.into(), wait: true };
    tokio::spawn(async move { maintenance.move_fragment(request).await })
}

fn start_split(test_node: &TestNode) -> JoinHandle<atoll_model::Result<()>> {
    let splitter = test_node.node.splitter();
    let table = test_node.table("t");
    let operation = RepartitionOp::Split { fragment: table.fragments[0].name.clone(), at: None };
    tokio::spawn(async move { splitter.repartition(&table.name, operation).await })
}

/// Counts the rows that have passed through the store's journal.
fn journaled_rows(test_node: &TestNode) -> TestResult<usize> {
    const BLOCK_BYTES: usize = 1 << 20;
    let zeros = vec![0_u8; BLOCK_BYTES];
    let mut written = vec![];
    for entry in fs::read_dir(test_node.dir.path().join("lsm"))? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "jnl") {
            continue;
        }
        let file = File::open(path)?;
        loop {
            let mut block: Vec<u8> = vec![];
            (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
            // The rest of a preallocated journal has only zeros.
            if zeros.starts_with(&block) {
                break;
            }
            written.append(&mut block);
        }
    }
    Ok(String::from_utf8_lossy(&written).matches(MARKER).count())
}

/// Returns the rows of `t` as `id: u`.
async fn read_rows(test_node: &TestNode) -> TestResult<BTreeMap<i32, i32>> {
    let mut rows = BTreeMap::new();
    for line in test_node.rows("t").await? {
        let cells: Vec<&str> = line.split(' ').collect();
        let earlier = rows.insert(cells[1].parse::<i32>()?, cells[3].parse::<i32>()?);
        assert_eq!(earlier, None, "duplicate row: {line}");
    }
    Ok(rows)
}

/// Fills the table and copies it. Of each of its new `replicas`, only the first chunks may pass through the journal.
async fn check_ingests(
    test_node: &TestNode,
    rows: i32,
    replicas: usize,
    start: impl FnOnce() -> JoinHandle<atoll_model::Result<()>>,
) -> TestResult {
    fill(test_node, rows).await?;
    let before = journaled_rows(test_node)?;
    start().await??;
    let journaled = (journaled_rows(test_node)? - before) / replicas;
    assert!((1..rows as usize / 2).contains(&journaled), "{journaled} of {rows} rows have passed through the journal");
    assert!(read_rows(test_node).await?.into_iter().eq((0..rows).map(|id| (id, id))), "the rows have changed");
    Ok(())
}

/// Inserts, updates and deletes rows all over the table until `copy` has ended, and then checks all rows.
async fn check_keeps_writes(test_node: &TestNode, rows: i32, copy: JoinHandle<atoll_model::Result<()>>) -> TestResult {
    let mut expected: BTreeMap<i32, i32> = (0..rows).map(|id| (id, id)).collect();
    let mut commits = 0;
    while !copy.is_finished() && commits < rows {
        // The factor is prime, so no row is chosen twice.
        let id = commits * 7919 % rows;
        let other = -1 - id;
        let (result, key, value) = match commits % 3 {
            0 => (test_node.delete("t", vec![row(id, id)]).await, id, None),
            1 => (test_node.update("t", row(id, id), row(id, other)).await, id, Some(other)),
            _ => (test_node.insert("t", vec![row(other, other)]).await, other, Some(other)),
        };
        match result {
            Ok(()) => {
                expected.remove(&key);
                expected.extend(value.map(|u| (key, u)));
                commits += 1;
            }
            Err(error) if error.kind().is_conflict() => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    copy.await??;
    assert!(commits > 0);
    assert!(read_rows(test_node).await? == expected, "the rows differ after {commits} commits");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_ingests_its_rows() -> TestResult {
    let test_node = list_table().await?;
    check_ingests(&test_node, MOVED_ROWS, 1, || start_move(&test_node, "s2")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_to_a_group_ingests_its_rows() -> TestResult {
    let test_node = list_table().await?;
    for name in ["m1", "m2", "m3"] {
        test_node.ddl(crate::rig::create_site(name, None)).await?;
    }
    let options = [("members".into(), "m1, m2, m3".into())].into();
    test_node.ddl(CatalogCommand::CreateSite { name: "g".into(), engine: SiteEngine::Quorum, options }).await?;
    check_ingests(&test_node, MOVED_ROWS, 3, || start_move(&test_node, "g")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_ingests_its_rows() -> TestResult {
    let test_node = hash_table().await?;
    check_ingests(&test_node, SPLIT_ROWS, 1, || start_split(&test_node)).await?;
    assert_eq!(test_node.table("t").fragments.len(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_move_keeps_concurrent_writes() -> TestResult {
    let test_node = list_table().await?;
    test_node.ddl(CatalogCommand::CreateIndex { table: "t".into(), index: index(&["u"], true) }).await?;
    fill(&test_node, MOVED_ROWS).await?;
    check_keeps_writes(&test_node, MOVED_ROWS, start_move(&test_node, "s2")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_split_keeps_concurrent_writes() -> TestResult {
    let test_node = hash_table().await?;
    fill(&test_node, MOVED_ROWS).await?;
    check_keeps_writes(&test_node, MOVED_ROWS, start_split(&test_node)).await
}
