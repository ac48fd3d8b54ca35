//! Tests of the changes of a primary key or a shard key that are prepared while writers continue.

use super::schema_changes::{connect_online, sqlstate};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::{Client, Error, Reply};
use std::{io, thread};

/// Creates `t`, `twin` with the same rows, and a table whose writers delay the switch of `t`.
fn create_tables(client: &mut Client) {
    run(client, "DROP TABLE IF EXISTS t, twin, child");
    for name in ["t", "twin"] {
        run(
            client,
            &format!(
                "CREATE TABLE {name} (a int, b int NOT NULL UNIQUE, s text COLLATE \"und-x-icu\"); \
                 CREATE INDEX ON {name} (s); CREATE INDEX ON {name} (lower(s)) WHERE b > 5; \
                 INSERT INTO {name} SELECT i, i, 'S' || i FROM generate_series(1, 200) i"
            ),
        );
    }
    run(client, "CREATE TABLE child (b int REFERENCES t (b))");
}

/// The changes, in an order in which each is valid.
const CHANGES: [&str; 5] = [
    "ADD CONSTRAINT {}_pkey PRIMARY KEY (a)",
    "ALTER a TYPE numeric USING a + 1000",
    "DROP CONSTRAINT {}_pkey, ADD c int NOT NULL DEFAULT 1, ADD CONSTRAINT {}_pkey PRIMARY KEY (s, a)",
    "ALTER a TYPE int USING a - 1000",
    "DROP CONSTRAINT {}_pkey",
];

/// Has each kind of write, and changes each key.
const WRITES: [&str; 5] = [
    "INSERT INTO {} (a, b, s) SELECT max(a) + 1, max(b) + 1, 'new' FROM {}",
    "DELETE FROM {} WHERE b = (SELECT min(b) FROM {})",
    "UPDATE {} SET s = s || '!' WHERE b % 7 = 0",
    "UPDATE {} SET a = -a WHERE b % 11 = 0",
    "UPDATE {} SET b = b + 1000 WHERE b % 13 = 0",
];

/// Runs a change of `t` until it has copied the rows, calls `meanwhile`, and lets it finish.
fn before_switch(
    server: &dyn Server,
    client: &mut Client,
    change: &str,
    meanwhile: impl FnOnce(),
) -> Result<Reply, Error> {
    let mut keeper = connect(server);
    run(&mut keeper, "BEGIN; INSERT INTO child VALUES (NULL)");
    let sql = format!("ALTER TABLE t {}", change.replace("{}", "t"));
    thread::scope(|scope| {
        let statement = scope.spawn(|| client.query(&sql));
        let waiters = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'child'::regclass";
        await_query_result(&mut connect(server), waiters, &["1"]);
        meanwhile();
        drop(keeper);
        statement.join().expect("the client does not panic")
    })
}

/// Returns the definition and the rows of a table, as if its name were `t`.
fn state(client: &mut Client, name: &str) -> Vec<String> {
    let queries = [
        "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = '{}'::regclass ORDER BY 1",
        "SELECT attname, atttypid, attnotnull FROM pg_attribute \
         WHERE attrelid = '{}'::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
        "SELECT * FROM {} ORDER BY s, b",
        "SELECT b FROM {} WHERE lower(s) LIKE 's1%' AND b > 5 ORDER BY b",
    ];
    let lines = queries.iter().flat_map(|query| rows(client, &query.replace("{}", name)));
    lines.map(|line| line.replace("twin", "t")).collect()
}

fn results_equal_those_of_a_rewrite(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut other = connect(second);
    create_tables(&mut other);
    for change in CHANGES {
        let result = before_switch(first, &mut client, change, || {
            for name in ["t", "twin"] {
                WRITES.iter().for_each(|write| run(&mut other, &write.replace("{}", name)));
            }
        });
        assert_eq!(sqlstate(result), None, "{change}");
        run(&mut other, &format!("ALTER TABLE twin {}", change.replace("{}", "twin")));
        assert_eq!(state(&mut other, "t"), state(&mut other, "twin"), "{change}");
        let plan = |client: &mut Client, name: &str| {
            let lines = rows(client, &format!("EXPLAIN (COSTS OFF) SELECT * FROM {name} WHERE a = 20 AND s = 'S20'"));
            // The route depends on how far the replicas have followed their leader.
            let access = lines.into_iter().filter(|line| line.contains("Scan") || line.contains("Fragments of"));
            access.collect::<String>().replace("twin", "t")
        };
        assert_eq!(plan(&mut other, "t"), plan(&mut other, "twin"), "{change}");
        assert_eq!(verify_findings(&mut other, "VERIFY TABLE t"), [""; 0], "{change}");
    }
}

