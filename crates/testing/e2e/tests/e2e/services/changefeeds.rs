//! Tests for changefeeds.

use crate::transactions::schema_changes::{GATE, connect_online, while_paused};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const STATE_SQL: &str = "SELECT state FROM atoll.changefeeds";

fn start_log(server: &dyn Server) -> (TempDir, Client) {
    let repository = TempDir::new().expect("should create a directory");
    let mut client = connect(server);
    run(&mut client, &format!("CREATE REPOSITORY vault OPTIONS (url '{}', log 'on')", repository.path().display()));
    (repository, client)
}

/// Runs each statement of a script separately.
fn run_all(client: &mut Client, script: &str) {
    script.split(';').for_each(|statement| run(client, statement));
}

/// Waits until everything that has committed is published.
fn catch_up(client: &mut Client) {
    let now = rows(client, "SELECT clock_timestamp()").remove(0);
    let query = format!("SELECT published_until >= '{now}', last_error FROM atoll.changefeeds");
    await_query_result(client, &query, &["t,-"]);
}

/// Waits until the topic has exactly these events, and deletes them.
#[track_caller]
fn take_events(client: &mut Client, expected: &[&str]) {
    let query = "SELECT translate(concat_ws('|', op, key, before, after), '\" ', '') FROM changes ORDER BY event_id";
    await_query_result(client, query, expected);
    run(client, "DELETE FROM changes");
}

/// Applies all events as a consumer that identifies rows by `key` would, and compares its rows with those of `t`.
#[track_caller]
fn assert_events_rebuild_table(client: &mut Client) {
    catch_up(client);
    let mut copy: BTreeMap<String, String> = BTreeMap::new();
    for event in rows(client, "SELECT concat(op, '|', key, '|', after) FROM changes ORDER BY event_id") {
        let fields: Vec<&str> = event.split('|').collect();
        let [op, key, after] = fields[..] else { panic!("{event} should have three fields") };
        assert_eq!(copy.remove(key).is_some(), matches!(op, "u" | "d"), "{event} does not fit the earlier events");
        match op {
            "t" => copy.clear(),
            "d" => {}
            _ => _ = copy.insert(key.to_owned(), after.to_owned()),
        }
    }
    let mut rebuilt: Vec<String> = copy.into_values().collect();
    let mut stored = rows(client, "SELECT to_jsonb(t) FROM t");
    rebuilt.sort();
    stored.sort();
    assert_eq!(rebuilt, stored);
}

/// Returns a query that counts the sessions which wait for `writer`.
fn count_waiters_for(writer: &mut Client) -> String {
    let writer_id = rows(writer, "SELECT pg_backend_pid()").remove(0);
    format!("SELECT count(*) FROM pg_stat_activity WHERE {writer_id} = ANY (pg_blocking_pids(pid))")
}

/// Runs `sql` until it waits for the open transaction of `writer`, which then runs `script`.
fn run_behind_writer(server: &dyn Server, sql: &str, writer: &mut Client, script: &str) {
    let is_awaited = count_waiters_for(writer);
    let mut owner = connect_online(server);
    thread::scope(|scope| {
        scope.spawn(|| run(&mut owner, sql));
        await_query_result(&mut connect(server), &is_awaited, &["1"]);
        run_all(writer, script);
    });
}

#[test]
fn changes_of_shipped_calls_are_published_in_order() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    run_all(&mut client, "CREATE TABLE t (k int PRIMARY KEY); CREATE CHANGEFEED f FOR t INTO changes");
    let sql = "INSERT INTO t VALUES (1);
        DO 'BEGIN
          INSERT INTO t VALUES (2);
          BEGIN INSERT INTO t VALUES (3); INSERT INTO t VALUES (1); EXCEPTION WHEN unique_violation THEN NULL; END;
          DELETE FROM t WHERE k = 1;
        END';
        DELETE FROM t";
    // At most one of these nodes leads the table.
    for node in [2, 3] {
        run(&mut connect(cluster.node(node)), sql);
    }
    take_events(&mut client, &["c|{k:1}|{k:1}", "c|{k:2}|{k:2}", "d|{k:1}|{k:1}", "d|{k:2}|{k:2}"].repeat(2));
}

#[test]
fn update_that_keeps_a_float_key_is_one_event() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k float8 PRIMARY KEY, v int); INSERT INTO t VALUES ('NaN', 1), (0, 1);
         CREATE CHANGEFEED f FOR t INTO changes;
         UPDATE t SET v = 2 WHERE k = 'NaN'; UPDATE t SET k = '-0', v = 2 WHERE k = 0",
    );
    take_events(&mut client, &["u|{k:NaN}|{k:NaN,v:1}|{k:NaN,v:2}", "u|{k:0}|{k:0,v:1}|{k:0,v:2}"]);
}

