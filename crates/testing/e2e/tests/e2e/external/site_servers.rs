//! Tests that external databases with an unusual configuration or state behave like any other site.

use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::pgbouncer::PgBouncer;
use atoll_e2e::prerequisite::installed;
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server, atoll_command, postgres_programs, server_account};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Starts Atoll with a PostgreSQL site `s`.
fn start_with_site(url: &str) -> (Atoll, Client) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE s ENGINE postgres OPTIONS (url '{url}')"));
    (atoll, client)
}

#[test]
fn point_read_has_the_lock_timeout_of_its_session() {
    let server = PostgreSql::start();
    let mut site_client = connect(&server);
    run(&mut site_client, "CREATE TABLE locked (id int PRIMARY KEY); INSERT INTO locked VALUES (1)");
    let (_atoll, mut client) = start_with_site(&server.url());
    run(&mut client, "CREATE TABLE locked (id int PRIMARY KEY) TABLESPACE s OPTIONS (table 'public.locked')");
    run(&mut client, "SET lock_timeout = '100ms'; SET statement_timeout = '20s'");
    let read = "SELECT id FROM locked WHERE id = 1";
    assert_eq!(rows(&mut client, read), ["1"]);
    run(&mut site_client, "BEGIN; LOCK TABLE locked");
    assert_eq!(expect_sql_error(&mut client, read).0, "55P03");
    run(&mut site_client, "COMMIT");
    assert_eq!(rows(&mut client, read), ["1"]);
}

/// Atoll's session settings depend neither on a connection pooler nor on the server's defaults.
#[test]
fn session_settings_are_unchanged_behind_pgbouncer() {
    let server = PostgreSql::start();
    let mut site_client = connect(&server);
    for setting in [
        "default_transaction_isolation = 'serializable'",
        "lock_timeout = '7s'",
        "TimeZone = 'Asia/Hong_Kong'",
        "standard_conforming_strings = off",
        "cursor_tuple_fraction = 0.5",
    ] {
        run(&mut site_client, &format!("ALTER ROLE postgres SET {setting}"));
    }
    // A trigger records the inserting session's settings in each row.
    for sql in [
        "CREATE TABLE told (id int PRIMARY KEY, session text)",
        "CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
         NEW.session := concat_ws(', ', current_setting('transaction_isolation'), current_setting('lock_timeout'), \
         current_setting('TimeZone'), current_setting('standard_conforming_strings'), current_setting('cursor_tuple_fraction')); \
         RETURN NEW; END $$",
        "CREATE TRIGGER tell BEFORE INSERT ON told FOR EACH ROW EXECUTE FUNCTION tell()",
    ] {
        run(&mut site_client, sql);
    }
    let pooler = PgBouncer::to(&server).expect("PgBouncer should start");
    for address in [server.address(), pooler.address()] {
        let (_atoll, mut client) = start_with_site(&format!("postgres://postgres@{address}/postgres"));
        run(
            &mut client,
            "CREATE TABLE told (id int PRIMARY KEY, session text) TABLESPACE s OPTIONS (table 'public.told')",
        );
        run(&mut client, "INSERT INTO told VALUES (1, NULL)");
        assert_eq!(rows(&mut client, "SELECT session FROM told"), ["read committed, 30s, UTC, on, 1"], "{address}");
        run(&mut client, "DELETE FROM told");
    }
}

/// Freezes all rows and advances the server's next transaction ID to about `next`, simulating years of use.
fn advance_transaction_id(server: &mut PostgreSql, next: u32) {
    let data = PathBuf::from(rows(&mut connect(server), "SHOW data_directory").remove(0));
    for database in ["postgres", "template1", "template0"] {
        let mut client =
            Client::connect(server.address(), "postgres", database).expect("should connect to the database");
        run(&mut client, "VACUUM (FREEZE)");
    }
    run(&mut connect(server), "CHECKPOINT");
    // Shut the server down cleanly first, so that `crash` only cleans up the process handle.
    let id = server.process_id().expect("server should be running").to_string();
    Command::new("kill").args(["-INT", &id]).status().expect("kill should run");
    let deadline = Instant::now() + Duration::from_secs(30);
    while data.join("postmaster.pid").exists() {
        assert!(Instant::now() < deadline, "the server did not shut down");
        std::thread::sleep(Duration::from_millis(10));
    }
    server.crash();
    // The number of transaction statuses in each `pg_xact` file.
    const XACTS_PER_FILE: u32 = 1 << 20;
    let file = next / XACTS_PER_FILE;
    let account = server_account().expect("accounts");
    let xact_file = data.join(format!("pg_xact/{file:04X}"));
    std::fs::write(&xact_file, vec![0; XACTS_PER_FILE as usize / 4]).expect("should write the pg_xact file");
    let programs = postgres_programs().expect("PostgreSQL should be installed");
    let mut reset = Command::new(programs.join("pg_resetwal"));
    if let Some((uid, gid)) = account {
        std::os::unix::fs::chown(&xact_file, Some(uid), Some(gid)).expect("should change the file's owner");
        reset.uid(uid).gid(gid);
    }
    let reset =
        reset.arg("-x").arg((file * XACTS_PER_FILE + 100).to_string()).arg(&data).output().expect("pg_resetwal");
    assert!(reset.status.success(), "{reset:?}");
    server.start_again().unwrap_or_else(|e| panic!("{e}"));
}

