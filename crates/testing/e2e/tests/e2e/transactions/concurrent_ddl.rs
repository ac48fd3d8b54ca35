//! Tests which DDL waits for an open transaction, and that temporary objects stay within their session.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::thread;

/// Two sessions, and a third that watches their locks.
struct Sessions {
    first: Client,
    second: Client,
    observer: Client,
}

impl Sessions {
    fn open(first: &dyn Server, second: &dyn Server) -> Self {
        let [first, second, observer] = [first, second, second].map(|server| {
            let mut client = connect(server);
            run(&mut client, "SET lock_timeout = '30s'");
            client
        });
        Sessions { first, second, observer }
    }

    /// Checks that `waiting` waits for the commit of `held`, and then fails with `sqlstate` or succeeds.
    fn check_waits(&mut self, held: &str, waiting: &str, sqlstate: Option<&str>) {
        self.check_waits_for(held, waiting, "COMMIT", sqlstate);
    }

    fn check_waits_for(&mut self, held: &str, waiting: &str, end: &str, sqlstate: Option<&str>) {
        println!("{held}; {waiting}");
        self.run_blocked(held, end, |second| match sqlstate {
            Some(sqlstate) => assert_eq!(expect_sql_error(second, waiting).0, sqlstate),
            None => run(second, waiting),
        });
    }

