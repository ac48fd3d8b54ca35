//! Tests that several statements in one `Query` message form an implicit transaction block.
//!
//! The sqllogictest scripts cannot cover this, because they also run with the extended protocol.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

#[test]
fn implicit_block_lasts_until_end_of_message_on_postgresql() {
    check_implicit_block_lasts_until_end_of_message(&PostgreSql::start());
}

#[test]
fn implicit_block_lasts_until_end_of_message_on_atoll() {
    check_implicit_block_lasts_until_end_of_message(&Atoll::start());
}

fn check_implicit_block_lasts_until_end_of_message(server: &dyn Server) {
    let mut client = connect(server);
    run(
        &mut client,
        "CREATE TABLE seen (id int PRIMARY KEY, what text, parent int REFERENCES seen INITIALLY DEFERRED)",
    );
    run(&mut client, "SET my.own = 'outer'");
    let record_setting =
        |id: u8, setting: &str| format!("INSERT INTO seen VALUES ({id}, current_setting('{setting}'))");
    run(
        &mut client,
        &format!(
            "SET LOCAL my.own = 'inner'; {}; COMMIT; {}",
            record_setting(1, "my.own"),
            record_setting(2, "my.own")
        ),
    );
    run(&mut client, "SELECT 1; SET LOCAL my.own = 'last'");
    run(&mut client, "SET LOCAL my.own = 'alone'");
    run(&mut client, &record_setting(3, "my.own"));
    let set_repeatable_read = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ";
    run(&mut client, &format!("{set_repeatable_read}; {}", record_setting(4, "transaction_isolation")));
    run(&mut client, &format!("{set_repeatable_read}; BEGIN; {}; COMMIT", record_setting(5, "transaction_isolation")));
    run(&mut client, &record_setting(6, "transaction_isolation"));
    assert_eq!(
        rows(&mut client, "SELECT what FROM seen ORDER BY id"),
        ["inner", "outer", "outer", "repeatable read", "repeatable read", "read committed"]
    );
    assert_eq!(expect_sql_error(&mut client, "SET TRANSACTION READ ONLY; DELETE FROM seen").0, "25006");
    let child_first = "INSERT INTO seen VALUES (7, '', 8); INSERT INTO seen VALUES (8)";
    assert_eq!(expect_sql_error(&mut client, &format!("SET CONSTRAINTS ALL IMMEDIATE; {child_first}")).0, "23503");
    run(&mut client, &format!("LOCK TABLE seen; {child_first}"));
    run(&mut client, "DECLARE c CURSOR FOR SELECT id FROM seen; FETCH c");
    assert_eq!(expect_sql_error(&mut client, "FETCH c").0, "34000");
    assert_eq!(expect_sql_error(&mut client, "LOCK TABLE seen").0, "25P01");
}
