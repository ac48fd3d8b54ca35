//! Tests that a node stays within `limits.total_memory`.

use atoll_e2e::cluster::{Cluster, DEFAULT_LAYOUTS};
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::thread;
use std::time::Duration;

const SMALL_BUDGET_MIB: u64 = 512;

pub(crate) fn start(nodes: usize, budget_mib: u64) -> Cluster {
    let budget = |_: &_| vec![("ATOLL_LIMITS_TOTAL_MEMORY", format!("{budget_mib} MiB"))];
    if nodes > 1 { Cluster::start_with(nodes, &budget) } else { Cluster::start_unreplicated_with(nodes, &budget) }
}

/// Checks the peak memory of a server without its code, which the system can evict.
#[track_caller]
pub(crate) fn assert_peak_below(server: &dyn Server, limit_mib: u64) {
    let process = server.process_id().expect("the server should be running");
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("the process should exist");
    let kibibytes = |name: &str| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    let [peak, code] = ["VmHWM:", "RssFile:"].map(|name| kibibytes(name).expect("the process should be alive") >> 10);
    println!("peak memory: {} MiB", peak - code);
    assert!(peak - code < limit_mib, "the server took {} MiB", peak - code);
}

#[test]
fn open_snapshots_do_not_keep_later_writes_in_memory() {
    let atoll = Atoll::start();
    let mut writer = connect(&atoll);
    let mut readers = Vec::new();
    run(&mut writer, "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE wide (pad text)");
    run(&mut writer, "INSERT INTO t VALUES (1, 0)");
    for n in 0..150 {
        if n % 120 == 0 {
            let mut reader = connect(&atoll);
            run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t WHERE id = 1");
            readers.push((reader, n));
        }
        run(&mut writer, "UPDATE t SET n = n + 1");
        run(&mut writer, "INSERT INTO wide SELECT repeat('x', 100000) FROM generate_series(1, 40)");
    }
    assert_peak_below(&atoll, 600);
    for (mut reader, n) in readers {
        assert_eq!(rows(&mut reader, "SELECT n FROM t"), [n.to_string()]);
    }
}

#[test]
fn template_larger_than_the_budget_is_copied() {
    let cluster = start(1, SMALL_BUDGET_MIB);
    let client = &mut connect(&cluster);
    client.set_timeout(Duration::from_secs(600)).expect("the socket should be open");
    run(client, "CREATE TABLE wide (pad text)");
    for _ in 0..150 {
        run(client, "INSERT INTO wide SELECT repeat('x', 100000) FROM generate_series(1, 40)");
    }
    run(client, "CREATE DATABASE copied TEMPLATE atoll");
    assert_peak_below(cluster.node(1), SMALL_BUDGET_MIB);
    let copied = &mut Client::connect(cluster.address(), "atoll", "copied").expect("the copy should exist");
    assert_eq!(rows(copied, "SELECT count(*), min(length(pad)) FROM wide"), ["6000,100000"]);
}

/// Loads four tables at once. Returns each table's name with its client.
fn load_in_parallel(
    layout: &str,
    budget_mib: u64,
    row_count: usize,
    row_bytes: usize,
) -> (Cluster, Vec<(String, Client)>) {
    let cluster = start(3, budget_mib);
    cluster.set_default_layout(layout);
    let mut clients: Vec<_> = (0..4).map(|table| (format!("t{table}"), connect(cluster.node(1)))).collect();
    for (table, client) in &mut clients {
        client.set_timeout(Duration::from_secs(1800)).expect("the socket should be open");
        run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int, pad text)"));
    }
    // The condition hides the size of the load, as COPY does. The tables would otherwise spread first.
    let values = &format!(
        "SELECT g, 0, repeat(md5(g::text), {}) FROM generate_series(1, {row_count}) g WHERE g > 0",
        row_bytes / 32
    );
    thread::scope(|scope| {
        for (table, client) in &mut clients {
            scope.spawn(move || run(client, &format!("INSERT INTO {table} {values}")));
        }
    });
    (1..=3).for_each(|id| assert_peak_below(cluster.node(id), budget_mib));
    (cluster, clients)
}

/// Loads four tables at once, and then updates half of each at once.
fn load_and_update_in_parallel(layout: &str, budget_mib: u64, row_count: usize, row_bytes: usize) {
    let (cluster, mut clients) = load_in_parallel(layout, budget_mib, row_count, row_bytes);
    let half = row_count / 2;
    thread::scope(|scope| {
        for (table, client) in &mut clients {
            scope.spawn(move || run(client, &format!("UPDATE {table} SET n = 1 WHERE id <= {half}")));
        }
    });
    for (table, client) in &mut clients {
        assert_eq!(rows(client, &format!("SELECT count(*), sum(n) FROM {table}")), [format!("{row_count},{half}")]);
    }
    cluster.wait_for_default_groups().expect("all members should follow");
    (1..=3).for_each(|id| assert_peak_below(cluster.node(id), budget_mib));
}

