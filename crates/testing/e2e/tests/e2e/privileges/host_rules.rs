//! Host rules, client certificates, proxies and the slowing of failed logins. Most cases are in `tests/host_rules`.

use crate::interfaces::clients::test_env_dir;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::prerequisite::installed;
use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command, free_port};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::{defects, repository, require};
use std::io;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Runs a case on a new Atoll server, or on `postgres`.
fn run_case(case: &str, postgres: Option<&PostgreSql>) -> io::Result<()> {
    let ports = [free_port()?, free_port()?, free_port()?, free_port()?];
    let status = Command::new(test_env_dir().join("venv/bin/python"))
        .arg("-B")
        .arg(repository().join("tests/host_rules/run.py"))
        .arg(case)
        .arg(atoll_command()?.get_program())
        .args(ports.map(|port| port.to_string()))
        .args(postgres.map(PostgreSql::url))
        .envs(defects::environment()?)
        .status()?;
    assert!(status.success(), "{case}: {status}");
    Ok(())
}

#[test]
fn rules_and_methods_mean_the_same_as_in_postgres() -> io::Result<()> {
    run_case("shared_cases.methods", None)?;
    run_case("shared_cases.methods", Some(&PostgreSql::start()))
}

#[test]
fn certificates_are_judged_as_in_postgres() -> io::Result<()> {
    run_case("shared_cases.certificates", None)?;
    run_case("shared_cases.certificates", Some(&PostgreSql::start()))
}

#[test]
#[ignore = "long tier: needs PostgreSQL 18"]
fn postgres_18_agrees_too() -> io::Result<()> {
    let programs = require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18");
    for case in ["shared_cases.methods", "shared_cases.certificates"] {
        run_case(case, Some(&PostgreSql::start_from(programs.clone(), &[])))?;
    }
    Ok(())
}

#[test]
fn invalid_changes_and_lockouts_are_refused() -> io::Result<()> {
    run_case("atoll_cases.changes", None)
}

#[test]
fn rules_apply_to_every_http_route_and_to_earlier_tokens() -> io::Result<()> {
    run_case("atoll_cases.http_routes", None)
}

#[test]
fn the_audit_log_names_the_exchange_that_was_used() -> io::Result<()> {
    run_case("atoll_cases.recorded_methods", None)
}

#[test]
fn revocation_lists_are_reloaded() -> io::Result<()> {
    run_case("atoll_cases.revocation", None)
}

#[test]
#[ignore = "long tier: starts two Java programs"]
fn jdbc_logs_in_with_a_certificate() -> io::Result<()> {
    run_case("atoll_cases.jdbc", None)
}

#[test]
fn only_trusted_proxies_report_clients() -> io::Result<()> {
    run_case("atoll_cases.proxies", None)
}

#[test]
fn failures_slow_only_their_own_address() -> io::Result<()> {
    run_case("atoll_cases.failures", None)
}

const REJECT_ANN: &str = "ALTER CLUSTER SET host_rules = 'host all ann all reject\nhost all all 127.0.0.1/32 trust'";

/// Returns the SQLSTATE with which a login of `ann` is refused.
fn refusal_of_ann(server: &dyn Server) -> Option<String> {
    Client::connect(server.address(), "ann", "atoll").err()?.sqlstate().map(str::to_owned)
}

#[test]
fn rules_apply_at_every_node_and_in_minority_mode() -> io::Result<()> {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut admin = connect(cluster.node(2));
    run(&mut admin, "CREATE ROLE ann LOGIN");
    assert_eq!(refusal_of_ann(cluster.node(1)), None);
    run(&mut admin, REJECT_ANN);
    for id in 1..=3 {
        assert_eq!(refusal_of_ann(cluster.node(id)).as_deref(), Some("28000"), "node {id}");
    }
    // Minority mode requires the shared catalog lock, which a node reacquires shortly after a catalog change.
    std::thread::sleep(Duration::from_secs(3));
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.eventually("the node enters minority mode", |client| {
        let error = client.query("ALTER CLUSTER RESET host_rules").expect_err("a change should require a majority");
        Ok(error.to_string().contains("cannot change the catalog"))
    })?;
    assert_eq!(refusal_of_ann(cluster.node(1)).as_deref(), Some("28000"));
    Ok(())
}

#[test]
fn a_restore_keeps_the_rules_of_its_target() -> io::Result<()> {
    let directory = TempDir::new()?;
    let location = format!("'{}'", directory.path().join("backups").display());
    let source = Atoll::start();
    let mut admin = connect(&source);
    run(&mut admin, "CREATE ROLE ann LOGIN; CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut admin, "ALTER CLUSTER SET user_maps = 'people bob ann'");
    run(&mut admin, &format!("BACKUP TO {location}"));
    let target = Atoll::start();
    let mut admin = connect(&target);
    run(&mut admin, REJECT_ANN);
    run(&mut admin, &format!("RESTORE FROM {location}"));
    assert_eq!(rows(&mut admin, "SELECT count(*) FROM t"), ["0"]);
    assert_eq!(refusal_of_ann(&target).as_deref(), Some("28000"));
    assert_eq!(rows(&mut admin, "SELECT count(*) FROM pg_ident_file_mappings"), ["0"]);
    Ok(())
}
