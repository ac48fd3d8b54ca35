//! Tests that writes from both sides of a partition are merged: counters, sets, request IDs, indexes and cached
//! results.

use super::{CUT, HEALING};
use crate::leaderless::nodes::stories::Cue;
use crate::leaderless::nodes::{Bed, NODES, is_between_terms};
use crate::leaderless::{NOTHING, THREE};

/// A row's value before the partition (if it exists), the writes on node 1, the writes on node 3, and its final value.
type Case = (Option<&'static str>, &'static [&'static str], &'static [&'static str], Option<&'static str>);

/// Runs `cases` on a table `(id, v)`, with one row per case.
fn merge(bed: &Bed, cue: &Cue, table: &str, kind: &str, cases: &[Case]) {
    bed.run(2, &format!("CREATE TABLE {table} (id int PRIMARY KEY, v {kind}) WITH ({THREE}, conflict = 'crdt')"));
    let all = format!("SELECT id, v FROM {table} ORDER BY id");
    let before = (0..).zip(cases).filter_map(|(id, case)| Some(format!("({id}, '{}')", case.0?)));
    let before = format!("INSERT INTO {table} VALUES {} RETURNING *", before.collect::<Vec<_>>().join(", "));
    bed.shows(&NODES, &all, &bed.run(2, &before));

    cue.after(CUT);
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
                bed.run(node, &sql);
            }
        }
    }

    cue.after(HEALING);
    let after: Vec<String> = (0..).zip(cases).filter_map(|(id, case)| Some(format!("{id},{}", case.3?))).collect();
    bed.ends_with(table, &all, &after);
    let lost = format!("SELECT * FROM atoll.lost_updates WHERE table_name = '{table}' AND operation <> 'DELETE'");
    assert_eq!(bed.run(2, &lost), NOTHING);
}

pub fn counters(bed: &Bed, cue: &Cue) {
    const MUCH: &[&str] = &["SET v + 9000000000000000000"];
    const LITTLE: &[&str] = &["SET v - 9000000000000000000"];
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
        (Some("0"), MUCH, MUCH, Some("9223372036854775807")),
        (Some("0"), LITTLE, LITTLE, Some("-9223372036854775808")),
    ];
    merge(bed, cue, "counters", "counter", cases);
    // An assignment without concurrent writes sets the exact value, whatever each site has contributed.
    bed.run(2, "UPDATE counters SET v = 1");
    bed.ends_with("counters", "SELECT DISTINCT v FROM counters", &["1"]);
}

pub fn sets(bed: &Bed, cue: &Cue) {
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
    merge(bed, cue, "sets", "text_set", cases);
    bed.run(2, "UPDATE sets SET v = '{}'");
    bed.ends_with("sets", "SELECT cardinality(v), count(*) FROM sets GROUP BY 1", &[format!("0,{}", cases.len())]);
}

pub fn requests(bed: &Bed, cue: &Cue) {
    let add = |request: &str, amount: u32| {
        let upsert = "ON CONFLICT (id) DO UPDATE SET n = orders.n + excluded.n";
        format!("SET atoll.request_id = '{request}'; INSERT INTO orders VALUES (1, {amount}), (2, {amount}) {upsert}")
    };
    let is_done = |id: usize, request: &str| {
        let (client, outcome) = bed.attempt(id, &add(request, 1), is_between_terms);
        assert_eq!(outcome.err().as_ref().and_then(|error| error.sqlstate()), Some("23505"), "{request} on node {id}");
        assert_eq!(client.constraint(), Some("atoll_request_id"));
    };
    let all = "SELECT n FROM orders";
    bed.run(1, &format!("CREATE TABLE orders (id int PRIMARY KEY, n counter) WITH ({THREE}, conflict = 'crdt')"));
    bed.run(1, &add("before", 1));
    bed.shows(&NODES, all, &["1", "1"]);

    cue.after(CUT);
    is_done(3, "before");
    for (request, amount, nodes) in
        [("twice", 10, &[1, 3][..]), ("again", 100, &[3, 1]), ("here", 1000, &[1]), ("there", 10_000, &[3])]
    {
        for id in nodes {
            bed.run(*id, &add(request, amount));
        }
    }
    bed.shows(&[2], all, &["1111", "1111"]);
    is_done(2, "here");

    cue.after(HEALING);
    // One replica undoes its duplicate increments. The undo is an ordinary write, so it arrives after the first merge.
    bed.shows(&NODES, all, &["11111", "11111"]);
    for id in NODES {
        ["twice", "again", "here", "there"].into_iter().for_each(|request| is_done(id, request));
    }
    bed.ends_with("orders", all, &["11111", "11111"]);
}

pub fn indexes(bed: &Bed, cue: &Cue) {
    let options = format!("{THREE}, fragments = 2, replicas = 3, conflict = 'crdt', cache_ttl = '1 h'");
    let columns = "id int PRIMARY KEY, city text, n counter";
    bed.run(2, &format!("CREATE TABLE people ({columns}) PARTITION BY HASH (id) WITH ({options})"));
    bed.run(2, "CREATE INDEX by_city ON people (city); CREATE INDEX by_n ON people (n)");
    bed.run(2, "INSERT INTO people SELECT g, 'c' || g, 1000 * g FROM generate_series(1, 1000) g");
    bed.shows(&NODES, "SELECT count(*) FROM people", &["1000"]);

    cue.after(CUT);
    bed.run(1, "UPDATE people SET city = 'oslo', n = n + 1 WHERE id <= 2; DELETE FROM people WHERE id = 3");
    bed.run(3, "UPDATE people SET city = 'rome', n = n + 2 WHERE id = 2; INSERT INTO people VALUES (0, 'oslo')");

    cue.after(HEALING);
    bed.settle("people");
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
            let mut found = bed.run(id, &sql);
            found.sort();
            assert_eq!(found, expected, "on node {id}, {sql}");
        }
        let plan = bed.run(2, &format!("EXPLAIN {sql}")).join("\n");
        assert!(plan.contains(index), "{plan}");
    }

    // A change replicated from another node invalidates a cached result.
    let kept = "SELECT count(*) FROM people WHERE city < 'c'";
    bed.shows(&[NODES, NODES].concat(), kept, &["0"]);
    bed.run(1, "UPDATE people SET city = 'bern' WHERE id = 7");
    bed.shows(&NODES, kept, &["1"]);
}
