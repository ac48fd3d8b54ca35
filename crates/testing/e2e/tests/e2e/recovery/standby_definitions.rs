//! Tests that a standby follows DDL, and reports what it lacks.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::collections::BTreeSet;
use std::process::Command;
use tempfile::TempDir;

/// Each statement begins a line. Those on one line or its indented continuations form a transaction. A comment begins
/// a section, after which the servers are compared.
const SCRIPT: &str = include_str!("standby_definitions.sql");

/// What a dump of one database omits.
const OTHER_DEFINITIONS: [&str; 5] = [
    "SELECT rolname, rolcanlogin, rolpassword FROM pg_authid",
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

/// Returns the lines of a dump and of the other definitions, with a number for each repetition of a line.
fn state(server: &dyn Server) -> BTreeSet<(String, usize)> {
    let program = postgres_programs().expect("PostgreSQL is installed").join("pg_dump");
    let output = Command::new(program).arg("--exclude-table-data=heartbeats").arg(server.url()).output();
    let output = output.expect("should run pg_dump");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    // A standby's sequences can be ahead, and the key of the meta-commands is random.
    let varies = |line: &&str| line.contains("pg_catalog.setval") || line.contains("restrict ");
    let dump = String::from_utf8_lossy(&output.stdout);
    let mut lines: Vec<String> = dump.lines().filter(|line| !varies(line)).map(str::to_owned).collect();
    let client = &mut connect(server);
    lines.extend(OTHER_DEFINITIONS.iter().flat_map(|query| rows(client, query)));
    lines.sort();
    lines.chunk_by(|a, b| a == b).map(|equal| (equal[0].clone(), equal.len())).collect()
}

fn follow_script(primary: &dyn Server, standby: &dyn Server) {
    let writer = &mut connect(primary);
    let reader = &mut connect(standby);
    run(writer, "CREATE TABLE heartbeats (at timestamptz DEFAULT now())");
    let mut repository = None;
    for section in SCRIPT.split("\n\n") {
        let (title, body) = section.split_once('\n').expect("a section has a title");
        body.replace("\n ", " ").lines().for_each(|transaction| run(writer, transaction));
        repository.get_or_insert_with(|| start_standby(writer, reader));
        catch_up(writer, reader);
        let expected = state(primary);
        let found = state(standby);
        let missing: Vec<_> = expected.difference(&found).collect();
        let extra: Vec<_> = found.difference(&expected).collect();
        assert!(missing.is_empty() && extra.is_empty(), "{title}\nmissing: {missing:#?}\nextra: {extra:#?}");
        assert_eq!(verify_findings(reader, "VERIFY ALL"), [""; 0], "{title}");
    }
    assert_eq!(rows(writer, "SELECT last_gap_at FROM atoll.change_log"), ["-"]);
    assert_eq!(rows(reader, "SELECT id FROM items WHERE upper(code) = 'C77'"), ["77"]);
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
fn views_and_metrics_report_the_lag_and_what_the_log_lacks() {
    let primary = Atoll::start();
    let standby = Atoll::start();
    let writer = &mut connect(&primary);
    let reader = &mut connect(&standby);
    run(writer, "CREATE ROLE ann; CREATE TABLE heartbeats (at timestamptz DEFAULT now())");
    run(writer, "CREATE TABLE likes (id int PRIMARY KEY) WITH (replication = 'leaderless')");
    run(writer, "SELECT pg_create_logical_replication_slot('reader', 'pgoutput')");
    let omissions = "SELECT kind, name FROM atoll.standby_omissions ORDER BY 1";
    assert_eq!(rows(writer, omissions), ["leaderless table,likes", "replication slot,reader"]);
    assert_eq!(rows(writer, "SELECT state, lag_seconds FROM atoll.standby"), ["primary,-"]);

    let _repository = start_standby(writer, reader);
    catch_up(writer, reader);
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