fn failures_leave_the_old_table(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut other = connect(second);
    create_tables(&mut other);
    let before = state(&mut other, "t");
    let process = rows(&mut client, "SELECT pg_backend_pid()").concat();
    let is_active = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process} AND state = 'active'");
    let violations = [("INSERT INTO t VALUES (1, 0)", "23505"), ("INSERT INTO t VALUES (NULL, -1)", "23502")];
    let result = before_switch(first, &mut client, CHANGES[0], || {
        for (write, expected) in violations {
            assert_eq!(expect_sql_error(&mut other, write).0, expected, "{write}");
        }
        run(&mut other, &format!("SELECT pg_cancel_backend({process})"));
        await_query_result(&mut other, &is_active, &["0"]);
    });
    assert_eq!(sqlstate(result).as_deref(), Some("57014"));
    run(&mut client, "BEGIN; ALTER TABLE t ADD PRIMARY KEY (a); DELETE FROM t WHERE a < 9; ROLLBACK");
    assert_eq!(state(&mut other, "t"), before);
    // Any DDL discards the parts that a rollback has left.
    run(&mut other, "ALTER TABLE t ALTER s SET DEFAULT ''");
    for (write, expected) in violations {
        run(&mut other, write);
        assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t ADD PRIMARY KEY (a)").0, expected);
        run(&mut other, "DELETE FROM t WHERE b < 1");
    }
    assert_eq!(verify_findings(&mut other, "VERIFY TABLE t"), [""; 0]);
}

#[test]
fn works_in_a_standalone_server() -> io::Result<()> {
    let mut atoll = Atoll::start_with_tiny_segments();
    results_equal_those_of_a_rewrite(&atoll, &atoll);
    failures_leave_the_old_table(&atoll, &atoll);

    let mut keeper = connect(&atoll);
    let mut client = connect_online(&atoll);
    let before = state(&mut keeper, "t");
    run(&mut keeper, "BEGIN; INSERT INTO child VALUES (NULL)");
    let statement = thread::spawn(move || client.query("ALTER TABLE t ADD PRIMARY KEY (a)"));
    await_query_result(&mut connect(&atoll), "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
    atoll.kill();
    assert!(statement.join().expect("the client does not panic").is_err());
    atoll.restart()?;
    let mut client = connect_online(&atoll);
    assert_eq!(state(&mut client, "t"), before);
    run(&mut client, "ALTER TABLE t ADD PRIMARY KEY (a)");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t WHERE a > 0"), ["200"]);
    Ok(())
}

#[test]
fn works_across_nodes() {
    let cluster = Cluster::start(3);
    failures_leave_the_old_table(cluster.node(2), cluster.node(3));
    let mut client = connect_online(cluster.node(2));
    // The entries of a unique index are not merged in sorted order if a fragment has several replicas.
    run(&mut client, "CREATE TABLE copies (a int PRIMARY KEY) WITH (replication = 'all', replicas = 2)");
    run(&mut client, "INSERT INTO copies SELECT generate_series(1, 9)");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE copies ALTER a TYPE text USING a / 2").0, "23505");
    run(&mut client, "ALTER TABLE copies ALTER a TYPE text");
    run(&mut client, "ALTER TABLE copies ADD token uuid UNIQUE DEFAULT gen_random_uuid()");
    assert_eq!(verify_findings(&mut client, "VERIFY TABLE copies"), [""; 0]);

    cluster.set_default_layout("spread");
    results_equal_those_of_a_rewrite(cluster.node(2), cluster.node(3));
    run(&mut client, "ALTER TABLE t ADD PRIMARY KEY (a)");
    run(&mut client, "CREATE TABLE stored_with_t (a int REFERENCES t) WITH (colocate_with = 't', colocate_on = 'a')");
}
