//! Layout changes of co-located tables, and their cancellation, recovery and restrictions.

use super::twins::{self, audit};
use super::{by_hash, check_repartitions, with_sites};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::Host;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const LAST_STATE: &str = "SELECT state FROM atoll.layout_changes ORDER BY started_at DESC LIMIT 1";
const SHAPE: &str = "SELECT count(*), sum(cardinality(sites)) FROM atoll.fragments WHERE table_name = 'notes'";

fn run_each(client: &mut Client, script: &str) {
    script.split(';').for_each(|sql| run(client, sql));
}

/// Locks all rows of `items`, but not the table, until the returned client is dropped.
fn pin_rows(mut blocker: Client) -> Client {
    run(&mut blocker, "CREATE TABLE IF NOT EXISTS pins (item int REFERENCES items)");
    run(&mut blocker, "BEGIN; INSERT INTO pins SELECT id FROM items");
    blocker
}

#[test]
fn colocated_tables_follow_leave_and_join_their_parent() {
    let (atoll, _) = with_sites(&["a", "b", "c"]);
    let statements = [
        "ALTER TABLE items SET (replicas = 2)",
        "ALTER TABLE items SET (replication = 'quorum')",
        "ALTER TABLE items PARTITION BY HASH (id) WITH (replication = 'all', replicas = 1)",
        "ALTER TABLE items PARTITION BY LIST (k) (PARTITION zero FOR VALUES IN (0), PARTITION rest DEFAULT)",
        "ALTER TABLE notes SET (colocate_with = none)",
        "ALTER TABLE notes SET (colocate_with = 'items', colocate_on = 'item')",
        "ALTER TABLE notes SET (colocate_with = 'items', colocate_on = 'k')",
        "ALTER TABLE items PARTITION BY HASH (k) WITH (fragments = 5)",
    ];
    check_repartitions(&atoll, &by_hash("sites = 'a, b, c'"), "item", &statements);
}

#[test]
fn each_kind_of_change_can_be_cancelled_and_survives_a_crash() {
    let (mut atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &by_hash("sites = 'a, b'"), "item");
    let changes = [
        ("SET (replicas = 2,", "2,4"),
        ("SET (fragments = 3,", "3,6"),
        ("PARTITION BY HASH (id) WITH (fragments = 4,", "4,8"),
    ];
    for (change, shape) in changes {
        let sql = format!("ALTER TABLE items {change} wait = false)");
        let before = rows(&mut client, SHAPE);
        let _blocker = pin_rows(connect(&atoll));
        run(&mut client, &sql);
        assert_eq!(rows(&mut client, LAST_STATE), ["copying"]);
        for other in [sql.as_str(), "SPLIT FRAGMENT items_0", "ALTER TABLE notes SET (colocate_with = none)"] {
            assert_eq!(expect_sql_error(&mut client, other).0, "55000", "{other}");
        }
        run(&mut client, "CANCEL LAYOUT CHANGE OF TABLE notes");
        await_query_result(&mut client, LAST_STATE, &["cancelled"]);
        assert_eq!(rows(&mut client, SHAPE), before);
        run(&mut client, &sql);
        atoll.kill();
        atoll.restart().expect("server should restart");
        client = connect(&atoll);
        await_query_result(&mut client, LAST_STATE, &["done"]);
        assert_eq!(rows(&mut client, SHAPE), [shape]);
        audit(&mut client);
    }
}

#[test]
fn replicas_are_spread_evenly_and_stay_in_place() {
    let (_atoll, mut client) = with_sites(&["a", "b", "c"]);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 6, sites = 'a, b')");
    let placement = "SELECT string_agg(array_to_string(sites, ''), ' ' ORDER BY name) FROM atoll.fragments";
    for (options, expected) in [
        ("sites = 'a, b, c'", "a b a b c c"),
        ("replication = 'quorum'", ["a_b_c_group"; 6].join(" ").as_str()),
        ("replication = 'all', replicas = 1", "a b c a b c"),
    ] {
        run(&mut client, &format!("ALTER TABLE t SET ({options})"));
        assert_eq!(rows(&mut client, placement), [expected]);
    }
}

#[test]
fn new_coordinator_continues_the_change() -> std::io::Result<()> {
    let mut cluster = Cluster::start_unreplicated(3);
    let coordinator = cluster.coordinator()?;
    let other = coordinator % 3 + 1;
    let mut client = connect(cluster.node(other));
    twins::create(&mut client, &by_hash("replicas = 2"), "k");
    let blocker = pin_rows(connect(cluster.node(other)));
    run(&mut client, "ALTER TABLE items SET (fragments = 5, replication = 'quorum', wait = false)");
    cluster.kill(coordinator);
    drop(blocker);
    cluster.restart(coordinator)?;
    cluster.eventually("the change has finished", |client| Ok(client.query(LAST_STATE)?.scalar() == Some("done")))?;
    let mut client = connect(cluster.node(other));
    assert_eq!(rows(&mut client, SHAPE), ["5,5"]);
    audit(&mut client);
    Ok(())
}

