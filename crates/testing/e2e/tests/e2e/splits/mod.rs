//! Tests that split fragments, merge them, and salt keys (spread one key's rows over several buckets) under load, on
//! every engine and across crashes. Query results must not be affected.

mod layout_changes;
mod layout_pairs;
mod load;
mod twins;

use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::Host;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Worker, Workload};
use twins::{Reader, Writer, audit};

const HASH_REPARTITIONS: &[&str] = &[
    "SPLIT FRAGMENT items_0",
    "ALTER TABLE items SALT KEY (0) INTO 3 BUCKETS",
    "SPLIT FRAGMENT notes_1",
    "MERGE FRAGMENTS items_0, items_2",
    "ALTER TABLE items SALT KEY (0) INTO 2 BUCKETS",
    "ALTER TABLE items SALT KEY (4) INTO 2 BUCKETS",
    "ALTER TABLE items UNSALT KEY (4)",
];

const RANGE_REPARTITIONS: &[&str] =
    &["SPLIT FRAGMENT low", "ALTER TABLE items SALT KEY (0) INTO 3 BUCKETS", "MERGE FRAGMENTS items_2, high"];

fn by_hash(options: &str) -> String {
    format!("PARTITION BY HASH (k) WITH (fragments = 2, {options})")
}

fn by_range(low: &str, high: &str) -> String {
    format!(
        "PARTITION BY RANGE (k); \
         CREATE TABLE low PARTITION OF items FOR VALUES FROM (MINVALUE) TO (20) TABLESPACE {low}; \
         CREATE TABLE high PARTITION OF items FOR VALUES FROM (20) TO (MAXVALUE) TABLESPACE {high}"
    )
}

/// Runs a scenario while clients write to the tables and compare them with their unfragmented twins. Then audits the
/// tables.
fn under_load(server: &dyn Server, scenario: impl FnOnce(&Workload)) {
    let seed = Rng::fresh_seed();
    println!("seed {seed}");
    let mut writers = Writer::all(seed);
    let mut reader = Reader;
    let mut workers: Vec<&mut dyn Worker> = writers.iter_mut().map(|writer| writer as &mut dyn Worker).collect();
    workers.push(&mut reader);
    assert_eq!(Workload::run_during(workers, &|_| server.connect(), scenario), [""; 0]);
    audit(&mut connect(server));
}

/// Creates the twin tables, runs the repartitioning `statements` under load, and drops the tables.
fn check_repartitions(server: &dyn Server, placement: &str, colocate_on: &str, statements: &[&str]) {
    let mut client = connect(server);
    twins::create(&mut client, placement, colocate_on);
    under_load(server, |workload| {
        for sql in statements {
            run(&mut client, sql);
            workload.wait_for_progress();
        }
    });
    run(&mut client, "DROP TABLE notes, notes_twin, items, items_twin");
}

fn with_sites(names: &[&str]) -> (Atoll, Client) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    names.iter().for_each(|name| run(&mut client, &format!("CREATE SITE {name} ENGINE embedded")));
    (atoll, client)
}

#[test]
fn repartitions_on_embedded_sites() {
    let (atoll, _) = with_sites(&["a", "b", "c"]);
    check_repartitions(&atoll, &by_hash("sites = 'a, b, c', replicas = 2"), "k", HASH_REPARTITIONS);
    check_repartitions(&atoll, &by_range("a", "b"), "k", RANGE_REPARTITIONS);
}

#[test]
fn repartitions_with_rows_colocated_with_their_parents() {
    let (atoll, _) = with_sites(&["a", "b"]);
    check_repartitions(&atoll, &by_hash("sites = 'a, b'"), "item", HASH_REPARTITIONS);
}

#[test]
fn foreign_key_finds_rows_moved_with_their_parent() {
    let (_atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &by_range("a", "b"), "item");
    run(&mut client, "UPDATE items SET k = 30 WHERE id = 6");
    assert_eq!(rows(&mut client, "SELECT k FROM notes WHERE item = 6"), ["30"]);
}

#[test]
fn repartitions_on_replica_groups() {
    let (atoll, _) = with_sites(&["a", "b", "c"]);
    check_repartitions(
        &atoll,
        &by_hash("sites = 'a, b, c', replicas = 3, replication = 'quorum'"),
        "k",
        &HASH_REPARTITIONS[..4],
    );
}

