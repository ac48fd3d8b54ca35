//! Tests that a standby follows DDL, and reports what it lacks.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::{Atoll, Server, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::collections::BTreeMap;
use std::process::Command;
use tempfile::TempDir;

/// Each statement begins a line. Those on one line or its indented continuations form a transaction. A comment begins
/// a section, after which the servers are compared.
const SCRIPT: &str = include_str!("standby_definitions.sql");

const HEARTBEATS: &str = "CREATE TABLE heartbeats (at timestamptz DEFAULT now())";

/// What a dump of one database omits.
const OTHER_DEFINITIONS: [&str; 5] = [
    "SELECT rolname, rolcanlogin FROM pg_roles",
    "SELECT roleid::regrole, member::regrole FROM pg_auth_members",
    "SELECT setrole::regrole, setconfig FROM pg_db_role_setting",
    "SELECT oid, datname FROM pg_database",
    "SELECT oid, relname FROM pg_class WHERE relnamespace = 'public'::regnamespace",
];

/// Turns on the primary's log, and starts the standby.
fn start_standby(primary: &mut Client, standby: &mut Client) -> TempDir {
    let directory = tempfile::tempdir().expect("should create a directory");
    let url = directory.path().display();
    run(primary, &format!("CREATE REPOSITORY vault OPTIONS (url '{url}', log 'on')"));
    await_query_result(primary, "SELECT count(*) > 0 FROM atoll.backups WHERE restorable_until IS NOT NULL", &["t"]);
    run(standby, &format!("CREATE REPOSITORY vault OPTIONS (url '{url}')"));
    run(standby, "START STANDBY FROM vault");
    directory
}

/// Waits until the standby has all commits so far.
fn catch_up(primary: &mut Client, standby: &mut Client) {
    let now = rows(primary, "SELECT clock_timestamp()").concat();
    // An idle primary would archive only after ten seconds.
    run(primary, "INSERT INTO heartbeats DEFAULT VALUES");
    let has_commits = format!("SELECT applied_until >= '{now}', problem FROM atoll.standby");
    await_query_result(standby, &has_commits, &["t,-"]);
}

/// Returns the rows of all tables.
fn contents(client: &mut Client) -> Vec<String> {
    let tables = "SELECT oid::regclass FROM pg_class WHERE relkind IN ('r', 'm') AND relname <> 'heartbeats' \
        AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname IN ('public', 'shop'))";
    let queries = rows(client, tables).into_iter().map(|name| format!("SELECT '{name}', * FROM {name}"));
    queries.flat_map(|query| rows(client, &query)).collect()
}

/// Returns the lines of a dump of the schema, and the other definitions.
fn definitions(server: &dyn Server) -> Vec<String> {
    let program = postgres_programs().expect("PostgreSQL is installed").join("pg_dump");
    let output = Command::new(program).arg("--schema-only").arg(server.url()).output().expect("should run pg_dump");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let dump = String::from_utf8_lossy(&output.stdout);
    // The key of the meta-commands is random.
    let mut lines: Vec<String> = dump.lines().filter(|line| !line.starts_with('\\')).map(str::to_owned).collect();
    let client = &mut connect(server);
    lines.extend(OTHER_DEFINITIONS.iter().flat_map(|query| rows(client, query)));
    lines
}

/// Checks that two lists have the same lines equally often.
#[track_caller]
fn assert_same_lines(primary: Vec<String>, standby: Vec<String>, context: &str) {
    assert!(!primary.is_empty(), "{context}");
    let mut surplus: BTreeMap<String, i32> = BTreeMap::new();
    for (lines, weight) in [(primary, -1), (standby, 1)] {
        for line in lines {
            *surplus.entry(line).or_default() += weight;
        }
    }
    surplus.retain(|_, count| *count != 0);
    assert!(surplus.is_empty(), "{context}: the standby has more or fewer of {surplus:#?}");
}

fn assert_same_rows(primary: &mut Client, standby: &mut Client, context: &str) {
    catch_up(primary, standby);
    assert_same_lines(contents(primary), contents(standby), context);
    assert_eq!(verify_findings(standby, "VERIFY ALL"), [""; 0], "{context}");
}

