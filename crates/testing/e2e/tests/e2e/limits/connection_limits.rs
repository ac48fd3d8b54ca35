//! Tests CONNECTION LIMIT of roles and databases.

use atoll_e2e::pause_polling;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::time::{Duration, Instant};

fn rejection(server: &dyn Server, user: &str, database: &str) -> String {
    Client::connect(server.address(), user, database).expect_err("the connection should be rejected").to_string()
}

fn check_role_limit(server: &dyn Server) {
    let open = |user: &str| Client::connect(server.address(), user, server.database()).expect("there should be room");
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE ann LOGIN CONNECTION LIMIT 0; CREATE ROLE boss LOGIN SUPERUSER CONNECTION LIMIT 0");
    run(&mut admin, "ALTER ROLE ann CONNECTION LIMIT 2; ALTER ROLE ann CREATEDB");
    let limits = "SELECT rolconnlimit FROM pg_roles WHERE rolname IN ('ann', 'boss') ORDER BY rolname";
    assert_eq!(rows(&mut admin, limits), ["2", "0"]);
    assert_eq!(expect_sql_error(&mut admin, "ALTER ROLE ann CONNECTION LIMIT -2").0, "22023");

    let _boss = open("boss");
    let mut first = open("ann");
    let second = open("ann");
    assert_eq!(rejection(server, "ann", server.database()), "53300: too many connections for role \"ann\"");
    assert_eq!(expect_sql_error(&mut first, "ALTER ROLE ann CONNECTION LIMIT -1").0, "42501");

    drop(second);
    let started = Instant::now();
    let _second = loop {
        match Client::connect(server.address(), "ann", server.database()) {
            Ok(client) => break client,
            Err(error) => assert!(started.elapsed() < Duration::from_secs(60), "the place was not freed: {error}"),
        }
        pause_polling(started);
    };
    run(&mut admin, "ALTER ROLE ann CONNECTION LIMIT -1");
    assert_eq!(rows(&mut open("ann"), limits), ["-1", "0"]);
}

fn check_database_limit(server: &dyn Server) {
    let open = |user: &str| Client::connect(server.address(), user, "shop").expect("there should be room");
    let mut admin = connect(server);
    let own = server.database();
    run(&mut admin, "CREATE ROLE bob LOGIN");
    run(&mut admin, "CREATE DATABASE shop CONNECTION LIMIT 2");
    let limit = "SELECT datconnlimit FROM pg_database WHERE datname = current_database()";

    let _superuser = open(server.user());
    let mut bob = open("bob");
    assert_eq!(rows(&mut bob, limit), ["2"]);
    assert_eq!(rejection(server, "bob", "shop"), "53300: too many connections for database \"shop\"");
    assert_eq!(expect_sql_error(&mut bob, "ALTER DATABASE shop CONNECTION LIMIT 9").0, "42501");
    assert_eq!(expect_sql_error(&mut admin, "ALTER DATABASE shop CONNECTION LIMIT -2").0, "22023");
    let _beyond_limit = open(server.user());

    run(&mut admin, &format!("ALTER DATABASE {own} CONNECTION LIMIT 0"));
    assert_eq!(rejection(server, "bob", own), format!("53300: too many connections for database \"{own}\""));
    run(&mut admin, "ALTER DATABASE shop CONNECTION LIMIT DEFAULT");
    assert_eq!(rows(&mut open("bob"), limit), ["-1"]);
}

#[test]
fn limits_behave_like_postgres() {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    for server in [&postgres as &dyn Server, &atoll] {
        check_role_limit(server);
        check_database_limit(server);
    }
}

#[test]
fn limits_survive_a_restart() -> std::io::Result<()> {
    let mut server = Atoll::start();
    run(&mut connect(&server), "CREATE ROLE ann LOGIN CONNECTION LIMIT 0; CREATE ROLE bob LOGIN");
    run(&mut connect(&server), "ALTER DATABASE atoll CONNECTION LIMIT 0");
    server.kill();
    server.restart()?;
    assert_eq!(rejection(&server, "ann", "atoll"), "53300: too many connections for role \"ann\"");
    assert_eq!(rejection(&server, "bob", "atoll"), "53300: too many connections for database \"atoll\"");
    Ok(())
}