#[test]
fn events_follow_rows_and_definitions() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TABLE t (k int PRIMARY KEY, v mood);
         CREATE TABLE loose (n int) PARTITION BY LIST (n); CREATE TABLE one PARTITION OF loose FOR VALUES IN (1);
         CREATE TABLE rest PARTITION OF loose DEFAULT; INSERT INTO t VALUES (1, 'sad');
         CREATE CHANGEFEED f FOR t INTO changes; INSERT INTO loose VALUES (2); CREATE INDEX ON t ((k + 1));
         BEGIN; UPDATE t SET v = 'ok'; SAVEPOINT s; DELETE FROM t; ROLLBACK TO s; UPDATE t SET k = 2; COMMIT",
    );
    take_events(&mut client, &["u|{k:1}|{k:1,v:sad}|{k:1,v:ok}", "d|{k:1}|{k:1,v:ok}", "c|{k:2}|{k:2,v:ok}"]);

    run_all(
        &mut client,
        "ALTER CHANGEFEED f PAUSE; TRUNCATE t; ALTER TYPE mood RENAME VALUE 'ok' TO 'fine';
         INSERT INTO t VALUES (3, 'fine'); ALTER TABLE t RENAME v TO w; ALTER TABLE t ALTER w TYPE int USING 7;
         ALTER CHANGEFEED f FOR loose; DROP TABLE t; INSERT INTO loose VALUES (1);
         CREATE TABLE spare (n int); ALTER CHANGEFEED f FOR spare;
         BEGIN; DROP TABLE one; ALTER CHANGEFEED f FOR loose; COMMIT; INSERT INTO loose VALUES (3)",
    );
    assert_eq!(rows(&mut client, STATE_SQL), ["paused"]);
    run(&mut client, "ALTER CHANGEFEED f RESUME");
    await_query_result(&mut client, STATE_SQL, &["failing"]);
    take_events(&mut client, &["t", "c|{k:3}|{k:3,v:fine}", "t", "r|{k:3}|{k:3,w:7}", "c|{n:1}"]);
    assert_eq!(atoll.metric("atoll_changefeed_events_total{changefeed=\"f\"}"), 8.0);
    run(&mut client, "ALTER CHANGEFEED f SKIP GAP");
    take_events(&mut client, &["c|{n:3}"]);
    run_all(&mut client, "CREATE SITE other; MOVE FRAGMENT \"atoll.feed_f\" TO other; ALTER CHANGEFEED f RESTART");
    take_events(&mut client, &["t", "r|{n:2}", "r|{n:3}"]);

    // A topic cannot store this value as jsonb.
    let deep = "[".repeat(600) + "]".repeat(600).as_str();
    run_all(&mut client, &format!("ALTER TABLE loose ADD j json; INSERT INTO loose VALUES (4, '{deep}')"));
    take_events(&mut client, &[format!("c|{{j:{deep},n:4}}").as_str()]);

    run_all(&mut client, "CREATE TEMP TABLE scratch (n int); CREATE ROLE reader");
    for (statement, sqlstate) in [
        ("DROP TABLE loose CASCADE", "2BP01"),
        ("DROP TOPIC changes", "2BP01"),
        ("ALTER TABLE changes DROP after", "42804"),
        ("DROP REPOSITORY vault", "55000"),
        ("ALTER CHANGEFEED f SKIP GAP", "55000"),
        ("ALTER CHANGEFEED g PAUSE", "42704"),
        ("CREATE CHANGEFEED f FOR loose INTO other", "42710"),
        ("CREATE CHANGEFEED g FOR changes INTO other", "0A000"),
        ("CREATE CHANGEFEED g FOR scratch INTO other", "0A000"),
        ("CREATE CHANGEFEED g FOR loose INTO other WITH (tombstones)", "22023"),
        ("CREATE CHANGEFEED g FOR loose INTO changes WITH (inital)", "22023"),
        ("SET LOCAL ROLE reader; ALTER CHANGEFEED f PAUSE", "42501"),
    ] {
        assert_eq!(expect_sql_error(&mut client, statement).0, sqlstate, "{statement}");
    }
    run_all(&mut client, "DROP CHANGEFEED f; DROP CHANGEFEED IF EXISTS f; DROP TABLE loose; DROP REPOSITORY vault");
}

