//! Tests an operator's control over connections: lock views, signals, idle timeouts, the slow-statement log and TLS.

use atoll_e2e::certificates::create_certificate;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

fn process_id(client: &mut Client) -> String {
    rows(client, "SELECT pg_backend_pid()").remove(0)
}

fn assert_ends_with(client: &mut Client, sqlstate: &str) {
    assert_eq!(client.await_notification().expect_err("session should end").sqlstate(), Some(sqlstate));
}

/// Checks that one session sees a second wait for a third, and frees it by terminating the third.
fn check_lock_waits(servers: [&dyn Server; 3]) {
    let admin = &mut connect(servers[0]);
    let waiter = &mut connect(servers[1]);
    run(admin, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
    let waiter_id = process_id(waiter);
    for (holds, waits, lock_type) in [
        ("UPDATE t SET n = n + 10; SELECT txid_current()", "UPDATE t SET n = n + 1", "transactionid"),
        ("UPDATE t SET n = n + 10", "ALTER TABLE t ADD CHECK (n < 10)", "relation"),
        ("SELECT pg_advisory_lock(7)", "SELECT pg_advisory_xact_lock_shared(7)", "advisory"),
    ] {
        let holder = &mut connect(servers[2]);
        let holder_id = process_id(holder);
        run(holder, &format!("BEGIN; {holds}"));
        std::thread::scope(|scope| {
            scope.spawn(|| run(waiter, waits));
            let blocked = "SELECT pid, wait_event, locktype, pg_blocking_pids(pid), host(client_addr) \
                FROM pg_stat_activity JOIN pg_locks USING (pid) WHERE NOT granted";
            let expected = format!("{waiter_id},{lock_type},{lock_type},{{{holder_id}}},127.0.0.1");
            await_query_result(admin, blocked, &[&expected]);
            if lock_type == "transactionid" {
                let holders = "SELECT a.pid FROM pg_stat_activity a, pg_locks \
                    WHERE backend_xid::text = transactionid::text AND NOT granted";
                await_query_result(admin, holders, &[&holder_id]);
            }
            assert_eq!(rows(admin, &format!("SELECT pg_terminate_backend({holder_id}, 60000)")), ["t"]);
        });
        assert_ends_with(holder, "57P01");
    }
    assert_eq!(rows(admin, "SELECT n FROM t"), ["1"]);

    run(admin, "CREATE ROLE ann; SET ROLE ann");
    let details = format!("SELECT query, state, client_addr FROM pg_stat_activity WHERE pid = {waiter_id}");
    assert_eq!(rows(admin, &details), ["<insufficient privilege>,-,-"]);
    assert_eq!(expect_sql_error(admin, &format!("SELECT pg_terminate_backend({waiter_id})")).0, "42501");
    assert_eq!(expect_sql_error(admin, "SET log_min_duration_statement = -1").0, "42501");
    run(admin, "RESET ROLE; ALTER ROLE ann SET log_min_duration_statement = 0; ALTER ROLE ann SET lock_timeout = 5");
    run(admin, "SET ROLE ann; ALTER ROLE ann RESET ALL");
    assert_eq!(rows(admin, "SELECT unnest(setconfig) FROM pg_db_role_setting"), ["log_min_duration_statement=0"]);
}

/// Checks that each session stores its own addresses, although all run the same statements.
fn check_addresses(servers: [&dyn Server; 3]) {
    let setup = "CREATE TABLE audit (pid int DEFAULT pg_backend_pid(), client inet DEFAULT inet_client_addr(),
          port int DEFAULT inet_client_port(), server text);
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql
          AS $$ BEGIN new.server := host(inet_server_addr()) || ':' || inet_server_port(); RETURN new; END $$;
        CREATE TRIGGER stamp BEFORE INSERT ON audit FOR EACH ROW EXECUTE FUNCTION stamp()";
    run(&mut connect(servers[0]), setup);
    for server in servers {
        let client = &mut connect(server);
        let address = server.address();
        run(client, "INSERT INTO audit DEFAULT VALUES");
        let stored = "SELECT server, (client, port) = (client_addr, client_port) \
            FROM audit JOIN pg_stat_activity USING (pid) WHERE pid = pg_backend_pid()";
        assert_eq!(rows(client, stored), [format!("{address},t")]);
        let own = process_id(client);
        assert!(rows(client, "SELECT pid FROM audit WHERE port = inet_client_port()").contains(&own));
    }
}

