//! Tests global tables, and that transactions on regional rows need no other region.

use super::TestResult;
use super::workload::run_concurrently;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::pacer::Pacer;
use atoll_e2e::regions::{self, Distance};
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, format_row, rows, run, verify_findings};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const PRODUCTS: &str = "CREATE TABLE products (id int PRIMARY KEY, code text UNIQUE, price int)
                        WITH (replication = 'global')";
const FILL_PRODUCTS: &str = "INSERT INTO products SELECT i, 'p' || i, 10 FROM generate_series(1, 20) i";
const SERVING_COPIES: &str =
    "SELECT count(*) FILTER (WHERE state = 'serving'), count(*) FROM atoll.replicas WHERE table_name = 'products'";
const DISTRIBUTED_COMMITS: &str = "atoll_distributed_commits_total";

/// Repeats a statement on one node until it returns these rows. It may fail meanwhile.
fn await_rows(cluster: &Cluster, id: usize, sql: &str, expected: &[&str]) -> io::Result<()> {
    cluster.eventually(&format!("node {id} returns {expected:?} for {sql}"), |_| {
        let reply = cluster.node(id).connect()?.query(sql)?;
        Ok(Vec::from_iter(reply.rows.iter().map(|row| format_row(row))) == expected)
    })
}

/// Waits until `products` has this many copies, and no change of them is in progress.
fn await_copies(cluster: &Cluster, count: usize) -> io::Result<()> {
    await_rows(cluster, 1, SERVING_COPIES, &[&format!("{count},{count}")])?;
    await_rows(cluster, 1, "SELECT 1 FROM atoll.layout_changes WHERE state IN ('copying', 'switching')", &[])
}

/// Starts a node in each of three regions. Each region has two users, with 100 each.
fn start_shop() -> io::Result<(Cluster, Distance)> {
    let (cluster, distance) = regions::start(&["america", "europe", "asia"]);
    await_rows(&cluster, 1, "SELECT count(*) FROM atoll.groups WHERE problem IS NULL", &["6"])?;
    let mut client = connect(cluster.node(1));
    for statement in [
        PRODUCTS,
        FILL_PRODUCTS,
        "CREATE TABLE users (region text, id bigserial, email text UNIQUE, balance int, PRIMARY KEY (region, id))
         WITH (region_column = 'region')",
        "CREATE TABLE orders (region text, id int PRIMARY KEY, email text REFERENCES users (email),
                              product int REFERENCES products)
         WITH (region_column = 'region')",
        "INSERT INTO users SELECT r, -i, r || i, 100
         FROM unnest(ARRAY['america', 'europe', 'asia']) r, generate_series(1, 2) i",
        "ALTER CLUSTER SET primary_region = 'america'",
    ] {
        run(&mut client, statement);
    }
    await_copies(&cluster, 6)?;
    Ok((cluster, distance))
}

