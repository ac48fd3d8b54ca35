//! Tests that a standby has the rows of its primary.

mod faults;
mod gaps;

use super::restore::{await_archive, create_objects, now, state, use_objects, verify};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use tempfile::TempDir;

/// Returns a new directory, and the options of a repository there.
fn directory() -> (TempDir, String) {
    let directory = tempfile::tempdir().expect("should create a directory");
    let location = format!("url '{}'", directory.path().display());
    (directory, location)
}

fn start_log(primary: &mut Client, location: &str) {
    run(primary, "CREATE TABLE heartbeats ()");
    run(primary, &format!("CREATE REPOSITORY vault OPTIONS ({location}, log 'on')"));
    await_query_result(primary, "SELECT count(*) > 0 FROM atoll.backups WHERE restorable_until IS NOT NULL", &["t"]);
}

fn start_standby(standby: &mut Client, location: &str) {
    run(standby, &format!("CREATE REPOSITORY vault OPTIONS ({location})"));
    run(standby, "START STANDBY FROM vault");
}

/// Waits until the standby has all commits so far.
#[track_caller]
fn catch_up(primary: &mut Client, standby: &mut Client) {
    let has_commits = format!("SELECT applied_until >= '{}', problem FROM atoll.standby", now(primary));
    // An idle primary would archive only after ten seconds.
    run(primary, "BEGIN; INSERT INTO heartbeats DEFAULT VALUES; DELETE FROM heartbeats; COMMIT");
    await_query_result(standby, &has_commits, &["t,-"]);
}

/// Changes of the tables of `objects.sql` whose effects are logged, or whose states in between violate constraints.
const CHANGES: [&str; 3] = [
    // Co-located rows follow their parents, unique values change places, and triggers and consumers run once.
    "UPDATE customers SET region = 1 - region;
     UPDATE customers SET name = concat('Name ', 10 - id);
     UPDATE amounts SET n = n * 1.0;
     UPDATE votes SET id = 6 - id;
     UPDATE notes SET note = 'changed' WHERE tags[1] = '1';
     BEGIN | DELETE FROM shop.orders WHERE customer = 9 | DELETE FROM customers WHERE id = 9
         | INSERT INTO customers VALUES (9, 0, 'Name 1') | INSERT INTO shop.orders (customer, net) VALUES (9, 1) | COMMIT;
     REFRESH MATERIALIZED VIEW stored_sales",
    // The stored rows satisfy a new index only after the changes, and the changed rows have unread values.
    "CREATE TABLE documents (id int PRIMARY KEY, n int, body text);
     INSERT INTO documents SELECT g, 0, repeat(md5(g::text), 4000) FROM generate_series(1, 5) g;
     CREATE TABLE tagged AS SELECT g AS id, ARRAY[g, g % 2] AS tags FROM generate_series(1, 9) g;
     CREATE INDEX CONCURRENTLY ON tagged USING gin (tags)",
    "UPDATE documents SET n = 1 WHERE id < 3;
     BEGIN | UPDATE documents SET n = id | CREATE UNIQUE INDEX ON documents (n) | ALTER TABLE documents ALTER id TYPE bigint
         | UPDATE documents SET n = n + 1 | COMMIT;
     UPDATE documents SET n = 8 - n;
     UPDATE tagged SET id = -id, tags = CASE WHEN id < 3 THEN '{7}' ELSE tags END WHERE id < 6;
     DELETE FROM tagged WHERE id IN (-5, 6);
     UPDATE customers SET region = 1 - region;
     DELETE FROM notes WHERE note = 'changed'",
];

fn follow_changes(primary: &dyn Server, standby: &dyn Server) {
    let (_directory, location) = directory();
    let writer = &mut create_objects(primary);
    let reader = &mut connect(standby);
    start_log(writer, &location);
    start_standby(reader, &location);
    for changes in CHANGES {
        changes.split(';').for_each(|sql| run(writer, &sql.replace('|', ";")));
        catch_up(writer, reader);
        assert_eq!(state(reader), state(writer), "after {changes}");
        verify(reader);
    }
}

#[test]
fn standalone_server_follows_changes_of_rows() {
    follow_changes(&Atoll::start(), &Atoll::start());
}

#[test]
#[ignore = "long tier: repeats the changes on a cluster"]
fn cluster_follows_changes_of_rows() {
    let standby = Cluster::start_spread(3);
    follow_changes(&Atoll::start(), standby.node(2));
}

