//! Online fragment moves lose and duplicate no rows. Covers embedded sites and external databases, crashes of the node
//! and of a site, unique values, co-located tables and concurrent DDL.

use crate::fixture::{
    self, TestNode, by_list, derived, fully_replicated, index, int, list_fragment, ready_value, short_timeout_options,
    table, text,
};
use crate::rig::*;
use atoll_model::{CatalogCommand, ColumnMask, Error, ErrorKind, OnReplicaDown, Outcome, TableChange, Value};
use atoll_node::Node;
use atoll_ports::cluster::{Cluster, FragmentRef, MoveRequest, WriteMode};
use atoll_ports::site::{BranchOptions, Isolation, LockMode, LockWait, RowChange};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

over_engines!(
    each_engine: [
        move_with_concurrent_writers_preserves_rows,
        move_resumes_after_crash,
    ],
    mixed_pair: [
        move_waits_while_target_site_is_down,
        stale_replica_catches_up,
    ],
);

fn move_request(fragment: &str, to: &str) -> MoveRequest {
    MoveRequest { table: "t".into(), fragment: fragment.into(), from: None, to: to.into(), wait: true }
}

/// Returns a row of table `t`: the key `id`, region `a`, the value `n` and the unique value `u`.
fn row(id: i32, n: i32, u: i32) -> Vec<Value> {
    vec![int(id), text("a"), int(n), int(u)]
}

fn table_definition(sites: &[&str]) -> atoll_model::NewTable {
    let mut new = by_list(table("t", "id int key, region text, n int, u int"), "region");
    new.sites = sites.iter().map(|s| (*s).to_string()).collect();
    new
}

/// Reads the rows of a table from any replica, as `id: (n, u)`.
async fn read_rows(node: &Arc<Node>, name: &str) -> Result<BTreeMap<i32, (i32, i32)>, Error> {
    let txn = node.begin(long_lock_timeout());
    txn.begin_statement().await?;
    let rows = fixture::rows(&*txn, name).await?;
    let parse = |row: &String| {
        let cells: Vec<i32> = row.split_whitespace().filter_map(|cell| cell.parse().ok()).collect();
        assert_eq!(cells.len(), 3, "{row}");
        (cells[0], (cells[1], cells[2]))
    };
    let parsed: BTreeMap<_, _> = rows.iter().map(parse).collect();
    assert_eq!(parsed.len(), rows.len(), "duplicate row");
    Ok(parsed)
}

fn is_retryable(error: &Error) -> bool {
    error.kind().is_conflict() || error.kind() == ErrorKind::SiteUnavailable
}

/// A writer that owns a subset of the keys and tracks their expected values.
struct Writer {
    node: Arc<Node>,
    /// The writer's keys are congruent to this number modulo 3.
    writer_index: i32,
    isolation: Isolation,
    rows: BTreeMap<i32, (i32, i32)>,
    commits: usize,
}