#[test]
fn rows_that_leave_or_join_with_a_partition_are_published() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY) PARTITION BY LIST (k); CREATE TABLE p (LIKE t INCLUDING ALL);
         INSERT INTO p VALUES (1); CREATE CHANGEFEED f FOR t INTO changes;
         ALTER TABLE t ATTACH PARTITION p FOR VALUES IN (1, 2); ALTER TABLE t DETACH PARTITION p;
         UPDATE p SET k = 2; ALTER TABLE t ATTACH PARTITION p FOR VALUES IN (1, 2); TRUNCATE p;
         INSERT INTO t VALUES (1); DROP TABLE p",
    );
    let events = [1, 2, 1].map(|k| [format!("c|{{k:{k}}}|{{k:{k}}}"), format!("d|{{k:{k}}}|{{k:{k}}}")]);
    take_events(&mut client, &events.iter().flatten().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn writers_continue_while_attached_rows_are_logged() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v int) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE p (LIKE t INCLUDING ALL); INSERT INTO p VALUES (10, 0), (11, 0);
         CREATE CHANGEFEED f FOR t INTO changes",
    );
    let attach = "BEGIN; ALTER TABLE t ATTACH PARTITION p FOR VALUES FROM (10) TO (20)";
    let mut writer = connect(cluster.node(2));
    run(&mut writer, "SET lock_timeout = '5s'");

    // A small table is not worth a commit that can wait or fail.
    run_all(&mut client, attach);
    let insert = "SET LOCAL lock_timeout = '100ms'; INSERT INTO t VALUES (10, 1)";
    assert_eq!(expect_sql_error(&mut writer, insert).0, "55P03");
    run_all(&mut client, "ROLLBACK; SET atoll.online_ddl_threshold = 0");

    // The default partition gets a key of the attached table, whose rows must then give no events.
    run_all(&mut client, attach);
    run(&mut writer, "INSERT INTO t VALUES (10, 1)");
    assert_eq!(expect_sql_error(&mut client, "COMMIT").0, "23514");

    run(&mut writer, "DELETE FROM t");
    run_all(&mut client, attach);
    run(&mut writer, "INSERT INTO t VALUES (1, 1)");
    run(&mut client, "COMMIT");
    run(&mut writer, "UPDATE t SET v = 2 WHERE k = 10");
    assert_events_rebuild_table(&mut client);
    let events = rows(&mut client, "SELECT op || (key->>'k') FROM changes ORDER BY event_id");
    assert_eq!(events, ["c10", "d10", "c1", "c10", "c11", "u10"]);
}

#[test]
fn writers_continue_while_a_partition_is_truncated_before_its_drop() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v int) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE p PARTITION OF t FOR VALUES FROM (10) TO (20); CREATE CHANGEFEED f FOR t INTO changes;
         INSERT INTO t VALUES (10, 0)",
    );
    let mut writer = connect(cluster.node(2));
    run(&mut writer, "SET lock_timeout = '5s'");

    // The rows that were logged before the rollback must give no events.
    run_all(&mut client, "BEGIN; SAVEPOINT s; TRUNCATE p; ROLLBACK TO s; TRUNCATE p");
    run(&mut writer, "INSERT INTO t VALUES (1, 0)");
    let insert = "SET LOCAL lock_timeout = '100ms'; INSERT INTO t VALUES (11, 0)";
    assert_eq!(expect_sql_error(&mut writer, insert).0, "55P03");
    run(&mut client, "COMMIT");

    // DROP has only the rows to publish that arrive between the two transactions.
    run(&mut writer, "INSERT INTO t VALUES (11, 0)");
    run(&mut client, "DROP TABLE p");
    assert_events_rebuild_table(&mut client);
    let events = rows(&mut client, "SELECT op || (key->>'k') FROM changes ORDER BY event_id");
    assert_eq!(events, ["c10", "c1", "d10", "c11", "d11"]);
}

#[test]
fn removed_partition_publishes_the_changes_that_follow_its_staged_rows() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    let mut writer = connect(cluster.node(2));
    for statement in ["ALTER TABLE t DETACH PARTITION p", "DROP TABLE p"] {
        run_all(
            &mut client,
            "CREATE TABLE t (k int PRIMARY KEY, v int) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
             CREATE TABLE p PARTITION OF t FOR VALUES FROM (10) TO (20); CREATE CHANGEFEED f FOR t INTO changes;
             INSERT INTO t VALUES (1, 0), (10, 0), (11, 0), (12, 0), (13, 0)",
        );
        // The statement stages the committed rows, and then waits for the table's lock.
        run_all(&mut writer, "BEGIN; UPDATE t SET v = 1 WHERE k = 10");
        let script = "DELETE FROM t WHERE k = 11; INSERT INTO t VALUES (14, 1); UPDATE t SET k = 2 WHERE k = 12;
             UPDATE t SET k = 15 WHERE k = 1; COMMIT";
        run_behind_writer(cluster.node(2), statement, &mut writer, script);
        run(&mut writer, "INSERT INTO t VALUES (10, 2)");
        assert_events_rebuild_table(&mut client);
        let deleted = "SELECT before->>'k', before->>'v' FROM changes WHERE op = 'd' ORDER BY (before->>'k')::int";
        assert_eq!(rows(&mut client, deleted), ["1,0", "10,1", "11,0", "12,0", "13,0", "14,1", "15,0"], "{statement}");
        run_all(&mut client, "DROP CHANGEFEED f; DROP TOPIC changes; DROP TABLE t; DROP TABLE IF EXISTS p");
    }
}