#[test]
fn follows_transfers_of_partitions_and_changes_of_keys() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(
        writer,
        "CREATE TABLE t (k int, n int, body text) PARTITION BY RANGE (k); CREATE TABLE rest PARTITION OF t DEFAULT;
         CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (10);
         INSERT INTO t SELECT g, 0, repeat(md5(g::text), 1000) FROM generate_series(-5, 9) g;
         CREATE TABLE b (LIKE t) WITH (fragments = 2); INSERT INTO b SELECT g, 0 FROM generate_series(10, 25) g",
    );
    start_log(writer, &location);
    start_standby(reader, &location);
    run(writer, "SET atoll.online_ddl_threshold = 0");
    let steps = [
        "BEGIN; UPDATE t SET n = 1; UPDATE t SET k = -9 WHERE k = 9; DELETE FROM b WHERE k >= 20;
         ALTER TABLE t ATTACH PARTITION b FOR VALUES FROM (10) TO (20); UPDATE t SET n = n + 1 WHERE k > 15; COMMIT;
         BEGIN; UPDATE t SET n = 7 WHERE k < 2; UPDATE t SET k = 8 WHERE k = 10; ALTER TABLE t DETACH PARTITION a;
         UPDATE a SET k = k + 100 WHERE k < 3; INSERT INTO t VALUES (-20, 0); TRUNCATE rest;
         INSERT INTO t VALUES (-1, 7); COMMIT",
        "BEGIN; CREATE TABLE c (LIKE t); INSERT INTO c VALUES (20, 1, 'new');
         ALTER TABLE t ATTACH PARTITION c FOR VALUES FROM (20) TO (30); UPDATE t SET n = 9 WHERE k = 11; DROP TABLE b;
         CREATE TABLE b PARTITION OF t FOR VALUES FROM (10) TO (20); INSERT INTO t VALUES (11, 2); COMMIT;
         DELETE FROM a WHERE k = 8; ALTER TABLE a ADD PRIMARY KEY (k); UPDATE a SET n = 3 WHERE k < 6;
         BEGIN; ALTER TABLE a ALTER k TYPE text USING 'k' || k, ADD m int DEFAULT 3; DELETE FROM a WHERE k = 'k4'; COMMIT",
    ];
    for step in steps {
        step.split(';').for_each(|sql| run(writer, sql));
        catch_up(writer, reader);
        assert_eq!(state(reader), state(writer), "after {step}");
    }
    verify(reader);
    assert!(!std::fs::read_to_string(standby.log()).expect("should read the log").contains("reloading"));
}

#[test]
#[ignore = "long tier: writes 60 MB"]
fn applies_a_transaction_that_exceeds_its_buffers() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, "CREATE TABLE t (id int PRIMARY KEY, rank int UNIQUE, body text)");
    run(writer, "INSERT INTO t SELECT g, g FROM generate_series(1, 600) g");
    start_log(writer, &location);
    start_standby(reader, &location);
    // Each row takes the unique value of another, and together they are larger than what is reduced at once.
    run(writer, "UPDATE t SET rank = 601 - rank, body = repeat(md5(id::text), 3000)");
    catch_up(writer, reader);
    let summary = "SELECT count(*), sum(id * rank), sum(length(body)), sum(id * ascii(body)) FROM t";
    assert_eq!(rows(reader, summary), rows(writer, summary));
}

#[test]
fn promoted_standby_has_blobs_and_large_objects_and_continues_the_numbers() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut create_objects(&primary);
    let reader = &mut connect(&standby);
    let upload = |content: &[u8]| {
        let response = http::request(primary.http_address(), &["POST /blobs", "Content-Type: image/png"], content);
        response.expect("should upload").field("id").expect("the response has an ID")
    };
    let first = upload(b"first");
    start_log(writer, &location);
    start_standby(reader, &location);
    let second = upload(b"second");
    let object = rows(writer, "SELECT lo_from_bytea(0, 'large')").concat();
    run(writer, "CREATE TABLE events (id serial); INSERT INTO events SELECT FROM generate_series(1, 500)");
    let earlier = now(writer);
    run(writer, "UPDATE events SET id = id WHERE id = 1");
    catch_up(writer, reader);
    for (blob, content) in [(first, "first"), (second, "second")] {
        let download = http::request(standby.http_address(), &[&format!("GET /blobs/{blob}")], b"");
        assert_eq!(download.expect("should download").text(), content);
    }
    assert_eq!(rows(reader, &format!("SELECT encode(lo_get({object}), 'escape')")), ["large"]);
    assert_eq!(
        rows(reader, &format!("SELECT pg_last_xact_replay_timestamp() BETWEEN '{earlier}' AND clock_timestamp()")),
        ["t"]
    );

    // A value that only a lost commit has used is not handed out again.
    run(reader, "PROMOTE WITH (detach)");
    let lost = rows(writer, "SELECT max(nextval('events_id_seq')) FROM generate_series(1, 2000)").concat();
    run(reader, "INSERT INTO events SELECT FROM generate_series(1, 600)");
    assert_eq!(
        rows(reader, &format!("SELECT count(*), count(*) FILTER (WHERE id > {lost}) FROM events")),
        ["1100,600"]
    );
    assert_ne!(rows(reader, "SELECT lo_from_bytea(0, 'other')"), [object]);
    run(reader, "SELECT setval('customers_id_seq', 9)");
    use_objects(reader);
}

#[test]
fn delayed_standby_is_promoted_at_an_earlier_time() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let (_directory, location) = directory();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, "CREATE TABLE t (id smallserial PRIMARY KEY); INSERT INTO t DEFAULT VALUES");
    start_log(writer, &location);
    run(reader, &format!("CREATE REPOSITORY vault OPTIONS ({location})"));
    run(reader, "START STANDBY FROM vault WITH (delay = '1 hour')");
    run(writer, "SELECT setval('t_id_seq', 5000); INSERT INTO t VALUES (2)");
    let before = now(writer);
    await_archive(writer);
    run(writer, "SELECT setval('t_id_seq', 1)");
    await_archive(writer);
    run(writer, "DELETE FROM t");
    await_archive(writer);
    await_query_result(reader, "SELECT state FROM atoll.standby", &["following"]);
    assert_eq!(rows(reader, "TABLE t"), ["1"]);

    let (code, message) = expect_sql_error(reader, "PROMOTE AS OF '2000-01-01' WITH (detach)");
    assert_eq!(code, "55000", "{message}");
    run(reader, &format!("PROMOTE AS OF '{before}' WITH (detach)"));
    assert_eq!(rows(reader, "SELECT id, pg_is_in_recovery() FROM t ORDER BY 1"), ["1,f", "2,f"]);
    assert_eq!(rows(reader, "SELECT nextval('t_id_seq') > 5000"), ["t"]);
}
