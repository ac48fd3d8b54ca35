//! Compatibility tests with real clients. Each script in `tests/clients` also runs against PostgreSQL, to confirm that
//! it expects PostgreSQL's behavior.
//!
//! `scripts/test` installs the clients in `target/test-env`. Set `ATOLL_TEST_ENV` to use another directory.

use atoll_e2e::repository;
use atoll_e2e::server::{Atoll, PostgreSql, Server, profile_directory};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Returns the directory in which the clients are installed.
pub(crate) fn test_env_dir() -> PathBuf {
    if let Some(directory) = std::env::var_os("ATOLL_TEST_ENV") {
        return directory.into();
    }
    profile_directory().expect("test binary should be in the target directory").with_file_name("test-env")
}

/// Runs a client with `input` on stdin and returns its output. Panics if the client fails.
fn run(command: &mut Command, input: &str) -> String {
    let command_line = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .env("PGCONNECT_TIMEOUT", "10")
        .env("PSQLRC", "/dev/null")
        .env_remove("PGOPTIONS")
        .spawn()
        .unwrap_or_else(|e| panic!("could not run {command_line}: {e}; run scripts/test to install it"));
    let mut stdin = child.stdin.take().expect("stdin should be piped");
    let input = input.to_string();
    let writer = std::thread::spawn(move || {
        // The client may already have exited. Its exit status is checked below.
        let _ = stdin.write_all(input.as_bytes());
    });
    let output = child.wait_with_output().expect("should read the client's output");
    writer.join().expect("writer thread should not panic");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command_line}: {}\n{out}\n{err}", output.status);
    format!("{out}\n{err}")
}

fn python(server: &dyn Server, script: &str) {
    let program = test_env_dir().join("venv/bin/python");
    let output = run(Command::new(program).arg(repository().join("tests/clients").join(script)).arg(server.url()), "");
    assert!(output.contains("ok"), "{output}");
}

fn psycopg(server: &dyn Server) {
    python(server, "psycopg_test.py");
}

fn sqlalchemy(server: &dyn Server) {
    python(server, "sqlalchemy_test.py");
}

fn duckdb(server: &dyn Server) {
    python(server, "duckdb_test.py");
}

fn asyncpg(server: &dyn Server) {
    python(server, "asyncpg_test.py");
}

fn node_postgres(server: &dyn Server) {
    let script = repository().join("tests/clients/node_test.js");
    let modules = test_env_dir().join("node/node_modules");
    let output = run(Command::new("node").env("NODE_PATH", modules).arg(script).arg(server.url()), "");
    assert!(output.contains("ok"), "{output}");
}

fn pgjdbc(server: &dyn Server) {
    let jars = ["postgresql", "scram-client", "scram-common"].map(|jar| format!("/usr/share/java/{jar}.jar")).join(":");
    let url = format!("jdbc:postgresql://{}/{}", server.address(), server.database());
    let script = repository().join("tests/clients/Jdbc.java");
    let output = run(Command::new("java").args(["-cp", &jars]).arg(script).args([&url, server.user()]), "");
    assert!(output.contains("ok"), "{output}");
}

fn psql(server: &dyn Server) {
    let script =
        std::fs::read_to_string(repository().join("tests/clients/psql.sql")).expect("psql.sql should be readable");
    let output = run(Command::new("psql").args(["-X", "-d"]).arg(server.url()), &script);
    let section = |name: &str| {
        let from = output
            .split_once(&format!("== {name}\n"))
            .unwrap_or_else(|| panic!("section {name} is missing from the output:\n{output}"))
            .1;
        from.split("\n== ").next().unwrap_or_default().to_string()
    };
    for (name, words) in [
        ("d", &["ps_users", "ps_empty", "ps_names", "view", "ps_users_id_seq", "sequence"][..]),
        ("dt", &["public", "ps_users", "ps_empty", "table"]),
        ("dt pattern", &["ps_users"]),
        ("dt+", &["ps_users"]),
        ("di", &["ps_users_pkey", "ps_users_name", "ps_users_at", "index"]),
        ("dv", &["ps_names"]),
        ("ds", &["ps_users_id_seq"]),
        ("dn", &["public"]),
        ("du", &[server.user()]),
        ("df", &["(0 rows)"]),
        ("l", &[server.database(), "UTF8"]),
        (
            "d table",
            &[
                "Table \"public.ps_users\"",
                "id     | integer ",
                "not null",
                "nextval('ps_users_id_seq'::regclass)",
                "character varying(30)",
                "'nobody'::character varying",
                "numeric(6,2)",
                "timestamp with time zone",
                "\"ps_users_pkey\" PRIMARY KEY, btree (id)",
                "\"ps_users_at\" UNIQUE, btree (at)",
                "\"ps_users_name\" btree (name)",
                "Check constraints:",
                "score >= ",
            ],
        ),
        ("d+ table", &["ps_users_pkey", "numeric(6,2)"]),
        ("d index", &["Index \"public.ps_users_name\"", "btree"]),
        ("d view", &["View \"public.ps_names\"", "name", "character varying(30)"]),
        ("d sequence", &["Sequence \"public.ps_users_id_seq\""]),
        ("conninfo", &[server.database(), "127.0.0.1"]),
        ("gdesc", &["integer", "character varying(30)", "numeric(6,2)"]),
        ("x", &["[ RECORD 2 ]", "ann", "1.50"]),
        ("bind and variables", &["(1 row)", "rows 2"]),
        ("copy", &["a,b\n1,one\n2,\"two, quoted\""]),
        ("several", &["first", "second"]),
        ("transaction", &["BEGIN", "INSERT 0 1", "ROLLBACK", "     2"]),
    ] {
        let text = section(name);
        for word in words {
            assert!(text.contains(word), "{word:?} is missing from section {name}:\n{text}");
        }
    }
    assert!(!section("dt pattern").contains("ps_empty"), "the pattern was ignored");
}

