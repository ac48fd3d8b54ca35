//! Tests `pg_dump` in both directions, and `atoll dump`.

use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command, postgres_programs};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::io::Write;
use std::process::{Command, Stdio};

const EVERY_OBJECT: &str = include_str!("../../../../../../tests/clients/every_object.sql");

/// Runs a program that must succeed, and returns its output.
pub(super) fn output(command: &mut Command, input: &str) -> String {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the program starts");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("the program reads its input");
    let output = child.wait_with_output().expect("the program ends");
    assert!(output.status.success(), "{command:?} failed");
    String::from_utf8(output.stdout).expect("UTF-8")
}

pub(super) fn program(name: &str) -> Command {
    Command::new(postgres_programs().expect("PostgreSQL is installed").join(name))
}

pub(super) fn restore(server: &dyn Server, script: &str) {
    output(program("psql").args(["-Xq", "-v", "ON_ERROR_STOP=1"]).arg(server.url()), script);
}

/// Returns a dump without its comments and its random key.
fn pg_dump(server: &dyn Server, options: &[&str]) -> String {
    let dump = output(program("pg_dump").arg("--no-owner").args(options).arg(server.url()), "");
    let is_significant = |line: &&str| !line.starts_with("--") && !line.contains("restrict ") && !line.is_empty();
    dump.lines().filter(is_significant).flat_map(|line| [line, "\n"]).collect()
}

pub(super) fn atoll_dump(server: &Atoll) -> String {
    output(atoll_command().expect("the binary exists").arg("dump").arg(server.url()), "")
}

#[test]
fn pg_dump_round_trip_keeps_schema_and_rows() {
    let mut postgres = PostgreSql::start();
    let atoll = Atoll::start();
    run(&mut connect(&postgres), "CREATE ROLE reader");
    restore(&postgres, EVERY_OBJECT);
    let original = pg_dump(&postgres, &[]);

    run(&mut connect(&atoll), "CREATE ROLE reader; CREATE SITE a; CREATE SITE b");
    restore(&atoll, &original);
    postgres.fresh_database();
    restore(&postgres, &pg_dump(&atoll, &[]));
    assert_eq!(pg_dump(&postgres, &[]), original);
}

#[test]
fn copy_and_dumps_keep_the_column_order_of_a_partition() -> Result<(), atoll_e2e::wire::Error> {
    let source = Atoll::start();
    run(
        &mut connect(&source),
        "CREATE TABLE p (id int, a int) PARTITION BY LIST (id); CREATE TABLE c (a int, id int);
         ALTER TABLE p ATTACH PARTITION c FOR VALUES IN (2)",
    );
    for dump in [pg_dump(&source, &[]), atoll_dump(&source)] {
        let target = Atoll::start();
        restore(&target, &dump);
        let mut restored = connect(&target);
        restored.copy_in("COPY c FROM STDIN", b"1\t2\n")?;
        assert_eq!(restored.copy_out("COPY c TO STDOUT")?, b"1\t2\n");
        assert_eq!(restored.copy_out("COPY (TABLE p) TO STDOUT")?, b"2\t1\n");
    }
    Ok(())
}

/// `pg_dump` reads large objects through the fast path.
#[test]
fn dumps_keep_large_objects() {
    let source = Atoll::start();
    let target = Atoll::start();
    run(&mut connect(&target), "CREATE ROLE reader");
    restore(
        &source,
        "CREATE ROLE reader; SELECT lo_from_bytea(4000000000, convert_to(repeat('abc', 9000), 'UTF8')), lo_create(7);
         GRANT SELECT ON LARGE OBJECT 7 TO reader; COMMENT ON LARGE OBJECT 7 IS 'empty';",
    );
    restore(&target, &pg_dump(&source, &[]));
    let query = "SELECT oid, lomacl::text, md5(lo_get(oid)), obj_description(oid, 'pg_largeobject')
                 FROM pg_largeobject_metadata ORDER BY 1";
    let expected = rows(&mut connect(&source), query);
    assert_eq!(expected.len(), 2);
    assert_eq!(rows(&mut connect(&target), query), expected);
}

#[test]
fn atoll_dump_keeps_definitions_and_placement() {
    let source = Atoll::start();
    let target = Atoll::start();
    restore(
        &source,
        "CREATE ROLE reader; CREATE SITE a; CREATE SITE b;
         CREATE TABLE users (id int PRIMARY KEY) WITH (sites = 'a, b', fragments = 4, replicas = 2);
         CREATE TABLE posts (id int PRIMARY KEY, author int) WITH (colocate_with = users, colocate_on = author);
         CREATE TABLE ledger (id int PRIMARY KEY) WITH (replication = 'quorum', replicas = 3);
         CREATE TABLE likes (id int PRIMARY KEY, n counter) WITH (replication = 'leaderless', conflict = 'crdt');
         CREATE TOPIC events (id int);
         CREATE CONSUMER signup ON events AS INSERT INTO users SELECT id FROM events;
         CREATE ENDPOINT GET '/users' AS SELECT id FROM users;
         GRANT EXECUTE ON ENDPOINT GET '/users' TO reader;",
    );
    restore(&source, EVERY_OBJECT);
    run(&mut connect(&target), "CREATE ROLE reader");
    restore(&target, &atoll_dump(&source));

    assert_eq!(pg_dump(&target, &["--schema-only"]), pg_dump(&source, &["--schema-only"]));
    let mut client = connect(&target);
    for query in [
        "SELECT table_name, fragment, site FROM atoll.replicas ORDER BY 1, 2, 3",
        "SELECT statement FROM atoll.definitions ORDER BY 1",
    ] {
        assert_eq!(rows(&mut client, query), rows(&mut connect(&source), query));
    }
    let users = "CREATE TABLE users (\n    id integer NOT NULL,\n    CONSTRAINT users_pkey PRIMARY KEY (id)\n) \
                 PARTITION BY HASH (id) WITH (sites = 'a, b', fragments = 4, replicas = 2)";
    assert_eq!(rows(&mut client, "SHOW CREATE TABLE users"), [users]);
    assert_eq!(expect_sql_error(&mut client, "SHOW CREATE TABLE missing").0, "42P01");
}
