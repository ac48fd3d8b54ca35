//! An old snapshot has old data, but today's privileges. It never combines them with its own policies, views or
//! routines.

use super::admin_and_ann;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const OBJECTS: &str = "
    CREATE SCHEMA s; GRANT USAGE ON SCHEMA s TO ann;
    CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'open'), (2, 'secret');
    CREATE FUNCTION allows(id int) RETURNS bool RETURN true;
    CREATE POLICY own ON t USING (id = 1); CREATE POLICY staff ON t TO staff USING (allows(id));
    CREATE VIEW v AS TABLE t;
    CREATE FUNCTION f() RETURNS text SECURITY DEFINER RETURN 'secret'; REVOKE ALL ON FUNCTION f FROM PUBLIC;
    ALTER ROLE ann NOBYPASSRLS; REVOKE staff FROM ann";
const ENABLE: &str = "ALTER TABLE t ENABLE ROW LEVEL SECURITY";
const GRANT: &str = "GRANT SELECT ON t TO ann";
const JOIN_STAFF: &str = "GRANT staff TO ann";

/// The statements before and after the snapshot, and a query that must not return the secret.
const CASES: [(&[&str], &[&str], &str); 10] = [
    (&[], &[ENABLE, GRANT], "TABLE t"),
    (&[GRANT], &[ENABLE], "SELECT v FROM t WHERE id = 2"),
    (&[ENABLE, JOIN_STAFF], &["DROP POLICY staff ON t", GRANT], "TABLE t"),
    (&[ENABLE, JOIN_STAFF, GRANT], &["REVOKE staff FROM ann"], "TABLE t"),
    (&[ENABLE, GRANT, "ALTER ROLE ann BYPASSRLS"], &["ALTER ROLE ann NOBYPASSRLS"], "TABLE t"),
    (&[ENABLE, JOIN_STAFF], &["CREATE OR REPLACE FUNCTION allows(id int) RETURNS bool RETURN false", GRANT], "TABLE t"),
    (&[], &["CREATE OR REPLACE VIEW v AS SELECT * FROM t WHERE id = 1", "GRANT SELECT ON v TO ann"], "TABLE v"),
    (&[], &["ALTER TABLE t DROP v CASCADE", GRANT], "TABLE t"),
    (&[], &["REVOKE USAGE ON SCHEMA s FROM ann", GRANT], "TABLE t"),
    (&[], &["CREATE OR REPLACE FUNCTION f() RETURNS text RETURN ''", "GRANT ALL ON FUNCTION f TO ann"], "SELECT f()"),
];

fn check_one_version(server: &dyn Server) {
    let (mut admin, mut ann) = admin_and_ann(server);
    run(&mut admin, "CREATE ROLE staff; CREATE TABLE unrelated (n int); GRANT SELECT ON unrelated TO ann");
    run(&mut admin, "SET search_path = s");
    run(&mut ann, "SET search_path = s");
    let take_snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE public.unrelated";
    for (before, after, query) in CASES {
        run(&mut admin, &format!("{OBJECTS}; {}", before.join("; ")));
        run(&mut ann, take_snapshot);
        run(&mut admin, &after.join("; "));
        assert_eq!(expect_sql_error(&mut ann, query).0, "40001", "{after:?}");
        run(&mut ann, "ROLLBACK");
        run(&mut admin, "DROP SCHEMA s CASCADE");
    }

    // A grant alone takes effect, and the policies of other roles do not matter.
    run(&mut admin, &format!("{OBJECTS}; {ENABLE}"));
    run(&mut ann, take_snapshot);
    run(&mut admin, &format!("{GRANT}; DROP POLICY staff ON t"));
    assert_eq!(rows(&mut ann, "SELECT v FROM t"), ["open"]);
}

#[test]
fn decision_uses_one_catalog_version() {
    check_one_version(&Atoll::start());
}

#[test]
#[ignore = "long tier: runs many DDL statements on a cluster"]
fn decision_uses_one_catalog_version_on_three_nodes() {
    check_one_version(Cluster::start(3).node(2));
}