fn pgbench(server: &dyn Server) {
    let address = server.address();
    let bench = |arguments: &[&str]| {
        let port = address.port().to_string();
        let mut command = Command::new("pgbench");
        command.args(["-h", "127.0.0.1", "-p", &port, "-U", server.user()]).args(arguments).arg(server.database());
        run(&mut command, "")
    };
    bench(&["-i", "-s", "1", "-q"]);
    let mut client = server.connect().expect("should connect");
    let mut query_scalar = |sql: &str| {
        let reply = client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
        reply.scalar().unwrap_or("NULL").to_string()
    };
    assert_eq!(query_scalar("SELECT count(*) FROM pgbench_accounts"), "100000");
    let processed_count = |output: &str| {
        let line =
            output.lines().find(|l| l.starts_with("number of transactions actually processed")).unwrap_or(output);
        assert!(output.contains("number of failed transactions: 0"), "{output}");
        line.rsplit(' ')
            .next()
            .and_then(|n| n.split('/').next()?.parse::<u64>().ok())
            .unwrap_or_else(|| panic!("{output}"))
    };
    // Without `-n`, pgbench first vacuums and truncates the history table. This run comes first, because the history
    // rows of the later runs are counted at the end.
    assert_eq!(processed_count(&bench(&["-S", "-t", "10"])), 10);
    for mode in ["simple", "extended", "prepared"] {
        assert_eq!(processed_count(&bench(&["-n", "-S", "-M", mode, "-c", "4", "-j", "2", "-t", "200"])), 800);
        // Start with a single client, because several clients contend for the rows of `pgbench_branches`.
        assert_eq!(processed_count(&bench(&["-n", "-M", mode, "-c", "1", "-t", "50"])), 50);
        assert_eq!(processed_count(&bench(&["-n", "-M", mode, "-c", "4", "-j", "2", "-t", "50"])), 200);
    }
    assert_eq!(query_scalar("SELECT count(*) FROM pgbench_history"), "750");
    let sum = query_scalar("SELECT sum(delta) FROM pgbench_history");
    for table in ["accounts", "tellers", "branches"] {
        let column = &table[..1];
        assert_eq!(query_scalar(&format!("SELECT sum({column}balance) FROM pgbench_{table}")), sum, "{table}");
    }
}

