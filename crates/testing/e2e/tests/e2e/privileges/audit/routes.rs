//! An access to an audited table is recorded on every route.

use super::{Audited, Records, summary, wait_for};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::Client;
use serde_json::json;
use std::io;

/// Only `t` is audited.
const SCHEMA: &str = "
    CREATE ROLE auditor;
    ALTER ROLE ALL SET pgaudit.role = auditor;
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, parent int REFERENCES parent ON DELETE CASCADE);
    CREATE TABLE other (id int PRIMARY KEY);
    INSERT INTO parent VALUES (1);
    INSERT INTO t SELECT g, g FROM generate_series(1, 20) g;
    CREATE VIEW v AS SELECT id FROM t;
    CREATE FUNCTION peek() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT max(id) FROM t); END';
    CREATE FUNCTION ids() RETURNS SETOF int LANGUAGE sql STABLE AS 'SELECT id FROM t';
    CREATE PROCEDURE fill(first int) LANGUAGE plpgsql AS
      'BEGIN FOR i IN first..first + 1 LOOP INSERT INTO t (id) VALUES (i); END LOOP; END';
    GRANT SELECT, INSERT, UPDATE, DELETE ON t TO auditor";

const READ: &str = "read SELECT ok public.t";
const INSERT: &str = "write INSERT ok public.t";

#[test]
fn each_route_of_a_statement_is_recorded() {
    let (audited, mut records) = Audited::start("none", SCHEMA);
    let client = &mut connect(&audited.server);
    for (route, setting, sql, expected) in [
        ("point", "", "SELECT code FROM t WHERE id = 7", READ),
        ("point", "", "UPDATE t SET parent = NULL WHERE id = 7", "write UPDATE ok public.t"),
        ("lookup", "", "SELECT id FROM t WHERE code = 7", READ),
        ("batches", "SET atoll.small_plans = off", "SELECT sum(code) FROM t", READ),
        ("cache", "SET atoll.cache_ttl = '10min'", "SELECT max(code) FROM t", READ),
    ] {
        run(client, &format!("RESET ALL; {setting}"));
        let runs = || audited.server.metric(&format!("atoll_statement_routes_total{{route=\"{route}\"}}"));
        let before = runs();
        // The second run has a cached plan or result.
        records.check(client, sql, &[expected]);
        records.check(client, sql, &[expected]);
        assert!(runs() > before, "{sql} did not take the route {route}");
    }
    records.check(client, "SELECT * FROM other, parent", &[]);
    client.copy_in("COPY t (id) FROM STDIN", b"100\n").expect("COPY should succeed");
    client.copy_in("COPY t (id) FROM STDIN", b"100\n").expect_err("the key exists");
    client.copy_out("COPY t TO STDOUT").expect("COPY should succeed");
    client.copy_out("COPY (SELECT id FROM t) TO STDOUT").expect("COPY should succeed");
    let read = "read COPY ok public.t";
    assert_eq!(
        records.summaries(),
        ["write COPY ok public.t", "write COPY error public.t", "misc ROLLBACK ok", read, read]
    );
}

#[test]
fn indirect_accesses_are_recorded() {
    let (audited, mut records) = Audited::start("none", SCHEMA);
    let client = &mut connect(&audited.server);
    run(
        client,
        "CREATE FUNCTION copy_row() RETURNS trigger LANGUAGE plpgsql AS
           'BEGIN INSERT INTO t (id) VALUES (NEW.id); RETURN NULL; END';
         CREATE TRIGGER copy_row AFTER INSERT ON other FOR EACH ROW EXECUTE FUNCTION copy_row()",
    );
    let cases: [(&str, &[&str]); 14] = [
        ("SELECT * FROM v", &["read SELECT ok public.v public.t"]),
        ("SELECT peek()", &[READ]),
        ("SELECT * FROM ids()", &[READ]),
        ("CALL fill(30)", &[INSERT, INSERT]),
        ("DO $$ BEGIN EXECUTE 'SELECT 1 FROM ' || 't'; END $$", &[READ]),
        ("INSERT INTO other VALUES (40)", &[INSERT]),
        ("DELETE FROM parent", &["write DELETE ok public.parent public.t"]),
        ("BEGIN; DECLARE c CURSOR FOR TABLE t; FETCH 1 FROM c; COMMIT", &["read DECLARE CURSOR ok public.t"]),
        ("PREPARE p AS SELECT code FROM t WHERE id = $1; EXECUTE p(1)", &[READ]),
        ("EXPLAIN ANALYZE TABLE t", &["read EXPLAIN ok public.t"]),
        ("CREATE TABLE copied AS TABLE t", &["ddl CREATE TABLE AS ok public.copied public.t"]),
        ("CREATE MATERIALIZED VIEW m AS TABLE t", &["ddl CREATE MATERIALIZED VIEW ok public.m public.t"]),
        ("REFRESH MATERIALIZED VIEW m", &["ddl REFRESH MATERIALIZED VIEW ok public.m public.t"]),
        ("TRUNCATE parent CASCADE", &["write TRUNCATE TABLE ok public.parent public.t"]),
    ];
    for (sql, expected) in cases {
        records.check(client, sql, expected);
    }
}

