//! No view, error or log shows the credentials in a statement.

use super::admin_and_ann;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{rows, run};

const SECRET: &str = "s3cret";

/// Statements that are parsed. It does not matter whether they then succeed.
const STATEMENTS: [&str; 9] = [
    "CREATE ROLE a LOGIN PASSWORD 's3cret'",
    "SELECT 1; ALTER ROLE a PASSWORD $pw$s3cret$pw$",
    "ALTER ROLE a PASSWORD s3cret",
    "DO $$ DECLARE p text := 's3cret'; BEGIN EXECUTE format('ALTER ROLE a PASSWORD %L', p); END $$",
    "DO $$ BEGIN EXECUTE 'CREATE SITE s ENGINE postgres URL ''postgres://a:s3cret@h'''; END $$",
    "CREATE SITE s ENGINE postgres OPTIONS (unknown 'postgres://a:s3cret@h/db')",
    "CREATE REPOSITORY r OPTIONS (unknown 'x', access_key 'a', secret_key \"s3cret\")",
    "ALTER SUBSCRIPTION missing CONNECTION 'host=h password=s3cret'",
    "SELECT 'postgres://a:s3cret@h'::int",
];

#[test]
fn statement_is_shown_without_its_credentials() -> std::io::Result<()> {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    run(&mut admin, "CREATE ROLE atoll_admin ROLE ann; SET log_min_duration_statement = 0");
    let pid = rows(&mut admin, "SELECT pg_backend_pid()").concat();
    let views =
        format!("SELECT a.query, s.query FROM pg_stat_activity a JOIN atoll.sessions s USING (pid) WHERE pid = {pid}");
    let mut shown = Vec::new();
    for statement in STATEMENTS {
        let result = admin.query(statement);
        let error = format!("{result:?} {}", admin.detail_and_hint());
        assert!(!error.contains(SECRET), "{error}");
        shown.extend(rows(&mut ann, &views));
    }
    assert_eq!(shown[0], "CREATE ROLE a LOGIN PASSWORD '…',CREATE ROLE a LOGIN PASSWORD '…'");
    assert!(!shown.concat().contains(SECRET), "{shown:?}");

    let ordinary = "SELECT 'password', 'https://example.com' /* note */ AS url";
    run(&mut admin, ordinary);
    assert_eq!(rows(&mut ann, &views), [format!("{ordinary},{ordinary}")]);
    let log = std::fs::read_to_string(server.log())?;
    assert!(log.contains("ALTER ROLE a PASSWORD $1") && !log.contains(SECRET), "{log}");
    Ok(())
}