/// Checks with tokio-postgres that each type round-trips in binary format.
fn tokio_postgres(server: &dyn Server) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime should start");
    runtime.block_on(async {
        let (client, connection) =
            tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.expect("should connect");
        let connection = tokio::spawn(connection);
        client
            .batch_execute(
                "CREATE TABLE tp (id bigint PRIMARY KEY, b boolean, i2 smallint, i4 int, f4 real, f8 float8, t text, y bytea, ia int[], ta text[])",
            )
            .await
            .expect("CREATE TABLE should succeed");
        let insert = client.prepare("INSERT INTO tp VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)").await.expect("statement should be prepared");
        let bytes = vec![0_u8, 255];
        let numbers = vec![Some(1), None];
        let texts = vec!["a".to_string(), "b,\"".to_string()];
        let n = client
            .execute(&insert, &[&1_i64, &true, &-2_i16, &3_i32, &0.5_f32, &1e300_f64, &"ä", &bytes, &numbers, &texts])
            .await
            .expect("INSERT should succeed");
        assert_eq!(n, 1);
        client.execute("INSERT INTO tp (id) VALUES ($1)", &[&2_i64]).await.expect("INSERT of NULLs should succeed");
        let rows = client.query("SELECT * FROM tp ORDER BY id", &[]).await.expect("rows");
        let row = &rows[0];
        assert_eq!((row.get::<_, i64>(0), row.get::<_, bool>(1), row.get::<_, i16>(2), row.get::<_, i32>(3)), (1, true, -2, 3));
        assert_eq!((row.get::<_, f32>(4), row.get::<_, f64>(5), row.get::<_, &str>(6)), (0.5, 1e300, "ä"));
        assert_eq!(row.get::<_, Vec<u8>>(7), bytes);
        assert_eq!(row.get::<_, Vec<Option<i32>>>(8), numbers);
        assert_eq!(row.get::<_, Vec<String>>(9), texts);
        assert!((1..10).all(|c| match c {
            8 => rows[1].get::<_, Option<Vec<i32>>>(c).is_none(),
            9 => rows[1].get::<_, Option<Vec<String>>>(c).is_none(),
            1 => rows[1].get::<_, Option<bool>>(c).is_none(),
            _ => true,
        }));
        let sum: Option<i64> = client.query_one("SELECT sum(i4) FROM tp", &[]).await.expect("query should succeed").get(0);
        assert_eq!(sum, Some(3));
        let error = client
            .execute(&insert, &[&1_i64, &true, &0_i16, &0_i32, &0_f32, &0_f64, &"", &bytes, &numbers, &texts])
            .await
            .expect_err("duplicate key should be rejected");
        assert_eq!(error.code().map(tokio_postgres::error::SqlState::code), Some("23505"));
        drop(client);
        connection.await.expect("connection task should not panic").expect("connection should close cleanly");
    });
}

macro_rules! on_both {
    ($($name:ident),* $(,)?) => {
        mod postgres {
            $(#[test]
            fn $name() {
                super::$name(&super::PostgreSql::start());
            })*
        }

        mod atoll {
            $(#[test]
            fn $name() {
                super::$name(&super::Atoll::start());
            })*
        }
    };
}

on_both!(psql, pgbench, psycopg, sqlalchemy, asyncpg, duckdb, node_postgres, pgjdbc, tokio_postgres);

#[test]
fn console_operates_a_cluster_and_reports_its_failures() {
    let page_port = atoll_e2e::server::free_port().expect("a port should be free");
    let origin = format!("http://127.0.0.1:{page_port}");
    let cluster =
        atoll_e2e::cluster::Cluster::start_unreplicated_with(3, &|_| vec![("ATOLL_CORS_ORIGINS", origin.clone())]);
    let has_sites = "SELECT count(DISTINCT node) FROM atoll.sites";
    cluster
        .eventually("each node has an embedded site", |client| Ok(client.query(has_sites)?.scalar() == Some("3")))
        .expect("sites should be created");
    let console_node = cluster.node(1);
    let victim_pid = cluster.node(3).process_id().expect("node should be running");
    let mut command = Command::new("node");
    command
        .env("NODE_PATH", test_env_dir().join("node/node_modules"))
        .arg(repository().join("tests/clients/console_test.js"));
    command.args([
        console_node.http_address().to_string(),
        console_node.address().port().to_string(),
        "3".to_owned(),
        victim_pid.to_string(),
        page_port.to_string(),
        cluster.node(2).process_id().expect("node should be running").to_string(),
    ]);
    print!("{}", run(&mut command, ""));
}

#[test]
fn exports_logs_to_collectors() {
    let atoll = atoll_e2e::server::atoll_command().expect("atoll binary should be built");
    let mut command = Command::new(test_env_dir().join("venv/bin/python"));
    command.envs(atoll_e2e::defects::environment().expect("should create a temporary file"));
    run(command.arg(repository().join("tests/clients/logs_test.py")).arg(atoll.get_program()), "");
}

#[test]
#[ignore = "long tier: needs OpenSearch"]
fn exports_logs_to_opensearch() -> std::io::Result<()> {
    let programs = atoll_e2e::require!(atoll_e2e::prerequisite::installed("ATOLL_TEST_OPENSEARCH"), "OpenSearch");
    let atoll = atoll_e2e::server::atoll_command()?;
    let mut command = Command::new("python3");
    command.envs(atoll_e2e::defects::environment()?);
    command.arg(repository().join("tests/clients/opensearch_test.py")).arg(atoll.get_program()).arg(programs);
    run(command.arg(atoll_e2e::server::free_port()?.to_string()), "");
    Ok(())
}

#[test]
fn connects_to_kafka_broker_with_password_and_aborted_transactions() {
    let atoll = Atoll::start();
    let mut command = Command::new(test_env_dir().join("venv/bin/python"));
    run(command.arg(repository().join("tests/clients/broker_test.py")).arg(atoll.address().port().to_string()), "");
}
