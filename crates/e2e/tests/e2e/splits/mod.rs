//! Tests that split, merge and salt fragments under load, on every engine and across crashes. Query results must not be
//! affected.

mod load;
mod twins;

use atoll_e2e::asking::{becomes, connect, refused, rows, run};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::Host;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Load, Worker};
use twins::{Reader, Writer, audit};

const HASHED: &[&str] = &[
    "SPLIT FRAGMENT items_0",
    "ALTER TABLE items SALT KEY (0) INTO 3 BUCKETS",
    "SPLIT FRAGMENT notes_1",
    "MERGE FRAGMENTS items_0, items_2",
    "ALTER TABLE items SALT KEY (0) INTO 2 BUCKETS",
    "ALTER TABLE items SALT KEY (4) INTO 2 BUCKETS",
    "ALTER TABLE items UNSALT KEY (4)",
];

const RANGED: &[&str] =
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

/// Runs a scenario while clients write and compare the twin tables, then audits the tables.
fn while_used(server: &dyn Server, happens: impl FnOnce(&Load)) {
    let seed = Rng::fresh_seed();
    println!("seed {seed}");
    let (mut writers, mut reader) = (Writer::all(seed), Reader);
    let mut workers: Vec<&mut dyn Worker> = writers.iter_mut().map(|writer| writer as &mut dyn Worker).collect();
    workers.push(&mut reader);
    assert_eq!(Load::during(workers, &|_| server.connect(), happens), [""; 0]);
    audit(&mut connect(server));
}

