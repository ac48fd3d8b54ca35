//! `atoll migrate` from a real PostgreSQL server.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server, atoll_command, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io::{self, BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots";
/// Counts what a migration adds to the source, besides its slot.
const TRACES: &str = "SELECT (SELECT count(*) FROM pg_publication) + (SELECT count(*) FROM pg_trigger) \
                      + (SELECT count(*) FROM pg_namespace WHERE nspname = 'atoll_migration')";

/// A process that is killed with SIGKILL when dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn programs() -> PathBuf {
    postgres_programs().expect("PostgreSQL is installed")
}

fn start_source() -> PostgreSql {
    PostgreSql::start_with(&["wal_level=logical", "autovacuum=off"])
}

/// Returns the command that moves the source to the database `shop`. A loaded machine needs a long pause.
fn migrate(source: &PostgreSql, target: &dyn Server, options: &[&str]) -> Command {
    migrate_from(&source.url(), target, options)
}

fn migrate_from(url: &str, target: &dyn Server, options: &[&str]) -> Command {
    let mut command = atoll_command().expect("the binary exists");
    command.args(["migrate", "--max-pause=60"]).args(options).env("PATH", programs());
    command.arg(url).arg(format!("postgres://atoll@{}/shop", target.address()));
    command
}

/// Runs the command, checks its exit code and that its messages contain `expected`.
#[track_caller]
fn assert_outcome(mut command: Command, code: i32, expected: &[&str]) {
    let output = command.output().expect("the command runs");
    let messages = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{messages}");
    assert!(expected.iter().all(|text| messages.contains(*text)), "expected {expected:?} in:\n{messages}");
}

/// Kills the command when it prints a line that begins with `start`.
fn kill_at(mut command: Command, start: &str) -> io::Result<()> {
    let mut running = Running(command.stderr(Stdio::piped()).spawn()?);
    let mut messages = String::new();
    for line in BufReader::new(running.0.stderr.take().expect("a pipe")).lines() {
        let line = line?;
        if line.starts_with(start) {
            return Ok(());
        }
        messages.extend([line.as_str(), "\n"]);
    }
    Err(io::Error::other(format!("the command did not reach {start}:\n{messages}")))
}

fn connect_to_shop(target: &dyn Server, user: &str) -> Client {
    Client::connect(target.address(), user, "shop").expect("the database exists")
}

fn create_bank(source: &PostgreSql) -> io::Result<()> {
    let output = Command::new(programs().join("pgbench")).args(["-i", "-I", "dtp"]).arg(source.url()).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    run(&mut connect(source), include_str!("migrate.sql"));
    Ok(())
}