#[test]
fn global_table_is_a_reference_table_of_a_sharded_cluster() -> TestResult {
    let cluster = Cluster::start_spread(3);
    let mut client = connect(cluster.node(2));
    run(&mut client, PRODUCTS);
    run(&mut client, FILL_PRODUCTS);
    run(&mut client, "CREATE TABLE orders (id int PRIMARY KEY, product int REFERENCES products ON DELETE CASCADE)");
    await_copies(&cluster, 3)?;

    // The parent is locked in the group of each order, whichever that is.
    let before = cluster.node(2).counter(DISTRIBUTED_COMMITS)?;
    for id in 1..=20 {
        run(&mut client, &format!("INSERT INTO orders VALUES ({id}, {id})"));
    }
    assert!(before > 0, "filling the table has written to all groups");
    assert_eq!(cluster.node(2).counter(DISTRIBUTED_COMMITS)?, before);
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO orders VALUES (21, 21)").0, "23503");
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO products VALUES (21, 'p1', 0)").0, "23505");

    // A writer of the parent meets that lock at any copy.
    let mut other = connect(cluster.node(3));
    for id in 101..=106 {
        run(&mut client, &format!("BEGIN; INSERT INTO orders VALUES ({id}, 7)"));
        assert_eq!(expect_sql_error(&mut other, "SELECT * FROM products WHERE id = 7 FOR UPDATE NOWAIT").0, "55P03");
        run(&mut other, "UPDATE products SET price = price + 1 WHERE id = 7");
        run(&mut client, "COMMIT");
    }
    for id in 1..=3 {
        let total = "SELECT sum(price) FROM products p JOIN orders o ON o.product = p.id";
        assert_eq!(rows(&mut connect(cluster.node(id)), total), ["302"]);
    }
    run(&mut other, "DELETE FROM products WHERE id = 7");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM orders"), ["19"]);
    assert_eq!(verify_findings(&mut client, "VERIFY"), [""; 0]);

    let repository = tempfile::tempdir()?;
    let path = repository.path().display();
    run(&mut client, &format!("BACKUP TO '{path}'"));
    run(&mut client, &format!("RESTORE TABLE products AS restored FROM '{path}'"));
    assert_eq!(rows(&mut other, "SELECT count(*), sum(price) FROM restored"), ["19,190"]);
    assert_eq!(rows(&mut client, "SELECT replication FROM atoll.tables WHERE name = 'restored'"), ["global"]);

    for (sql, sqlstate) in [
        ("CREATE TABLE t (id int) WITH (replication = 'global', fragments = 2)", "22023"),
        ("CREATE TABLE t (id int) PARTITION BY LIST (id) WITH (replication = 'global')", "22023"),
        ("CREATE TEMPORARY TABLE t (id int) WITH (replication = 'global')", "22023"),
        ("CREATE TABLE t (id int) WITH (colocate_with = 'products', colocate_on = 'id')", "0A000"),
        ("ALTER TABLE orders SET (replication = 'global', replicas = 2)", "22023"),
    ] {
        assert_eq!(expect_sql_error(&mut client, sql).0, sqlstate, "{sql}");
    }
    Ok(())
}

#[test]
fn table_becomes_global_under_writes_and_follows_the_groups_of_the_cluster() -> TestResult {
    let mut cluster = Cluster::start_spread(3);
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE TABLE products (id int PRIMARY KEY, code text UNIQUE, price int)");
    run(&mut client, FILL_PRODUCTS);
    let counts = run_concurrently(2, Duration::ZERO, |number, _| {
        let mut client = cluster.node(number + 1).connect()?;
        if number == 0 {
            return client.query("ALTER TABLE products SET (replication = 'global')").map(|_| 0);
        }
        let mut updates = 0;
        let mut pacer = Pacer::one_of(1);
        while rows(&mut client, "SELECT replication FROM atoll.tables WHERE name = 'products'") != ["global"] {
            pacer.pause();
            match client.query(&format!("UPDATE products SET price = price + 1 WHERE id = {}", 1 + updates % 20)) {
                Ok(_) => updates += 1,
                Err(error) if error.sqlstate() == Some("40001") => {}
                Err(error) => return Err(error),
            }
        }
        Ok(updates)
    })?;
    let total = (200 + counts[1]).to_string();
    assert!(rows(&mut client, "SHOW CREATE TABLE products")[0].ends_with("WITH (replication = 'global')"));

    // Each of these gives the copies new storage.
    run(&mut client, "ALTER TABLE products ALTER id TYPE bigint USING id + 0");
    run(&mut client, "CREATE INDEX ON products (price)");
    cluster.add()?;
    await_copies(&cluster, 4)?;
    await_rows(&cluster, 4, "SELECT sum(price) FROM products WHERE price > 0", &[&total])?;
    // A member that is still joining its group cannot be compared yet.
    cluster.eventually("all members are compared", |_| {
        let findings = verify_findings(&mut connect(cluster.node(1)), "VERIFY TABLE products");
        assert!(findings.iter().all(|finding| finding.contains(",unavailable,member ")), "{findings:?}");
        Ok(findings.is_empty())
    })?;

    run(&mut client, "REMOVE NODE 4");
    await_copies(&cluster, 3)?;
    await_query_result(&mut client, "SELECT count(*) FROM atoll.groups", &["3"]);
    run(&mut client, "ALTER TABLE products SET (replication = 'default')");
    assert_eq!(rows(&mut client, "SELECT sum(price) FROM products"), [total]);
    Ok(())
}

