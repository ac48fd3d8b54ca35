//! Tests that partitions and co-located tables spread and split within their regions while they are written.

use super::TestResult;
use super::regional_tables::{placement, retry, start, wait_until};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PARTITIONED: &str = "
    CREATE TABLE users (id int PRIMARY KEY, home text) PARTITION BY LIST (home);
    CREATE TABLE users_a PARTITION OF users FOR VALUES IN ('a') WITH (region = 'a');
    CREATE TABLE users_b PARTITION OF users FOR VALUES IN ('b') WITH (region = 'b')";

const JOINED: &str = "SELECT count(*) FROM users u JOIN orders o ON o.uid = u.id";

/// Gives `users` 100 rows in region `a` and one in `b`, each with a co-located order of about 500 bytes.
fn add_orders(client: &mut Client) {
    run(
        client,
        "CREATE TABLE orders (id int PRIMARY KEY, uid int, pad text) WITH (colocate_with = users, colocate_on = uid)",
    );
    run(client, "INSERT INTO users SELECT g, CASE g WHEN 0 THEN 'b' ELSE 'a' END FROM generate_series(0, 100) g");
    run(
        client,
        "INSERT INTO orders SELECT id, id, (SELECT string_agg(md5(id || '.' || g), '') FROM generate_series(1, 16) g)
         FROM users",
    );
}

fn has_fragments(cluster: &Cluster, region: &str, condition: &str) -> io::Result<()> {
    let view = format!("atoll.table_regions WHERE table_name = 'orders' AND region = '{region}'");
    wait_until(cluster, &format!("SELECT fragments {condition} FROM {view}"))
}

