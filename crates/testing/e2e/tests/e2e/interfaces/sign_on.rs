//! Logins through OpenLDAP and through an OpenID provider. The cases and their servers are in `tests/sign_on`.

use super::clients::test_env_dir;
use atoll_e2e::prerequisite::installed;
use atoll_e2e::server::{Atoll, Server as _, free_port};
use atoll_e2e::{repository, require};
use std::io;
use std::process::Command;

fn run(case: &str) -> io::Result<()> {
    let atoll = Atoll::start();
    let ports =
        [atoll.address().port(), atoll.http_address().port(), free_port()?, free_port()?, free_port()?, free_port()?];
    let status = Command::new(test_env_dir().join("venv/bin/python"))
        .arg("-B")
        .arg(repository().join("tests/sign_on/run.py"))
        .arg(case)
        .arg(atoll.log())
        .args(ports.map(|port| port.to_string()))
        .env("NODE_PATH", test_env_dir().join("node/node_modules"))
        .status()?;
    assert!(status.success(), "{case}: {status}\n{}", atoll.log_tail());
    Ok(())
}

#[test]
fn a_simple_bind_needs_the_current_password() -> io::Result<()> {
    run("ldap_cases.simple_bind")
}

#[test]
fn a_search_must_find_exactly_the_user() -> io::Result<()> {
    run("ldap_cases.search_and_bind")
}

#[test]
fn directory_groups_map_to_roles() -> io::Result<()> {
    run("ldap_cases.groups")
}

#[test]
fn untrusted_and_broken_directories_admit_nobody() -> io::Result<()> {
    run("ldap_cases.foreign_servers")
}

#[test]
fn a_hung_directory_denies_only_its_own_logins() -> io::Result<()> {
    run("ldap_cases.outage")
}

#[test]
fn only_valid_tokens_log_in_on_any_port() -> io::Result<()> {
    run("openid_cases.tokens")
}

#[test]
fn claims_map_to_roles() -> io::Result<()> {
    run("openid_cases.claims_and_drivers")
}

#[test]
fn logins_follow_the_rotation_of_keys() -> io::Result<()> {
    run("openid_cases.rotation")
}

#[test]
fn a_hung_or_untrusted_issuer_denies_only_its_own_logins() -> io::Result<()> {
    run("openid_cases.outage")
}

#[test]
fn broken_discovery_documents_admit_nobody() -> io::Result<()> {
    run("openid_cases.broken_documents")
}

#[test]
#[ignore = "long tier: needs PostgreSQL 18"]
fn libpq_discovers_the_issuer_and_sends_a_token() -> io::Result<()> {
    let _programs = require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18");
    run("openid_cases.libpq")
}