impl Writer {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Result<Self, Error> {
        let mut seed = 12345_u64 + self.writer_index as u64;
        while !stop.load(Ordering::Relaxed) || self.commits == 0 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            match self.run_transaction((seed >> 33) as i32).await {
                Ok(rows) => {
                    self.rows = rows;
                    self.commits += 1;
                }
                Err(e) if is_retryable(&e) && e.outcome() == Outcome::Determinate => {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(self)
    }

    /// Inserts, deletes or updates a row, or swaps the unique values of two rows.
    async fn run_transaction(&self, random: i32) -> Result<BTreeMap<i32, (i32, i32)>, Error> {
        let mut rows = self.rows.clone();
        let id = (random.rem_euclid(400)) * 3 + self.writer_index;
        let mut changes = vec![];
        match (rows.get(&id).copied(), random.rem_euclid(4)) {
            (None, _) => {
                let u = rows.values().map(|(_, u)| *u).max().unwrap_or(0).max(self.writer_index) / 3 * 3
                    + 3
                    + self.writer_index;
                rows.insert(id, (random, u));
                changes.push(RowChange::Insert(row(id, random, u)));
            }
            (Some((n, u)), 0) => {
                rows.remove(&id);
                changes.push(RowChange::Delete(row(id, n, u)));
            }
            (Some((n, u)), 1) => {
                let Some((other, (m, v))) = rows.range(id + 1..).next().map(|(k, v)| (*k, *v)) else { return Ok(rows) };
                rows.insert(id, (n, v));
                rows.insert(other, (m, u));
                changes.push(RowChange::Update { old: row(id, n, u), new: row(id, n, v) });
                changes.push(RowChange::Update { old: row(other, m, v), new: row(other, m, u) });
            }
            (Some((n, u)), _) => {
                rows.insert(id, (random, u));
                changes.push(RowChange::Update { old: row(id, n, u), new: row(id, random, u) });
            }
        }
        let txn = self.node.begin(BranchOptions { isolation: self.isolation, ..long_lock_timeout() });
        let t = txn.catalog().table("t").expect("the table exists").clone();
        let keys: Vec<Vec<Value>> = changes
            .iter()
            .filter_map(|change| match change {
                RowChange::Update { old, .. } | RowChange::Delete(old) => Some(vec![old[0].clone()]),
                RowChange::Insert(_) => None,
            })
            .collect();
        if !keys.is_empty() {
            let fragment = FragmentRef { table: t.clone(), position: 0 };
            let locked = txn.lock(&fragment, &keys, LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
            assert_eq!(locked.iter().filter(|l| l.row.is_some()).count(), keys.len(), "a row is lost: {keys:?}");
        }
        txn.write(&t, changes, WriteMode::Plain).await?;
        txn.commit().await?;
        Ok(rows)
    }
}

fn start_writers(
    incarnation: &NodeIncarnation,
    initial_rows: &BTreeMap<i32, (i32, i32)>,
    stop: &Arc<AtomicBool>,
) -> Vec<tokio::task::JoinHandle<Result<Writer, Error>>> {
    let writer = |writer_index: i32| {
        let rows = initial_rows.iter().filter(|(id, _)| **id % 3 == writer_index).map(|(id, v)| (*id, *v)).collect();
        let isolation = if writer_index == 2 { Isolation::RepeatableRead } else { Isolation::ReadCommitted };
        let writer = Writer { node: incarnation.node.clone(), writer_index, isolation, rows, commits: 0 };
        incarnation.spawn(writer.run(stop.clone()))
    };
    (0..3).map(writer).collect()
}

fn join_writers(
    rig: &Rig,
    tasks: Vec<tokio::task::JoinHandle<Result<Writer, Error>>>,
) -> TestResult<BTreeMap<i32, (i32, i32)>> {
    let mut expected_rows = BTreeMap::new();
    for task in tasks {
        let writer = rig.incarnation().block_on(task)??;
        expected_rows.extend(writer.rows);
    }
    Ok(expected_rows)
}

/// Creates and fills a table with a single fragment on `pa`.
fn create_and_fill_table(rig: &Rig, rows: i32) -> TestResult<BTreeMap<i32, (i32, i32)>> {
    rig.ddl(CatalogCommand::CreateTable(Box::new(table_definition(&["home", "pa", "pb"]))))?;
    rig.ddl(list_fragment("t", "t_a", &["a"], "pa"))?;
    rig.ddl(CatalogCommand::CreateIndex { table: "t".into(), index: index(&["u"], true) })?;
    fill(rig, rows)
}

fn fill(rig: &Rig, rows: i32) -> TestResult<BTreeMap<i32, (i32, i32)>> {
    let node = rig.node().clone();
    rig.incarnation().block_on(async {
        for from in (0..rows).step_by(200) {
            let txn = node.begin(long_lock_timeout());
            fixture::insert(&*txn, "t", (from..rows.min(from + 200)).map(|id| row(id, id, id)).collect()).await?;
            txn.commit().await?;
        }
        Ok((0..rows).map(|id| (id, (id, id))).collect())
    })
}

fn replica_sites(node: &Node) -> Vec<String> {
    let catalog = node.catalog();
    let fragment = &catalog.table("t").expect("the table exists").fragments[0];
    fragment.replicas.iter().map(|s| catalog.sites()[s].name.clone()).collect()
}

fn move_with_concurrent_writers_preserves_rows(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    let initial_rows = create_and_fill_table(&rig, 1200)?;
    let stop = Arc::<AtomicBool>::default();
    let tasks = start_writers(rig.incarnation(), &initial_rows, &stop);
    for to in ["pb", "home", "pa"] {
        let node = rig.node().clone();
        rig.incarnation().block_on(async move { node.maintenance().move_fragment(move_request("t_a", to)).await })?;
        assert_eq!(replica_sites(rig.node()), [to]);
        std::thread::sleep(Duration::from_millis(100));
    }
    stop.store(true, Ordering::Relaxed);
    let expected = join_writers(&rig, tasks)?;
    rig.wait_until_resolved()?;
    let node = rig.node().clone();
    let actual_rows = rig.incarnation().block_on(async move { read_rows(&node, "t").await })?;
    assert_eq!(actual_rows, expected);
    let move_statuses = ready_value(rig.node().views().moves());
    assert_eq!(move_statuses.iter().filter(|m| m.state == "done").count(), 3, "{move_statuses:?}");
    // The old replicas on the other sites are purged.
    let deadline = Instant::now() + Duration::from_secs(60);
    while rig.control_runtime.block_on(rig.databases[1].replica_table_count())? > 0 {
        assert!(Instant::now() < deadline, "the old replica was not purged");
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn wait_until(description: &str, mut done: impl FnMut() -> bool) -> TestResult {
    // The backfill's backoff grows to ten seconds, and the machine may be busy.
    let deadline = Instant::now() + Duration::from_secs(180);
    while !done() {
        if Instant::now() > deadline {
            return Err(format!("timed out waiting until {description}").into());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Starts a move and waits until some rows are copied.
fn begin_move(rig: &Rig) -> TestResult {
    let node = rig.node().clone();
    rig.incarnation().block_on(async move {
        node.maintenance().move_fragment(MoveRequest { wait: false, ..move_request("t_a", "pb") }).await
    })?;
    wait_until("some rows are copied", || ready_value(rig.node().views().moves()).iter().any(|m| m.rows_written > 0))
}

fn move_resumes_after_crash(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    let initial_rows = create_and_fill_table(&rig, 3000)?;
    begin_move(&rig)?;
    rig.restart_node()?;
    wait_until("the replica serves", || replica_sites(rig.node()) == ["pb"])?;
    let node = rig.node().clone();
    let actual_rows = rig.incarnation().block_on(async move { read_rows(&node, "t").await })?;
    assert_eq!(actual_rows, initial_rows);
    let move_statuses = ready_value(rig.node().views().moves());
    assert!(move_statuses.iter().all(|m| m.state == "done"), "{move_statuses:?}");
    Ok(())
}

fn move_waits_while_target_site_is_down(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    let initial_rows = create_and_fill_table(&rig, 3000)?;
    begin_move(&rig)?;
    rig.crash_database(1);
    // The new replica's site is down, so the replica is marked stale and writes can continue.
    let stop = Arc::<AtomicBool>::default();
    let tasks = start_writers(rig.incarnation(), &initial_rows, &stop);
    wait_until("the replica is marked stale", || {
        ready_value(rig.node().views().moves()).iter().any(|m| m.state == "waiting for the site")
    })?;
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(replica_sites(rig.node()), ["pa"]);
    rig.restart_database(1)?;
    wait_until("the replica serves", || replica_sites(rig.node()) == ["pb"])?;
    stop.store(true, Ordering::Relaxed);
    let expected = join_writers(&rig, tasks)?;
    rig.wait_until_resolved()?;
    let node = rig.node().clone();
    let actual_rows = rig.incarnation().block_on(async move { read_rows(&node, "t").await })?;
    assert_eq!(actual_rows, expected);
    Ok(())
}

fn stale_replica_catches_up(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    let mut new = fully_replicated(table_definition(&["pa", "pb"]));
    new.on_replica_down = OnReplicaDown::CatchUp;
    new.uniques.push(index(&["u"], true));
    rig.ddl(CatalogCommand::CreateTable(Box::new(new)))?;
    let initial_rows = fill(&rig, 1200)?;
    rig.crash_database(0);
    let stop = Arc::<AtomicBool>::default();
    let tasks = start_writers(rig.incarnation(), &initial_rows, &stop);
    wait_until("the replica is marked stale", || replica_sites(rig.node()) == ["pb"])?;
    std::thread::sleep(Duration::from_millis(500));
    // The table's schema cannot be changed while one of its replicas is stale.
    let rejection = rig.ddl(CatalogCommand::CreateIndex { table: "t".into(), index: index(&["n"], false) });
    let rejection = rejection.err().and_then(|e| e.downcast::<Error>().ok()).map(|e| e.kind());
    assert_eq!(rejection, Some(ErrorKind::NotInPrerequisiteState));
    rig.restart_database(0)?;
    wait_until("both replicas serve", || replica_sites(rig.node()).len() == 2)?;
    stop.store(true, Ordering::Relaxed);
    let expected = join_writers(&rig, tasks)?;
    rig.wait_until_resolved()?;
    // Read the recovered replica alone.
    rig.crash_database(1);
    let node = rig.node().clone();
    let mut actual_rows = Err(Error::internal("never read"));
    for _ in 0..100 {
        let node = node.clone();
        actual_rows = rig.incarnation().block_on(async move { read_rows(&node, "t").await });
        if actual_rows.is_ok() {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(actual_rows?, expected);
    Ok(())
}

#[test]
fn rejects_write_while_site_is_down_without_catch_up() -> TestResult {
    let mut rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(fully_replicated(table_definition(&["pa", "pb"])))))?;
    let initial_rows = fill(&rig, 10)?;
    rig.crash_database(0);
    let node = rig.node().clone();
    for _ in 0..3 {
        let rejection = rig.incarnation().block_on(async {
            let txn = node.begin(long_lock_timeout());
            fixture::insert(&*txn, "t", vec![row(100, 1, 100)]).await?;
            txn.commit().await
        });
        assert_eq!(rejection.map_err(|e| e.kind()), Err(ErrorKind::SiteUnavailable));
    }
    assert_eq!(replica_sites(&node).len(), 2);
    rig.restart_database(0)?;
    let node = rig.node().clone();
    let mut actual_rows = rig.incarnation().block_on(read_rows(&node, "t"));
    for _ in 0..50 {
        if actual_rows.is_ok() {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
        actual_rows = rig.incarnation().block_on(read_rows(&node, "t"));
    }
    assert_eq!(actual_rows?, initial_rows);
    Ok(())
}

async fn embedded_fixture() -> atoll_model::Result<TestNode> {
    let test_node = TestNode::new().await?;
    test_node.create(table_definition(&["s1", "s2", "s3"])).await?;
    test_node.ddl(list_fragment("t", "t_a", &["a"], "s1")).await?;
    test_node.ddl(list_fragment("t", "t_b", &["b"], "s2")).await?;
    for from in (0..2000).step_by(500) {
        test_node.insert("t", (from..from + 500).map(|id| row(id, id, id)).collect()).await?;
    }
    Ok(test_node)
}

fn error_kind<T>(result: atoll_model::Result<T>) -> Option<ErrorKind> {
    result.err().map(|e| e.kind())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_fragments_between_embedded_sites() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    let before = test_node.rows("t").await?;
    test_node.node.maintenance().move_fragment(move_request("t_a", "s3")).await?;
    assert_eq!(replica_sites(&test_node.node), ["s3"]);
    assert_eq!(test_node.rows("t").await?, before);
    // Writes go only to the new replica.
    test_node.insert("t", vec![row(5000, 1, 5000)]).await?;
    test_node.node.maintenance().move_fragment(move_request("t_a", "s2")).await?;
    assert_eq!(test_node.rows("t").await?.len(), before.len() + 1);
    // Invalid moves are rejected.
    for (fragment, to, expected) in [
        ("t_a", "s2", ErrorKind::NotInPrerequisiteState),
        ("t_a", "nowhere", ErrorKind::UndefinedObject),
        ("t_z", "s1", ErrorKind::UndefinedTable),
    ] {
        assert_eq!(
            error_kind(test_node.node.maintenance().move_fragment(move_request(fragment, to)).await),
            Some(expected),
            "{fragment} to {to}"
        );
    }
    assert_eq!(
        error_kind(test_node.node.maintenance().cancel_move(&"t".into(), "t_a").await),
        Some(ErrorKind::NotInPrerequisiteState)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_can_be_cancelled_and_restarted() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    // A transaction that has written to the table blocks the switch to the new replica.
    let writer = test_node.node.begin(long_lock_timeout());
    let t = test_node.table("t");
    let node = test_node.node.clone();
    let move_task = tokio::spawn(async move { node.maintenance().move_fragment(move_request("t_a", "s3")).await });
    while test_node.table("t").fragments[0].joining.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(
        error_kind(writer.write(&t, vec![RowChange::Insert(row(9000, 1, 9000))], WriteMode::Plain).await),
        Some(ErrorKind::SerializationFailure)
    );
    writer.rollback();
    let writer = test_node.node.begin(long_lock_timeout());
    fixture::insert(&*writer, "t", vec![row(9000, 1, 9000)]).await?;
    let canceller = test_node.node.clone();
    let cancel_task = tokio::spawn(async move { canceller.maintenance().cancel_move(&"t".into(), "t_a").await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    writer.commit().await?;
    let move_result = move_task.await;
    let cancel_result = cancel_task.await;
    match (
        move_result.map_err(|e| Error::internal(e.to_string()))?,
        cancel_result.map_err(|e| Error::internal(e.to_string()))?,
    ) {
        // Either the move or the cancellation won the race.
        (Err(e), Ok(())) => assert_eq!(e.kind(), ErrorKind::NotInPrerequisiteState),
        (Ok(()), Err(e)) => assert_eq!(e.kind(), ErrorKind::NotInPrerequisiteState),
        other => panic!("{other:?}"),
    }
    assert!(test_node.table("t").fragments[0].joining.is_empty());
    let to = if replica_sites(&test_node.node) == ["s3"] { "s1" } else { "s3" };
    test_node.node.maintenance().move_fragment(move_request("t_a", to)).await?;
    assert_eq!(replica_sites(&test_node.node), [to]);
    assert_eq!(test_node.rows("t").await?.len(), 2001);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn co_located_tables_move_together() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    test_node.create(derived(table("c", "cid int key, id int"), "t", "id")).await?;
    test_node.insert("c", (0..300).map(|id| vec![int(id), int(id)]).collect()).await?;
    let before = test_node.rows("c").await?;
    let child = MoveRequest { table: "c".into(), fragment: "c_a".into(), from: None, to: "s3".into(), wait: true };
    test_node.node.maintenance().move_fragment(child).await?;
    let catalog = test_node.node.catalog();
    for name in ["t", "c"] {
        let fragment = &test_node.table(name).fragments[0];
        let sites: Vec<&str> = fragment.replicas.iter().map(|s| catalog.sites()[s].name.as_str()).collect();
        assert_eq!((sites, fragment.joining.len()), (vec!["s3"], 0), "{name}");
    }
    assert_eq!(test_node.rows("c").await?, before);
    // A new child row finds its parent on the new site.
    test_node.insert("c", vec![vec![int(999), int(7)]]).await?;
    assert_eq!(
        error_kind(test_node.insert("c", vec![vec![int(1000), int(77_777)]]).await),
        Some(ErrorKind::ForeignKeyViolation)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_can_change_during_move() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    test_node.node.maintenance().move_fragment(MoveRequest { wait: false, ..move_request("t_a", "s3") }).await?;
    let add =
        atoll_model::NewColumn { missing: int(7), ..atoll_model::NewColumn::new("extra", atoll_model::SqlType::Int4) };
    test_node
        .ddl(CatalogCommand::AlterTable { table: "t".into(), change: TableChange::AddColumn(add) })
        .await
        .or_else(|e| if e.kind() == ErrorKind::LockTimeout { Ok(()) } else { Err(e) })?;
    let wait_until_moved_to = async |site: &str| {
        for _ in 0..3000 {
            if replica_sites(&test_node.node) == [site] {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        false
    };
    assert!(wait_until_moved_to("s3").await, "{:?}", ready_value(test_node.node.views().moves()));
    assert_eq!(test_node.rows("t").await?.len(), 2000);
    // The move continues even if the table is truncated meanwhile.
    test_node.node.maintenance().move_fragment(MoveRequest { wait: false, ..move_request("t_a", "s1") }).await?;
    let truncate = CatalogCommand::Truncate { tables: vec!["t".into()], restart_identity: false, cascades: false };
    let mut truncate_result = test_node.ddl(truncate.clone()).await;
    for _ in 0..20 {
        if error_kind(truncate_result.clone()) != Some(ErrorKind::LockTimeout) {
            break;
        }
        truncate_result = test_node.ddl(truncate.clone()).await;
    }
    truncate_result?;
    // Wait for the switch to the new replica, because a concurrent statement would fail with 40001.
    assert!(wait_until_moved_to("s1").await, "{:?}", ready_value(test_node.node.views().moves()));
    assert!(test_node.rows("t").await?.is_empty());
    test_node.insert("t", vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_lock_blocks_switch_to_new_replica() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    let first_replica_site = |name: &str| {
        let catalog = test_node.node.catalog();
        let replicas = catalog
            .fragment(atoll_model::RelationName::public(name))
            .map(|(t, position)| t.fragments[position].replicas.clone());
        replicas.and_then(|sites| Some(catalog.sites().get(sites.first()?)?.name.clone()))
    };
    let fragment = FragmentRef { table: test_node.table("t"), position: 0 };
    let holder = loop {
        let holder = test_node.node.begin(long_lock_timeout());
        test_node.node.maintenance().move_fragment(MoveRequest { wait: false, ..move_request("t_b", "s3") }).await?;
        // The catalog has changed since the `holder` transaction began, but the fragment that it locks has not.
        holder.lock(&fragment, &[vec![int(5)]], LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
        if first_replica_site("t_b").as_deref() == Some("s2") {
            break holder;
        }
        // The move finished before the lock was taken.
        holder.rollback();
        test_node.node.maintenance().move_fragment(move_request("t_b", "s2")).await?;
    };
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(first_replica_site("t_b").as_deref(), Some("s2"));
    holder.commit().await?;
    for _ in 0..3000 {
        if first_replica_site("t_b").as_deref() == Some("s3") {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{:?}", ready_value(test_node.node.views().moves()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_with_outdated_catalog_fails_after_move() -> atoll_model::Result<()> {
    let test_node = embedded_fixture().await?;
    let reader = test_node.node.begin(short_timeout_options());
    let old = test_node.table("t");
    test_node.node.maintenance().move_fragment(move_request("t_a", "s3")).await?;
    test_node.insert("t", vec![row(7000, 1, 7000)]).await?;
    // The reader has the catalog from before the move, but would take its snapshot after it.
    let fragment = FragmentRef { table: old, position: 0 };
    assert_eq!(
        error_kind(reader.get(&fragment, &[int(7000)], ColumnMask::ALL, ColumnMask::ALL).await),
        Some(ErrorKind::SerializationFailure)
    );
    reader.begin_statement().await?;
    let fragment = FragmentRef { table: test_node.table("t"), position: 0 };
    assert!(reader.get(&fragment, &[int(7000)], ColumnMask::ALL, ColumnMask::ALL).await?.is_some());
    Ok(())
}