#[test]
fn repartitions_on_postgresql_and_mariadb_without_leftover_tables() {
    let (atoll, mut client) = with_sites(&[]);
    let hosts =
        [("p", Host::postgresql()), ("m", Host::mariadb())].map(|(name, host)| (name, host.create_member(), host));
    hosts.iter().for_each(|(name, member, host)| run(&mut client, &host.create_site(name, member)));
    check_repartitions(&atoll, &by_hash("sites = 'p, m'"), "k", &HASH_REPARTITIONS[..4]);
    check_repartitions(&atoll, &by_range("p", "m"), "item", &RANGE_REPARTITIONS[..1]);
    let started = std::time::Instant::now();
    while hosts.iter().any(|(_, member, host)| !host.fragment_tables(member).is_empty()) {
        assert!(started.elapsed().as_secs() < 60, "tables of old fragments were not dropped");
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}

const IN_PROGRESS_SQL: &str = "SELECT state FROM atoll.moves WHERE state IN ('splitting', 'merging')";
const FRAGMENT_NAMES_SQL: &str = "SELECT name FROM atoll.fragments WHERE table_name = 'notes' ORDER BY 1";

/// Starts a split of `items_0` that blocks on a locked row, and runs a scenario meanwhile. Returns the split's SQLSTATE
/// if it fails.
fn with_blocked_split(
    splitter: &mut Client,
    mut blocker: Client,
    scenario: impl FnOnce(&mut Client),
) -> Option<String> {
    // Inserting a child row locks the parent row without locking the parent table.
    run(&mut blocker, "CREATE TABLE IF NOT EXISTS pins (item int REFERENCES items)");
    let locked_id = "SELECT min(id) FROM items WHERE atoll.locate('items', id::text) = 'items_0'";
    let locked_id = rows(&mut blocker, locked_id).concat();
    run(&mut blocker, &format!("BEGIN; INSERT INTO pins VALUES ({locked_id})"));
    std::thread::scope(|scope| {
        let split = scope.spawn(move || splitter.query("SPLIT FRAGMENT items_0"));
        await_query_result(&mut blocker, IN_PROGRESS_SQL, &["splitting"]);
        scenario(&mut blocker);
        drop(blocker);
        let outcome = split.join().expect("client thread should not panic");
        outcome.err().map(|error| error.sqlstate().unwrap_or("lost").to_owned())
    })
}

#[test]
fn split_does_not_block_writers_yields_to_ddl_and_survives_crash() {
    let (mut atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &by_hash("sites = 'a, b'"), "k");
    for sql in ["CANCEL MOVE OF FRAGMENT notes_0", "CREATE INDEX ON notes (item)"] {
        let sqlstate = with_blocked_split(&mut connect(&atoll), connect(&atoll), |_| {
            assert_eq!(expect_sql_error(&mut client, "SPLIT FRAGMENT items_1").0, "55000");
            run(&mut client, sql);
        });
        assert_eq!(sqlstate.as_deref(), Some("55000"), "{sql}");
        assert_eq!(rows(&mut client, FRAGMENT_NAMES_SQL), ["notes_0", "notes_1"]);
        await_query_result(&mut client, IN_PROGRESS_SQL, &[]);
    }
    let sqlstate = with_blocked_split(&mut connect(&atoll), connect(&atoll), |_| {
        // Modify both rows that have been copied to the target fragments and rows that have not.
        for twin in ["", "_twin"] {
            run(&mut client, &format!("UPDATE items{twin} SET k = 39 - k WHERE id > 300"));
            run(&mut client, &format!("DELETE FROM items{twin} WHERE id BETWEEN 200 AND 250"));
        }
        assert_eq!(expect_sql_error(&mut client, "UPDATE items SET code = 301 WHERE id = 302").0, "23505");
        atoll.kill();
    });
    assert_eq!(sqlstate.as_deref(), Some("lost"));
    atoll.restart().expect("server should restart");
    let mut client = connect(&atoll);
    await_query_result(&mut client, FRAGMENT_NAMES_SQL, &["notes_0", "notes_1", "notes_2"]);
    audit(&mut client);
}

#[test]
fn old_snapshot_reads_split_fragment() {
    let (atoll, mut client) = with_sites(&[]);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 1); INSERT INTO t VALUES (1)");
    let mut old_snapshot_client = connect(&atoll);
    run(&mut old_snapshot_client, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    run(&mut client, "SPLIT FRAGMENT t");
    run(&mut client, "DELETE FROM t");
    assert_eq!(rows(&mut old_snapshot_client, "SELECT * FROM t"), ["1"]);
    assert_eq!(expect_sql_error(&mut old_snapshot_client, "UPDATE t SET id = 2").0, "40001");
}

#[test]
fn externally_modified_target_fragment_fails_the_split() {
    let (atoll, mut client) = with_sites(&[]);
    let host = Host::postgresql();
    let member = host.create_member();
    run(&mut client, &host.create_site("p", &member));
    twins::create(&mut client, &by_hash("sites = 'p'"), "k");
    let sqlstate = with_blocked_split(&mut client, connect(&atoll), |_| {
        let target = "SELECT oid::regclass FROM pg_class WHERE obj_description(oid, 'pg_class') LIKE '% items_2 of %'";
        let target = host.query_directly(&member.database, target).concat();
        host.query_directly(&member.database, &format!("INSERT INTO {target} VALUES (-1, 0, -1, 0)"));
    });
    assert_eq!(sqlstate.as_deref(), Some("XX001"));
    // The check cannot tell this from a target that has lost the rows before a checkpoint.
    assert!(client.detail_and_hint().contains("lost rows that were already copied"), "{}", client.detail_and_hint());
    assert_eq!(rows(&mut client, FRAGMENT_NAMES_SQL), ["notes_0", "notes_1"]);
    audit(&mut client);
}

#[test]
fn split_is_aborted_when_only_its_target_site_is_down() -> std::io::Result<()> {
    let (atoll, mut client) = with_sites(&["a"]);
    let mut host = Host::postgresql();
    let member = host.create_member();
    run(&mut client, &host.create_site("p", &member));
    twins::create(&mut client, &by_hash("sites = 'a, p'"), "k");
    let key_at_a =
        rows(&mut client, "SELECT min(k) FROM items WHERE atoll.locate('items', id::text) = 'items_0'").concat();
    let mut kill_result = Ok(());
    let sqlstate = with_blocked_split(&mut connect(&atoll), connect(&atoll), |_| kill_result = host.kill());
    assert_eq!(sqlstate.as_deref(), Some("08006"));
    assert_eq!(rows(&mut client, "SELECT state FROM atoll.moves"), ["failed"]);
    run(&mut client, &format!("UPDATE items SET n = 1 WHERE k = {key_at_a}"));
    kill_result
}

#[test]
fn split_survives_coordinator_crash_on_three_nodes() -> std::io::Result<()> {
    let mut cluster = Cluster::start_unreplicated(3);
    let coordinator = cluster.coordinator()?;
    let other = coordinator % 3 + 1;
    let mut client = connect(cluster.node(other));
    twins::create(&mut client, &by_hash("replicas = 2"), "k");
    let sqlstate = with_blocked_split(&mut connect(cluster.node(other)), connect(cluster.node(other)), |_| {
        cluster.kill(coordinator);
        cluster.restart(coordinator).expect("the node should restart");
    });
    cluster.eventually("the split has finished", |client| Ok(client.query(IN_PROGRESS_SQL)?.rows.is_empty()))?;
    let mut client = connect(cluster.node(other));
    // The first split is aborted if a target fragment's site is down for too long. In that case, run it again.
    let first = usize::from(rows(&mut client, FRAGMENT_NAMES_SQL).len() == 3);
    // The statement outlives the coordinator, and reports the split's outcome.
    assert_eq!(sqlstate.as_deref(), (first == 0).then_some("08006"));
    under_load(&cluster, |_| HASH_REPARTITIONS[first..4].iter().for_each(|sql| run(&mut client, sql)));

    run(&mut client, "RESET FRAGMENT STATISTICS");
    for id in 1..=3 {
        run(&mut connect(cluster.node(id)), "SELECT * FROM items WHERE k = 1000 AND id = 1");
    }
    let operations_sql = "SELECT sum(operations) FROM atoll.fragments WHERE table_name = 'items'";
    assert_eq!(rows(&mut client, operations_sql), ["3"]);
    Ok(())
}
