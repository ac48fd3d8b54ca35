//! An old snapshot never combines its policies, views or routines with newer privileges.

use super::admin_and_ann;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};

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
