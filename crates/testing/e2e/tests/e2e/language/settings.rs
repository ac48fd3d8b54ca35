//! Compares the settings with those of a real PostgreSQL, one by one, and checks the manual's list of them.

use atoll_e2e::prerequisite::installed;
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};

/// Returns the result of a statement, or its SQLSTATE.
fn outcome(client: &mut Client, sql: &str) -> String {
    match client.query(sql) {
        Ok(reply) => reply.rows.concat().into_iter().flatten().collect(),
        Err(Error::Sql { sqlstate, .. }) => sqlstate,
        Err(error) => panic!("{sql}: {error}"),
    }
}

/// Checks that Atoll knows each setting, that it accepts PostgreSQL's value, and that it treats another value as
/// `pg_settings.extra_desc` says.
fn compare_settings(postgres: &PostgreSql, atoll: &Atoll) {
    let mut theirs = connect(postgres);
    let mut ours = connect(atoll);
    let query = "SELECT name, context, extra_desc FROM pg_settings";
    let known = rows(&mut ours, query);
    // Debian adds `extension_destdir`. The modes of a transaction cannot change after its first query.
    let query = "SELECT name, vartype, current_setting(name) FROM pg_settings
                 WHERE name <> 'extension_destdir' AND name !~ '^transaction_(iso|read|defer)'";
    let settings = rows(&mut theirs, query);
    assert!(settings.len() > 300);
    for setting in &settings {
        let [name, kind, value] = setting.splitn(3, ',').collect::<Vec<_>>()[..] else { panic!("{setting}") };
        let prefix = format!("{name},");
        let own = known.iter().find(|own| own.starts_with(&prefix)).unwrap_or_else(|| panic!("{name} is unknown"));
        let set = |value: &str| format!("SELECT set_config('{name}', $value${value}$value$, true)");
        assert_eq!(outcome(&mut ours, &set(value)), outcome(&mut theirs, &set(value)), "{own}");
        if kind == "bool" && own.contains(",Accepted without effect") {
            let other = set(if value == "on" { "no" } else { "yes" });
            assert_eq!(outcome(&mut ours, &other), outcome(&mut theirs, &other), "{own}");
        } else if kind == "bool" && own.contains(",Rejects") {
            let other = set(if value == "on" { "off" } else { "on" });
            assert!(matches!(outcome(&mut ours, &other).as_str(), "0A000" | "22023"), "{own}");
        }
    }
}

fn check_values_and_privileges(server: &dyn Server) {
    let mut client = connect(server);
    for (sql, expected) in [
        ("SET tcp_keepalives_idle = '1min'; RESET tcp_keepalives_idle", ""),
        ("SET vacuum_cost_delay = 1.5; SHOW VACUUM_COST_DELAY", "1500us"),
        ("SET gin_pending_list_limit = 2048; SHOW gin_pending_list_limit", "2MB"),
        ("SELECT setting, unit, source FROM pg_settings WHERE name = 'gin_pending_list_limit'", "2048kBsession"),
        ("BEGIN; SET LOCAL gin_pending_list_limit = '1GB'; COMMIT; SHOW gin_pending_list_limit", "2MB"),
        ("BEGIN; SET gin_pending_list_limit = '1GB'; ROLLBACK; SHOW gin_pending_list_limit", "2MB"),
        ("RESET ALL; SHOW gin_pending_list_limit", "4MB"),
        ("SET gin_pending_list_limit = 1", "22023"),
        ("SET gin_pending_list_limit = '1s'", "22023"),
        ("SET log_statement = 'some'", "22023"),
        ("SET work_mem = 1024; SHOW work_mem", "1MB"),
        ("CREATE FUNCTION effort() RETURNS text SET geqo_effort = 7 RETURN current_setting('geqo_effort')", ""),
        ("SELECT effort(), current_setting('geqo_effort')", "75"),
        ("SELECT current_setting('data_directory') LIKE '/%', current_setting('port')::int = inet_server_port()", "tt"),
        ("CREATE VIEW one AS SELECT 1; CREATE ROLE guest", ""),
        ("SET restrict_nonsystem_relation_kind = 'view, foreign-table'", ""),
        ("TABLE one", "55000"),
        ("SELECT count(*) FROM pg_views WHERE viewname = 'one' AND definition LIKE '%SELECT 1%'", "1"),
        ("RESET restrict_nonsystem_relation_kind; TABLE one", "1"),
        ("SET ROLE guest", ""),
        ("SHOW data_directory", "42501"),
        ("SELECT current_setting('data_directory')", "42501"),
        ("SELECT count(*) FROM pg_settings WHERE name = 'data_directory'", "0"),
        ("SET log_statement = 'none'", "42501"),
        ("RESET ROLE; ALTER ROLE ALL SET geqo_effort = 3", ""),
    ] {
        assert_eq!(outcome(&mut client, sql), expected, "{sql}");
    }
    assert_eq!(rows(&mut connect(server), "SET geqo_effort = 9; RESET geqo_effort; SHOW geqo_effort"), ["3"]);
}

#[test]
fn all_settings_of_postgresql_are_known() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    compare_settings(&postgres, &atoll);
    check_values_and_privileges(&postgres);
    check_values_and_privileges(&atoll);

    let mut client = connect(&atoll);
    assert_eq!(expect_sql_error(&mut client, "SET xmlbinary = hex").0, "0A000");
    run(&mut client, "SET work_mem = 'plenty'");
    let list = "SELECT format('| %s | %s |', extra_desc, string_agg('`' || name || '`', ', ' ORDER BY lower(name)))
                FROM pg_settings WHERE name NOT LIKE '%.%' GROUP BY extra_desc ORDER BY count(*) < 3, extra_desc";
    let table = rows(&mut client, list).join("\n");
    let page = std::fs::read_to_string(atoll_e2e::repository().join("docs/reference/settings.md")).expect("the page");
    assert!(page.contains(&table), "docs/reference/settings.md should have these rows:\n{table}");
}

#[test]
#[ignore = "long tier: needs PostgreSQL 18"]
fn all_settings_of_postgresql_18_are_known() {
    let programs = require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18");
    compare_settings(&PostgreSql::start_from(programs, &[]), &Atoll::start());
}
