//! Tests that an index delivers the rows in the order of a distance, and reads few others.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, rows_read, run};
use atoll_e2e::wire::Client;

/// `plain` has the rows of `indexed`, but no index. A tenth of them are crowded into a tiny area.
const TABLES: &str = "
    CREATE EXTENSION pg_trgm; CREATE EXTENSION btree_gist;
    CREATE TABLE plain (
        id int PRIMARY KEY, kind int, spot point, area box, shape polygon, disc circle, price float8, seen timestamp,
        name text
    );
    INSERT INTO plain SELECT g, g % 5, p, box(p, p + point(1.5, 1)), polygon(3, circle(p, 1)), circle(p, 0.6),
        g * 7919 % 6007 / 8.0, '2025-01-01'::timestamp + g * 13 % 6007 * interval '1 min', substr(md5((g / 6)::text), 1, 9)
      FROM generate_series(1, 6000) g, LATERAL (SELECT point(g * 37 % 101 - 50, g * 53 % 103 - 50)) v (even),
        LATERAL (SELECT CASE WHEN g % 10 = 0 THEN even * point(1e-5, 0) + point(20.5, 20.5) ELSE even END) w (p);
    INSERT INTO plain (id, spot, disc, price, seen) VALUES
        (-1, NULL, NULL, NULL, NULL), (-2, '(NaN,0)', '<(9,9),1e30>', 'NaN', NULL), (-3, '(Infinity,0)', NULL, 'Infinity', 'infinity');
    CREATE TABLE indexed (LIKE plain INCLUDING ALL) WITH (fragments = 3);
    CREATE INDEX ON indexed USING gist (spot);
    CREATE INDEX ON indexed USING gist (area, shape, disc, seen);
    CREATE INDEX ON indexed USING gist (price);
    CREATE INDEX ON indexed USING gist (name gist_trgm_ops);
    INSERT INTO indexed SELECT * FROM plain;
    ANALYZE";

/// Each clause follows the table, and has the greatest number of rows that it may read.
const CLAUSES: [(&str, u64); 16] = [
    ("ORDER BY spot <-> '(3.3,-7.1)', id LIMIT 5", 400),
    ("ORDER BY point '(0,0)' <-> spot, id DESC LIMIT 7 OFFSET 3", 400),
    ("ORDER BY spot <-> '(20.5,20.5)', id LIMIT 5", 2500),
    ("ORDER BY spot <-> (SELECT spot FROM plain WHERE id = 77), id LIMIT 3", 400),
    ("WHERE kind = 3 ORDER BY spot <-> '(-30,8)', id LIMIT 4", 1000),
    ("WHERE spot <@ box '(1,1),(3,3)' ORDER BY spot <-> '(0,0)', id LIMIT 20", 400),
    ("ORDER BY area <-> point '(-11.2,40)', id LIMIT 5", 400),
    ("ORDER BY shape <-> point '(-11.2,40)', id LIMIT 5", 400),
    ("ORDER BY disc <-> point '(-11.2,40)', id LIMIT 5", 400),
    ("ORDER BY price <-> 300.3, id LIMIT 5", 400),
    ("ORDER BY seen <-> '2025-01-02 03:00', id LIMIT 5", 400),
    ("ORDER BY name <-> 'c4ca4238x', id LIMIT 3", 1000),
    ("ORDER BY name <->> 'c4ca4238', id LIMIT 3", 400),
    ("ORDER BY spot <-> '(1e6,1e6)', id LIMIT 5", u64::MAX),
    ("ORDER BY spot <-> '(NaN,0)', id LIMIT 5", u64::MAX),
    ("ORDER BY name <-> 'zzz', id LIMIT 3", u64::MAX),
];

fn check_rows(client: &mut Client, query: &str) {
    assert_eq!(rows(client, &query.replace('%', "indexed")), rows(client, &query.replace('%', "plain")), "{query}");
}

#[test]
fn nearest_rows_are_those_of_a_sort() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    TABLES.split(';').for_each(|statement| run(client, statement));
    let mut excesses = Vec::new();
    for (clause, max_rows) in CLAUSES {
        check_rows(client, &format!("SELECT id FROM % {clause}"));
        let read = rows_read(client, &format!("SELECT id FROM indexed {clause}"));
        if read > max_rows {
            excesses.push(format!("{clause}: {read} rows"));
        }
    }
    assert_eq!(excesses, [""; 0]);
    let plan = rows(client, "EXPLAIN SELECT id FROM indexed ORDER BY spot <-> '(1,2)' LIMIT 1").concat();
    assert!(plan.contains("using indexed_spot_idx") && plan.contains("Order By: (spot <-> "), "{plan}");

    // The origin can come from an outer row, but not from a row that is joined later.
    let nearest = "SELECT id FROM % ORDER BY spot <-> o.spot, id LIMIT 2";
    let lateral =
        format!("SELECT o.id, n.id FROM plain o, LATERAL ({nearest}) n WHERE o.id IN (-1, 5, 6) ORDER BY 1, 2");
    check_rows(client, &lateral);
    check_rows(
        client,
        "SELECT id FROM (SELECT id, spot, center(area) AS c FROM % WHERE id > 0) t ORDER BY spot <-> c, id LIMIT 3",
    );
    check_rows(client, "SELECT t.id FROM % t JOIN plain o ON o.id = t.id + 1 ORDER BY t.spot <-> o.spot, t.id LIMIT 3");

    // The searches return each row once, also those without a distance, and see the transaction's own writes.
    run(client, "BEGIN; SET LOCAL enable_seqscan = off");
    for table in ["plain", "indexed"] {
        run(client, &format!("UPDATE {table} SET spot = '(0.1,0.1)' WHERE id IN (7, 8)"));
    }
    for distance in ["spot <-> '(0,0)'", "price <-> 5"] {
        let all = format!("SELECT id FROM % ORDER BY {distance}, id LIMIT 7000");
        assert!(rows(client, &format!("EXPLAIN {}", all.replace('%', "indexed"))).concat().contains("Order By"));
        check_rows(client, &all);
    }

    // A later search does not see what the statement's own functions have written.
    let body = "BEGIN UPDATE indexed SET spot = spot + point(3, 0) WHERE id = moved; RETURN moved; END";
    run(client, &format!("CREATE FUNCTION shift(moved int) RETURNS int LANGUAGE plpgsql AS '{body}'"));
    let first = "SELECT id FROM % WHERE kind = 1 ORDER BY spot <-> '(0,0)', id LIMIT 40";
    let shifted = rows(client, &format!("SELECT shift(id) FROM ({}) t", first.replace('%', "indexed")));
    assert_eq!(shifted, rows(client, &first.replace('%', "plain")));
}