#[test]
#[ignore = "long tier: saturates the CPU for three nodes"]
fn parallel_writes_stay_within_the_budget_of_three_nodes() {
    DEFAULT_LAYOUTS.into_iter().for_each(|layout| load_and_update_in_parallel(layout, 768, 32_000, 4_000));
}

#[test]
#[ignore = "long tier: writes 2.4 GB to each of three nodes"]
fn parallel_writes_of_gigabytes_stay_within_the_budget_of_three_nodes() {
    DEFAULT_LAYOUTS.into_iter().for_each(|layout| load_and_update_in_parallel(layout, 2048, 400_000, 1024));
}

#[test]
#[ignore = "long tier: writes 4 GB to each of three nodes"]
fn four_loads_of_a_gigabyte_stay_within_the_budget_of_three_nodes() {
    for layout in DEFAULT_LAYOUTS {
        let (cluster, clients) = load_in_parallel(layout, 2048, 1_000_000, 1024);
        for (table, mut client) in clients {
            assert_eq!(rows(&mut client, &format!("SELECT count(*) FROM {table}")), ["1000000"]);
        }
        cluster.wait_for_default_groups().expect("all members should follow");
        (1..=3).for_each(|id| assert_peak_below(cluster.node(id), 2048));
    }
}

#[test]
fn open_transactions_spill_beyond_the_budget() {
    let cluster = start(1, SMALL_BUDGET_MIB);
    let mut client = connect(cluster.node(1));
    // The long key keeps the values in their rows, so that the updates write no new keys.
    run(&mut client, "CREATE TABLE t (id int, name text, pad text, PRIMARY KEY (id, name))");
    run(&mut client, "INSERT INTO t SELECT g, repeat('k', 1100), '' FROM generate_series(0, 4000) g");
    let widen = |part: usize| format!("UPDATE t SET pad = repeat('x', 100000) WHERE id / 500 = {part}");
    let mut holders: Vec<_> = (0..8).map(|_| connect(cluster.node(1))).collect();
    for (part, holder) in holders.iter_mut().enumerate() {
        run(holder, &format!("BEGIN; {}", widen(part)));
    }
    run(&mut client, "UPDATE t SET pad = 'small' WHERE id = 4000");
    holders.iter_mut().for_each(|holder| run(holder, "ROLLBACK"));
    run(&mut client, &widen(0));
    assert_peak_below(cluster.node(1), SMALL_BUDGET_MIB);
}

/// A large statement is written in several calls, unless a constraint depends on all of its rows.
#[test]
fn constraints_see_all_rows_of_a_large_statement() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE, e int, n int, pad text)",
        "INSERT INTO t SELECT g, g, g, g, repeat('x', 20000) FROM generate_series(1, 600) g",
        "UPDATE t SET n = n + 1, pad = pad",
        "UPDATE t SET id = id + 1",
        "UPDATE t SET u = u + 1, pad = pad",
        "CREATE UNIQUE INDEX ON t ((e * 2))",
        "UPDATE t SET e = e + 1, pad = pad",
    ] {
        run(&mut client, sql);
    }
    assert_eq!(rows(&mut client, "SELECT count(*), min(id) FROM t WHERE (u, e, n) = (id, id, id)"), ["600,2"]);
    run(&mut client, "DELETE FROM t");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["0"]);
}

#[test]
fn all_memory_of_a_statement_counts() {
    let cluster = start(1, SMALL_BUDGET_MIB);
    let mut client = connect(cluster.node(1));
    run(
        &mut client,
        "CREATE FUNCTION argument(s text, n int) RETURNS int LANGUAGE plpgsql
           AS $$ BEGIN IF n = 0 THEN RETURN octet_length(s); END IF; RETURN argument(s || 'x', n - 1); END $$;
         CREATE FUNCTION operand(n int) RETURNS text LANGUAGE sql
           AS $$ SELECT CASE WHEN n > 0 THEN least(repeat('x', 2000000 + n), operand(n - 1)) END $$",
    );
    for sql in ["SELECT argument(repeat('x', 10000000), 80)", "SELECT operand(400) IS NULL"] {
        assert_eq!(expect_sql_error(&mut client, sql).0, "53200", "{sql}");
        assert_eq!(rows(&mut client, "SELECT argument('x', 5)"), ["6"]);
    }
    assert_peak_below(cluster.node(1), SMALL_BUDGET_MIB * 5 / 4);
}

#[test]
fn the_planner_keeps_no_large_values_of_its_estimates() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, s text)");
    run(&mut client, "INSERT INTO t SELECT g, left(md5(g::text), 8) FROM generate_series(1, 2000) g");
    run(&mut client, "ANALYZE t");
    for n in 0..12 {
        run(&mut client, &format!("EXPLAIN SELECT * FROM t x JOIN t y ON repeat(x.s, 7000 + {n}) LIKE y.s"));
    }
    assert_peak_below(&atoll, 400);
}