#[test]
fn partitions_that_leave_together_publish_each_staged_row_once() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (10);
         CREATE TABLE b PARTITION OF t FOR VALUES FROM (10) TO (30) PARTITION BY RANGE (k);
         CREATE TABLE b1 PARTITION OF b FOR VALUES FROM (10) TO (20);
         CREATE TABLE b2 PARTITION OF b FOR VALUES FROM (20) TO (30);
         CREATE TABLE z PARTITION OF t FOR VALUES FROM (90) TO (99); BACKUP TO vault;
         CREATE CHANGEFEED f FOR t INTO changes; INSERT INTO t VALUES (1), (11), (21), (50), (90)",
    );
    let mut owner = connect_online(&atoll);
    run_all(
        &mut owner,
        "BEGIN; DROP TABLE a; ROLLBACK; BEGIN; UPDATE t SET k = 2 WHERE k = 1; TRUNCATE a; COMMIT;
         INSERT INTO t VALUES (3); DROP TABLE a, b1, b, rest; INSERT INTO t VALUES (91)",
    );
    assert_events_rebuild_table(&mut client);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM changes WHERE op = 'd'"), ["6"]);
    run(&mut client, "RESTORE TABLE t AS restored FROM vault AS OF 'latest'");
    assert_eq!(rows(&mut client, "SELECT k FROM restored ORDER BY k"), ["90", "91"]);

    // Nothing can be staged for a transaction that already blocks the table.
    run_all(&mut owner, "BEGIN; LOCK t");
    assert_eq!(expect_sql_error(&mut owner, "DROP TABLE z").0, "55000");
}

#[test]
fn changefeed_resumes_among_staged_rows() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    // The constraint stops the changefeed after some batches, and it then discards its reader.
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v text) PARTITION BY RANGE (k);
         CREATE TABLE p PARTITION OF t FOR VALUES FROM (0) TO (2000);
         INSERT INTO t SELECT k, repeat('x', 10000) FROM generate_series(1, 1000) k;
         CREATE CHANGEFEED f FOR t INTO changes;
         ALTER TABLE changes ADD CONSTRAINT early CHECK (split_part(source->>'sequence', '/', 2)::bigint < 500)",
    );
    run(&mut connect_online(&atoll), "TRUNCATE p");
    await_query_result(&mut client, STATE_SQL, &["failing"]);
    assert_eq!(rows(&mut client, "SELECT count(*) BETWEEN 1 AND 500 FROM changes"), ["t"]);
    run_all(
        &mut client,
        "ALTER TABLE changes DROP CONSTRAINT early; ALTER CHANGEFEED f RESUME; INSERT INTO t VALUES (1, 'new')",
    );
    catch_up(&mut client);
    let counts = "SELECT op, count(*), count(DISTINCT key) FROM changes GROUP BY op ORDER BY op";
    assert_eq!(rows(&mut client, counts), ["c,1,1", "d,1000,1000"]);
    assert_eq!(rows(&mut client, "SELECT op FROM changes ORDER BY event_id DESC LIMIT 1"), ["c"]);
}

#[test]
fn rows_are_staged_while_the_site_of_another_partition_is_down() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let (_repository, mut client) = start_log(&cluster);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY) PARTITION BY LIST (k);
         CREATE TABLE p PARTITION OF t FOR VALUES IN (1) TABLESPACE node2;
         CREATE TABLE far PARTITION OF t FOR VALUES IN (3) TABLESPACE node3;
         INSERT INTO t VALUES (1), (3); CREATE CHANGEFEED f FOR t INTO changes",
    );
    cluster.stop(3)?;
    run(&mut connect_online(&cluster), "TRUNCATE p");
    cluster.restart(3)?;
    cluster.eventually("the topic can be read", |own| own.query("SELECT FROM changes").map(|_| true))?;
    take_events(&mut client, &["d|{k:1}|{k:1}"]);
    Ok(())
}

#[test]
fn constant_column_that_is_filled_for_an_index_gives_no_events() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1), (2); CREATE CHANGEFEED f FOR t INTO changes;
         SET atoll.online_ddl_threshold = 0; SET atoll.blocking_ddl = error;
         ALTER TABLE t ADD n int DEFAULT 5, ADD UNIQUE (n, k); DELETE FROM t WHERE k = 1",
    );
    take_events(&mut client, &["d|{k:1}|{k:1,n:5}"]);
}

