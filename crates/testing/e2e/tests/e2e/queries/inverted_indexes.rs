//! Tests that GiST, GIN and the other inverted indexes find the rows that a scan finds, and read few others.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, rows_read, run, verify_findings};
use atoll_e2e::wire::Client;

/// `plain` has the rows of `indexed`, but no index.
const TABLES: &str = r#"
    CREATE EXTENSION pg_trgm; CREATE EXTENSION ltree; CREATE EXTENSION citext;
    CREATE EXTENSION btree_gist; CREATE EXTENSION btree_gin;
    CREATE TYPE floatrange AS RANGE (subtype = float8);
    CREATE TYPE spanrange AS RANGE (subtype = interval);
    CREATE TABLE plain (
        id int PRIMARY KEY, room int, during tstzrange, slot int4range, days datemultirange, tiny floatrange,
        price numrange, age spanrange, spot point, area box, shape polygon, disc circle, net cidr, host inet,
        path ltree, name text COLLATE "en-x-icu", email citext, doc jsonb, tags int[], words tsvector, seen timestamp
    );
    INSERT INTO plain SELECT g, g % 50, tstzrange(t, t + '90 min'), int4range(g * 10, g * 10 + 10),
        datemultirange(daterange(d, d + 1), daterange(d + 2, d + 3)), floatrange(g * 1e-200, (g + 2) * 1e-200),
        numrange(1e12 + g / 100.0, 1e12 + g / 100.0 + 0.02), spanrange(g * interval '1 s', (g + 1) * interval '1 s'),
        point(p[0] / 1e9, p[1] / 1e9), box(p, p + point(1.5, 1.5)), polygon(5, circle(p, 1)), circle(p, 0.6),
        ('10.0.0.0'::inet + g * 256)::cidr, '2001:db8::'::inet + g * 16, text2ltree('top.a' || g % 100 || '.b' || g),
        upper(substr(md5(g::text), 1, 8)) || ' İzmir', 'User' || g * 7 || '@example.org',
        jsonb_build_object('a', g % 31, 'b', jsonb_build_array(jsonb_build_object('c', g % 29))),
        ARRAY[g % 7, 10 + g % 11, 30 + g % 13],
        to_tsvector('simple', 'w' || g % 20 || ' x' || g % 21 || ' y' || g || ' yy' || g), '2020-01-01'::date + g
      FROM generate_series(1, 1000) g, LATERAL (
        SELECT '2025-01-01 00:00Z'::timestamptz + g / 50 * interval '2 h', '2020-01-01'::date + g,
          point(g % 40 - 20, g / 40 - 12)
      ) v (t, d, p);
    UPDATE plain SET net = set_masklen(net, 24);
    INSERT INTO plain (id, slot, price, area, disc, net, path) VALUES
        (-1, 'empty', '(,)', '(NaN,0),(1,1)', '<(0,0),1e30>', '10.0.0.0/8', 'top'),
        (-2, '(,0)', '[Infinity,NaN]', '(-Infinity,-Infinity),(Infinity,Infinity)', NULL, '0.0.0.0/0', '');
    CREATE TABLE indexed (LIKE plain INCLUDING ALL) WITH (fragments = 3);
    ALTER TABLE indexed ADD EXCLUDE USING gist (slot WITH &&);
    CREATE INDEX ON indexed USING gist (room, during);
    CREATE INDEX ON indexed USING gist (days);
    CREATE INDEX ON indexed USING gist (tiny, price, age);
    CREATE INDEX ON indexed USING spgist (spot);
    CREATE INDEX ON indexed USING gist (area, shape, disc);
    INSERT INTO indexed SELECT * FROM plain;
    CREATE INDEX ON indexed USING gist (net inet_ops, host inet_ops);
    CREATE INDEX ON indexed USING gist (path);
    CREATE INDEX ON indexed USING gist (name gist_trgm_ops);
    CREATE INDEX ON indexed USING gin (email gin_trgm_ops);
    CREATE INDEX ON indexed USING gin (doc jsonb_path_ops);
    CREATE INDEX ON indexed USING gin (tags, words, id);
    CREATE INDEX ON indexed USING brin (seen);
    ANALYZE"#;

