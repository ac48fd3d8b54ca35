//! Tests the tables, partitions, databases and rows that belong to a region.

use super::TestResult;
use atoll_e2e::cluster::{Cluster, Node, Settings};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

const USERS: &str =
    "CREATE TABLE users (id int PRIMARY KEY, home text, email text UNIQUE) WITH (region_column = 'home')";

fn in_region(node: &Node, region: &str) -> Settings {
    vec![("ATOLL_REGION", region.to_owned()), ("ATOLL_ZONE", format!("zone-{}", node.id))]
}

/// Starts a node in each of `regions`, and returns once each leads its regional group.
pub(super) fn start(regions: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::start_with(regions.len(), &|node| in_region(node, regions[node.id - 1]));
    let mut client = connect(cluster.node(1));
    let sql = "SELECT count(*) FROM atoll.groups WHERE name ~ '_group_' AND problem IS NULL";
    await_query_result(&mut client, sql, &[&regions.len().to_string()]);
    (cluster, client)
}

/// Returns `region,stored_in` for each region of a table.
pub(super) fn placement(client: &mut Client, table: &str) -> Vec<String> {
    rows(client, &placement_query(table))
}

fn placement_query(table: &str) -> String {
    format!("SELECT coalesce(region, '-'), stored_in FROM atoll.table_regions WHERE table_name = '{table}' ORDER BY 1")
}

/// Repeats a statement until it succeeds.
pub(super) fn retry(cluster: &Cluster, sql: &str) -> io::Result<()> {
    cluster.eventually(sql, |client| client.query(sql).map(|_| true))
}

pub(super) fn wait_until(cluster: &Cluster, sql: &str) -> io::Result<()> {
    cluster.eventually(sql, |client| Ok(client.query(sql)?.scalar() == Some("t")))
}

fn definition(client: &mut Client, table: &str) -> String {
    rows(client, &format!("SHOW CREATE TABLE {table}")).concat()
}

#[test]
fn rows_move_with_their_region_and_stay_there() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    run(client, USERS);
    run(client, "CREATE TABLE orders (id int PRIMARY KEY, uid int) WITH (colocate_with = users, colocate_on = uid)");
    run(client, "CREATE TABLE safe (id int PRIMARY KEY) WITH (region = 'c', survive = 'region')");
    run(client, "INSERT INTO users VALUES (1, 'a', 'one'), (2, 'c', 'two'), (3, 'c', 'three')");
    run(client, "INSERT INTO orders VALUES (10, 1), (20, 2), (30, 3); INSERT INTO safe VALUES (1)");
    assert_eq!(placement(client, "orders"), ["a,{a}", "b,{b}", "c,{c}"]);
    assert_eq!(placement(client, "safe"), ["c,{a,b,c}"]);
    let entry_tables = "SELECT count(*) FROM atoll.tables WHERE starts_with(name, 'atoll.')";
    assert_eq!(rows(client, entry_tables), ["0"], "a unique value has left its region");

    for (sql, sqlstate) in [
        ("INSERT INTO users VALUES (4, 'mars', 'four')", "23514"),
        ("INSERT INTO users VALUES (4, NULL, 'four')", "23514"),
        ("UPDATE users SET home = 'mars' WHERE id = 1", "23514"),
        ("INSERT INTO users VALUES (4, 'b', 'one')", "23505"),
        ("INSERT INTO users VALUES (1, 'b', 'four')", "23505"),
        ("MOVE FRAGMENT users_c_0 TO a_group_1", "22023"),
        ("MOVE FRAGMENT users_c_0 TO default_1", "22023"),
        ("ALTER SITE c_group_3 OPTIONS (SET members 'node3, main')", "22023"),
        ("ALTER SITE c_group_3 OPTIONS (SET region 'a')", "22023"),
        ("ALTER TABLE users SET (replicas = 2)", "22023"),
        ("CREATE TABLE t (id int) WITH (region = 'mars')", "42704"),
        ("CREATE TABLE t (id int) WITH (region = 'a', sites = 'main')", "22023"),
        ("CREATE TABLE t (id int) WITH (region_column = 'id')", "42804"),
        ("CREATE TABLE t (id int) WITH (survive = 'region')", "22023"),
    ] {
        assert_eq!(expect_sql_error(client, sql).0, sqlstate, "{sql}");
    }
    run(client, "UPDATE users SET home = 'b' WHERE id = 2");
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);

    // The moved user and its order no longer depend on their old region, unlike the user who stayed.
    cluster.kill(3);
    let moved = "SELECT count(*) = 1 FROM users WHERE home = 'b' AND id = 2";
    wait_until(&cluster, moved)?;
    retry(&cluster, "UPDATE safe SET id = 2")?;
    cluster.eventually("the lost region is reported", |client| {
        Ok(client.query("SELECT * FROM users WHERE home = 'c'").is_err_and(|error| error.sqlstate().is_some()))
    })?;
    cluster.restart(3)?;
    wait_until(&cluster, "SELECT count(*) = 3 FROM users u JOIN orders o ON o.uid = u.id")?;
    let is_back = "SELECT survives = 'region' AND violation IS NULL FROM atoll.table_regions WHERE table_name = 'safe'";
    Ok(wait_until(&cluster, is_back)?)
}