#[test]
fn grants_select_columns_and_partitions() {
    let setup = "
        CREATE ROLE auditor;
        ALTER ROLE ALL SET pgaudit.role = auditor;
        CREATE TABLE staff (id int PRIMARY KEY, name text, salary int) PARTITION BY RANGE (id);
        CREATE TABLE early PARTITION OF staff FOR VALUES FROM (0) TO (10);
        GRANT SELECT ON staff TO PUBLIC;
        GRANT SELECT (salary) ON staff TO auditor";
    let (audited, mut records) = Audited::start("none", setup);
    let client = &mut connect(&audited.server);
    records.check(client, "SELECT name FROM staff; INSERT INTO staff VALUES (1, 'a', 1)", &[]);
    records.check(client, "SELECT name FROM staff WHERE salary > 0", &["read SELECT ok public.staff"]);
    records.check(client, "SELECT * FROM early", &["read SELECT ok public.early"]);
    records.check(client, "SELECT to_json(staff) FROM staff", &["read SELECT ok public.staff"]);
    // A prepared statement follows the grants.
    run(client, "PREPARE p AS SELECT name FROM staff; EXECUTE p");
    records.check(client, "GRANT SELECT ON staff TO auditor", &["role GRANT ok public.staff auditor"]);
    records.check(client, "EXECUTE p", &["read SELECT ok public.staff"]);
}

#[test]
fn http_requests_and_consumers_are_recorded() -> io::Result<()> {
    let setup = format!(
        "{SCHEMA};
         CREATE ENDPOINT GET '/ids' AS SELECT id FROM t;
         CREATE TOPIC news (id int)"
    );
    let (audited, mut records) = Audited::start("none", &setup);
    let address = audited.server.http_address();
    http::request(address, &["POST /query", "Content-Type: application/json"], br#"{"query": "TABLE t"}"#)?;
    http::request(address, &["GET /ids"], b"")?;
    http::request(address, &["GET /data/t/1"], b"")?;
    let found = records.take();
    assert_eq!(found.iter().map(summary).collect::<Vec<_>>(), [READ; 3]);
    for record in found {
        assert_eq!((&record["protocol"], &record["address"]), (&json!("http"), &json!("127.0.0.1")), "{record}");
    }

    let client = &mut connect(&audited.server);
    run(client, "CREATE CONSUMER copier ON news AS INSERT INTO t (id) SELECT id FROM news");
    records.take();
    run(client, "INSERT INTO news VALUES (50)");
    wait_for(|| records.summaries().into_iter().find(|record| record.starts_with(INSERT)));

    run(client, "ALTER ROLE atoll SET pgaudit.log = 'read, write'");
    records.take();
    let id = http::request(address, &["POST /blobs", "Content-Type: text/plain"], b"content")?.field("id");
    let id = id.expect("the blob should be stored");
    http::request(address, &[&format!("GET /blobs/{id}")], b"")?;
    let expected =
        [format!("write UPLOAD BLOB ok atoll.blobs {id}"), format!("read DOWNLOAD BLOB ok atoll.blobs {id}")];
    assert_eq!(records.summaries(), expected);
    Ok(())
}

#[test]
fn slots_are_recorded() {
    let (audited, mut records) = Audited::start("replication, denied", "CREATE ROLE ann LOGIN");
    let client = &mut connect(&audited.server);
    let create = "SELECT pg_create_logical_replication_slot('s', 'test_decoding')";
    records.check(&mut audited.login("ann"), create, &["read SELECT denied"]);
    records.check(client, create, &["replication CREATE_REPLICATION_SLOT ok s"]);
    records.check(client, "SELECT pg_logical_slot_peek_changes('s', NULL, NULL)", &["replication READ_CHANGES ok s"]);
    let mut sender = Client::connect_for_replication(audited.server.address(), "atoll", "atoll").expect("a connection");
    sender.start_replication("START_REPLICATION SLOT s LOGICAL 0/0").expect("the stream should start");
    let found = records.take();
    assert_eq!(found.iter().map(summary).collect::<Vec<_>>(), ["replication START_REPLICATION ok s"]);
    assert_eq!(found[0]["protocol"], "replication");
}

#[test]
fn each_node_records_the_statements_that_it_ships() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |id: usize| directory.path().join(id.to_string());
    let cluster = Cluster::start_with(3, &|node| {
        vec![("ATOLL_AUDIT_FILE", path(node.id).display().to_string()), ("ATOLL_AUDIT_LOG", "denied".to_owned())]
    });
    cluster.wait_for_default_groups()?;
    let caught = "DO $$ BEGIN PERFORM FROM other; PERFORM FROM t; EXCEPTION WHEN OTHERS THEN NULL; END $$";
    let setup =
        format!("{SCHEMA}; CREATE ROLE ann LOGIN; GRANT SELECT ON other TO ann; ALTER ROLE ann SET pgaudit.role = ''");
    run(&mut connect(cluster.node(1)), &setup);
    let mut logs: Vec<_> = (1..=3).map(|id| Records::new(cluster.node(id), path(id))).collect();
    let mut relayed = 0;
    for (id, records) in (1..=3).zip(&mut logs) {
        let node = cluster.node(id);
        let client = &mut connect(node);
        run(client, "SET atoll.relay = on");
        records.check(client, "SELECT count(*) FROM t", &[READ]);
        records.check(client, &format!("INSERT INTO t (id) VALUES ({id}00)"), &[INSERT]);
        records.check(client, &format!("CALL fill({id}10)"), &[INSERT, INSERT]);
        // The host of this call would not record the denial.
        let ann = &mut Client::connect(node.address(), "ann", "atoll").expect("the role should log in");
        records.check(ann, caught, &["read SELECT denied public.t"]);
        relayed += node.relayed_statements()?;
    }
    assert!(relayed > 0, "no statement was shipped");
    for records in &mut logs {
        assert_eq!(records.summaries(), Vec::<String>::new());
    }
    Ok(())
}