/// Each of these holds for some rows.
const CONDITIONS: &str = "
    room = 7 AND during && '[2025-01-01 03:00Z,2025-01-01 07:00Z)'
    room IN (7, 8) AND during @> '2025-01-01 04:30Z'::timestamptz
    slot && '[95,131)'
    '[95,131)' @> slot
    slot -|- '[100,200)'
    slot << '[50,60)'
    slot = 'empty'
    4321 <@ slot
    slot && ANY ('{\"[5,25)\",\"[9000,9001)\"}')
    slot @> 55 OR area @> point '(3,3)'
    days @> '2021-01-01'::date
    tiny && floatrange(500e-200, 501e-200)
    price @> 1000000000005.005
    price @> 'Infinity'::numeric
    age @> interval '5 min'
    spot <@ box '(-1e-9,-1e-9),(2e-9,1e-9)'
    circle '<(0,0),2e-9>' @> spot
    area && box '(-0.1,-0.1),(0.1,0.1)'
    shape @> point '(5,5)'
    disc <@ circle '<(7,-3),2>'
    disc && circle '<(1e6,0),1>'
    net >>= '10.1.7.9'
    net << '10.2.8.0/22'
    host <<= '2001:db8::100/120'
    host BETWEEN '2001:db8::200' AND '2001:db8::280'
    path <@ 'top.a7'
    path @> 'top.a7.b107.c'
    path ~ 'top.a12.*{1}'
    name ILIKE '%c4ca42%'
    name ILIKE '%c4ca4238 İZ%'
    name LIKE ANY ('{C4CA%,%81E728%}')
    name ~* '^(c4ca|c81e)[0-9]+'
    name % 'c4ca4238 x'
    email LIKE '%USER4207@%'
    doc @> '{\"a\": 3, \"b\": [{\"c\": 5}]}'
    doc @@ '$.a == 3 && $.b[*].c == 5'
    doc @? '$.b ? (@.c == 5 && $.a == 3)'
    tags @> '{1,11,31}'
    tags = '{2,12,32}'
    words @@ 'w3 & x4'
    words @@ 'y77:* | yy77:*'
    words @@ 'w3' AND tags && '{31}'
    seen BETWEEN '2021-01-01' AND '2021-01-05'";

/// The number of rows that a search may read although they do not match.
const SLACK: u64 = 25;

fn check_conditions(client: &mut Client, counts_rows: bool) {
    let mut excesses = Vec::new();
    for condition in CONDITIONS.trim().lines() {
        let query = |table: &str| format!("SELECT id FROM {table} WHERE {condition} ORDER BY -id");
        let expected = rows(client, &query("plain"));
        assert!(!expected.is_empty(), "{condition}");
        assert_eq!(rows(client, &query("indexed")), expected, "{condition}");
        let read = if counts_rows { rows_read(client, &query("indexed")) } else { 0 };
        if read > expected.len() as u64 + SLACK {
            excesses.push(format!("{condition}: {read} rows for {}", expected.len()));
        }
    }
    assert_eq!(excesses, [""; 0]);
}

