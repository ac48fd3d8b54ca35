//! A constraint violation shows only values that the role may read.

use super::admin_and_ann;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, run};
use atoll_e2e::wire::Client;

const OBJECTS: &str = "
    CREATE TABLE parent (id int PRIMARY KEY, code int UNIQUE DEFAULT 4711);
    CREATE TABLE child (code int DEFAULT 47110 REFERENCES parent (code) DEFERRABLE);
    CREATE TABLE checked (id int PRIMARY KEY CHECK (id > 0), code int DEFAULT 4711);
    CREATE TABLE spans (span int4range, EXCLUDE USING gist (span WITH &&));
    CREATE TABLE parts (code int DEFAULT 4711) PARTITION BY LIST (code);
    CREATE TABLE part PARTITION OF parts FOR VALUES IN (1);
    INSERT INTO parent VALUES (1); INSERT INTO child VALUES (4711); INSERT INTO checked VALUES (1);
    INSERT INTO spans VALUES ('[1,4711)');
    CREATE SCHEMA other; CREATE TABLE other.checked (id int);
    GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO ann";

const VIOLATIONS: [&str; 13] = [
    "DELETE FROM parent",
    "UPDATE parent SET code = 0",
    "INSERT INTO parent VALUES (2)",
    "INSERT INTO child DEFAULT VALUES",
    "INSERT INTO checked VALUES (0)",
    "INSERT INTO checked SELECT NULL FROM generate_series(1, 2)",
    "UPDATE checked SET id = 0",
    "INSERT INTO spans VALUES ('[1,2)')",
    "INSERT INTO parts DEFAULT VALUES",
    "BEGIN; SET CONSTRAINTS ALL DEFERRED; DELETE FROM parent; COMMIT",
    "BEGIN; SET CONSTRAINTS ALL DEFERRED; DELETE FROM parent; SET CONSTRAINTS ALL IMMEDIATE",
    "DO $$BEGIN SET CONSTRAINTS ALL DEFERRED; DELETE FROM parent; COMMIT; END$$",
    "DO $$DECLARE d text; BEGIN DELETE FROM parent; EXCEPTION WHEN OTHERS THEN
        GET STACKED DIAGNOSTICS d = PG_EXCEPTION_DETAIL; RAISE foreign_key_violation USING DETAIL = d; END$$",
];

fn detail_of(client: &mut Client, sql: &str) -> String {
    let (sqlstate, message) = expect_sql_error(client, sql);
    assert!(sqlstate.starts_with("23"), "{sql}: {message}");
    let detail = client.detail_and_hint().to_owned();
    run(client, "ROLLBACK");
    detail
}

fn check_details(server: &dyn Server) {
    let (mut admin, mut ann) = admin_and_ann(server);
    run(&mut admin, OBJECTS);
    let check_all = |ann: &mut Client, shows_values: bool| {
        for sql in VIOLATIONS {
            assert_eq!(detail_of(ann, sql).contains("4711"), shows_values, "{sql}");
        }
    };
    check_all(&mut ann, false);
    assert!(detail_of(&mut ann, "DELETE FROM parent").contains("Key is still referenced from table \"child\"."));
    let error = ann.copy_in("COPY checked (id) FROM STDIN", b"0\n").expect_err("the row violates the check");
    assert!(error.sqlstate() == Some("23514") && !ann.detail_and_hint().contains("4711"));

    run(&mut admin, "GRANT SELECT (id) ON parent TO ann");
    assert!(detail_of(&mut ann, "INSERT INTO parent VALUES (1, 0)").contains("(id)=(1)"));
    assert!(!detail_of(&mut ann, "DELETE FROM parent WHERE id = 1").contains("4711"));

    run(&mut admin, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO ann");
    check_all(&mut ann, true);

    for table in ["parent", "child", "checked", "spans", "parts"] {
        run(
            &mut admin,
            &format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON {table} USING (true)"),
        );
    }
    check_all(&mut ann, false);
}

#[test]
fn details_need_select() {
    check_details(&Atoll::start());
}

#[test]
#[ignore = "long tier: runs many DDL statements on a cluster"]
fn details_need_select_on_three_nodes() {
    check_details(Cluster::start(3).node(2));
}

#[test]
fn details_need_select_on_postgresql() {
    check_details(&PostgreSql::start());
}