/// A row keeps its `xmin` after it is frozen, so after wraparound that value can appear to be in the future.
#[test]
fn rows_survive_transaction_id_wraparound() {
    let mut server = PostgreSql::start();
    run(&mut connect(&server), "ALTER DATABASE template0 ALLOW_CONNECTIONS true");
    let forwarder = Forwarder::to(server.address()).expect("forwarder should bind a port");
    let (_atoll, mut client) = start_with_site(&format!("postgres://postgres@{}/postgres", forwarder.address()));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (sites = 's')");
    run(&mut client, "INSERT INTO t SELECT g, 0 FROM generate_series(1, 3) g");
    for (round, next) in [1_700_000_000, 3_400_000_000].into_iter().enumerate() {
        advance_transaction_id(&mut server, next);
        forwarder.redirect_to(server.address());
        let deadline = Instant::now() + Duration::from_secs(30);
        while client.query("SELECT n FROM t").is_err() {
            assert!(Instant::now() < deadline, "the site did not become available again");
            std::thread::sleep(Duration::from_millis(20));
        }
        // Update one row in each round, so that the table has rows of every age.
        run(&mut client, "BEGIN");
        assert_eq!(rows(&mut client, "SELECT id FROM t WHERE n >= 0 FOR UPDATE").len(), 3);
        run(&mut client, &format!("UPDATE t SET n = n + 1 WHERE n >= 0 AND id = {}", round + 1));
        run(&mut client, "COMMIT");
    }
    assert_eq!(rows(&mut client, "SELECT id, n FROM t ORDER BY id"), ["1,1", "2,1", "3,0"]);
}

/// A NOT NULL constraint that is NOT VALID does not guarantee that the column has no NULLs (PostgreSQL 18).
#[test]
#[ignore = "long tier: needs PostgreSQL 18"]
fn ignores_not_valid_constraint() {
    let server = PostgreSql::start_from(require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18"), &[]);
    let mut site_client = connect(&server);
    run(&mut site_client, "CREATE TABLE people (id int PRIMARY KEY, name text)");
    run(&mut site_client, "INSERT INTO people VALUES (1, NULL)");
    run(&mut site_client, "ALTER TABLE people ADD CONSTRAINT named NOT NULL name NOT VALID");
    let (_atoll, mut client) = start_with_site(&server.url());
    let adopt = "CREATE TABLE people (id int PRIMARY KEY, name text NOT NULL) TABLESPACE s OPTIONS (table 'people')";
    assert_eq!(expect_sql_error(&mut client, adopt).0, "42804");
    run(&mut client, "IMPORT FOREIGN SCHEMA public FROM SERVER s");
    assert_eq!(rows(&mut client, "SELECT id FROM people WHERE name IS NULL"), ["1"]);
    run(&mut site_client, "UPDATE people SET name = 'Ann'");
    run(&mut site_client, "ALTER TABLE people VALIDATE CONSTRAINT named");
    run(&mut client, "DROP TABLE people");
    run(&mut client, adopt);
}

/// Text values are equal if their bytes are equal, regardless of their columns' collations.
#[test]
fn compares_text_across_collations() {
    let server = PostgreSql::start();
    let mut site_client = connect(&server);
    let (_atoll, mut client) = start_with_site(&server.url());
    for (table, collation) in [("a", "C.utf8"), ("b", "POSIX"), ("c", "default")] {
        run(&mut site_client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, x text COLLATE \"{collation}\")"));
        run(&mut site_client, &format!("INSERT INTO {table} VALUES (1, 'one'), (2, '{table}'), (3, NULL)"));
        let adopt_clause = format!("TABLESPACE s OPTIONS (table 'public.{table}')");
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, x text) {adopt_clause}"));
    }
    run(&mut client, "CREATE TABLE d (id int PRIMARY KEY, x text) WITH (sites = 's')");
    run(&mut client, "INSERT INTO d VALUES (1, 'one'), (2, 'd'), (3, NULL)");
    for (one, other) in [("a", "b"), ("a", "c"), ("a", "d"), ("b", "d"), ("c", "d")] {
        for (query, expected) in [
            ("SELECT l.id FROM L l JOIN R r ON l.x = r.x", &["1"][..]),
            ("SELECT l.id FROM L l JOIN R r ON l.id = r.id WHERE l.x <> r.x", &["2"]),
            ("SELECT l.id FROM L l JOIN R r ON l.id = r.id WHERE l.x IN (r.x, 'x')", &["1"]),
            ("SELECT l.id FROM L l JOIN R r ON l.id = r.id WHERE l.x LIKE r.x", &["1"]),
            (
                "SELECT count(*), coalesce(l.x, r.x) IS NULL FROM L l JOIN R r ON l.id = r.id GROUP BY 2 ORDER BY 1",
                &["1,t", "2,f"],
            ),
            (
                "SELECT count(DISTINCT CASE WHEN l.id = 1 THEN l.x ELSE r.x END) FROM L l JOIN R r ON l.id = r.id",
                &["2"],
            ),
            ("SELECT max(coalesce(l.x, r.x)) FROM L l JOIN R r ON l.id = r.id", &["one"]),
        ] {
            let query = query.replace("L l", &format!("{one} l")).replace("R r", &format!("{other} r"));
            assert_eq!(rows(&mut client, &query), expected, "{query}");
        }
    }
}

