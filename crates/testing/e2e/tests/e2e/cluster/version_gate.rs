//! Tests that a cluster writes the formats of this release only once all its nodes run it.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{expect_sql_error, rows};

/// The last release would take the hash for the password.
const STORE_MD5_HASH: &str = "CREATE ROLE hashed LOGIN PASSWORD 'md50123456789abcdef0123456789abcdef'";

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_withholds_new_formats_until_it_is_complete() -> TestResult {
    let mut cluster = Cluster::start_earlier(3);
    cluster.connect()?.query("CREATE ROLE earlier LOGIN; CREATE TABLE t (id int PRIMARY KEY)")?;
    for id in 1..=2 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    let client = &mut cluster.node(1).connect()?;
    assert_eq!(expect_sql_error(client, STORE_MD5_HASH).0, "0A000");
    client.query("CREATE ROLE meanwhile; ALTER ROLE earlier RENAME TO renamed; INSERT INTO t VALUES (1)")?;
    let roles = "SELECT rolname FROM pg_roles WHERE rolname IN ('earlier', 'meanwhile', 'renamed') ORDER BY 1";
    assert_eq!(rows(&mut cluster.node(3).connect()?, roles), ["meanwhile", "renamed"]);

    // The last release can still open a directory that this one has used.
    cluster.stop(2)?;
    cluster.set_earlier_version(2, true);
    cluster.restart(2)?;
    assert_eq!(rows(&mut cluster.node(2).connect()?, "INSERT INTO t VALUES (2) RETURNING id"), ["2"]);

    for id in 2..=3 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    cluster.wait_for_log_line(1, &["all nodes are upgraded"])?;
    cluster.wait_for_default_groups()?;
    let client = &mut cluster.node(1).connect()?;
    client.query(STORE_MD5_HASH)?;
    assert_eq!(rows(client, "SELECT id FROM t ORDER BY id"), ["1", "2"]);
    assert_eq!(rows(client, "SELECT detail FROM atoll.damage"), [""; 0]);
    Ok(())
}