#[test]
fn unique_values_and_sequences_of_a_regional_table_span_the_nodes_of_all_regions() -> TestResult {
    let (cluster, _distance) = start_shop()?;
    let mut europe = connect(cluster.node(2));
    let mut asia = connect(cluster.node(3));

    // The other regions are asked, but do not vote.
    let before = cluster.node(2).counter(DISTRIBUTED_COMMITS)?;
    run(&mut europe, "INSERT INTO users (region, email) VALUES ('europe', 'ann')");
    run(&mut europe, "INSERT INTO orders VALUES ('europe', 1, 'ann', 7)");
    run(&mut europe, "UPDATE orders SET product = 8 WHERE id = 1");
    assert_eq!(cluster.node(2).counter(DISTRIBUTED_COMMITS)?, before);
    assert_eq!(expect_sql_error(&mut asia, "INSERT INTO users (region, email) VALUES ('asia', 'ann')").0, "23505");
    assert_eq!(rows(&mut asia, "SELECT region FROM users WHERE email = 'ann'"), ["europe"]);
    assert_eq!(rows(&mut asia, "SELECT product FROM orders WHERE id = 1"), ["8"]);
    run(&mut asia, "UPDATE users SET balance = 5 WHERE email = 'ann'");
    run(&mut europe, "UPDATE users SET balance = balance + 1 WHERE email = 'ann'; DELETE FROM orders WHERE id = 1");
    assert_eq!(rows(&mut europe, "SELECT balance FROM users WHERE email = 'ann'"), ["6"]);
    run(&mut europe, "DELETE FROM users WHERE email = 'ann'");
    assert_eq!(rows(&mut asia, "SELECT count(*) FROM users WHERE email = 'ann'"), ["0"]);

    // A probe waits for an uncommitted value, also for one that is on its way to another region.
    run(&mut europe, "BEGIN; INSERT INTO users (region, email) VALUES ('europe', 'bob')");
    run(&mut europe, "UPDATE users SET region = 'america', id = -3 WHERE email = 'europe2'");
    run(&mut asia, "SET lock_timeout = '200ms'");
    for email in ["bob", "europe2"] {
        let insert = format!("INSERT INTO users (region, email) VALUES ('asia', '{email}')");
        assert_eq!(expect_sql_error(&mut asia, &insert).0, "55P03");
    }
    run(&mut europe, "ROLLBACK");
    run(&mut asia, "RESET lock_timeout");
    run(&mut asia, "INSERT INTO users (region, email) VALUES ('asia', 'bob')");

    // Each node has a range, which `setval` discards.
    let next = "SELECT nextval('users_id_seq')";
    let first: i64 = rows(&mut europe, next)[0].parse()?;
    run(&mut asia, next);
    assert_eq!(rows(&mut europe, next), [(first + 1).to_string()]);
    let many = "SELECT count(DISTINCT nextval('users_id_seq')) FROM generate_series(1, 500)";
    assert_eq!(rows(&mut europe, many), ["500"]);
    run(&mut asia, "SELECT setval('users_id_seq', 1000000)");
    assert_eq!(rows(&mut europe, "SELECT nextval('users_id_seq') > 1000000"), ["t"]);
    Ok(())
}