/// Creates the twin tables, runs the repartitioning `statements` under load, and drops the tables.
fn through(server: &dyn Server, placement: &str, notes_lie_by: &str, statements: &[&str]) {
    let mut client = connect(server);
    twins::create(&mut client, placement, notes_lie_by);
    while_used(server, |load| {
        for sql in statements {
            run(&mut client, sql);
            load.goes_on();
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
fn at_embedded_sites() {
    let (atoll, _) = with_sites(&["a", "b", "c"]);
    through(&atoll, &by_hash("sites = 'a, b, c', replicas = 2"), "k", HASHED);
    through(&atoll, &by_range("a", "b"), "k", RANGED);
}

#[test]
fn with_rows_that_lie_with_their_parents() {
    let (atoll, _) = with_sites(&["a", "b"]);
    through(&atoll, &by_hash("sites = 'a, b'"), "item", HASHED);
}

#[test]
fn a_foreign_key_finds_the_rows_that_have_moved_with_their_parent() {
    let (_atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &by_range("a", "b"), "item");
    run(&mut client, "UPDATE items SET k = 30 WHERE id = 6");
    assert_eq!(rows(&mut client, "SELECT k FROM notes WHERE item = 6"), ["30"]);
}

#[test]
fn at_replica_groups() {
    let (atoll, _) = with_sites(&["a", "b", "c"]);
    through(&atoll, &by_hash("sites = 'a, b, c', replicas = 3, replication = 'quorum'"), "k", &HASHED[..4]);
}

#[test]
fn at_postgresql_and_mariadb_which_keep_nothing_of_it() {
    let (atoll, mut client) = with_sites(&[]);
    let hosts = [("p", Host::postgresql()), ("m", Host::mariadb())].map(|(name, host)| (name, host.member(), host));
    hosts.iter().for_each(|(name, member, host)| run(&mut client, &host.create_site(name, member)));
    through(&atoll, &by_hash("sites = 'p, m'"), "k", &HASHED[..4]);
    through(&atoll, &by_range("p", "m"), "item", &RANGED[..1]);
    let began = std::time::Instant::now();
    while hosts.iter().any(|(_, member, host)| !host.fragments(member).is_empty()) {
        assert!(began.elapsed().as_secs() < 60, "tables of old fragments were not dropped");
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}

const UNDER_WAY: &str = "SELECT state FROM atoll.moves WHERE state IN ('splitting', 'merging')";
const NAMES: &str = "SELECT name FROM atoll.fragments WHERE table_name = 'notes' ORDER BY 1";

/// Starts a split of `items_0` that blocks on a locked row, and runs a scenario meanwhile. Returns the split's SQLSTATE
/// if it fails.
fn held_split(mut ordering: Client, mut holding: Client, happens: impl FnOnce(&mut Client)) -> Option<String> {
    // Inserting a child row locks the parent row without locking the parent table.
    run(&mut holding, "CREATE TABLE IF NOT EXISTS pins (item int REFERENCES items)");
    let pinned = "SELECT min(id) FROM items WHERE atoll.locate('items', id::text) = 'items_0'";
    let pinned = rows(&mut holding, pinned).concat();
    run(&mut holding, &format!("BEGIN; INSERT INTO pins VALUES ({pinned})"));
    std::thread::scope(|scope| {
        let split = scope.spawn(move || ordering.query("SPLIT FRAGMENT items_0"));
        becomes(&mut holding, UNDER_WAY, &["splitting"]);
        happens(&mut holding);
        drop(holding);
        let outcome = split.join().expect("client thread should not panic");
        outcome.err().map(|error| error.sqlstate().unwrap_or("lost").to_owned())
    })
}

#[test]
fn a_split_holds_no_writer_gives_way_to_definitions_and_outlives_a_kill() {
    let (mut atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &by_hash("sites = 'a, b'"), "k");
    for sql in ["CANCEL MOVE OF FRAGMENT notes_0", "CREATE INDEX ON notes (item)"] {
        let ended = held_split(connect(&atoll), connect(&atoll), |_| {
            assert_eq!(refused(&mut client, "SPLIT FRAGMENT items_1").0, "55000");
            run(&mut client, sql);
        });
        assert_eq!(ended.as_deref(), Some("55000"), "{sql}");
        assert_eq!(rows(&mut client, NAMES), ["notes_0", "notes_1"]);
        becomes(&mut client, UNDER_WAY, &[]);
    }
    let ended = held_split(connect(&atoll), connect(&atoll), |_| {
        // Modify both rows that have been copied to the target fragments and rows that have not.
        for twin in ["", "_twin"] {
            run(&mut client, &format!("UPDATE items{twin} SET k = 39 - k WHERE id > 300"));
            run(&mut client, &format!("DELETE FROM items{twin} WHERE id BETWEEN 200 AND 250"));
        }
        assert_eq!(refused(&mut client, "UPDATE items SET code = 301 WHERE id = 302").0, "23505");
        atoll.kill();
    });
    assert_eq!(ended.as_deref(), Some("lost"));
    atoll.restart().expect("server should restart");
    let mut client = connect(&atoll);
    becomes(&mut client, NAMES, &["notes_0", "notes_1", "notes_2"]);
    audit(&mut client);
}

#[test]
fn an_old_snapshot_does_not_read_a_fragment_that_has_heirs_now() {
    let (atoll, mut client) = with_sites(&[]);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 1); INSERT INTO t VALUES (1)");
    let mut old = connect(&atoll);
    run(&mut old, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    run(&mut client, "SPLIT FRAGMENT t");
    run(&mut client, "DELETE FROM t");
    assert_eq!(refused(&mut old, "SELECT * FROM t").0, "40001");
}

#[test]
fn heirs_that_somebody_else_has_written_do_not_serve() {
    let ((atoll, mut client), host) = (with_sites(&[]), Host::postgresql());
    let member = host.member();
    run(&mut client, &host.create_site("p", &member));
    twins::create(&mut client, &by_hash("sites = 'p'"), "k");
    let ended = held_split(connect(&atoll), connect(&atoll), |_| {
        let heir = "SELECT oid::regclass FROM pg_class WHERE obj_description(oid, 'pg_class') LIKE '% items_2 of %'";
        let heir = host.ask(&member.database, heir).concat();
        host.ask(&member.database, &format!("INSERT INTO {heir} VALUES (-1, 0, -1, 0)"));
    });
    assert_eq!(ended.as_deref(), Some("XX001"));
    assert_eq!(rows(&mut client, NAMES), ["notes_0", "notes_1"]);
    audit(&mut client);
}

#[test]
fn a_split_is_given_up_when_only_its_heir_needs_a_site_that_is_down() -> std::io::Result<()> {
    let ((atoll, mut client), mut host) = (with_sites(&["a"]), Host::postgresql());
    let member = host.member();
    run(&mut client, &host.create_site("p", &member));
    twins::create(&mut client, &by_hash("sites = 'a, p'"), "k");
    let of_a = rows(&mut client, "SELECT min(k) FROM items WHERE atoll.locate('items', id::text) = 'items_0'").concat();
    let mut killed = Ok(());
    let ended = held_split(connect(&atoll), connect(&atoll), |_| killed = host.kill());
    assert_eq!(ended.as_deref(), Some("08006"));
    assert_eq!(rows(&mut client, "SELECT state FROM atoll.moves"), ["failed"]);
    run(&mut client, &format!("UPDATE items SET n = 1 WHERE k = {of_a}"));
    killed
}

#[test]
fn over_three_nodes_of_which_the_leading_one_is_killed() -> std::io::Result<()> {
    let mut cluster = Cluster::start(3);
    let lead = cluster.coordinator()?;
    let other = lead % 3 + 1;
    let mut client = connect(cluster.node(other));
    twins::create(&mut client, &by_hash("replicas = 2"), "k");
    let ended = held_split(connect(cluster.node(other)), connect(cluster.node(other)), |_| cluster.kill(lead));
    assert_eq!(ended.as_deref(), Some("40003"));
    cluster.restart(lead)?;
    cluster.eventually("the split has finished", |client| Ok(client.query(UNDER_WAY)?.rows.is_empty()))?;
    let mut client = connect(cluster.node(other));
    // The first split is aborted if a target fragment's site is down for too long. In that case, run it again.
    let first = usize::from(rows(&mut client, NAMES).len() == 3);
    while_used(&cluster, |_| HASHED[first..4].iter().for_each(|sql| run(&mut client, sql)));

    run(&mut client, "RESET FRAGMENT STATISTICS");
    for id in 1..=3 {
        run(&mut connect(cluster.node(id)), "SELECT * FROM items WHERE k = 1000 AND id = 1");
    }
    let counted = "SELECT sum(operations) FROM atoll.fragments WHERE table_name = 'items'";
    assert_eq!(rows(&mut client, counted), ["3"]);
    Ok(())
}