#[test]
fn foreign_key_with_the_region_needs_no_other_region() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    for sql in [
        "CREATE TABLE users (home text, id int, PRIMARY KEY (home, id)) WITH (region_column = 'home')",
        "CREATE TABLE orders (uid int, home text,
             FOREIGN KEY (home, uid) REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE)
         WITH (region_column = 'home')",
        "CREATE TABLE debts (uid int, home text, FOREIGN KEY (home, uid) REFERENCES users)
         WITH (region_column = 'home')",
        "INSERT INTO users SELECT home, id FROM unnest(ARRAY['a', 'b', 'c']) home, generate_series(1, 3) id",
        "INSERT INTO orders SELECT id, home FROM users; INSERT INTO debts VALUES (3, 'b')",
    ] {
        run(client, sql);
    }
    cluster.kill(3);
    retry(&cluster, "DELETE FROM users WHERE home = 'b' AND id = 1")?;
    retry(&cluster, "UPDATE users SET home = 'a', id = 9 WHERE home = 'b' AND id = 2")?;
    cluster.eventually("the debt keeps its user", |client| {
        let outcome = client.query("DELETE FROM users WHERE home = 'b' AND id = 3");
        Ok(outcome.is_err_and(|error| error.sqlstate() == Some("23503")))
    })?;
    cluster.restart(3)?;
    let orders = "SELECT string_agg(home || uid, ' ' ORDER BY home, uid) = 'a1 a2 a3 a9 b3 c1 c2 c3' FROM orders";
    Ok(wait_until(&cluster, orders)?)
}