    /// Calls `waiting` with the second session, which must wait until `end` has ended the transaction of `held`.
    fn run_blocked(&mut self, held: &str, end: &str, waiting: impl FnOnce(&mut Client) + Send) {
        let Sessions { first, second, observer } = self;
        run(first, &format!("BEGIN; {held}"));
        thread::scope(|scope| {
            scope.spawn(|| waiting(second));
            await_query_result(observer, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", &["t"]);
            run(first, end);
        });
    }
}

fn unrelated_ddl_does_not_wait(Sessions { first, second, .. }: &mut Sessions) {
    run(first, "CREATE ROLE ann; CREATE SCHEMA u AUTHORIZATION ann; CREATE TYPE u.size AS ENUM ('small')");
    run(second, "SET search_path = u");
    run(first, "SET search_path = u; SET ROLE ann");
    for isolation in ["READ COMMITTED", "REPEATABLE READ"] {
        run(first, "CREATE TABLE a AS SELECT 1 AS n");
        run(first, &format!("BEGIN ISOLATION LEVEL {isolation}; CREATE INDEX ON a (n); SAVEPOINT s"));
        run(first, "CREATE TABLE undone (s size)");
        run(second, "CREATE TABLE b (id serial PRIMARY KEY, s size); COMMENT ON INDEX b_pkey IS 'second'");
        run(second, "BEGIN; ALTER TABLE b ADD n int DEFAULT 2; INSERT INTO b DEFAULT VALUES");
        run(first, "ROLLBACK TO s; CREATE TABLE c (id serial PRIMARY KEY); COMMENT ON INDEX c_pkey IS 'first'");
        run(second, "GRANT SELECT ON b TO ann; COMMIT");
        run(first, "INSERT INTO c DEFAULT VALUES; INSERT INTO a VALUES (3); COMMIT");
        for client in [&mut *first, &mut *second] {
            assert_eq!(rows(client, "SELECT a.n + b.n FROM a, b JOIN c USING (id) WHERE a.n = 3"), ["5"]);
            assert_eq!(rows(client, "SELECT tablename FROM pg_tables WHERE tableowner = 'ann' ORDER BY 1"), ["a", "c"]);
            assert_eq!(
                rows(client, "SELECT count(*) FROM pg_description WHERE description IN ('first', 'second')"),
                ["2"]
            );
        }
        run(second, "DROP TABLE a, b, c");
    }
    run(first, "RESET ROLE");
}

fn related_ddl_waits(sessions: &mut Sessions) {
    run(&mut sessions.first, "CREATE TABLE a (n int); CREATE TABLE b (); CREATE TABLE p (id int PRIMARY KEY)");
    run(&mut sessions.first, "CREATE SCHEMA s");
    sessions.check_waits("CREATE VIEW v AS TABLE a", "DROP TABLE a", Some("2BP01"));
    sessions.check_waits("DROP TABLE b", "CREATE VIEW w AS SELECT 1 AS n FROM b", Some("42P01"));
    sessions.check_waits("ALTER TABLE a ADD x int", "CREATE INDEX ON a (x)", None);
    sessions.check_waits("ALTER TABLE a ADD y int", "ALTER TABLE a ADD y int", Some("42701"));
    sessions.check_waits("CREATE TABLE c (id int REFERENCES p)", "DROP TABLE p", Some("2BP01"));
    sessions.check_waits("CREATE TABLE s.t ()", "DROP SCHEMA s", Some("2BP01"));
    sessions.check_waits_for("CREATE TABLE d ()", "CREATE TABLE d ()", "ROLLBACK", None);
    sessions.check_waits("CREATE VIEW w AS SELECT y FROM a", "ALTER TABLE a RENAME y TO z", None);
    assert_eq!(rows(&mut sessions.first, "SELECT count(y) FROM w"), ["0"]);
    run(&mut sessions.first, "CREATE MATERIALIZED VIEW live AS SELECT 1; CREATE MATERIALIZED VIEW newer AS SELECT 2");
    let swap = "ALTER MATERIALIZED VIEW live RENAME TO older; ALTER MATERIALIZED VIEW newer RENAME TO live";
    sessions.check_waits(swap, "REFRESH MATERIALIZED VIEW live", None);
    assert_eq!(rows(&mut sessions.second, "TABLE live"), ["2"]);
    run(&mut sessions.second, "DROP MATERIALIZED VIEW live, older");
    run(&mut sessions.first, "CREATE MATERIALIZED VIEW who AS SELECT current_user::text");
    sessions.check_waits("ALTER MATERIALIZED VIEW who OWNER TO ann", "REFRESH MATERIALIZED VIEW who", None);
    assert_eq!(rows(&mut sessions.second, "TABLE who"), ["ann"]);
    run(&mut sessions.second, "DROP MATERIALIZED VIEW who");
    run(&mut sessions.first, "CREATE TABLE copied (x int, g int GENERATED ALWAYS AS (x) STORED)");
    run(&mut sessions.first, "INSERT INTO copied VALUES (1)");
    sessions.run_blocked("LOCK copied; ALTER TABLE copied ADD y int DEFAULT 7", "COMMIT", |second| {
        assert_eq!(second.copy_out("COPY copied TO STDOUT").expect("COPY succeeds"), b"1\t7\n");
    });
}

fn names_and_privileges_are_checked_after_a_wait(sessions: &mut Sessions) {
    run(&mut sessions.first, "CREATE TABLE guarded (); CREATE MATERIALIZED VIEW summary AS SELECT 1 AS n");
    run(&mut sessions.first, "CREATE ROLE visitor; GRANT USAGE ON SCHEMA u TO visitor");
    run(&mut sessions.second, "SET ROLE visitor");
    for (relation, statement) in [
        ("guarded", "LOCK guarded"),
        ("guarded", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; LOCK guarded"),
        ("summary", "REFRESH MATERIALIZED VIEW summary"),
    ] {
        run(&mut sessions.first, &format!("GRANT MAINTAIN ON {relation} TO visitor"));
        let held =
            format!("LOCK guarded; REFRESH MATERIALIZED VIEW summary; REVOKE MAINTAIN ON {relation} FROM visitor");
        sessions.check_waits(&held, &format!("BEGIN; {statement}"), Some("42501"));
        run(&mut sessions.second, "ROLLBACK");
    }
    run(&mut sessions.second, "RESET ROLE");
    let rename = "LOCK guarded; ALTER TABLE guarded RENAME TO unguarded";
    sessions.check_waits(rename, "BEGIN READ ONLY; LOCK guarded IN ACCESS SHARE MODE", Some("42P01"));
    run(&mut sessions.second, "ROLLBACK");
    run(&mut sessions.first, "DROP TABLE unguarded; DROP MATERIALIZED VIEW summary");
}

/// In these cases, PostgreSQL 15 leaves a dangling dependency or reports a violation of a catalog's index.
fn names_types_and_routines_are_locked(sessions: &mut Sessions) {
    run(&mut sessions.first, "CREATE FUNCTION one() RETURNS int RETURN 1; CREATE DOMAIN small AS int; CREATE ROLE bob");
    sessions.check_waits("ALTER TABLE a ALTER n SET DEFAULT one()", "DROP FUNCTION one", Some("2BP01"));
    sessions.check_waits("DROP TYPE size", "CREATE TABLE e (s size)", Some("42704"));
    sessions.check_waits(
        "CREATE TABLE e AS SELECT 9::small",
        "ALTER DOMAIN small ADD CHECK (VALUE < 5)",
        Some("23514"),
    );
    sessions.check_waits("CREATE TABLE f ()", "CREATE SEQUENCE f", Some("42P07"));
    sessions.check_waits("CREATE TABLE g (n int)", "CREATE TABLE IF NOT EXISTS g AS SELECT 1", None);
    assert_eq!(rows(&mut sessions.first, "SELECT count(*) FROM g"), ["0"]);
    sessions.check_waits("CREATE TABLE logged ()", "CREATE UNLOGGED TABLE IF NOT EXISTS logged ()", None);
    assert_eq!(rows(&mut sessions.second, "SELECT relpersistence FROM pg_class WHERE relname = 'logged'"), ["p"]);
    sessions.check_waits("GRANT SELECT ON g TO bob", "DROP ROLE bob", Some("2BP01"));
    let replace = "CREATE TABLE moved.t AS SELECT 1 AS n; ALTER SCHEMA moved RENAME TO away; CREATE SCHEMA moved";
    run(&mut sessions.first, "CREATE SCHEMA moved");
    sessions.check_waits(replace, "CREATE UNLOGGED TABLE moved.t AS SELECT 2 AS n", None);
    let persistence = "SELECT relpersistence FROM pg_class WHERE oid = 'moved.t'::regclass";
    assert_eq!(rows(&mut sessions.second, persistence), ["u"]);
    assert_eq!(rows(&mut sessions.second, "TABLE moved.t"), ["2"]);
    // A waiter does not keep the holder from locking the whole catalog.
    sessions.check_waits_for(
        "CREATE TABLE h ()",
        "CREATE TABLE h ()",
        "ALTER SCHEMA s RENAME TO r; COMMIT",
        Some("42P07"),
    );
}

fn temporary_tables_are_transactional(Sessions { first, second, .. }: &mut Sessions) {
    run(first, "CREATE TEMP TABLE t (id serial PRIMARY KEY, n int); INSERT INTO t (n) VALUES (1)");
    run(first, "BEGIN; DROP TABLE t; ROLLBACK");
    run(second, "CREATE TABLE kept (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)");
    run(first, "CREATE INDEX CONCURRENTLY ON t (n)");
    run(first, "ALTER TABLE t ALTER id TYPE bigint USING id + 10; ANALYZE t");
    run(first, "BEGIN READ ONLY; INSERT INTO t (n) VALUES (2); UPDATE t SET n = 3 WHERE id = 11; COMMIT");
    assert_eq!(expect_sql_error(first, "SET TRANSACTION READ ONLY; INSERT INTO kept VALUES (1)").0, "25006");
    assert_eq!(expect_sql_error(first, "TRUNCATE t; INSERT INTO kept VALUES (1), (1)").0, "23505");
    for action in ["DROP", "DELETE ROWS"] {
        let create = format!("CREATE TEMP TABLE brief (n int UNIQUE INITIALLY DEFERRED) ON COMMIT {action}");
        assert_eq!(expect_sql_error(first, &format!("{create}; INSERT INTO brief VALUES (1), (1)")).0, "23505");
    }
    run(first, "INSERT INTO kept SELECT n FROM t; INSERT INTO t (n) VALUES (4)");

    // Other sessions must respect this dependency.
    run(first, "CREATE TEMP VIEW unkept AS SELECT id FROM t WHERE n NOT IN (TABLE kept)");
    assert_eq!(expect_sql_error(second, "DROP TABLE kept").0, "2BP01");
    run(second, "ALTER TABLE kept RENAME TO renamed");
    run(first, "INSERT INTO t (n) VALUES (5)");
    assert_eq!(rows(first, "TABLE unkept ORDER BY 1"), ["3", "4"]);
    run(first, "DISCARD TEMP");
    run(second, "DROP TABLE renamed");
}

fn private_tables_need_no_catalog_lock(Sessions { first, second, .. }: &mut Sessions) {
    run(second, "BEGIN; ALTER SCHEMA r RENAME TO s");
    run(first, "CREATE TEMP TABLE t AS SELECT 1 AS n; CREATE TEMP TABLE gone (id serial) ON COMMIT DROP");
    run(second, "COMMIT");
    assert_eq!(rows(first, "TABLE t"), ["1"]);
    assert_eq!(rows(second, "SELECT count(*) FROM pg_class WHERE relpersistence = 't'"), ["0"]);
}

fn layout_changes_find_private_tables(Sessions { first, .. }: &mut Sessions) {
    run(first, "CREATE TABLE shadowed (id int PRIMARY KEY); CREATE TEMP TABLE shadowed (id int PRIMARY KEY)");
    run(first, "ALTER TABLE shadowed SET (fragments = 5)");
    let changed = "SELECT table_name LIKE 'pg_temp%' FROM atoll.fragments GROUP BY table_name HAVING count(*) = 5";
    assert_eq!(rows(first, changed), ["t"]);
}

fn revoke_sees_a_grant_after_its_snapshot(Sessions { first, second, .. }: &mut Sessions) {
    run(first, "CREATE TEMP TABLE own ()");
    run(first, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    run(second, "GRANT INSERT ON g TO bob");
    run(first, "REVOKE INSERT ON g FROM bob; COMMIT");
    assert_eq!(rows(second, "SELECT has_table_privilege('bob', 'g', 'INSERT')"), ["f"]);
}

fn validation_reports_no_corrected_violation(Sessions { first, second, .. }: &mut Sessions) {
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE signs";
    let validate = "ALTER TABLE signs VALIDATE CONSTRAINT positive";
    run(first, "CREATE TABLE signs AS SELECT -1 AS n");
    run(first, "ALTER TABLE signs ADD CONSTRAINT positive CHECK (n > 0) NOT VALID");
    run(first, begin);
    assert_eq!(expect_sql_error(first, validate).0, "23514");
    run(first, "ROLLBACK");
    run(first, begin);
    run(second, "UPDATE signs SET n = 1");
    assert_eq!(expect_sql_error(first, validate).0, "40001");
    run(first, "ROLLBACK");
}

fn losing_a_private_table_ends_the_session(Sessions { first, second, .. }: &mut Sessions) {
    run(second, "CREATE ROLE leaving; INSERT INTO g VALUES (1)");
    run(first, "SET ROLE leaving; CREATE TEMP TABLE g (n int); RESET ROLE");
    run(second, "DROP ROLE leaving");
    assert_eq!(first.query("DELETE FROM g").expect_err("the session should end").sqlstate(), Some("57P01"));
    assert_eq!(rows(second, "TABLE g"), ["1"]);
}

/// Changes that do not concern the table `mine`. Each is made once in another database, and once in the same.
const UNRELATED: &str = "
    CREATE TABLE o (i int DEFAULT 1 CHECK (i > 0)); CREATE VIEW ov AS TABLE o; CREATE SCHEMA os; ALTER SCHEMA os RENAME TO ot;
    ALTER DEFAULT PRIVILEGES IN SCHEMA ot GRANT SELECT ON TABLES TO bob";

fn old_snapshot_survives_unrelated_ddl(Sessions { first, second, .. }: &mut Sessions, server: &dyn Server) {
    run(second, "CREATE DATABASE elsewhere");
    let elsewhere = &mut Client::connect(server.address(), server.user(), "elsewhere").expect("should connect");
    run(first, "CREATE TABLE mine AS SELECT 1 AS n; CREATE TABLE theirs AS SELECT 1 AS n");
    let migration = "ALTER TABLE mine ADD j int; GRANT SELECT ON mine TO bob; ALTER TABLE mine DROP j; COMMIT";
    for (isolation, other) in [("SERIALIZABLE", elsewhere), ("REPEATABLE READ", &mut *second)] {
        run(first, &format!("BEGIN ISOLATION LEVEL {isolation}; TABLE mine"));
        run(other, UNRELATED);
        run(first, migration);
    }

    // The transaction keeps its snapshot, also where the latest catalog has a new column and index.
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE mine";
    run(first, begin);
    run(second, "UPDATE theirs SET n = 2; ALTER TABLE theirs ADD d int DEFAULT 5; CREATE INDEX ON theirs (n)");
    run(first, "ALTER TABLE mine ADD j int");
    assert_eq!(rows(first, "SELECT n FROM theirs WHERE n = 1"), ["1"]);
    run(first, "ROLLBACK");

    for (change, conflicting, sqlstate) in [
        ("TRUNCATE theirs; ALTER ROLE bob LOGIN", "TABLE theirs", "40001"),
        ("ALTER TABLE theirs ADD e int DEFAULT 1", "ALTER TABLE theirs ADD f int", "40001"),
        ("CREATE TABLE user_of_two (n int DEFAULT two())", "DROP FUNCTION two", "2BP01"),
    ] {
        run(second, "CREATE OR REPLACE FUNCTION two() RETURNS int RETURN 2");
        run(first, begin);
        run(second, change);
        run(first, "ALTER TABLE mine ADD j int");
        assert_eq!(expect_sql_error(first, conflicting).0, sqlstate, "{change}");
        run(first, "ROLLBACK");
    }
}

/// A node receives each extension anew with every change of the catalog.
fn rewrite_survives_an_unrelated_refresh(Sessions { first, second, observer }: &mut Sessions) {
    run(first, "CREATE EXTENSION citext; CREATE MATERIALIZED VIEW refreshed AS SELECT 1 AS n");
    run(first, "CREATE TABLE retyped (n int, v varchar(5))");
    run(second, "BEGIN; INSERT INTO retyped VALUES (1)");
    thread::scope(|scope| {
        // The first change waits for the writer, and the rewrite then locks the name of its staging table.
        scope.spawn(|| run(first, "ALTER TABLE retyped ALTER v TYPE varchar(9), ALTER n TYPE bigint"));
        await_query_result(observer, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", &["t"]);
        run(observer, "REFRESH MATERIALIZED VIEW u.refreshed");
        run(second, "COMMIT");
    });
}

fn database_ddl_waits_for_new_clients(Sessions { first, second, observer }: &mut Sessions, server: &dyn Server) {
    let databases = "SELECT datname FROM pg_database ORDER BY 1";
    run(first, "CREATE SCHEMA held");
    run(second, "CREATE DATABASE used");
    for statement in ["CREATE DATABASE duplicate TEMPLATE used", "DROP DATABASE used"] {
        let before = rows(observer, databases);
        run(first, "BEGIN; ALTER SCHEMA held RENAME TO locked");
        thread::scope(|scope| {
            scope.spawn(|| run(second, statement));
            await_query_result(observer, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", &["t"]);
            let _client = Client::connect(server.address(), server.user(), "used").expect("should connect");
            run(first, "ROLLBACK");
            run(observer, "SELECT pg_sleep(0.3)");
            assert_eq!(rows(observer, databases), before, "{statement}");
        });
    }
}

fn logins_wait_for_database_ddl(Sessions { first, second, observer }: &mut Sessions, server: &dyn Server) {
    let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    let address = server.address();
    let user = server.user();
    run(second, "CREATE DATABASE closing");
    for (statement, database, expected) in [
        ("DROP DATABASE closing; SELECT pg_advisory_xact_lock(6); ROLLBACK", "closing", None),
        ("ALTER DATABASE closing RENAME TO closed; SELECT pg_advisory_xact_lock(6)", "closing", Some("3D000")),
        ("DROP DATABASE closed; SELECT pg_advisory_xact_lock(6)", "closed", Some("3D000")),
    ] {
        run(first, "SELECT pg_advisory_lock(6)");
        thread::scope(|scope| {
            scope.spawn(|| run(second, statement));
            await_query_result(observer, waiting, &["1"]);
            let login = scope.spawn(|| Client::connect(address, user, database).err());
            run(observer, "SELECT pg_sleep(0.2)");
            run(first, "SELECT pg_advisory_unlock(6)");
            let error = login.join().expect("the login should not panic");
            assert_eq!(error.as_ref().map(|error| error.sqlstate()), expected.map(Some), "{statement}");
        });
    }
}

fn check_like_postgresql(first: &dyn Server, second: &dyn Server) -> Sessions {
    let mut sessions = Sessions::open(first, second);
    unrelated_ddl_does_not_wait(&mut sessions);
    related_ddl_waits(&mut sessions);
    temporary_tables_are_transactional(&mut sessions);
    sessions
}

fn check_atoll(first: &dyn Server, second: &dyn Server) {
    let mut sessions = check_like_postgresql(first, second);
    names_and_privileges_are_checked_after_a_wait(&mut sessions);
    names_types_and_routines_are_locked(&mut sessions);
    private_tables_need_no_catalog_lock(&mut sessions);
    revoke_sees_a_grant_after_its_snapshot(&mut sessions);
    validation_reports_no_corrected_violation(&mut sessions);
    old_snapshot_survives_unrelated_ddl(&mut sessions, second);
    rewrite_survives_an_unrelated_refresh(&mut sessions);
    layout_changes_find_private_tables(&mut sessions);
    database_ddl_waits_for_new_clients(&mut sessions, second);
    logins_wait_for_database_ddl(&mut sessions, first);
    losing_a_private_table_ends_the_session(&mut sessions);
}

#[test]
fn expectations_hold_in_postgresql() {
    let postgres = PostgreSql::start();
    check_like_postgresql(&postgres, &postgres);
}

#[test]
fn works_in_a_standalone_server() {
    let atoll = Atoll::start();
    check_atoll(&atoll, &atoll);
}

#[test]
fn works_across_nodes() {
    let cluster = Cluster::start(3);
    check_atoll(cluster.node(2), cluster.node(3));
}
