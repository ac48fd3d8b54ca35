//! Tests of the predefined roles that need the sessions of several users, or another database.

use super::admin_and_ann;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

fn log_in(server: &dyn Server, user: &str, database: &str) -> Client {
    Client::connect(server.address(), user, database).expect("the role should be able to log in")
}

#[test]
fn pg_signal_backend_cancels_other_roles() {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    run(&mut admin, "CREATE ROLE bob LOGIN; GRANT pg_monitor TO ann");
    let mut bob = log_in(&server, "bob", "atoll");
    let cancel = format!("SELECT pg_cancel_backend({})", rows(&mut bob, "SELECT pg_backend_pid()")[0]);
    assert_eq!(expect_sql_error(&mut ann, &cancel).0, "42501");
    run(&mut admin, "GRANT pg_signal_backend TO ann");
    assert_eq!(rows(&mut ann, &cancel), ["t"]);
}

#[test]
fn pg_database_owner_stands_for_the_owner_of_each_database() {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    let objects = "CREATE TABLE t (id int); INSERT INTO t VALUES (1), (2); GRANT SELECT ON t TO pg_database_owner;
        ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t TO pg_database_owner USING (id = 1)";
    run(&mut admin, "CREATE DATABASE shop OWNER ann");
    run(&mut admin, objects);
    run(&mut log_in(&server, "atoll", "shop"), objects);
    assert_eq!(expect_sql_error(&mut ann, "SELECT * FROM t").0, "42501");
    let mut owner = log_in(&server, "ann", "shop");
    assert_eq!(rows(&mut owner, "SELECT id, pg_has_role('pg_database_owner', 'MEMBER') FROM t"), ["1,t"]);
    run(&mut admin, "ALTER DATABASE shop OWNER TO atoll");
    assert_eq!(expect_sql_error(&mut owner, "SELECT * FROM t").0, "42501");
}