#[test]
fn table_converts_under_writes_and_back() -> TestResult {
    let (cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    run(client, "CREATE TABLE t (id int PRIMARY KEY, home text, code int UNIQUE)");
    run(
        client,
        "INSERT INTO t SELECT g, chr(97 + g % 3), g FROM generate_series(1, 300) g; INSERT INTO t VALUES (0, 'x')",
    );
    assert_eq!(expect_sql_error(client, "ALTER TABLE t SET (region_column = 'home')").0, "23514");
    run(client, "DELETE FROM t WHERE id = 0");

    let is_done = AtomicBool::new(false);
    let mut writer = connect(cluster.node(2));
    let (outcome, acknowledged) = std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut acknowledged = vec![];
            for id in (1000..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let sql = format!("INSERT INTO t VALUES ({id}, 'a', {id}); UPDATE t SET home = 'b' WHERE id = {id}");
                acknowledged.extend(writer.query(&sql).is_ok().then_some(id));
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            acknowledged
        });
        let mut placements = vec![];
        let outcome =
            ["region_column = 'home'", "survive = 'region'", "region = 'b', survive = 'zone'", "region = none"]
                .into_iter()
                .try_for_each(|options| {
                    retry(&cluster, &format!("ALTER TABLE t SET ({options})"))?;
                    cluster.eventually("the placement is read", |client| {
                        let found = client.query(&placement_query("t"))?.rows;
                        placements.push(
                            Vec::from_iter(found.iter().map(|row| atoll_e2e::sql_helpers::format_row(row))).join(" "),
                        );
                        Ok(true)
                    })
                });
        is_done.store(true, Ordering::Relaxed);
        (outcome.map(|()| placements), writing.join().expect("the writer does not panic"))
    });
    assert_eq!(outcome?, ["a,{a} b,{b} c,{c}", "a,{a,b,c} b,{a,b,c} c,{a,b,c}", "b,{b}", "-,{a,b,c}"]);
    let ids = Vec::from_iter(acknowledged.iter().map(i32::to_string)).join(",");
    let written = format!("SELECT count(*) FROM t WHERE home = 'b' AND id = ANY ('{{{ids}}}'::int[])");
    assert_eq!(rows(client, &written), [acknowledged.len().to_string()]);
    assert_eq!(rows(client, "SELECT count(*) FROM t WHERE id < 1000"), ["300"]);
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn definitions_and_backups_keep_the_regions() -> TestResult {
    let (_cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    run(client, USERS);
    run(client, "CREATE TABLE safe (id int PRIMARY KEY) WITH (region = 'c', survive = 'region')");
    run(
        client,
        "CREATE TABLE parts (city text) PARTITION BY LIST (city);
         CREATE TABLE parts_x PARTITION OF parts FOR VALUES IN ('x') WITH (region = 'a');
         CREATE TABLE parts_y PARTITION OF parts FOR VALUES IN ('y')",
    );
    run(client, "INSERT INTO parts VALUES ('x'), ('y')");
    run(client, "ALTER TABLE parts_y SET (region = 'b')");
    assert_eq!(rows(client, "SELECT city FROM parts_y"), ["y"]);
    run(client, "SET atoll.default_region = 'b'");
    run(client, "CREATE TABLE implied (id int); CREATE TABLE exempt (id int) WITH (region = none)");
    run(client, "RESET atoll.default_region");
    assert_eq!(placement(client, "exempt"), ["-,{a,b,c}"]);
    for (table, expected) in [
        ("users", &["a,{a}", "b,{b}", "c,{c}"][..]),
        ("safe", &["c,{a,b,c}"]),
        ("parts", &["a,{a}", "b,{b}"]),
        ("implied", &["b,{b}"]),
    ] {
        assert_eq!(placement(client, table), expected, "{table}");
        let before = definition(client, table);
        run(client, &format!("DROP TABLE {table}"));
        run(client, &before);
        assert_eq!(definition(client, table), before);
        assert_eq!(placement(client, table), expected, "{before}");
    }

    run(client, "INSERT INTO users SELECT g, chr(97 + g % 3), g FROM generate_series(1, 90) g");
    let directory = tempfile::tempdir()?;
    let repository = directory.path().display();
    run(client, &format!("BACKUP TO '{repository}'"));
    run(client, &format!("RESTORE TABLE users AS copy FROM '{repository}'"));
    assert_eq!(placement(client, "copy"), ["a,{a}", "b,{b}", "c,{c}"]);
    assert_eq!(rows(client, "SELECT count(*) FROM copy WHERE home = 'b'"), ["30"]);

    let (_other_cluster, mut elsewhere) = start(&["a"]);
    assert_eq!(expect_sql_error(&mut elsewhere, &format!("RESTORE FROM '{repository}'")).0, "42704");

    let server = Atoll::start();
    let standalone = &mut connect(&server);
    assert_eq!(expect_sql_error(standalone, USERS).0, "55000");
    run(standalone, &format!("RESTORE FROM '{repository}'"));
    run(standalone, "INSERT INTO users VALUES (0, 'mars', 'zero')");
    assert_eq!(rows(standalone, "SELECT count(*) FROM generate_series(0, 90) g JOIN users ON id = g"), ["91"]);
    assert_eq!(verify_findings(standalone, "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn region_comes_with_its_first_node_and_goes_only_when_empty() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "a", "a"]);
    let client = &mut client;
    run(client, USERS);
    run(client, "CREATE TABLE orders (id int PRIMARY KEY, uid int) WITH (colocate_with = users, colocate_on = uid)");
    run(client, "CREATE TABLE products (id int PRIMARY KEY) WITH (replication = 'global')");
    cluster.add_with(&|node| in_region(node, "b"))?;
    retry(&cluster, "INSERT INTO users VALUES (1, 'b', 'one') ON CONFLICT DO NOTHING")?;
    retry(&cluster, "INSERT INTO orders VALUES (10, 1) ON CONFLICT DO NOTHING")?;
    assert_eq!(placement(client, "orders"), ["a,{a}", "b,{b}"]);

    assert_eq!(expect_sql_error(client, "REMOVE NODE 4").0, "2BP01");
    retry(&cluster, "UPDATE users SET home = 'a'")?;
    retry(&cluster, "CREATE TABLE IF NOT EXISTS pinned (id int) WITH (region = 'b')")?;
    assert_eq!(expect_sql_error(client, "DRAIN NODE 4").0, "2BP01");
    retry(&cluster, "DROP TABLE IF EXISTS pinned")?;
    retry(&cluster, "DRAIN NODE 4")?;
    assert_eq!(placement(client, "orders"), ["a,{a}"]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.sites WHERE name ~ '^b_'"), ["0"]);
    assert_eq!(rows(client, "SELECT o.id FROM users u JOIN orders o ON o.uid = u.id"), ["10"]);
    assert_eq!(expect_sql_error(client, "UPDATE users SET home = 'b'").0, "23514");
    Ok(())
}

#[test]
#[ignore = "long tier: five nodes, of which one is replaced"]
fn tables_spread_split_and_heal_within_their_region() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "a", "a", "b"]);
    let client = &mut client;
    run(
        client,
        "CREATE TABLE by_row (home text, id int, pad text, PRIMARY KEY (home, id)) WITH (region_column = home)",
    );
    run(client, "CREATE TABLE whole (id int PRIMARY KEY, pad text) WITH (region = 'a')");
    let groups = |tables: &str| {
        format!("SELECT count(DISTINCT site) FROM atoll.replicas WHERE table_name IN ({tables}) AND site ~ '^a_'")
    };
    assert_eq!(rows(client, &groups("'by_row', 'whole'")), ["1"], "a local transaction has several participants");

    run(client, "INSERT INTO whole SELECT g, repeat(md5(g::text), 16) FROM generate_series(1, 1000) g");
    run(client, "INSERT INTO by_row SELECT 'a', * FROM whole; INSERT INTO by_row VALUES ('b', 1, '')");
    run(client, "ALTER CLUSTER SET spread_threshold = '100kB'");
    await_query_result(client, &groups("'by_row'"), &["3"]);
    await_query_result(client, &groups("'whole'"), &["3"]);
    run(client, "SPLIT FRAGMENT by_row_a_0");
    assert_eq!(rows(client, "SELECT count(*) FROM whole w JOIN by_row r ON (r.home, r.id) = ('a', w.id)"), ["1000"]);
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);

    // The node in the other region replaces the lost one only in the ordinary groups.
    run(client, "ALTER CLUSTER SET replace_after = '1s'");
    cluster.kill(3);
    let on_lost_node = |groups: &str| {
        format!("SELECT count(*) = 0 FROM atoll.group_members WHERE member = 'node3' AND group_name ~ '{groups}'")
    };
    wait_until(&cluster, &on_lost_node("^default"))?;
    let is_confined = "SELECT bool_and(stored_in = ARRAY[region]) FROM atoll.table_regions";
    assert_eq!(rows(&mut connect(cluster.node(1)), is_confined), ["t"]);
    cluster.add_with(&|node| in_region(node, "a"))?;
    wait_until(&cluster, &on_lost_node("^a_"))?;
    wait_until(&cluster, "SELECT count(*) = 1001 FROM by_row")?;
    Ok(wait_until(&cluster, is_confined)?)
}

#[test]
#[ignore = "long tier: waits until a node is declared down"]
fn dead_node_is_removed_from_a_region_of_two_that_stores_nothing() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c", "c"]);
    run(&mut client, "CREATE TABLE products (id int PRIMARY KEY) WITH (replication = 'global')");
    cluster.kill(4);
    retry(&cluster, "REMOVE NODE 4")?;
    retry(&cluster, "CREATE TABLE IF NOT EXISTS t (id int) WITH (region = 'c')")?;
    Ok(retry(&cluster, "INSERT INTO t VALUES (1)")?)
}