#[test]
fn inverted_indexes_find_their_rows_and_read_few_others() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    TABLES.split(';').for_each(|statement| run(client, statement));
    check_conditions(client, true);

    // The operand can come from another table, or narrow nothing.
    let join = "SELECT a.id, b.id FROM plain a JOIN % b ON b.area && a.area WHERE a.id IN (5, 600) ORDER BY 1, 2";
    assert_eq!(rows(client, &join.replace('%', "indexed")), rows(client, &join.replace('%', "plain")));
    assert!(rows_read(client, &join.replace('%', "indexed")) < 100);
    let many = "SELECT count(*) FROM indexed a JOIN indexed b ON b.slot && a.slot";
    assert!(!rows(client, &format!("EXPLAIN {many}")).concat().contains("Materialize"));
    assert_eq!(rows(client, many), ["1001"]);
    run(client, "PREPARE containing (int4range) AS SELECT count(*) FROM indexed WHERE slot @> $1");
    for (operand, count) in [("'[11,12)'", "1"), ("'empty'", "1002"), ("NULL", "0"), ("'[21,22)'", "1")] {
        assert_eq!(rows(client, &format!("EXECUTE containing ({operand})")), [count]);
    }

    // A search sees the transaction's own writes. The start of `slot` is not in the B-tree of its constraint.
    run(client, "BEGIN");
    for table in ["plain", "indexed"] {
        let change = "slot = int4range(lower(slot) + 6, upper(slot)), room = room + 1, area = area + point(1, 0)";
        run(client, &format!("UPDATE {table} SET {change} WHERE id % 3 = 1 AND id < 400"));
        run(client, &format!("DELETE FROM {table} WHERE path <@ 'top.a9'"));
    }
    check_conditions(client, false);
    run(client, "COMMIT");
    assert_eq!(expect_sql_error(client, "INSERT INTO indexed (id, slot) VALUES (0, '[47,48)')").0, "23P01");
    assert_eq!(verify_findings(client, "VERIFY TABLE indexed"), [""; 0]);
}

#[test]
fn leaderless_tables_only_record_gist_indexes() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE model (id int PRIMARY KEY, slot int4range); CREATE INDEX ON model USING gist (slot)");
    run(client, "CREATE TABLE copy (LIKE model INCLUDING ALL) WITH (replication = 'leaderless')");
    run(client, "CREATE INDEX later ON copy USING spgist (slot)");
    run(client, "INSERT INTO model VALUES (1, '[1,5)')");
    run(client, "ALTER TABLE model SET (replication = 'leaderless')");
    assert_eq!(rows(client, "SELECT id FROM model WHERE slot @> 2"), ["1"]);
    // The same change converts a column of object IDs.
    run(client, "CREATE TABLE named (id int PRIMARY KEY, rel regclass, slot int4range)");
    run(client, "CREATE INDEX plain ON named USING gist (slot); CREATE INDEX wide ON named USING gist (rel, slot)");
    run(client, "INSERT INTO named VALUES (1, 'copy', '[1,5)')");
    run(client, "ALTER TABLE named SET (replication = 'leaderless')");
    assert_eq!(rows(client, "SELECT rel FROM named WHERE slot @> 2"), ["copy"]);
    let recorded = rows(client, "SELECT name FROM atoll.outdated_indexes WHERE reason = 'only recorded' ORDER BY 1");
    assert_eq!(recorded, ["copy_slot_idx", "later", "model_slot_idx", "plain", "wide"]);
}

#[test]
fn serializable_searches_conflict_only_with_rows_that_they_would_find() {
    let atoll = Atoll::start();
    let first = &mut connect(&atoll);
    let second = &mut connect(&atoll);
    run(first, "CREATE TABLE stays (id int PRIMARY KEY, nights int4range); CREATE INDEX ON stays USING gist (nights)");
    run(first, "INSERT INTO stays SELECT g, int4range(g * 100, g * 100 + 5) FROM generate_series(1, 1000) g; ANALYZE");
    for (id, starts, conflicts) in [(2000, [1050, 2050], false), (3000, [3050, 3052], true)] {
        let mut clients = [&mut *first, &mut *second];
        let mut succeeds = true;
        for (client, start) in clients.iter_mut().zip(starts) {
            run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
            assert_eq!(
                rows(client, &format!("SELECT count(*) FROM stays WHERE nights && int4range({start}, {start} + 5)")),
                ["0"]
            );
        }
        for (client, start) in clients.iter_mut().zip(starts) {
            let insert = format!("INSERT INTO stays VALUES ({id} + {start}, int4range({start}, {start} + 5)); COMMIT");
            succeeds &= client.query(&insert).is_ok();
        }
        assert_eq!(succeeds, !conflicts);
    }
}
