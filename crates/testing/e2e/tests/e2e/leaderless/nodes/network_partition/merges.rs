//! Tests that writes from both sides of a partition are merged: counters, sets, request IDs, indexes and cached
//! results.

use super::{HEALED, PARTITIONED};
use crate::leaderless::nodes::scenarios::PhaseSync;
use crate::leaderless::nodes::{NODES, SharedCluster, is_failover_error};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS};

/// A row's value before the partition (if it exists), the writes on node 1, the writes on node 3, and its final value.
type Case = (Option<&'static str>, &'static [&'static str], &'static [&'static str], Option<&'static str>);

/// Runs `cases` on a table `(id, v)`, with one row per case.
fn check_merges(cluster: &SharedCluster, phases: &PhaseSync, table: &str, kind: &str, cases: &[Case]) {
    cluster.run(
        2,
        &format!("CREATE TABLE {table} (id int PRIMARY KEY, v {kind}) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    let select_sql = format!("SELECT id, v FROM {table} ORDER BY id");
    let before = (0..).zip(cases).filter_map(|(id, case)| Some(format!("({id}, '{}')", case.0?)));
    let before = format!("INSERT INTO {table} VALUES {} RETURNING *", before.collect::<Vec<_>>().join(", "));
    cluster.await_rows(&NODES, &select_sql, &cluster.run(2, &before));

    phases.wait_for(PARTITIONED);
    for (id, (_, first, second, _)) in cases.iter().enumerate() {
        for (node, writes) in [(1, first), (3, second)] {
            for write in *writes {
                let sql = match write.split_once(' ') {
                    Some(("INSERT", value)) => format!("INSERT INTO {table} VALUES ({id}, '{value}')"),
                    Some(("UPSERT", value)) => format!(
                        "INSERT INTO {table} VALUES ({id}, {value}) ON CONFLICT (id) DO UPDATE SET v = {table}.v + {value}"
                    ),
                    Some(("SET", value)) => format!("UPDATE {table} SET v = {value} WHERE id = {id}"),
                    _ => format!("{write} FROM {table} WHERE id = {id}"),
                };
                cluster.run(node, &sql);
            }
        }
    }

    phases.wait_for(HEALED);
    let after: Vec<String> = (0..).zip(cases).filter_map(|(id, case)| Some(format!("{id},{}", case.3?))).collect();
    cluster.assert_converges_to(table, &select_sql, &after);
    let lost_updates_sql =
        format!("SELECT * FROM atoll.lost_updates WHERE table_name = '{table}' AND operation <> 'DELETE'");
    assert_eq!(cluster.run(2, &lost_updates_sql), NO_ROWS);
}

pub fn counters(cluster: &SharedCluster, phases: &PhaseSync) {
    const ADD_HUGE: &[&str] = &["SET v + 9000000000000000000"];
    const SUBTRACT_HUGE: &[&str] = &["SET v - 9000000000000000000"];
    let cases: &[Case] = &[
        (Some("10"), &["SET v + 1", "SET v + 2"], &["SET v + 100", "SET v - 1000"], Some("-887")),
        (Some("10"), &["SET 100"], &["SET v + 5"], Some("105")),
        (Some("10"), &["SET 0"], &["SET 0"], Some("-10")),
        (None, &["INSERT 3"], &["INSERT 4"], Some("7")),
        (None, &["UPSERT 1", "UPSERT 1"], &["UPSERT 1", "UPSERT 1", "UPSERT 1"], Some("5")),
        (Some("10"), &["SET v + 1", "DELETE"], &["SET v + 5"], Some("5")),
        (Some("10"), &["SET v + 5"], &["DELETE"], Some("5")),
        (Some("10"), &["DELETE", "INSERT 1"], &["DELETE", "INSERT 2"], Some("3")),
        (Some("10"), &["SET v + 1", "DELETE"], &["DELETE"], None),
        (Some("0"), ADD_HUGE, ADD_HUGE, Some("9223372036854775807")),
        (Some("0"), SUBTRACT_HUGE, SUBTRACT_HUGE, Some("-9223372036854775808")),
    ];
    check_merges(cluster, phases, "counters", "counter", cases);
    // An assignment without concurrent writes sets the exact value, whatever each site has contributed.
    cluster.run(2, "UPDATE counters SET v = 1");
    cluster.assert_converges_to("counters", "SELECT DISTINCT v FROM counters", &["1"]);
}

pub fn sets(cluster: &SharedCluster, phases: &PhaseSync) {
    let cases: &[Case] = &[
        (Some("{m}"), &["SET v || ARRAY['z']"], &["SET v || ARRAY['a', 'z']"], Some("{a,m,z}")),
        (Some("{m,n}"), &["SET array_remove(v, 'm')"], &["SET v || ARRAY['a']"], Some("{a,n}")),
        (Some("{m,n}"), &["SET '{m}'"], &["SET '{n}'"], Some("{}")),
        // The later removal did not observe the concurrent re-add, so the element remains.
        (Some("{m}"), &["SET '{}'", "SET '{m}'"], &["SET '{}'"], Some("{m}")),
        (Some("{}"), &["SET '{a}'"], &["SET '{a}'", "SET '{}'"], Some("{a}")),
        (None, &["INSERT {b}"], &["INSERT {a}"], Some("{a,b}")),
        (Some("{m}"), &["SET '{a,m}'"], &["DELETE"], Some("{a}")),
    ];
    check_merges(cluster, phases, "sets", "text_set", cases);
    cluster.run(2, "UPDATE sets SET v = '{}'");
    cluster.assert_converges_to(
        "sets",
        "SELECT cardinality(v), count(*) FROM sets GROUP BY 1",
        &[format!("0,{}", cases.len())],
    );
}

pub fn requests(cluster: &SharedCluster, phases: &PhaseSync) {
    let add = |request: &str, amount: u32| {
        let upsert = "ON CONFLICT (id) DO UPDATE SET n = orders.n + excluded.n";
        format!("SET atoll.request_id = '{request}'; INSERT INTO orders VALUES (1, {amount}), (2, {amount}) {upsert}")
    };
    let assert_duplicate = |id: usize, request: &str| {
        let (client, outcome) = cluster.run_with_retry(id, &add(request, 1), is_failover_error);
        assert_eq!(outcome.err().as_ref().and_then(|error| error.sqlstate()), Some("23505"), "{request} on node {id}");
        assert_eq!(client.constraint(), Some("atoll_request_id"));
    };
    let select_sql = "SELECT n FROM orders";
    cluster.run(
        1,
        &format!("CREATE TABLE orders (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    cluster.run(1, &add("before", 1));
    cluster.await_rows(&NODES, select_sql, &["1", "1"]);

    phases.wait_for(PARTITIONED);
    assert_duplicate(3, "before");
    for (request, amount, nodes) in
        [("twice", 10, &[1, 3][..]), ("again", 100, &[3, 1]), ("here", 1000, &[1]), ("there", 10_000, &[3])]
    {
        for id in nodes {
            cluster.run(*id, &add(request, amount));
        }
    }
    cluster.await_rows(&[2], select_sql, &["1111", "1111"]);
    assert_duplicate(2, "here");

    phases.wait_for(HEALED);
    // A request that ran on both sides of the partition was counted twice, so one replica undoes its duplicate
    // increments. The undo is an ordinary write, so it arrives only after the two sides' counters have first been
    // merged.
    cluster.await_rows(&NODES, select_sql, &["11111", "11111"]);
    for id in NODES {
        ["twice", "again", "here", "there"].into_iter().for_each(|request| assert_duplicate(id, request));
    }
    cluster.assert_converges_to("orders", select_sql, &["11111", "11111"]);
}

pub fn indexes(cluster: &SharedCluster, phases: &PhaseSync) {
    let options = format!("{THREE_REPLICAS}, fragments = 2, replicas = 3, conflict = 'crdt', cache_ttl = '1 h'");
    let columns = "id int PRIMARY KEY, city text, n counter";
    cluster.run(2, &format!("CREATE TABLE people ({columns}) PARTITION BY HASH (id) WITH ({options})"));
    cluster.run(2, "CREATE INDEX by_city ON people (city); CREATE INDEX by_n ON people (n)");
    cluster.run(2, "INSERT INTO people SELECT g, 'c' || g, 1000 * g FROM generate_series(1, 1000) g");
    cluster.await_rows(&NODES, "SELECT count(*) FROM people", &["1000"]);

    phases.wait_for(PARTITIONED);
    cluster.run(1, "UPDATE people SET city = 'oslo', n = n + 1 WHERE id <= 2; DELETE FROM people WHERE id = 3");
    cluster.run(3, "UPDATE people SET city = 'rome', n = n + 2 WHERE id = 2; INSERT INTO people VALUES (0, 'oslo')");

    phases.wait_for(HEALED);
    cluster.await_convergence("people");
    for (index, condition, expected) in [
        ("by_city", "city = 'oslo'", &["0", "1"][..]),
        ("by_city", "city = 'rome'", &["2"]),
        ("by_city", "city = 'c2'", &[]),
        ("by_city", "city = 'c3'", &[]),
        ("by_n", "n = 2003", &["2"]),
        ("by_n", "n = 2002", &[]),
        ("by_n", "n = 2001", &[]),
    ] {
        let sql = format!("SELECT id FROM people WHERE {condition}");
        for id in NODES {
            let mut actual = cluster.run(id, &sql);
            actual.sort();
            assert_eq!(actual, expected, "on node {id}, {sql}");
        }
        let plan = cluster.run(2, &format!("EXPLAIN (INTERNAL) {sql}")).join("\n");
        assert!(plan.contains(index), "{plan}");
    }

    // A change replicated from another node invalidates a cached result.
    let cached_sql = "SELECT count(*) FROM people WHERE city < 'c'";
    cluster.await_rows(&[NODES, NODES].concat(), cached_sql, &["0"]);
    cluster.run(1, "UPDATE people SET city = 'bern' WHERE id = 7");
    cluster.await_rows(&NODES, cached_sql, &["1"]);
}
