//! Tests of the system catalogs that need more than an SQL script.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, run};

#[test]
fn create_table_as_warns_of_a_column_that_becomes_text() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TEMP TABLE names (relation) AS VALUES ('pg_class'::regclass, 1)");
    assert_eq!(client.notices(), ["column \"relation\" of type regclass is stored as text"]);
    run(&mut client, "CREATE TEMP TABLE ids AS VALUES ('pg_class'::regclass::oid)");
    assert!(client.notices().is_empty());
}