#[test]
fn rows_are_published_again_after_an_online_rewrite() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2);
         CREATE TABLE other (k int PRIMARY KEY); INSERT INTO other VALUES (8);
         CREATE CHANGEFEED f FOR t, other INTO changes; ALTER CHANGEFEED f PAUSE;
         SET atoll.online_ddl_threshold = 0; SET atoll.blocking_ddl = error;
         ALTER TABLE t ALTER v TYPE text USING 'v' || v; UPDATE t SET v = 'new' WHERE k = 2;
         INSERT INTO other VALUES (9); ALTER CHANGEFEED f RESUME",
    );
    let earlier = ["u|{k:2}|{k:2,v:v2}|{k:2,v:new}", "c|{k:9}|{k:9}"];
    take_events(&mut client, &[&earlier[..], &["t", "r|{k:1}|{k:1,v:v1}", "r|{k:2}|{k:2,v:new}"]].concat());

    run_all(&mut client, "DELETE FROM t WHERE k = 2; ALTER TABLE t ADD g int GENERATED ALWAYS AS (k * 7) STORED");
    catch_up(&mut client);
    run(&mut client, "INSERT INTO other VALUES (7)");
    take_events(&mut client, &["d|{k:2}|{k:2,v:new}", "t", "r|{k:1}|{g:7,k:1,v:v1}", "c|{k:7}|{k:7}"]);
    run(&mut client, "ALTER TABLE t DROP CONSTRAINT t_pkey");
    take_events(&mut client, &["t", "r|{g:7,k:1,v:v1}"]);
}

#[test]
fn writers_continue_during_a_rekey() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    let mut owner = connect_online(&cluster);
    let mut writer = connect(cluster.node(2));
    run(&mut client, GATE);
    run(&mut writer, "SET lock_timeout = '5s'");
    for (layout, change) in [
        ("", "ALTER k TYPE int, ALTER v TYPE text USING 'v' || gate(v)"),
        ("PARTITION BY HASH (v) WITH (fragments = 2)", "ALTER v TYPE text USING 'v' || gate(v)"),
    ] {
        run(&mut client, &format!("CREATE TABLE t (k bigint PRIMARY KEY, v int) {layout}"));
        run_all(
            &mut client,
            "CREATE CHANGEFEED f FOR t INTO changes; ALTER CHANGEFEED f PAUSE; INSERT INTO t VALUES (1, 7)",
        );
        let sql = format!("BEGIN; ALTER TABLE t {change}; UPDATE t SET v = 'new' WHERE k = 1; COMMIT");
        let write = || run(&mut writer, "INSERT INTO t VALUES (2, 2)");
        while_paused(&cluster, &mut owner, &sql, write).expect("the statement should not block writers");
        run_all(&mut writer, "UPDATE t SET k = 3 WHERE k = 2; ALTER CHANGEFEED f RESUME");
        catch_up(&mut client);
        run(&mut writer, "DELETE FROM t WHERE k = 1");
        assert_events_rebuild_table(&mut client);
        let operations = rows(&mut client, "SELECT op FROM changes ORDER BY event_id");
        assert_eq!(operations, ["c", "c", "t", "r", "r", "u", "d", "c", "d"], "{change}");
        run_all(&mut client, "DROP CHANGEFEED f; DROP TOPIC changes; DROP TABLE t");
    }
}

#[test]
fn rows_with_new_keys_are_published_at_their_rekey() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k bigint PRIMARY KEY, v int); CREATE CHANGEFEED f FOR t INTO changes;
         INSERT INTO t VALUES (1, 2), (2, 1)",
    );
    let mut owner = connect_online(&atoll);
    for change in [
        "ALTER k TYPE text",
        "ALTER k TYPE int USING v",
        "ALTER k TYPE int USING k + 1",
        "DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (k, v)",
        "DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (v)",
    ] {
        run(&mut owner, &format!("BEGIN; ALTER TABLE t {change}; ROLLBACK"));
        run(&mut owner, &format!("BEGIN; ALTER TABLE t {change}; UPDATE t SET v = v + 10; COMMIT"));
        assert_events_rebuild_table(&mut client);
    }
    let counts = "SELECT op, count(*) FROM changes WHERE op IN ('t', 'r') GROUP BY op ORDER BY op";
    assert_eq!(rows(&mut client, counts), ["r,10", "t,5"]);
}

/// Rekeys a new table `t` with a changefeed and the keys 1 to 3. Calls `meanwhile` once its rows are staged.
fn rekey_with_pause(cluster: &Cluster, client: &mut Client, meanwhile: impl FnOnce(&mut Client)) {
    run(client, GATE);
    run_all(
        client,
        "CREATE TABLE t (k int PRIMARY KEY, v int) PARTITION BY HASH (v) WITH (fragments = 2);
         CREATE CHANGEFEED f FOR t INTO changes; INSERT INTO t VALUES (1, 7), (2, 2); SELECT pg_advisory_lock(1)",
    );
    let mut owner = connect_online(cluster.node(2));
    let mut writer = connect(cluster.node(2));
    let awaited = count_waiters_for(&mut writer);
    let statement = thread::spawn(move || run(&mut owner, "ALTER TABLE t ALTER v TYPE text USING 'v' || gate(v)"));
    await_query_result(client, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);

    // This row commits just before the copy, so it stops the fill that follows the staging.
    run(&mut writer, "BEGIN; INSERT INTO t VALUES (3, 7)");
    run(client, "SELECT pg_advisory_unlock(1)");
    await_query_result(client, &awaited, &["1"]);
    run(client, "SELECT pg_advisory_lock(1)");
    run(&mut writer, "COMMIT");
    await_query_result(client, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);

    meanwhile(&mut writer);
    run(client, "SELECT pg_advisory_unlock(1)");
    statement.join().expect("the statement should succeed");
}

