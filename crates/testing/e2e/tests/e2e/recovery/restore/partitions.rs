//! Tests of the restores of tables that have lost or gained partitions, or got a new key, since their backup.

use super::{Vault, await_archive, now};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;

/// Returns the rows of each of the tables `t`, `a` and `b` that exists.
fn state(client: &mut Client) -> Vec<String> {
    let tables = rows(client, "SELECT relname FROM pg_class WHERE relname IN ('t', 'a', 'b') ORDER BY 1");
    let read = |name: &String| rows(client, &format!("SELECT '{name}', md5(r::text) FROM {name} r ORDER BY 2"));
    tables.iter().flat_map(read).collect()
}

#[test]
fn log_describes_all_changes_of_partitions() {
    let original = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&original);
    run(
        client,
        "CREATE TABLE t (k int, n int, body text) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (10);
         INSERT INTO t SELECT g, 0, repeat(md5(g::text), 1000) FROM generate_series(-5, 9) g;
         CREATE TABLE b (LIKE t) WITH (fragments = 2); INSERT INTO b SELECT g, 0 FROM generate_series(10, 25) g",
    );
    vault.start_log(client);
    let steps = [
        "UPDATE t SET n = 1; UPDATE t SET k = -9 WHERE k = 9; DELETE FROM b WHERE k >= 20;
         ALTER TABLE t ATTACH PARTITION b FOR VALUES FROM (10) TO (20); UPDATE t SET n = n + 1 WHERE k > 15",
        "UPDATE t SET k = 8 WHERE k = 10; ALTER TABLE t DETACH PARTITION a; UPDATE a SET n = 5, k = k + 100 WHERE k < 3;
         TRUNCATE rest; INSERT INTO t VALUES (-1, 7)",
        "TRUNCATE t; INSERT INTO t VALUES (11, 1); DELETE FROM a WHERE k > 99; BEGIN; ALTER TABLE t ADD m int DEFAULT 3;
         ALTER TABLE a ADD m int DEFAULT 3; ALTER TABLE t ATTACH PARTITION a FOR VALUES FROM (0) TO (10); COMMIT",
        "ALTER TABLE t DETACH PARTITION b; ALTER TABLE b DROP k; INSERT INTO t VALUES (-2, 1); DROP TABLE a",
    ];
    check_restores(client, &vault, &steps);
}

#[test]
fn log_describes_keys_that_change_while_writers_continue() {
    let original = Atoll::start();
    let vault = Vault::new();
    let client = &mut connect(&original);
    run(
        client,
        "CREATE TABLE a (k int, n int, body text); CREATE INDEX ON a ((n + 1));
         INSERT INTO a SELECT g % 10, g, repeat(md5(g::text), 1000) FROM generate_series(0, 14) g;
         CREATE TABLE t (k int, n int) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE b PARTITION OF t FOR VALUES FROM (0) TO (10);
         INSERT INTO t SELECT g, g FROM generate_series(5, 15) g",
    );
    vault.start_log(client);
    run(client, "SET atoll.online_ddl_threshold = 0");
    let steps = [
        "UPDATE a SET n = -n; DELETE FROM a WHERE n < -9; ALTER TABLE a ADD PRIMARY KEY (k);
         UPDATE a SET n = 1 WHERE k < 3; UPDATE a SET k = 20 WHERE k = 5",
        "BEGIN; ALTER TABLE a ALTER k TYPE text USING 'k' || k, ADD m int DEFAULT 3; DELETE FROM a WHERE k = 'k1'; COMMIT;
         ALTER TABLE t DETACH PARTITION b; INSERT INTO t VALUES (5, 0); ALTER TABLE t ADD PRIMARY KEY (k, n)",
        "ALTER TABLE a DROP k; UPDATE a SET n = n + 1; TRUNCATE rest; INSERT INTO t VALUES (1, 1);
         ALTER TABLE b ADD PRIMARY KEY (k, n); UPDATE b SET n = 0 WHERE k = 6;
         DELETE FROM t; ALTER TABLE t ATTACH PARTITION b FOR VALUES FROM (0) TO (10)",
    ];
    check_restores(client, &vault, &steps);
}

/// Runs each step, and then restores the state after it.
fn check_restores(client: &mut Client, vault: &Vault, steps: &[&str]) {
    let mut states = vec![];
    for step in steps {
        step.split(';').for_each(|sql| run(client, sql));
        states.push((state(client), now(client)));
    }
    await_archive(client);
    for (expected, time) in &states {
        let target = Atoll::start();
        let client = &mut connect(&target);
        run(client, &format!("RESTORE FROM {} AS OF '{time}'", vault.url));
        assert_eq!(state(client), *expected, "at {time}");
    }
}