#[test]
fn adopted_table_is_distributed_and_only_a_dead_replica_is_dropped() -> std::io::Result<()> {
    let (_atoll, mut client) = with_sites(&["a"]);
    let mut host = Host::postgresql();
    let member = host.create_member();
    run(&mut client, &host.create_site("p", &member));
    host.query_directly(&member.database, "CREATE TABLE public.old (id int PRIMARY KEY)");
    host.query_directly(&member.database, "GRANT ALL ON public.old TO PUBLIC");
    run_each(
        &mut client,
        "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE p OPTIONS (table 'public.old');
         INSERT INTO t VALUES (1), (2);
         ALTER TABLE t SET (sites = 'p, a');
         INSERT INTO t VALUES (3)",
    );
    assert_eq!(host.query_directly(&member.database, "SELECT count(*) FROM public.old"), ["2"]);
    host.kill()?;
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t SET (sites = 'p')").0, "08006");
    run_each(&mut client, "ALTER TABLE t SET (sites = 'a'); INSERT INTO t VALUES (4)");
    assert_eq!(rows(&mut client, "SELECT sum(id) FROM t"), ["10"]);
    Ok(())
}

#[test]
fn invalid_changes_are_rejected() {
    let (_atoll, mut client) = with_sites(&["a", "b"]);
    twins::create(&mut client, &super::by_range("a", "b"), "k");
    run_each(
        &mut client,
        "CREATE TABLE pair (id int PRIMARY KEY, x int, y int, CHECK (x < y));
         CREATE TABLE parent (id int PRIMARY KEY);
         CREATE TABLE child (id int REFERENCES parent);
         CREATE ROLE ann;
         ALTER TABLE child OWNER TO ann",
    );
    for (setup, sql, sqlstate) in [
        ("", "notes SET (replicas = 2)", "22023"),
        ("", "items SET (colocate_with = 'notes', colocate_on = 'k')", "22023"),
        ("", "items PARTITION BY HASH (id)", "42P16"),
        ("", "pair PARTITION BY LIST (x) (PARTITION parent DEFAULT)", "42P07"),
        ("", "pair SET (replication = 'leaderless')", "0A000"),
        ("", "parent SET (replication = 'leaderless')", "0A000"),
        ("CREATE VIEW v AS TABLE low", "items PARTITION BY NONE", "2BP01"),
        ("SET ROLE ann", "parent SET (replicas = 2)", "42501"),
        ("ALTER TABLE child SET (fragments = 2)", "child SET (colocate_with = 'parent', colocate_on = 'id')", "42501"),
        ("BEGIN", "child SET (replicas = 2)", "25001"),
    ] {
        setup.split_terminator(';').for_each(|sql| run(&mut client, sql));
        assert_eq!(expect_sql_error(&mut client, &format!("ALTER TABLE {sql}")).0, sqlstate, "{sql}");
    }
}

#[test]
fn colocation_keys_change_their_type() {
    let (_atoll, mut client) = with_sites(&["a", "b"]);
    for column in ["k", "item"] {
        twins::create(&mut client, &by_hash("sites = 'a, b'"), column);
        for change in ["items ALTER k", "items ALTER id", "notes ALTER k", "notes ALTER item"] {
            run(&mut client, &format!("ALTER TABLE {change} TYPE bigint"));
            run_each(
                &mut client,
                "UPDATE items SET k = 39 - k WHERE id < 30; UPDATE items_twin SET k = 39 - k WHERE id < 30",
            );
            audit(&mut client);
        }
        assert_eq!(expect_sql_error(&mut client, "ALTER TABLE notes SET (replicas = 2)").0, "22023");
        if column == "k" {
            run_each(&mut client, "ALTER TABLE items ALTER k TYPE numeric(10); ALTER TABLE notes SET (replicas = 2)");
            audit(&mut client);
        } else {
            assert_eq!(expect_sql_error(&mut client, "ALTER TABLE items ALTER id TYPE int USING 449 - id").0, "0A000");
        }
        run(&mut client, "DROP TABLE notes, notes_twin, items, items_twin");
    }
}

#[test]
fn leaderless_table_keeps_its_counters_and_request_ids() {
    let (_atoll, mut client) = with_sites(&["a", "b"]);
    run_each(
        &mut client,
        "CREATE TABLE t (id int PRIMARY KEY, v int CHECK (v > 0), n counter)
             WITH (fragments = 2, replicas = 2, replication = 'leaderless', conflict = 'crdt');
         INSERT INTO t VALUES (1, 1, 5), (2, 2, 5);
         SET atoll.request_id = 'once';
         UPDATE t SET n = n + 1 WHERE id = 1;
         RESET atoll.request_id",
    );
    for change in ["ALTER id TYPE bigint, ALTER v TYPE numeric(4, 1)", "SET (replicas = 3)", "SET (fragments = 3)"] {
        run_each(
            &mut client,
            &format!("ALTER TABLE t {change}; UPDATE t SET n = n + 10; SET atoll.request_id = 'once'"),
        );
        assert_eq!(expect_sql_error(&mut client, "UPDATE t SET n = n + 1 WHERE id = 1").0, "23505", "{change}");
        run(&mut client, "RESET atoll.request_id");
    }
    run(&mut client, "ALTER TABLE t SET (conflict = 'vector', sites = 'b', replicas = 1)");
    assert_eq!(
        rows(&mut client, "SELECT id, v, n FROM t WHERE atoll_siblings IS NULL ORDER BY id"),
        ["1,1.0,36", "2,2.0,35"]
    );
}