#[test]
fn rekey_publishes_the_changes_that_follow_its_staged_rows() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    rekey_with_pause(&cluster, &mut client, |writer| {
        run_all(writer, "UPDATE t SET v = 1 WHERE k = 1; DELETE FROM t WHERE k = 2; INSERT INTO t VALUES (4, 4)");
    });
    assert_events_rebuild_table(&mut client);
    let copied = rows(&mut client, "SELECT after->>'k', after->>'v' FROM changes WHERE op = 'r' ORDER BY 1");
    assert_eq!(copied, ["1,v1", "3,v7", "4,v4"]);
}

#[test]
fn changefeed_fails_until_its_restart_if_staged_rows_have_expired() {
    let cluster = Cluster::start(3);
    let (_repository, mut client) = start_log(&cluster);
    await_query_result(&mut client, "SELECT last_backup_at IS NOT NULL FROM atoll.repositories", &["t"]);
    run(&mut client, "ALTER REPOSITORY vault OPTIONS (keep '1 second')");
    rekey_with_pause(&cluster, &mut client, |writer| {
        // Retention spares the last two segments.
        for key in 4..=6 {
            run(writer, &format!("INSERT INTO t VALUES ({key}, 0)"));
            catch_up(writer);
        }
        run_all(writer, "BACKUP TO vault; SELECT pg_sleep(1.1); BACKUP TO vault");
    });
    await_query_result(&mut client, "SELECT last_error LIKE '%is missing%RESTART%' FROM atoll.changefeeds", &["t"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM changes WHERE op <> 'c'"), ["0"]);
    run(&mut client, "ALTER CHANGEFEED f RESTART");
    assert_events_rebuild_table(&mut client);
}

#[test]
fn backup_after_an_online_rewrite_keeps_the_unread_log() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    await_query_result(&mut client, "SELECT last_backup_at IS NOT NULL FROM atoll.repositories", &["t"]);
    // Retention would remove everything before the explicit backup.
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1);
         CREATE CHANGEFEED f FOR t INTO changes; ALTER CHANGEFEED f PAUSE;
         SET atoll.online_ddl_threshold = 0; SET atoll.blocking_ddl = error;
         ALTER TABLE t ALTER v TYPE text USING 'v' || v; UPDATE t SET v = 'new'; BACKUP TO vault;
         ALTER REPOSITORY vault OPTIONS (keep '1 second'); SELECT pg_sleep(1.1); ALTER CHANGEFEED f RESUME",
    );
    take_events(&mut client, &["u|{k:1}|{k:1,v:v1}|{k:1,v:new}", "t", "r|{k:1}|{k:1,v:new}"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.backups"), ["3"]);
}

#[test]
fn backup_with_a_changefeed_and_a_temporary_schema_is_restored() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE CHANGEFEED f FOR t INTO changes;
         CREATE TEMP TABLE scratch (k int PRIMARY KEY); CREATE TEMP VIEW recent AS SELECT * FROM t;
         BACKUP TO vault; RESTORE TABLE t AS restored FROM vault",
    );
    assert_eq!(rows(&mut client, "SELECT k FROM restored"), ["1"]);
    assert_eq!(expect_sql_error(&mut client, "ALTER REPOSITORY vault OPTIONS (log 'off')").0, "55000");
}

#[test]
fn rows_that_the_switch_fills_give_no_updates() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run(&mut client, GATE);
    run_all(
        &mut client,
        "CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE t (k int PRIMARY KEY, v mood); INSERT INTO t VALUES (7, 'ok');
         CREATE CHANGEFEED f FOR t INTO changes; SELECT pg_advisory_lock(1)",
    );
    // The log ends up with a definition whose type no longer exists.
    let change = "BEGIN; ALTER TABLE t ALTER v TYPE text USING v::text || gate(k); DROP TYPE mood; COMMIT";
    let mut owner = connect_online(&atoll);
    let mut writer = connect(&atoll);
    let is_awaited = count_waiters_for(&mut writer);
    let statement = thread::spawn(move || run(&mut owner, change));
    await_query_result(&mut client, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
    run(&mut writer, "BEGIN; INSERT INTO t VALUES (8, 'ok')");
    run(&mut client, "SELECT pg_advisory_unlock(1)");
    await_query_result(&mut client, &is_awaited, &["1"]);
    run(&mut writer, "COMMIT");
    statement.join().expect("the statement should succeed");
    take_events(&mut client, &["c|{k:8}|{k:8,v:ok}", "t", "r|{k:7}|{k:7,v:ok7}", "r|{k:8}|{k:8,v:ok8}"]);
}