fn follow_script(primary: &dyn Server, standby: &dyn Server) {
    let writer = &mut connect(primary);
    let reader = &mut connect(standby);
    run(writer, HEARTBEATS);
    let mut repository = None;
    for section in SCRIPT.split("\n\n") {
        let (title, body) = section.split_once('\n').expect("a section has a title");
        body.replace("\n ", " ").lines().for_each(|transaction| run(writer, transaction));
        repository.get_or_insert_with(|| start_standby(writer, reader));
        assert_same_rows(writer, reader, title);
    }
    assert_same_lines(definitions(primary), definitions(standby), "definitions");
    assert_eq!(rows(writer, "SELECT last_gap_at FROM atoll.change_log"), ["-"]);
}

#[test]
#[ignore = "long tier: runs the whole script a second time"]
fn standalone_server_follows_the_ddl_of_a_cluster() {
    let primary = Cluster::start_spread(3);
    follow_script(primary.node(1), &Atoll::start());
}

#[test]
fn cluster_follows_the_ddl_of_a_standalone_server() {
    let standby = Cluster::start(3);
    follow_script(&Atoll::start(), standby.node(2));
    let unreplicated = "SELECT count(*) FROM atoll.replicas WHERE site NOT IN (SELECT name FROM atoll.groups)";
    assert_eq!(rows(&mut connect(standby.node(1)), unreplicated), ["0"]);
}

#[test]
fn former_primary_completes_an_index_that_it_had_begun() {
    let servers = [Atoll::start(), Atoll::start()];
    let [first, second] = &mut servers.each_ref().map(|server| connect(server));
    run(first, HEARTBEATS);
    run(first, "CREATE TABLE t (id int PRIMARY KEY, n int)");
    run(first, "INSERT INTO t SELECT g, g FROM generate_series(1, 20) g UNION ALL SELECT 21, 1");
    assert_eq!(expect_sql_error(first, "CREATE UNIQUE INDEX CONCURRENTLY by_n ON t (n)").0, "23505");
    run(first, "INSERT INTO t VALUES (30, 30)");
    let _repository = start_standby(first, second);
    catch_up(first, second);
    run(first, "DEMOTE");
    run(second, "PROMOTE");

    run(second, "DELETE FROM t WHERE id > 15");
    run(second, "REINDEX INDEX CONCURRENTLY by_n");
    run(second, "CREATE TABLE later AS TABLE t");
    assert_same_rows(second, first, "after the switchover");
    assert_eq!(rows(first, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_n'::regclass"), ["t"]);
}

#[test]
fn standby_has_the_passwords_and_reports_its_lag_and_omissions() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, HEARTBEATS);
    run(writer, "CREATE ROLE ann LOGIN PASSWORD 'first'");
    run(writer, "CREATE TABLE likes (id int PRIMARY KEY) WITH (replication = 'leaderless')");
    run(writer, "SELECT pg_create_logical_replication_slot('reader', 'pgoutput')");
    let omissions = "SELECT kind, name FROM atoll.standby_omissions ORDER BY 1";
    assert_eq!(rows(writer, omissions), ["leaderless table,likes", "replication slot,reader"]);
    assert_eq!(rows(writer, "SELECT state, lag_seconds FROM atoll.standby"), ["primary,-"]);

    let _repository = start_standby(writer, reader);
    run(writer, "ALTER ROLE ann PASSWORD 'second'");
    catch_up(writer, reader);
    // These are the encodings of `ann:second` and `ann:first`.
    for (credentials, is_accepted) in [("YW5uOnNlY29uZA==", true), ("YW5uOmZpcnN0", false)] {
        let head = ["GET /data/heartbeats", &format!("Authorization: Basic {credentials}")];
        let response = http::request(standby.http_address(), &head, b"").expect("the standby should respond");
        assert_eq!(response.status != 401, is_accepted, "{credentials}");
    }
    let status = "SELECT state, repository, leaderless_as_of <= applied_until FROM atoll.standby";
    await_query_result(reader, status, &["following,vault,t"]);
    assert_eq!(rows(reader, omissions), ["leaderless table,likes"]);
    run(reader, "SET ROLE ann");
    assert_eq!(rows(reader, status), ["following,-,t"]);
    assert_eq!(rows(reader, omissions), [""; 0]);

    drop(primary);
    let started = std::time::Instant::now();
    while standby.metric("atoll_standby_lag_seconds") < 1.0 {
        assert!(started.elapsed().as_secs() < 60, "the metric does not show the lag");
        atoll_e2e::pause_polling(started);
    }
}
