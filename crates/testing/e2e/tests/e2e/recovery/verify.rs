//! End-to-end tests for VERIFY and `atoll verify`: their findings, output format and exit status.

use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::process::Output;

fn verify(atoll: &Atoll, arguments: &[&str]) -> Output {
    let mut command = atoll_command().unwrap_or_else(|e| panic!("{e}"));
    command.arg("verify").args(arguments).args(["--format", "csv", "--url", &atoll.url()]);
    command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"))
}

#[test]
fn rejects_url_in_place_of_table_without_printing_it() {
    let atoll = Atoll::start();
    let output = verify(&atoll, &[&format!("postgres://atoll:secret@{}/atoll", atoll.address())]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(stderr.contains("--url") && !stderr.contains("secret"), "{stderr}");
}

#[test]
fn detects_changes_made_outside_atoll() {
    let mut atoll = Atoll::start();
    let hongkong = PostgreSql::start();
    let mut client = connect(&atoll);
    let url = hongkong.url();
    run(&mut client, "CREATE SITE home");
    run(&mut client, &format!("CREATE SITE hongkong ENGINE postgres OPTIONS (url '{url}')"));
    run(&mut client, "CREATE TABLE c (id int PRIMARY KEY, n int) WITH (sites = 'home, hongkong', replication = 'all')");
    run(&mut client, "INSERT INTO c SELECT n, n FROM generate_series(1, 100) AS s(n)");
    run(&mut client, "CREATE TABLE other (id int PRIMARY KEY) TABLESPACE home");
    run(&mut client, "CREATE VIEW v AS SELECT * FROM c");
    assert_eq!(
        rows(&mut client, "VERIFY ALL"),
        [
            "c,-,-,summary,-,200,1 fragment, 2 copies looked at, 200 rows compared, 0 findings",
            "other,-,-,summary,-,0,1 fragment, 1 copy looked at, 0 rows compared, 0 findings",
        ]
    );
    assert_eq!(rows(&mut client, "VERIFY TABLE other").len(), 1);
    assert_eq!(verify(&atoll, &[]).status.code(), Some(0));

    let mut site_client = connect(&hongkong);
    let table =
        rows(&mut site_client, "SELECT relname FROM pg_class WHERE relname ~ '^f[0-9]+$' AND relkind = 'r'").remove(0);
    run(&mut site_client, &format!("UPDATE atoll.{table} SET n = 0 WHERE id = 7"));
    assert_eq!(
        rows(&mut client, "VERIFY TABLE c")[0],
        "c,c,hongkong,different,(id)=(7),1,n different in the replica on site \"home\""
    );
    let output = verify(&atoll, &["c"]);
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!((output.status.code(), stdout.lines().count()), (Some(1), 3), "{output:?}");
    assert!(stdout.starts_with("table_name,fragment,site,kind,object,rows,detail\n"), "{stdout}");
    let quiet = verify(&atoll, &["c", "--quiet"]);
    assert_eq!((quiet.status.code(), quiet.stdout.len()), (Some(1), 0), "{quiet:?}");
    assert_eq!(verify(&atoll, &["other"]).status.code(), Some(0));

    run(&mut client, "CREATE ROLE guest");
    assert_eq!(expect_sql_error(&mut client, "SET ROLE guest; REBUILD FRAGMENT c AT hongkong").0, "42501");
    assert_eq!(expect_sql_error(&mut client, "SET ROLE guest; ACCEPT DATA LOSS FOR TABLE c").0, "42501");
    assert_eq!(expect_sql_error(&mut client, "REBUILD FRAGMENT other AT home").0, "55000");
    assert_eq!(expect_sql_error(&mut client, "REBUILD FRAGMENT c AT nowhere").0, "42704");
    assert_eq!(expect_sql_error(&mut client, "ACCEPT DATA LOSS FOR TABLE c").0, "55000");
    run(
        &mut site_client,
        &format!("DELETE FROM atoll.{table} WHERE id = 8; INSERT INTO atoll.{table} VALUES (101, 0)"),
    );
    run(&mut client, "REBUILD FRAGMENT c AT hongkong");
    assert_eq!(verify(&atoll, &["c"]).status.code(), Some(0));
    assert_eq!(rows(&mut site_client, &format!("SELECT count(*), sum(n) FROM atoll.{table}")), ["100,5050"]);

    assert_eq!(verify(&atoll, &["none"]).status.code(), Some(3));
    assert_eq!(expect_sql_error(&mut client, "VERIFY TABLE none").0, "42P01");
    assert_eq!(expect_sql_error(&mut client, "VERIFY TABLE v").0, "42809");
    assert_eq!(expect_sql_error(&mut client, "VERIFY c").0, "42601");
    run(&mut client, "BEGIN");
    assert_eq!(expect_sql_error(&mut client, "VERIFY TABLE c").0, "25001");
    run(&mut client, "ROLLBACK");
    assert_eq!(expect_sql_error(&mut client, "SELECT 1; VERIFY TABLE c").0, "25001");

    atoll.kill();
    assert_eq!(verify(&atoll, &[]).status.code(), Some(2));
}
