//! Tests of the restores of tables that have lost or gained partitions since their backup.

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
    let states = steps.map(|step| {
        step.split(';').for_each(|sql| run(client, sql));
        (state(client), now(client))
    });
    await_archive(client);
    for (expected, time) in &states {
        let target = Atoll::start();
        let client = &mut connect(&target);
        run(client, &format!("RESTORE FROM {} AS OF '{time}'", vault.url));
        assert_eq!(state(client), *expected, "at {time}");
    }
}