const REVOCABLE: &str = "
    CREATE SCHEMA s; GRANT USAGE ON SCHEMA s TO ann; GRANT staff TO ann;
    CREATE TABLE s.t AS SELECT 1 AS n; GRANT SELECT ON s.t TO ann;
    CREATE TABLE s.own (); ALTER TABLE s.own OWNER TO staff;
    CREATE TABLE s.shared AS TABLE s.t; GRANT SELECT ON s.shared TO ann;
    ALTER TABLE s.shared ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON s.shared USING (pg_has_role('staff', 'USAGE'));
    CREATE FUNCTION s.f() RETURNS int SECURITY DEFINER RETURN 1;
    SELECT lo_from_bytea(7, 'x'); GRANT SELECT ON LARGE OBJECT 7 TO ann";
const REVOKE_TABLE: &str = "REVOKE SELECT ON s.t FROM ann";
const REVOKE_OBJECT: &str = "REVOKE SELECT ON LARGE OBJECT 7 FROM ann";
const LEAVE_STAFF: &str = "REVOKE staff FROM ann";

/// A change after the snapshot, a query that would return `1` without it, and its result or SQLSTATE.
const REVOCATIONS: [(&str, &str, &str); 10] = [
    (REVOKE_OBJECT, "SELECT length(lo_get(7))", "42501"),
    (REVOKE_OBJECT, "SELECT length(loread(lo_open(7, 262144), 1))", "42501"),
    ("SELECT lo_unlink(7)", "SELECT length(lo_get(7))", "42704"),
    (REVOKE_TABLE, "SELECT count(*) FROM pg_stats WHERE tablename = 't'", "0"),
    (REVOKE_TABLE, "SELECT has_table_privilege('s.t', 'SELECT')::int", "0"),
    (LEAVE_STAFF, "SELECT count(*) FROM s.shared", "0"),
    ("ALTER ROLE ann NOSUPERUSER", "SELECT count(*) FROM pg_largeobject", "42501"),
    ("REVOKE SELECT ON s.t FROM ann; DROP TABLE s.t", "TABLE s.t", "42P01"),
    ("REVOKE ALL ON FUNCTION s.f FROM PUBLIC; DROP FUNCTION s.f", "SELECT s.f()", "42883"),
    ("REVOKE USAGE ON SCHEMA s FROM ann", "SELECT s.f()", "40001"),
];

fn outcome(client: &mut Client, sql: &str) -> String {
    match client.query(sql) {
        Ok(reply) => reply.scalar().unwrap_or_default().to_owned(),
        Err(error) => error.sqlstate().unwrap_or_default().to_owned(),
    }
}

#[test]
fn earlier_snapshot_does_not_undo_a_revoke() {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    let mut exporter = connect(&server);
    run(&mut admin, "CREATE ROLE staff");
    for (change, query, expected) in REVOCATIONS {
        run(&mut admin, REVOCABLE);
        run(&mut admin, "ANALYZE s.t");
        if change.ends_with("NOSUPERUSER") {
            run(&mut admin, "ALTER ROLE ann SUPERUSER");
        }
        let id = rows(&mut exporter, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_export_snapshot()").concat();
        let import = format!("BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '{id}'");
        run(&mut ann, &import);
        assert_eq!(outcome(&mut ann, query), "1", "{query}");
        let time = rows(&mut ann, "ROLLBACK; SELECT clock_timestamp() FROM pg_sleep(0.01)").concat();
        run(&mut admin, &format!("SELECT pg_sleep(0.01); {change}"));
        run(&mut ann, &import);
        assert_eq!(outcome(&mut ann, query), expected, "{change}; {query}");
        run(&mut ann, &format!("ROLLBACK; BEGIN AS OF SYSTEM TIME '{time}'"));
        assert_ne!(outcome(&mut ann, query), "1", "{change}; {query}");
        run(&mut ann, "ROLLBACK");
        run(&mut exporter, "ROLLBACK");
        run(&mut admin, "DROP SCHEMA s CASCADE; SELECT lo_unlink(oid) FROM pg_largeobject_metadata");
    }

    run(&mut admin, REVOCABLE);
    run(&mut ann, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT lo_from_bytea(8, 'own')");
    run(&mut admin, &format!("{LEAVE_STAFF}; CREATE TABLE s.other ()"));
    assert_eq!(outcome(&mut ann, "SELECT length(lo_get(8))"), "3");
    assert_eq!(outcome(&mut ann, "CREATE POLICY p ON s.own USING (true)"), "42501");
}
