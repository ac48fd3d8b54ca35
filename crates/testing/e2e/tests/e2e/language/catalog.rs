//! Tests of the system catalogs that need more than an SQL script.

use atoll_e2e::server::{Atoll, PostgreSql, Server as _, atoll_command};
use atoll_e2e::sql_helpers::{connect, run};
use std::process::Command;

/// `ATOLL_BLESS=1` regenerates the page.
#[test]
fn catalog_page_matches_the_comparison_with_postgresql() -> std::io::Result<()> {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let output = Command::new(atoll_e2e::repository().join("scripts/check-catalog"))
        .args(std::env::var_os("ATOLL_BLESS").map(|_| "--write"))
        .arg(atoll_command()?.get_program())
        .args([atoll.url(), postgres.url()])
        .envs(atoll_e2e::defects::environment()?)
        .output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn catalogs_have_the_values_of_postgresql() -> std::io::Result<()> {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    for mut client in [connect(&atoll), connect(&postgres)] {
        run(&mut client, "CREATE ROLE reader");
        for script in ["tests/clients/every_object.sql", "tests/clients/more_objects.sql"] {
            run(&mut client, &std::fs::read_to_string(atoll_e2e::repository().join(script))?);
        }
    }
    let mut command = Command::new(atoll_e2e::repository().join("scripts/compare-catalogs"));
    let output = command.args([atoll.url(), postgres.url()]).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(())
}

#[test]
fn create_table_as_warns_of_a_column_that_becomes_text() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TEMP TABLE names (owner) AS VALUES ('atoll'::regrole, 1)");
    assert_eq!(client.notices(), ["column \"owner\" of type regrole is stored as text"]);
    run(&mut client, "CREATE TEMP TABLE ids AS VALUES ('pg_class'::regclass)");
    assert!(client.notices().is_empty());
}