/// Checks the progress of commands that wait for an advisory lock at row 20,000.
fn check_progress(observer: &dyn Server, server: &dyn Server) {
    let admin = &mut connect(observer);
    let worker = &mut connect(server);
    let setup = "CREATE FUNCTION pause() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock(8)';
        CREATE FUNCTION gate(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
          AS 'BEGIN IF n = 20000 THEN PERFORM public.pause(); END IF; RETURN n; END';
        CREATE TABLE loaded (id int PRIMARY KEY CHECK (gate(id) > 0))";
    run(admin, setup);
    let ssl = format!("SELECT ssl, cipher FROM pg_stat_ssl WHERE pid = {}", process_id(worker));
    assert_eq!(rows(admin, &ssl), ["f,-"]);

    let data = (1..=20_000).map(|id: i32| id.to_string()).collect::<Vec<_>>().join("\n");
    let sql = "COPY loaded FROM STDIN WHERE id % 16 = 0";
    let copy = "SELECT relid::regclass, command, type, bytes_processed > 0, tuples_processed > 0, \
        tuples_excluded > tuples_processed FROM pg_stat_progress_copy";
    let info = "SELECT param5, param6 FROM pg_stat_get_progress_info('copy')";
    std::thread::scope(|scope| {
        let holder = &mut connect(observer);
        run(holder, "SELECT pg_advisory_lock(8)");
        scope.spawn(|| worker.copy_in(sql, data.as_bytes()).map(drop).expect("COPY should succeed"));
        await_query_result(admin, copy, &["loaded,COPY FROM,PIPE,t,t,t"]);
        assert_eq!(rows(admin, info), ["1,3"]);
        run(holder, "SET ROLE ann");
        assert_eq!(rows(holder, copy), ["-,-,-,-,-,-"]);
        assert_eq!(rows(holder, info), ["-,-"]);
        assert!(rows(holder, &ssl).is_empty());
    });
    assert!(rows(admin, copy).is_empty());

    // PostgreSQL counts blocks during its scan.
    let index = "SELECT relid::regclass, command, nullif(index_relid, 0)::regclass FROM pg_stat_progress_create_index \
        WHERE phase LIKE 'building index%' AND (tuples_done = 1024 OR blocks_done > 0)";
    for (sql, expected) in [
        ("CREATE INDEX gated ON loaded (gate(id))", "loaded,CREATE INDEX,-"),
        ("REINDEX INDEX gated", "loaded,REINDEX,gated"),
        ("CREATE INDEX CONCURRENTLY later ON loaded (gate(id))", "loaded,CREATE INDEX CONCURRENTLY,later"),
    ] {
        std::thread::scope(|scope| {
            let holder = &mut connect(observer);
            run(holder, "SELECT pg_advisory_lock(8)");
            scope.spawn(|| run(worker, sql));
            await_query_result(admin, index, &[expected]);
        });
        assert!(rows(admin, "TABLE pg_stat_progress_create_index").is_empty());
    }
    assert_eq!(expect_sql_error(admin, "SELECT * FROM pg_stat_get_progress_info('x')").0, "22023");
}

fn check_idle_timeouts(server: &dyn Server) {
    let inside = &mut connect(server);
    let outside = &mut connect(server);
    run(inside, "SET idle_in_transaction_session_timeout = 20");
    // Neither timeout applies in the other state, or to a running statement.
    run(outside, "BEGIN; SET idle_session_timeout = 20; SELECT pg_sleep(0.1)");
    run(inside, "BEGIN; INSERT INTO t VALUES (2); SELECT pg_sleep(0.1)");
    assert_ends_with(inside, "25P03");
    run(outside, "INSERT INTO t VALUES (2); COMMIT");
    assert_ends_with(outside, "57P05");
}

#[test]
fn standalone_server_behaves_like_postgres() {
    for server in [&PostgreSql::start() as &dyn Server, &Atoll::start()] {
        check_lock_waits([server; 3]);
        check_addresses([server; 3]);
        check_progress(server, server);
        check_idle_timeouts(server);
    }
}

#[test]
fn views_and_signals_cover_all_nodes_in_every_term() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    let coordinator = cluster.coordinator()?;
    cluster.stop(coordinator)?;
    cluster.restart(coordinator)?;
    let reports = "SELECT count(*) FROM atoll.node_resources WHERE version <> '' AND memory_bytes > 0 \
        AND disk_free_bytes < disk_total_bytes AND node IN (SELECT node FROM atoll.cluster_history)";
    for id in 1..=3 {
        cluster.eventually("all nodes report", |_| {
            Ok(cluster.node(id).connect()?.query(reports)?.scalar() == Some("3"))
        })?;
    }
    check_lock_waits([cluster.node(1), cluster.node(2), cluster.node(3)]);
    check_addresses([cluster.node(1), cluster.node(2), cluster.node(3)]);
    check_progress(cluster.node(1), cluster.node(2));

    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE DATABASE shop");
    let client = &mut Client::connect(cluster.node(2).address(), "atoll", "shop").expect("should connect");
    assert_eq!(rows(admin, "SELECT node, pid % 1000 FROM atoll.sessions WHERE database = 'shop'"), ["2,2"]);
    run(client, "SELECT pg_advisory_lock(4, 5)");
    assert_eq!(rows(admin, "SELECT classid, objid FROM pg_locks WHERE locktype = 'advisory'"), ["4,5"]);
    run(admin, "DROP DATABASE shop WITH (FORCE)");
    assert_ends_with(client, "57P01");
    Ok(())
}