#[test]
fn later_ddl_of_a_transaction_does_not_alter_its_events() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(&mut client, "CREATE TABLE t (k int PRIMARY KEY, a int); CREATE CHANGEFEED f FOR t INTO changes");
    run(
        &mut client,
        "INSERT INTO t VALUES (1, 1); ALTER TABLE t RENAME a TO b; UPDATE t SET b = 2;
         ALTER TABLE t ALTER b TYPE bool USING b > 0; INSERT INTO t VALUES (2, false); ALTER TABLE t DROP b",
    );
    take_events(
        &mut client,
        &["c|{k:1}|{a:1,k:1}", "u|{k:1}|{b:1,k:1}|{b:2,k:1}", "t", "r|{k:1}|{b:true,k:1}", "c|{k:2}|{b:false,k:2}"],
    );
    run_all(&mut client, "DELETE FROM t WHERE k = 2; ALTER TABLE t ADD n int DEFAULT 5; ALTER TABLE t DROP k");
    take_events(&mut client, &["d|{k:2}|{k:2}", "t", "r|{n:5}"]);
}

#[test]
fn transaction_that_is_too_large_to_commit_together_is_published_in_small_batches() {
    let atoll = Atoll::start();
    let (_repository, mut client) = start_log(&atoll);
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v text); CREATE CHANGEFEED f FOR t INTO changes;
         ALTER CHANGEFEED f PAUSE;
         INSERT INTO t SELECT k, repeat('x', 10000) FROM generate_series(1, 1000) k;
         INSERT INTO t SELECT k, repeat('x', 10000) FROM generate_series(1001, 1300) k;
         ALTER CHANGEFEED f RESUME",
    );
    catch_up(&mut client);
    let keys: Vec<String> = (1..=1300).map(|key| key.to_string()).collect();
    assert_eq!(rows(&mut client, "SELECT key->>'k' FROM changes ORDER BY event_id"), keys);

    // The events of a batch have the time of its transaction.
    let largest_batch = |condition: &str| {
        format!(
            "SELECT count(*) FROM changes WHERE (key->>'k')::int {condition} GROUP BY event_at ORDER BY 1 DESC LIMIT 1"
        )
    };
    let events: usize = rows(&mut client, &largest_batch("<= 1000"))[0].parse().expect("should be a count");
    assert!(events < 110, "a batch has {events} events of 10 kB");
    assert_eq!(rows(&mut client, &largest_batch("> 1000")), ["300"], "the next transaction should commit together");
}

/// Returns the size and the path of the largest file in a directory.
fn largest_file(path: &Path) -> Option<(u64, PathBuf)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().filter_map(|entry| largest_file(&entry.path())).max(),
        Err(_) => Some((fs::metadata(path).ok()?.len(), path.to_owned())),
    }
}

#[test]
fn failed_read_does_not_split_a_transaction() -> TestResult {
    let atoll = Atoll::start();
    let (repository, mut client) = start_log(&atoll);
    run_all(&mut client, "CREATE TABLE t (k int PRIMARY KEY, v text); CREATE CHANGEFEED f FOR t INTO changes");
    catch_up(&mut client);
    run_all(&mut client, "ALTER CHANGEFEED f PAUSE; INSERT INTO t VALUES (0); BEGIN");
    // The transaction fills several frames of a segment.
    for key in 1..=20 {
        let text = "SELECT string_agg(gen_random_uuid()::text, '') FROM generate_series(1, 2000)";
        run(&mut client, &format!("INSERT INTO t VALUES ({key}, ({text}))"));
    }
    run(&mut client, "COMMIT");
    let now = rows(&mut client, "SELECT clock_timestamp()").remove(0);
    await_query_result(&mut client, &format!("SELECT archived_until >= '{now}' FROM atoll.change_log"), &["t"]);
    let (_, segment) = largest_file(&repository.path().join("log")).ok_or("the log has no segment")?;
    let intact = fs::read(&segment)?;
    let mut damaged = intact.clone();
    damaged[intact.len() - 100] ^= 1;
    fs::write(&segment, damaged)?;

    run(&mut client, "ALTER CHANGEFEED f RESUME");
    await_query_result(&mut client, STATE_SQL, &["failing"]);
    assert_eq!(rows(&mut client, "SELECT key->>'k' FROM changes"), ["0"]);
    fs::write(&segment, intact)?;
    await_query_result(&mut client, "SELECT count(*), count(DISTINCT key) FROM changes", &["21,21"]);
    Ok(())
}

fn read_first_partition(servers: &str, topic: &str) -> rdkafka::error::KafkaResult<BaseConsumer> {
    // An automatic commit would make `poll` return early.
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", servers)
        .set("group.id", "test")
        .set("enable.auto.commit", "false")
        .create()?;
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, 0, Offset::Beginning)?;
    consumer.assign(&partitions)?;
    Ok(consumer)
}