#[test]
fn nodes_of_other_regions_continue_when_one_is_cut_off_during_commits() -> TestResult {
    let (cluster, mut distance) = start_shop()?;
    distance.set_round_trip_ms(20);
    let transfer = "UPDATE users SET balance = balance - 1 WHERE region = 'europe' AND id = -1;
                    UPDATE users SET balance = balance + 1 WHERE region = 'asia' AND id = -1";
    let reprice = "UPDATE products SET price = price + 3 - 2 * id WHERE id <= 2";
    let stop = AtomicBool::new(false);
    let commits = [(); 4].map(|()| AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for ((node, sql), count) in [(2, transfer), (3, transfer), (2, reprice), (3, reprice)].into_iter().zip(&commits)
        {
            let mut client = connect(cluster.node(node));
            let stop = &stop;
            scope.spawn(move || {
                // The cut makes statements fail, or leaves their outcome unknown.
                let _ = client.set_timeout(Duration::from_secs(3));
                while !stop.load(Ordering::Relaxed) {
                    if client.query(sql).is_ok() {
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
        let have_begun = cluster
            .eventually("all clients commit", |_| Ok(commits.iter().all(|count| count.load(Ordering::Relaxed) > 0)));
        distance.cut("asia");
        stop.store(true, Ordering::Relaxed);
        have_begun
    })?;

    // None of these may ask the missing region, or wait for its votes.
    for id in [1, 2] {
        await_rows(&cluster, id, "SELECT sum(price) FROM products", &["200"])?;
    }
    await_rows(&cluster, 2, "UPDATE users SET balance = balance WHERE region = 'europe' AND id = -1", &[])?;
    await_rows(&cluster, 2, "UPDATE users SET balance = 100 WHERE email = 'europe2'", &[])?;
    await_rows(&cluster, 2, "SELECT id FROM users WHERE email = 'europe2'", &["-2"])?;
    await_rows(&cluster, 2, "UPDATE products SET price = 1000 WHERE id = 20", &[])?;
    await_rows(&cluster, 1, SERVING_COPIES, &["5,6"])?;
    await_rows(&cluster, 1, "SELECT price FROM products WHERE code = 'p20'", &["1000"])?;

    distance.heal();
    await_rows(&cluster, 3, "SELECT sum(price) FROM products", &["1190"])?;
    await_copies(&cluster, 6)?;
    await_rows(&cluster, 3, "SELECT sum(price) FROM products", &["1190"])?;
    await_rows(&cluster, 3, "SELECT sum(balance) FROM users", &["600"])?;
    // The default groups serve without their members in Asia, which VERIFY reports until they have reconnected.
    let are_up = "SELECT bool_and(role IN ('leader', 'follower') AND problem IS NULL) FROM atoll.group_members";
    await_rows(&cluster, 1, are_up, &["t"])?;
    assert_eq!(verify_findings(&mut connect(cluster.node(1)), "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn global_table_stays_writable_while_a_group_has_a_leader_but_no_quorum() -> TestResult {
    let (mut cluster, _distance) = regions::start(&["america", "america", "europe", "asia"]);
    await_rows(&cluster, 1, "SELECT count(*) FROM atoll.groups WHERE problem IS NULL", &["8"])?;
    run(&mut connect(cluster.node(1)), &format!("{PRODUCTS}; {FILL_PRODUCTS}"));
    await_copies(&cluster, 8)?;

    cluster.kill(2);
    await_rows(&cluster, 3, "UPDATE products SET price = 11 WHERE id = 1 RETURNING price", &["11"])?;
    await_rows(&cluster, 1, "SELECT price FROM products WHERE id = 1", &["11"])?;

    cluster.restart(2)?;
    await_copies(&cluster, 8)?;
    await_rows(&cluster, 2, "SELECT price FROM products WHERE id = 1", &["11"])?;
    Ok(())
}

/// A global table gets a copy for each new group, without a statement that could explain a failure.
#[test]
fn foreign_key_check_continues_while_its_parent_gains_a_replica() {
    let server = Atoll::start();
    let admin = &mut connect(&server);
    let mut writer = connect(&server);
    for sql in [
        "CREATE SITE first ENGINE embedded",
        "CREATE SITE second ENGINE embedded",
        "CREATE TABLE parents (id int PRIMARY KEY) WITH (sites = 'first', replication = 'all')",
        "CREATE TABLE children (parent int REFERENCES parents)",
        "CREATE TABLE notes (note text)",
        "INSERT INTO parents VALUES (1)",
        "SELECT pg_advisory_lock(1)",
    ] {
        run(admin, sql);
    }
    std::thread::scope(|scope| {
        // After the first insert, the transaction cannot start again.
        let sql = "INSERT INTO notes VALUES (''); INSERT INTO children SELECT 1 FROM pg_advisory_xact_lock(1)";
        let writing = scope.spawn(|| run(&mut writer, sql));
        await_query_result(admin, "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
        run(admin, "ALTER TABLE parents SET (sites = 'first, second', replicas = 2, wait = false)");
        run(admin, "SELECT pg_advisory_unlock(1)");
        writing.join().expect("the inserts should succeed");
    });
    assert_eq!(rows(admin, "TABLE children"), ["1"]);
}