/// MariaDB limits the total number of prepared statements. When the limit is reached, the error names the setting.
#[test]
fn reports_prepared_statement_limit() {
    let mut server = MariaDb::start(&["max-prepared-stmt-count=0"]).expect("MariaDB should start");
    let atoll = Atoll::start();
    let url = server.fresh_database().expect("should create a database");
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE s ENGINE mysql OPTIONS (url '{url}')"));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 's')");
    let (code, message) = expect_sql_error(&mut client, "INSERT INTO t VALUES (1)");
    assert_eq!(code, "54000", "{message}");
    assert!(message.contains("max_prepared_stmt_count"), "{message}");
}

/// The server's certificate must be signed by the CA in `sslrootcert`. As in libpq, `require` then skips only the host
/// name check.
#[test]
fn verifies_certificate_against_sslrootcert() {
    let mut server = PostgreSql::start();
    let data = PathBuf::from(rows(&mut connect(&server), "SHOW data_directory").remove(0));
    let atoll = Atoll::start();
    let server_ca = data.join("own");
    let other_ca = data.join("other");
    for directory in [&server_ca, &other_ca] {
        let mut command = atoll_command().expect("atoll binary should be built");
        let output =
            command.args(["cert", "1", "db.example.com", "--dir"]).arg(directory).output().expect("certificates");
        assert!(output.status.success(), "{output:?}");
    }
    if let Some((uid, gid)) = server_account().expect("accounts") {
        for file in [server_ca.clone(), server_ca.join("node-1.pem"), server_ca.join("node-1-key.pem")] {
            std::os::unix::fs::chown(file, Some(uid), Some(gid)).expect("should change the file's owner");
        }
    }
    run(&mut connect(&server), "CREATE ROLE hosted LOGIN SUPERUSER PASSWORD 'secret'");
    let rules = "host all hosted all scram-sha-256\nhost all all all trust\nlocal all all trust\n";
    std::fs::write(data.join("pg_hba.conf"), rules).expect("should write the file");
    for setting in ["ssl=on", "ssl_cert_file=own/node-1.pem", "ssl_key_file=own/node-1-key.pem"] {
        server.add_setting(setting);
    }
    server.crash();
    server.start_again().unwrap_or_else(|e| panic!("{e}"));
    let mut client = connect(&atoll);
    for (n, (mode, authority, should_connect)) in
        [("require", &server_ca, true), ("require", &other_ca, false), ("verify-full", &server_ca, false)]
            .into_iter()
            .enumerate()
    {
        let url = format!("{}?sslmode={mode}&sslrootcert={}/ca.pem", server.url(), authority.display());
        run(&mut client, &format!("CREATE SITE s{n} ENGINE postgres OPTIONS (url '{url}')"));
        let result = client.query(&format!("CREATE TABLE t{n} (id int PRIMARY KEY) WITH (sites = 's{n}')"));
        assert_eq!(
            result.as_ref().err().and_then(|e| e.sqlstate()),
            (!should_connect).then_some("08006"),
            "{url}: {result:?}"
        );
    }
    let url = format!("postgres://hosted:secret@{}/postgres?sslmode=require&channel_binding=require", server.address());
    run(&mut client, &format!("CREATE SITE bound ENGINE postgres OPTIONS (url '{url}', schema 'bound')"));
    run(&mut client, "CREATE TABLE bound (id int PRIMARY KEY) WITH (sites = 'bound')");
}