#[test]
fn slow_statements_are_logged_without_their_constants() -> io::Result<()> {
    let server = Atoll::start();
    let admin = &mut connect(&server);
    run(admin, "SET log_min_duration_statement = '1h'; ALTER ROLE ALL SET log_min_duration_statement = 10");
    run(admin, "SELECT pg_sleep(0.02) AS below_threshold");
    run(&mut connect(&server), "SELECT pg_sleep(0.02), 'sesame' AS above_threshold");
    let log = fs::read_to_string(server.log())?;
    assert!(log.contains("SELECT pg_sleep($1), $2 AS above_threshold"), "{log}");
    assert!(!log.contains("sesame") && !log.contains("below_threshold"), "{log}");
    Ok(())
}

#[test]
fn tls_can_be_required_and_certificates_are_reloaded() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let [live, old, new] = ["live", "old", "new"].map(|name| directory.path().join(name));
    let issue = |directory: &Path| create_certificate(directory, 1, "127.0.0.1", &[]);
    let mut settings = issue(&live)?;
    issue(&new)?;
    fs::copy(live.join("ca.pem"), &old)?;
    let file = |name: &str| live.join(name).display().to_string();
    settings.extend([("ATOLL_TLS_CERT", file("node-1.pem")), ("ATOLL_TLS_KEY", file("node-1-key.pem"))]);
    settings.push(("ATOLL_TLS_REQUIRED", "true".into()));
    let mut cluster = Cluster::unstarted(1)?;
    cluster.set_settings(1, settings);
    cluster.launch(1)?;
    cluster.wait_for_log_line(1, &["ready"])?;

    let server = cluster.node(1);
    assert_eq!(server.connect().map(drop).expect_err("TLS should be required").sqlstate(), Some("28000"));
    let trusts = |authority: &Path| {
        let port = server.address().port();
        let authority = authority.display();
        let url = format!("postgres://atoll@127.0.0.1:{port}/atoll?sslmode=verify-ca&sslrootcert={authority}");
        Command::new("psql").args(["-Xc", "SELECT 1", &url]).output().map(|output| output.status.success())
    };
    let install = |name: &str| fs::rename(new.join(name), live.join(name));
    install("node-1.pem")?;
    cluster.wait_for_log_line(1, &["could not reload the certificate", "clients"])?;
    assert!(trusts(&old)?);
    install("node-1-key.pem")?;
    install("ca.pem")?;
    cluster.wait_for_log_line(1, &["reloaded the certificate", "clients"])?;
    cluster.wait_for_log_line(1, &["reloaded the certificate", "other nodes"])?;
    assert!(trusts(&live.join("ca.pem"))? && !trusts(&old)?);

    // Channel binding uses the new certificate, and needs a password.
    let url =
        |user: &str, query: &str| format!("postgres://{user}@127.0.0.1:{}/atoll?{query}", server.address().port());
    let shell = |user: &str, query: &str, sql: &str| -> io::Result<bool> {
        let mut command = atoll_e2e::server::atoll_command()?;
        command.env("SSL_CERT_FILE", live.join("ca.pem")).args(["sql", "-c", sql]).arg(url(user, query));
        Ok(command.status()?.success())
    };
    assert!(shell("atoll", "sslmode=require", "CREATE ROLE app LOGIN PASSWORD 'secret'")?);
    let hosted = "sslrootcert=system&sslnegotiation=direct&channel_binding=require";
    assert!(shell("app:secret", hosted, "SELECT 1")? && !shell("atoll", hosted, "SELECT 1")?);
    let bound = url("app:secret", "sslmode=require&channel_binding=require");
    assert!(Command::new("psql").args(["-Xc", "SELECT 1", &bound]).status()?.success());

    let state = "SELECT s.ssl, version, cipher = sslcipher, bits >= 128 FROM pg_stat_ssl s \
        JOIN pg_stat_get_activity(pg_backend_pid()) USING (pid)";
    for version in ["TLSv1.2", "TLSv1.3"] {
        let limited = url("atoll", &format!("sslmode=require&ssl_max_protocol_version={version}"));
        let output = Command::new("psql").args(["-XAtc", state, &limited]).output()?;
        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("t|{version}|t|t\n"));
    }
    Ok(())
}

#[test]
fn transaction_timeout_ends_the_session_and_rolls_back() {
    let server = Atoll::start();
    let idle = &mut connect(&server);
    let other = &mut connect(&server);
    run(other, "CREATE TABLE t (id int PRIMARY KEY)");
    run(idle, "BEGIN; INSERT INTO t VALUES (1); SET transaction_timeout = 200");
    assert_ends_with(idle, "25P04");
    run(other, "INSERT INTO t VALUES (1)");
}
