//! Tests for the shipped deployments: `deploy/compose.yaml`, the Helm chart and `docs/operate/deployment.md`.
//!
//! The scripts in `tests/deployment` run the deployments' commands as processes in Linux namespaces, without a
//! container engine. A script reports each missing prerequisite in a line that starts with `MISSING: `.

use crate::interfaces::clients::test_env_dir;
use atoll_e2e::prerequisite::report_missing;
use atoll_e2e::repository;
use atoll_e2e::server::atoll_command;
use std::io;
use std::process::Command;

fn run(script: &str) -> io::Result<()> {
    let atoll = atoll_command()?;
    let directory = tempfile::tempdir()?;
    let python = test_env_dir().join("venv/bin/python");
    let output = Command::new(&python)
        .arg("-B")
        .arg(repository().join("tests/deployment").join(script))
        .arg(atoll.get_program())
        .arg(directory.path())
        .envs(atoll_e2e::defects::environment()?)
        .output()
        .map_err(|error| {
            io::Error::other(format!("could not run {}: {error}; run scripts/test to install it", python.display()))
        })?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}");
    stdout.lines().filter_map(|line| line.strip_prefix("MISSING: ")).for_each(report_missing);
    assert!(output.status.success(), "{script}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn compose_cluster_survives_new_addresses_and_lost_volume() -> io::Result<()> {
    run("compose_test.py")
}

#[test]
fn chart_renders_and_checks_its_values() -> io::Result<()> {
    run("chart_test.py")
}

#[test]
#[ignore = "long tier: it runs the control plane of Kubernetes, and restarts the nodes several times"]
fn chart_installs_scales_and_upgrades_a_cluster() -> io::Result<()> {
    run("kubernetes_test.py")
}

#[test]
#[ignore = "long tier: it runs the control plane of Kubernetes, and restarts the nodes several times"]
fn chart_takes_over_the_cluster_of_the_earlier_manifest() -> io::Result<()> {
    run("kubernetes_migration_test.py")
}

#[test]
#[ignore = "long tier: it runs the control plane of Kubernetes, and five nodes"]
fn chart_uses_existing_secrets_and_a_bucket() -> io::Result<()> {
    run("kubernetes_options_test.py")
}

#[test]
fn commands_for_three_hosts_work() -> io::Result<()> {
    run("hosts_test.py")
}