/// Runs pgbench as an ordinary role. It ends when the source rejects a write.
fn start_writes(source: &PostgreSql) -> io::Result<Running> {
    let mut pgbench = Command::new(programs().join("pgbench"));
    pgbench.args(["-n", "-c2", "-R10", "-T900"]).arg(format!("postgres://teller@{}/postgres", source.address()));
    let running = Running(pgbench.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    await_query_result(&mut connect(source), "SELECT count(*) > 0 FROM pgbench_history", &["t"]);
    Ok(running)
}

fn assert_bank_has_moved(source: &PostgreSql, target: &dyn Server) {
    let mut old = connect(source);
    let mut new = connect_to_shop(target, "atoll");
    for query in [
        "SELECT * FROM pgbench_accounts ORDER BY aid",
        "SELECT * FROM pgbench_tellers ORDER BY tid",
        "SELECT * FROM pgbench_branches",
        "SELECT * FROM pgbench_history ORDER BY id",
        "SELECT * FROM \"Hashed\" ORDER BY k",
        "SELECT n, nextval('unused'), nextval('pgbench_history_id_seq') FROM total",
    ] {
        assert_eq!(rows(&mut new, query), rows(&mut old, query), "{query}");
    }
    for write in ["BEGIN READ WRITE; DELETE FROM odd", "SET session_replication_role = replica; TRUNCATE \"Hashed\""] {
        assert_eq!(expect_sql_error(&mut connect(source), write).0, "25006", "{write}");
    }
    await_query_result(&mut old, SLOTS, &["0"]);
    assert_eq!(rows(&mut new, "SELECT count(*) FROM pg_subscription"), ["0"]);

    let mut teller = connect_to_shop(target, "teller");
    run(&mut teller, "INSERT INTO pgbench_history (tid) VALUES (1)");
    assert_eq!(expect_sql_error(&mut teller, "DELETE FROM pgbench_history").0, "42501");
    assert_eq!(rows(&mut teller, "SELECT has_database_privilege('shop', 'CREATE')"), ["t"]);
}

#[test]
fn pgbench_database_moves_into_a_cluster_under_writes() -> io::Result<()> {
    let source = start_source();
    let cluster = Cluster::start(3);
    create_bank(&source)?;
    let mut writes = start_writes(&source)?;
    assert_outcome(migrate(&source, cluster.node(2), &[]), 0, &["rows are equal", "Writes paused", "is complete"]);
    assert!(!writes.0.wait()?.success());
    assert_bank_has_moved(&source, cluster.node(1));
    Ok(())
}

#[test]
fn migration_resumes_after_kills_and_crashes() -> io::Result<()> {
    let mut source = start_source();
    let mut atoll = Atoll::start();
    create_bank(&source)?;
    let writes = start_writes(&source)?;
    for step in ["schema...", "copy...", "compare..."] {
        kill_at(migrate(&source, &atoll, &["--no-cutover"]), step)?;
    }
    drop(writes);
    source.crash();
    atoll.kill();
    source.start_again()?;
    atoll.restart()?;
    let _writes = start_writes(&source)?;
    kill_at(migrate(&source, &atoll, &["--no-compare"]), "The source now rejects writes")?;
    assert_outcome(migrate(&source, &atoll, &[]), 0, &[]);
    assert_bank_has_moved(&source, &atoll);
    assert_outcome(migrate(&source, &atoll, &[]), 0, &["has already moved"]);
    Ok(())
}

const FUNCTION_PRIVILEGES: &str = "SELECT oid, proacl FROM pg_proc WHERE proacl IS NOT NULL ORDER BY 1";
const LARGE_OBJECTS: &str = "CREATE ROLE ann; CREATE ROLE bob; CREATE TABLE t (id int PRIMARY KEY);
    SELECT lo_from_bytea(id, 'abc') FROM generate_series(1, 6) id;
    SELECT lo_create(4000000000), lo_put(1, 3000000, 'far'), lo_truncate(lo_open(2, 131072), 2097152);
    ALTER LARGE OBJECT 1 OWNER TO bob; GRANT SELECT ON LARGE OBJECT 1 TO ann WITH GRANT OPTION;
    SET ROLE ann; GRANT SELECT ON LARGE OBJECT 1 TO PUBLIC; RESET ROLE";
const LARGE_OBJECT_CHANGES: &str = "SELECT lo_put(3, 1, 'x'), lo_unlink(4), lo_from_bytea(7, 'new');
    COMMENT ON LARGE OBJECT 5 IS 'it''s'; REVOKE ALL ON LARGE OBJECT 7 FROM CURRENT_USER";
const LARGE_OBJECT_STATE: &str = "SELECT oid, md5(lo_get(oid)), pg_get_userbyid(lomowner), lomacl IS NULL,
        ARRAY(SELECT entry::text COLLATE \"C\" FROM unnest(lomacl) entry ORDER BY 1),
        (SELECT description FROM pg_description WHERE objoid = m.oid AND classoid = 2613)
    FROM pg_largeobject_metadata m WHERE oid <> 6 ORDER BY 1";

#[test]
fn large_objects_move_with_their_later_changes() {
    let source = start_source();
    let atoll = Atoll::start();
    let mut old = connect(&source);
    run(&mut old, LARGE_OBJECTS);
    let privileges = rows(&mut old, FUNCTION_PRIVILEGES);
    assert_outcome(migrate(&source, &atoll, &["--no-cutover", "--no-compare"]), 0, &[]);
    let mut new = connect_to_shop(&atoll, "atoll");
    run(&mut new, "SELECT lo_put(6, 0, 'once')");
    run(&mut old, LARGE_OBJECT_CHANGES);
    assert_outcome(migrate(&source, &atoll, &["--no-compare"]), 0, &["is complete"]);
    assert_eq!(rows(&mut new, LARGE_OBJECT_STATE), rows(&mut old, LARGE_OBJECT_STATE));
    assert_eq!(rows(&mut new, "SELECT encode(lo_get(6), 'escape')"), ["once"], "an unchanged object is copied once");

    let write = "SET ROLE bob; SELECT lo_put(1, 0, 'late')";
    assert_eq!(expect_sql_error(&mut old, write).0, "42501");
    assert_outcome(migrate(&source, &atoll, &["--abandon"]), 0, &["is abandoned"]);
    assert_eq!(rows(&mut old, FUNCTION_PRIVILEGES), privileges);
    run(&mut old, write);
}

#[test]
fn reversible_migration_goes_back_with_the_writes_of_the_target() -> io::Result<()> {
    let source = start_source();
    let atoll = Atoll::start();
    create_bank(&source)?;
    let mut old = connect(&source);
    run(&mut old, "CREATE ROLE ann; CREATE TABLE emptied (id int PRIMARY KEY); INSERT INTO emptied VALUES (1)");
    run(&mut old, "SELECT lo_from_bytea(id, 'abc') FROM generate_series(1, 5) id");
    let _writes = start_writes(&source)?;
    assert_outcome(migrate(&source, &atoll, &["--reversible", "--no-compare"]), 0, &["The source follows"]);

    let mut new = connect_to_shop(&atoll, "atoll");
    run(&mut new, "INSERT INTO pgbench_history (tid) VALUES (1), (2); DELETE FROM pgbench_history WHERE tid = 2");
    run(&mut new, "UPDATE \"Hashed\" SET k = k + 100 WHERE k < 9; TRUNCATE even, emptied; SELECT nextval('unused')");
    run(&mut new, LARGE_OBJECT_CHANGES);
    run(&mut new, "ALTER LARGE OBJECT 1 OWNER TO ann");
    await_query_result(&mut old, "SELECT count(*) FROM emptied", &["0"]);
    assert_eq!(expect_sql_error(&mut old, "SET session_replication_role = replica; TRUNCATE emptied").0, "25006");

    run(&mut new, "CREATE TABLE later (id int PRIMARY KEY)");
    assert_outcome(migrate(&source, &atoll, &["--go-back"]), 1, &["lacks these relations: public.later"]);
    run(&mut old, "CREATE TABLE later (id int PRIMARY KEY)");
    assert_outcome(migrate(&source, &atoll, &["--go-back"]), 1, &["does not follow these tables: public.later"]);
    // The role owns a new large object.
    run(&mut old, "DROP TABLE later; CREATE ROLE atoll");
    run(&mut new, "DROP TABLE later; INSERT INTO emptied VALUES (2)");
    assert_outcome(migrate(&source, &atoll, &["--go-back"]), 0, &["rows are equal", "has moved back"]);
    for query in [LARGE_OBJECT_STATE, "SELECT nextval('unused'), nextval('pgbench_history_id_seq')"] {
        assert_eq!(rows(&mut old, query), rows(&mut new, query), "{query}");
    }
    for write in ["DELETE FROM odd", "TRUNCATE emptied"] {
        assert_eq!(expect_sql_error(&mut new, write).0, "25006", "{write}");
        run(&mut old, write);
    }
    assert_eq!(rows(&mut new, SLOTS), ["0"]);
    assert_eq!(rows(&mut old, &format!("{TRACES} + (SELECT count(*) FROM pg_subscription)")), ["0"]);
    Ok(())
}

#[test]
fn large_objects_need_a_superuser() {
    let source = start_source();
    let atoll = Atoll::start();
    // PostgreSQL 15 lets its only superuser give up the attribute.
    run(&mut connect(&source), "SELECT lo_create(1); ALTER ROLE CURRENT_USER NOSUPERUSER");
    assert_outcome(migrate(&source, &atoll, &[]), 1, &["large objects, which only a superuser can copy"]);
}

#[test]
fn source_without_large_objects_keeps_its_privileges() {
    let source = start_source();
    let atoll = Atoll::start();
    let mut old = connect(&source);
    run(&mut old, "CREATE TABLE t (id int PRIMARY KEY)");
    let privileges = rows(&mut old, FUNCTION_PRIVILEGES);
    assert_outcome(migrate(&source, &atoll, &["--no-compare"]), 0, &["is complete"]);
    assert_eq!(rows(&mut old, FUNCTION_PRIVILEGES), privileges);
}

#[test]
fn report_names_all_problems_and_changes_nothing() {
    let source = start_source();
    let atoll = Atoll::start();
    let mut old = connect(&source);
    let mut new = connect(&atoll);
    let unchanged = "SELECT (SELECT count(*) FROM pg_roles WHERE rolname = 'ann') \
                     + (SELECT count(*) FROM pg_database WHERE datname = 'shop')";
    run(&mut old, "CREATE ROLE ann; CREATE TABLE t (id int PRIMARY KEY)");
    assert_outcome(migrate(&source, &atoll, &["--check"]), 0, &["Nothing prevents"]);
    assert_eq!(rows(&mut new, unchanged), ["0"]);

    run(
        &mut old,
        "CREATE TABLE keyless (a int); CREATE UNLOGGED TABLE fast (id int PRIMARY KEY);
         CREATE RULE skip AS ON INSERT TO t DO INSTEAD NOTHING",
    );
    let problems = ["keyless has no replica identity", "fast is unlogged", "in CREATE RULE skip"];
    assert_outcome(migrate(&source, &atoll, &[]), 1, &problems);
    assert_eq!(rows(&mut new, unchanged), ["0"]);
    assert_eq!(rows(&mut old, TRACES), ["0"]);
}

#[test]
fn rows_that_violate_unvalidated_constraints_move() {
    const CONSTRAINTS: &str = "SELECT conname, convalidated, obj_description(oid, 'pg_constraint') FROM pg_constraint \
                               WHERE conname LIKE 'new%' ORDER BY 1";
    let source = start_source();
    let atoll = Atoll::start();
    let mut old = connect(&source);
    run(
        &mut old,
        "CREATE DOMAIN amount AS int; CREATE TABLE t (id int PRIMARY KEY, n int, a amount, parent int);
         INSERT INTO t VALUES (1, -1, 1, 9), (2, 1, -1, NULL);
         ALTER TABLE t ADD CONSTRAINT new_check CHECK (n > 0) NOT VALID;
         ALTER TABLE t ADD CONSTRAINT new_key FOREIGN KEY (parent) REFERENCES t NOT VALID;
         ALTER DOMAIN amount ADD CONSTRAINT new_domain CHECK (VALUE > 0) NOT VALID;
         COMMENT ON CONSTRAINT new_check ON t IS 'it''s new';
         COMMENT ON CONSTRAINT new_domain ON DOMAIN amount IS 'too'",
    );
    assert_outcome(migrate(&source, &atoll, &["--no-cutover"]), 0, &["All 2 rows are equal"]);
    run(&mut old, "UPDATE t SET n = 2 WHERE id = 2");
    assert_outcome(migrate(&source, &atoll, &[]), 0, &["All 2 rows are equal", "is complete"]);
    let mut new = connect_to_shop(&atoll, "atoll");
    assert_eq!(rows(&mut new, CONSTRAINTS), rows(&mut old, CONSTRAINTS));
    for values in ["-1, 1", "1, -1"] {
        assert_eq!(expect_sql_error(&mut new, &format!("INSERT INTO t VALUES (3, {values})")).0, "23514");
    }
}

#[test]
fn unreadable_rows_are_reported_and_a_lasting_error_ends_the_command() {
    let source = start_source();
    let atoll = Atoll::start();
    let mut admin = connect(&source);
    run(&mut admin, "CREATE ROLE app LOGIN");
    run(&mut admin, "CREATE DATABASE legacy OWNER app ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0");
    let mut old = Client::connect(source.address(), "app", "legacy").expect("the database exists");
    run(
        &mut old,
        r"CREATE TABLE names (id int PRIMARY KEY, name text); INSERT INTO names VALUES (1, E'caf\xe9');
          CREATE TABLE hidden (id int PRIMARY KEY); INSERT INTO hidden VALUES (1);
          ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
          CREATE FUNCTION is_allowed(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN true; END';
          CREATE TABLE t (id int PRIMARY KEY CHECK (is_allowed(id))); INSERT INTO t VALUES (1), (2);
          CREATE OR REPLACE FUNCTION is_allowed(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN $1 = 1; END'",
    );
    let url = format!("postgres://app@{}/legacy", source.address());
    let problems =
        ["cannot use replication slots", "hide rows of table public.hidden", "column name of table public.names"];
    assert_outcome(migrate_from(&url, &atoll, &["--check"]), 1, &problems);

    run(&mut admin, "ALTER ROLE app REPLICATION BYPASSRLS");
    let mut old = Client::connect(source.address(), "app", "legacy").expect("the database exists");
    run(&mut old, "UPDATE names SET name = 'café'");
    assert_outcome(migrate_from(&url, &atoll, &[]), 1, &["cannot continue", "t_id_check", "Correct the row"]);
    run(&mut old, "DELETE FROM t WHERE id = 2");
    assert_outcome(migrate_from(&url, &atoll, &[]), 0, &["All 3 rows are equal", "is complete"]);
}

#[test]
fn hosted_database_moves_without_what_belongs_to_its_provider() {
    let source = start_source();
    let atoll = Atoll::start();
    run(&mut connect(&source), include_str!("migrate_hosted.sql"));
    let url = format!("postgres://app@{}/postgres", source.address());
    let skipped = [
        "skipped setting session_preload_libraries of role cloud_admin",
        "skipped setting role of role cloud_agent",
        "Nothing prevents",
    ];
    assert_outcome(migrate_from(&url, &atoll, &["--check"]), 0, &skipped);
    let is_owner = ["role app cannot be excluded, because it owns table public.t"];
    assert_outcome(migrate_from(&url, &atoll, &["--exclude-role=app"]), 1, &is_owner);

    assert_outcome(migrate_from(&url, &atoll, &["--exclude-role=cloud_*"]), 0, &["rows are equal", "is complete"]);
    let mut new = connect_to_shop(&atoll, "app");
    assert_eq!(rows(&mut new, "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'cloud%'"), ["0"]);
    assert_eq!(rows(&mut new, "SELECT id, current_setting('statement_timeout') FROM t"), ["1,1min"]);
}

#[test]
fn differences_prevent_the_cutover_and_abandoning_needs_no_target() {
    let source = start_source();
    let mut atoll = Atoll::start();
    let mut old = connect(&source);
    run(&mut old, "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, NULL), (2, 'b')");
    assert_outcome(migrate(&source, &atoll, &["--no-cutover"]), 0, &["All 2 rows are equal"]);

    run(&mut connect_to_shop(&atoll, "atoll"), "UPDATE t SET v = '' WHERE id = 1");
    assert_outcome(migrate(&source, &atoll, &[]), 1, &["public.t: 2 rows in the source, 2 in the target"]);
    run(&mut old, "CREATE TABLE later (a int); INSERT INTO later VALUES (1)");
    assert_outcome(migrate(&source, &atoll, &["--no-compare"]), 1, &["schema has changed", "public.later"]);
    run(&mut old, "INSERT INTO t VALUES (3)");

    atoll.kill();
    await_query_result(&mut old, "SELECT active FROM pg_replication_slots", &["f"]);
    assert_outcome(migrate(&source, &atoll, &["--abandon"]), 0, &["is abandoned"]);
    assert_eq!(rows(&mut old, SLOTS), ["0"]);
    assert_eq!(rows(&mut old, TRACES), ["0"]);
}
