//! Tests queries whose unusual rows come after the first rows of the result, or after an effect.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};

const SETUP: &[&str] = &[
    "CREATE TABLE h (id int PRIMARY KEY, t text, kind int, y int, n numeric, wide numeric(30), d date)",
    "INSERT INTO h SELECT g, g, 1, 1, g, g, '2020-01-01' FROM generate_series(1, 10000) g",
    "INSERT INTO h VALUES (10001, 'n/a', 2, 0, 'NaN', 1e29, 'infinity'), (10002, '', NULL, 0, 1e50, 0, NULL)",
    "CREATE TABLE kinds (kind int PRIMARY KEY, name text, zero int)",
    "INSERT INTO kinds VALUES (1, 'number', 0), (2, 'word', 0)",
    "CREATE SEQUENCE s",
];

const QUERIES: &[&str] = &[
    r"SELECT id FROM h WHERE t ~ '^\d+$' AND t::int > 5",
    "SELECT id FROM h WHERE kind + 0 = 1 AND t::int > 5",
    "SELECT id FROM h WHERE y <> 0 AND id / y > 5 AND id / y < 20000",
    "SELECT id FROM h WHERE abs(y) > 0 AND id / y > 5",
    "SELECT id FROM h WHERE y = 0 OR t::int > 5",
    "SELECT id, y <> 0 AND id / y > 5, lag(y = 0 OR id / y > 5) OVER (ORDER BY id) FROM h",
    "SELECT count(*) FILTER (WHERE y <> 0 AND id / y > 5) FROM h",
    "SELECT id FROM h JOIN kinds k ON h.kind = k.kind AND y <> zero AND id / (y - zero) > 5",
    "SELECT id FROM h WHERE kind = (SELECT kind FROM kinds WHERE name = 'number') AND t::int > 5",
    r"WITH m AS MATERIALIZED (SELECT * FROM h WHERE t ~ '^\d+$') SELECT id FROM m WHERE t::int > 5",
    "WITH m AS MATERIALIZED (SELECT id, t::int AS v FROM h JOIN kinds USING (kind) WHERE name = 'number') \
     SELECT id FROM m WHERE v > 5 AND id > 7",
    "SELECT id FROM (SELECT id, t FROM h JOIN kinds USING (kind) WHERE name = 'number' OFFSET 0) m WHERE t::int > 5",
    "SELECT round(n, 2), floor(n), nullif(n, 1e50)::numeric(10, 2), wide * wide, extract(year FROM d) FROM h",
    "SELECT round(sum(n), 2) FROM h GROUP BY id",
    "SELECT id, extract(year FROM max(d)) FROM h GROUP BY id",
    "SELECT (SELECT sum(t::int) FROM h WHERE h.y + 0 = k.kind) FROM kinds k",
];

/// Without effects, these return rows before they reach the unusual ones. The last one is too large for memory.
const STREAMED: &[&str] = &[
    QUERIES[0],
    "SELECT id, wide * wide, (SELECT count(*) FROM kinds) FROM h",
    "SELECT id, repeat(min(t), 150) FROM h GROUP BY id",
];

fn compare_with_postgres(server: &dyn Server, one_in: usize) {
    let postgres = PostgreSql::start();
    let mut clients = [connect(&postgres), connect(server)];
    for client in &mut clients {
        SETUP.iter().for_each(|sql| run(client, sql));
    }
    // In whatever order the rows arrive, a query with effects cannot start again once it has one.
    let with_effects =
        QUERIES.iter().map(|query| format!("SELECT *, CASE WHEN random() < 0 THEN nextval('s') END FROM ({query}) q"));
    for query in atoll_e2e::sample(with_effects.chain(STREAMED.iter().copied().map(str::to_owned)), one_in) {
        let [expected, actual] = clients.each_mut().map(|client| {
            let mut found = rows(client, &query);
            found.sort();
            found
        });
        assert!(expected == actual, "{query}");
    }
    let [_, client] = &mut clients;
    run(client, "CREATE TABLE totals (id int, total numeric(70))");
    run(client, "INSERT INTO totals SELECT nextval('s'), sum(wide * wide) FROM h");
    assert_eq!(rows(client, "SELECT id, total > 1e58 FROM totals"), ["1,t"]);
}

#[test]
fn guards_and_unusual_numbers_work_in_batches() {
    compare_with_postgres(&Atoll::start(), 1);
}

#[test]
fn guards_and_unusual_numbers_work_on_three_nodes() {
    compare_with_postgres(Cluster::start_spread(3).node(1), 3);
}

/// Scanning the inner table for each outer row would visit 150 million rows.
#[test]
fn subqueries_under_policies_do_not_scan_for_each_row() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY, x int, tenant int, secret text)",
        "INSERT INTO t SELECT g, g, g % 2, CASE g % 2 WHEN 0 THEN '1' ELSE 'hidden' END FROM generate_series(1, 24000) g",
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON t USING (tenant = 0)",
        "CREATE ROLE reader; GRANT SELECT ON t TO reader",
        "SET ROLE reader; SET statement_timeout = '60s'",
    ] {
        run(&mut client, sql);
    }
    for (condition, count) in [
        ("NOT EXISTS (SELECT 1 FROM t i WHERE i.x = o.id)", "0"),
        ("NOT EXISTS (SELECT 1 FROM t i WHERE i.x = o.id + 1 AND i.secret::int = 1)", "12000"),
        ("(SELECT sum(i.secret::int) FROM t i WHERE i.x = nullif(o.id, 100) / 2) = 1", "5999"),
    ] {
        assert_eq!(rows(&mut client, &format!("SELECT count(*) FROM t o WHERE {condition}")), [count], "{condition}");
    }
}
