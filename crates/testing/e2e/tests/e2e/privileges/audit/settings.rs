//! pgaudit's settings, and who may change them.

use super::{Audited, summary};
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use serde_json::json;

const SCHEMA: &str = "
    CREATE EXTENSION pgaudit;
    CREATE TABLE t (id int PRIMARY KEY);
    CREATE TABLE u (id int PRIMARY KEY);
    CREATE FUNCTION peek() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) FROM t); END';
    CREATE ROLE ann LOGIN;
    GRANT ALL ON t TO ann;
    GRANT CREATE ON SCHEMA public TO ann;
    ALTER ROLE ann SET pgaudit.log = 'read'";

const READ: &str = "read SELECT ok public.t";

#[test]
fn only_a_superuser_changes_the_settings_and_each_attempt_is_recorded() {
    let (audited, mut records) = Audited::start("none", SCHEMA);
    let ann = &mut audited.login("ann");
    for sql in [
        "SET pgaudit.log = none",
        "SET \"PGAUDIT.LOG\" = none",
        "RESET pgaudit.log",
        "SET log_statement = 'all'",
        "SELECT set_config('pgaudit.log', 'none', false)",
        "DO $$ BEGIN SET LOCAL pgaudit.role = ''; END $$",
        "ALTER ROLE ann RESET pgaudit.log",
        "CREATE FUNCTION f() RETURNS int LANGUAGE sql SET pgaudit.log = none AS 'SELECT 1'",
    ] {
        assert_eq!(expect_sql_error(ann, sql).0, "42501", "{sql}");
        let found = records.take();
        assert!(found.iter().any(|record| record["class"] == "config" && record["outcome"] == "denied"), "{sql}");
    }
    for sql in ["RESET ALL", "DISCARD ALL", "ALTER ROLE ann RESET ALL"] {
        run(ann, sql);
    }
    records.take();
    records.check(ann, "TABLE t", &[READ]);
    records.check(&mut audited.login("ann"), "TABLE t", &[READ]);

    let with_option = |user: &str| {
        let address = audited.server.address();
        let parameters = [("user", user), ("database", "atoll"), ("options", "-c pgaudit.log=write")];
        Client::open(address, &parameters)
    };
    assert_eq!(with_option("ann").err().as_ref().and_then(|error| error.sqlstate()), Some("42501"));
    assert_eq!(records.summaries(), ["login LOGIN denied"]);
    let admin = &mut with_option("atoll").expect("a superuser may send the option");
    assert_eq!(records.summaries(), ["config SET ok"]);
    records.check(admin, "SET pgaudit.log = none", &["config SET ok"]);
    records.check(admin, "RESET ALL", &["config RESET ok"]);
    records.check(admin, "ALTER FUNCTION peek() SET pgaudit.log = read", &["config ALTER FUNCTION ok peek()"]);
    records.check(admin, "SELECT peek()", &["config SET ok", READ]);
}

#[test]
fn settings_that_do_not_fit_are_refused_by_name() {
    let (audited, _) = Audited::start("ddl", SCHEMA);
    let client = &mut connect(&audited.server);
    for (name, value, sqlstate) in [
        ("pgaudit.log", "reads", "22023"),
        ("pgaudit.logs", "read", "42704"),
        ("pgaudit.log_client", "on", "0A000"),
        ("pgaudit.log_level", "notice", "0A000"),
        ("log_connections", "on", "55P02"),
        ("atoll.audit_log", "none", "55P02"),
    ] {
        let (actual, message) = expect_sql_error(client, &format!("SET {name} = '{value}'"));
        assert!(actual == sqlstate && message.contains(name), "{name}: {actual} {message}");
    }
    assert_eq!(rows(client, "SHOW atoll.audit_log"), ["ddl"]);
}

#[test]
fn settings_shape_the_records() {
    let (audited, mut records) = Audited::start("none", SCHEMA);
    let client = &mut connect(&audited.server);
    let mut configure = |client: &mut Client, settings: &str, sql: &str| {
        run(client, &format!("RESET ALL; {settings}"));
        records.take();
        run(client, sql);
        records.take()
    };
    let cases: [(&str, &str, &[&str]); 8] = [
        ("SET pgaudit.log = 'all, -misc'", "BEGIN; TABLE t; COMMIT", &[READ]),
        ("SET pgaudit.log = 'misc, -misc_set'", "SET work_mem = 100; CHECKPOINT", &["misc CHECKPOINT ok"]),
        ("SET pgaudit.log = function", "SELECT peek()", &["function EXECUTE ok public.peek"]),
        ("SET pgaudit.log = write", "WITH d AS (DELETE FROM t) SELECT 1", &["write SELECT ok public.t"]),
        ("SET pgaudit.log = read; SET pgaudit.log_catalog = off", "SELECT count(*) FROM pg_class", &[]),
        (
            "SET pgaudit.log = read; SET pgaudit.log_relation = on",
            "SELECT FROM t, u",
            &[READ, "read SELECT ok public.u"],
        ),
        ("SET log_statement = 'all'", "SELECT peek()", &["read SELECT ok"]),
        ("SET log_statement = 'mod'", "TABLE t; DELETE FROM t", &["write DELETE ok public.t"]),
    ];
    for (settings, sql, expected) in cases {
        assert_eq!(configure(client, settings, sql).iter().map(summary).collect::<Vec<_>>(), expected, "{settings}");
    }
    let settings = "SET pgaudit.log = 'read, write'; SET pgaudit.log_rows = on; SET pgaudit.log_statement = off;
        SET atoll.small_plans = off";
    let found = configure(client, settings, "INSERT INTO t VALUES (1), (2); SELECT id + 1 FROM t");
    let shown: Vec<_> = found.iter().map(|record| (&record["rows"], record.get("statement"))).collect();
    assert_eq!(shown, [(&json!(2), None); 2]);
}

#[test]
fn only_a_superuser_detaches_the_audit_role_from_its_privileges() {
    let setup = "
        CREATE TABLE t (id int PRIMARY KEY);
        CREATE ROLE readers;
        GRANT SELECT ON t TO readers;
        CREATE ROLE team IN ROLE readers;
        CREATE ROLE auditor IN ROLE team;
        CREATE ROLE ann LOGIN CREATEROLE IN ROLE auditor;
        ALTER ROLE ALL SET \"PGAUDIT.ROLE\" = auditor";
    let (audited, mut records) = Audited::start("none", setup);
    let ann = &mut audited.login("ann");
    for sql in [
        "ALTER ROLE auditor RENAME TO other",
        "DROP ROLE auditor",
        "DROP ROLE team",
        "DROP OWNED BY auditor",
        "DROP OWNED BY readers",
        "REASSIGN OWNED BY auditor TO ann",
        "REVOKE team FROM auditor",
        "REVOKE readers FROM team",
        "REVOKE INHERIT OPTION FOR team FROM auditor",
        "GRANT team TO auditor WITH INHERIT FALSE",
        "ALTER GROUP team DROP USER auditor",
        "ALTER ROLE auditor NOINHERIT",
    ] {
        let (sqlstate, message) = expect_sql_error(ann, sql);
        assert!(sqlstate == "42501" && message.contains("must be superuser"), "{sql}: {sqlstate} {message}");
    }
    run(ann, "ALTER ROLE team RENAME TO crew");
    run(ann, "CREATE ROLE bob IN ROLE readers");
    run(ann, "DROP ROLE bob");
    records.take();
    records.check(ann, "TABLE t", &[READ]);
    run(&mut connect(&audited.server), "ALTER ROLE auditor RENAME TO other");
}