#[test]
fn kafka_records_do_not_overtake_a_rejected_request() -> TestResult {
    use RDKafkaRespErr::{RD_KAFKA_RESP_ERR_INVALID_RECORD as REJECTED, RD_KAFKA_RESP_ERR_NO_ERROR as ACCEPTED};
    let kafka = MockCluster::new(1)?;
    let atoll = Atoll::start();
    kafka.create_topic("changes", 1, 1)?;
    let (_repository, mut client) = start_log(&atoll);
    run(&mut client, &format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", kafka.bootstrap_servers()));
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, v text); CREATE CHANGEFEED f FOR t INTO changes TABLESPACE bus",
    );
    let consumer = read_first_partition(&kafka.bootstrap_servers(), "changes")?;
    let mut highest = 0;
    // Each transaction needs several requests.
    for (last, bytes) in [(8, 300_000), (1000, 2000)] {
        kafka.request_errors(RDKafkaApiKey::Produce, &[REJECTED, ACCEPTED, REJECTED]);
        let keys = format!("generate_series({highest} + 1, {last})");
        run(&mut client, &format!("INSERT INTO t SELECT k, repeat('x', {bytes}) FROM {keys} k"));
        while highest < last {
            let record = consumer.poll(Duration::from_secs(60)).ok_or("no record arrived")??;
            let key: serde_json::Value = serde_json::from_slice(record.key().unwrap_or_default())?;
            let key = key["k"].as_i64().ok_or("the key should be a number")?;
            assert!(key <= highest + 1, "row {key} follows row {highest}");
            highest = key.max(highest);
        }
    }
    catch_up(&mut client);
    await_query_result(&mut client, "SELECT object, failures FROM atoll.jobs WHERE kind = 'changefeed'", &["f,0"]);
    Ok(())
}

#[test]
fn every_record_for_a_compacted_topic_has_a_key() -> TestResult {
    let kafka = MockCluster::new(1)?;
    let atoll = Atoll::start();
    kafka.create_topic("changes", 8, 1)?;
    let (_repository, mut client) = start_log(&atoll);
    run(&mut client, &format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", kafka.bootstrap_servers()));
    run_all(
        &mut client,
        "CREATE TABLE t (n int); CREATE CHANGEFEED f FOR t INTO changes WITH (tombstones) TABLESPACE bus;
         INSERT INTO t VALUES (1); ALTER TABLE t ALTER n TYPE text; DELETE FROM t; TRUNCATE t",
    );
    let consumer = read_first_partition(&kafka.bootstrap_servers(), "changes")?;
    for op in ["c", "t", "r", "d", "t"] {
        let record = consumer.poll(Duration::from_secs(60)).ok_or("no record arrived")??;
        let key: serde_json::Value = serde_json::from_slice(record.key().ok_or("the record has no key")?)?;
        let value: serde_json::Value = serde_json::from_slice(record.payload().unwrap_or_default())?;
        assert!(value["op"] == op && key["sequence"] == value["source"]["sequence"], "{key} {value}");
    }
    Ok(())
}

#[test]
fn kafka_records_have_the_envelope_of_debezium() -> TestResult {
    let kafka = MockCluster::new(1)?;
    let atoll = Atoll::start();
    kafka.create_topic("shop.t", 1, 1)?;
    let (_repository, mut client) = start_log(&atoll);
    run(&mut client, &format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", kafka.bootstrap_servers()));
    run_all(
        &mut client,
        "CREATE TABLE t (k int PRIMARY KEY, d numeric, j json);
         CREATE CHANGEFEED f FOR t INTO changes WITH (topic = 'shop.t', tombstones) TABLESPACE bus;
         INSERT INTO t VALUES (1, 1.50, '[\"\\u0000\"]'); DELETE FROM t",
    );
    let consumer = read_first_partition(&kafka.bootstrap_servers(), "shop.t")?;
    let row = r#"{"k":1,"d":1.50,"j":"[\"\\u0000\"]"}"#;
    for expected in [Some(("null", row, "c")), Some((row, "null", "d")), None] {
        let record = consumer.poll(Duration::from_secs(60)).ok_or("no record arrived")??;
        assert_eq!(record.key(), Some(&br#"{"k":1}"#[..]));
        assert_eq!(record.payload().is_some(), expected.is_some());
        let Some(((before, after, op), value)) = expected.zip(record.payload()) else { continue };
        let text = std::str::from_utf8(value)?;
        let json = serde_json::from_slice::<serde_json::Value>(value)?;
        assert!(text.starts_with(&format!(r#"{{"before":{before},"after":{after},"#)), "{text}");
        assert!(json["op"] == op && json["ts_ms"].is_i64() && json["source"]["table"] == "t", "{text}");
    }
    Ok(())
}
