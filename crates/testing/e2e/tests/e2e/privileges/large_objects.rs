//! No large object outlives its owner, whose name a later role could take.

use super::admin_and_ann;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{expect_sql_error, run};

#[test]
fn role_outlives_the_first_uncommitted_large_object() {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    run(&mut admin, "REVOKE CREATE ON SCHEMA public FROM ann");
    run(&mut ann, "BEGIN; SELECT lo_create(5)");
    for command in ["DROP ROLE ann", "ALTER ROLE ann RENAME TO bob"] {
        assert_eq!(expect_sql_error(&mut admin, &format!("SET lock_timeout = 100; {command}")).0, "55P03");
    }
    run(&mut ann, "COMMIT");
    assert_eq!(expect_sql_error(&mut admin, "DROP ROLE ann").0, "2BP01");
}