/// Runs `changes` while a client adds users with orders and moves them to the other region, and checks the rows.
fn while_writing(cluster: &Cluster, changes: impl FnOnce() -> io::Result<()>) -> TestResult {
    let is_done = AtomicBool::new(false);
    let mut writer = connect(cluster.node(2));
    let (outcome, acknowledged) = std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut acknowledged = vec![];
            for id in (1000..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let sql = format!(
                    "INSERT INTO users VALUES ({id}, 'b'); INSERT INTO orders VALUES ({id}, {id});
                     UPDATE users SET home = 'a' WHERE id = {id}"
                );
                acknowledged.extend(writer.query(&sql).is_ok().then(|| id.to_string()));
                std::thread::sleep(Duration::from_millis(200));
            }
            acknowledged
        });
        let outcome = changes();
        is_done.store(true, Ordering::Relaxed);
        (outcome, writing.join().expect("the writer does not panic"))
    });
    outcome?;
    assert!(!acknowledged.is_empty());
    let written = format!("{JOINED} WHERE u.home = 'a' AND (u.id < 1000 OR u.id IN ({}))", acknowledged.join(","));
    assert_eq!(rows(&mut writer, &written), [(100 + acknowledged.len()).to_string()]);
    assert_eq!(placement(&mut writer, "orders"), ["a,{a}", "b,{b}"]);
    assert_eq!(verify_findings(&mut writer, "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn co_located_table_spreads_and_splits_with_its_regional_parent() -> TestResult {
    let (cluster, mut client) = start(&["a", "b"]);
    run(&mut client, "CREATE TABLE users (id int PRIMARY KEY, home text) WITH (region_column = 'home')");
    add_orders(&mut client);
    while_writing(&cluster, || {
        retry(&cluster, "ALTER CLUSTER SET spread_threshold = '20kB'")?;
        has_fragments(&cluster, "a", "= 4")?;
        retry(&cluster, "ALTER CLUSTER SET split_threshold = '10kB'")?;
        has_fragments(&cluster, "a", "> 4")?;
        retry(&cluster, "ALTER CLUSTER SET split_threshold = off")
    })
}

#[test]
fn large_partition_spreads_and_splits_with_its_co_located_table() -> TestResult {
    let (cluster, mut client) = start(&["a", "b"]);
    let client = &mut client;
    run(client, PARTITIONED);
    add_orders(client);
    let identity = "SELECT 'users_a'::regclass::oid, count(*) FROM pg_inherits WHERE inhparent = 'users'::regclass";
    let before = [rows(client, identity), rows(client, "SHOW CREATE TABLE users")];
    while_writing(&cluster, || {
        retry(&cluster, "ALTER CLUSTER SET spread_threshold = '20kB'")?;
        // The partition itself remains as an empty fragment.
        has_fragments(&cluster, "a", "= 5")?;
        retry(&cluster, "ALTER CLUSTER SET split_threshold = '10kB'")?;
        has_fragments(&cluster, "a", "> 5")?;
        retry(&cluster, "ALTER CLUSTER SET split_threshold = off")
    })?;
    has_fragments(&cluster, "b", "= 1")?;
    assert_eq!([rows(client, identity), rows(client, "SHOW CREATE TABLE users")], before);
    assert_eq!(rows(client, "SELECT count(*) FROM users_a WHERE id < 1000"), ["100"]);
    Ok(())
}

#[test]
fn table_with_a_spread_partition_still_changes() -> TestResult {
    let (cluster, mut client) = start(&["a", "b"]);
    let client = &mut client;
    run(client, PARTITIONED);
    run(client, "SPLIT FRAGMENT users_a");
    assert_eq!(expect_sql_error(client, "SPLIT FRAGMENT users_a").0, "0A000");
    run(client, "ALTER TABLE users DETACH PARTITION users_a");
    run(client, "ALTER TABLE users ATTACH PARTITION users_a FOR VALUES IN ('a')");
    assert_eq!(placement(client, "users"), ["a,{a}", "b,{b}"]);
    // The unique key lacks the partition key, so ATTACH has copied the rows to one fragment.
    run(client, "SPLIT FRAGMENT users_a");
    let by_home = "CREATE TABLE t (home text) WITH (colocate_with = users, colocate_on = home)";
    assert_eq!(expect_sql_error(client, by_home).0, "0A000");
    add_orders(client);
    assert_eq!(expect_sql_error(client, "INSERT INTO users VALUES (7, 'b')").0, "23505");
    for sql in [
        "SPLIT FRAGMENT \"atoll.shard_1\" OF users",
        "SPLIT FRAGMENT users_b",
        "CREATE TABLE users_c PARTITION OF users FOR VALUES IN ('c') WITH (region = 'b')",
        "UPDATE users SET home = 'c' WHERE id % 10 = 0",
        "ALTER TABLE users ADD COLUMN n serial",
        "ALTER TABLE users_a SET (region = 'b')",
        "ALTER TABLE users PARTITION BY HASH (id) WITH (fragments = 2)",
    ] {
        retry(&cluster, sql)?;
        assert_eq!(rows(client, JOINED), ["101"], "{sql}");
    }
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn unique_key_with_the_region_needs_no_other_region_after_spreading() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    let columns = "(home text, id int, code int, PRIMARY KEY (home, id), UNIQUE (home, code))";
    run(client, &format!("CREATE TABLE by_row {columns} WITH (region_column = 'home', fragments = 2)"));
    run(client, &format!("CREATE TABLE parts {columns} PARTITION BY LIST (home)"));
    run(client, "CREATE TABLE parts_a PARTITION OF parts FOR VALUES IN ('a') WITH (region = 'a')");
    run(client, "CREATE TABLE parts_c PARTITION OF parts FOR VALUES IN ('c') WITH (region = 'c')");
    run(client, "SPLIT FRAGMENT by_row_a_0");
    run(client, "SPLIT FRAGMENT parts_a");
    cluster.kill(3);
    for table in ["by_row", "parts"] {
        retry(
            &cluster,
            &format!("INSERT INTO {table} SELECT 'a', g, g FROM generate_series(1, 8) g ON CONFLICT DO NOTHING"),
        )?;
        for code in 1..=8 {
            let duplicate = format!("INSERT INTO {table} VALUES ('a', 0, {code})");
            cluster.eventually(&duplicate, |client| {
                Ok(client.query(&duplicate).is_err_and(|error| error.sqlstate() == Some("23505")))
            })?;
        }
    }
    Ok(())
}
