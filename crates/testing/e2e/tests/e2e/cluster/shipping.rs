//! Tests of the statements that run on the node that leads their tables.

use super::TestResult;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;

const SETUP: &str = "
    CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE TABLE users (id int PRIMARY KEY, boss int, name text, mood mood, seen timestamptz, data jsonb);
    CREATE INDEX ON users (lower(name)) WHERE boss > 0;
    CREATE INDEX ON users USING gin (data);
    CREATE TABLE orders (id int PRIMARY KEY, owner int REFERENCES users, total numeric(8, 2), code char(4));
    CREATE INDEX ON orders (owner);
    INSERT INTO users SELECT g, g / 2, 'U' || g, 'glad', '2024-01-01 20:00Z', jsonb_build_object('n', g)
      FROM generate_series(1, 9) g;
    INSERT INTO orders SELECT g, g % 5 + 1, g * 1.5, 'c' || g FROM generate_series(1, 20) g;
    CREATE ROLE tenant;
    GRANT SELECT ON orders TO tenant;
    ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON orders USING (owner = current_setting('app.owner')::int AND current_user = 'tenant');
    CREATE FUNCTION spent(who int) RETURNS numeric LANGUAGE plpgsql
      AS 'BEGIN RETURN (SELECT sum(total) FROM orders WHERE owner = who); END'";

/// Statements that are shipped, each after what precedes it in its transaction.
const SHIPPED: [(&str, &str); 19] = [
    ("", "SELECT u.*, o.* FROM users u LEFT JOIN orders o ON owner = u.id ORDER BY u.id, o.id"),
    ("", "SELECT id, (SELECT avg(total) FROM orders WHERE owner = u.id) FROM users u ORDER BY 1"),
    ("", "SELECT u.id, o.id FROM users u, LATERAL (SELECT * FROM orders WHERE owner = u.id ORDER BY id LIMIT 2) o"),
    ("", "WITH RECURSIVE r AS (SELECT 9 n UNION SELECT boss FROM users JOIN r ON id = n) TABLE r"),
    ("", "SELECT owner, array_agg(code ORDER BY id DESC) FROM orders GROUP BY ROLLUP (owner) ORDER BY 1"),
    ("", "SELECT rank() OVER (ORDER BY id), sum(total) OVER (ORDER BY id RANGE 2 PRECEDING) FROM orders ORDER BY 1"),
    ("", "SELECT id FROM users WHERE mood > 'sad' EXCEPT SELECT owner FROM orders ORDER BY 1"),
    ("", "SELECT id FROM users WHERE lower(name) = 'u4' AND boss > 0"),
    ("", "SELECT id FROM users WHERE data @> '{\"n\": 3}'"),
    ("", "SELECT spent(2)"),
    ("", "SELECT id FROM orders WHERE owner = 2 ORDER BY id LIMIT 2 FOR UPDATE"),
    ("", "UPDATE orders o SET total = total + boss FROM users u WHERE u.id = owner AND u.id = 4 RETURNING o.*"),
    ("", "DELETE FROM orders WHERE owner = 3 RETURNING *"),
    ("SET LOCAL TimeZone = 'Asia/Tokyo'", "SELECT seen::text, seen::date, seen < now() FROM users WHERE id < 3"),
    ("SET LOCAL ROLE tenant; SET LOCAL app.owner = 2", "SELECT sum(id) FROM orders"),
    ("SET LOCAL ROLE tenant; SET LOCAL app.owner = 3", "SELECT sum(id) FROM orders"),
    ("DECLARE c CURSOR FOR TABLE users; FETCH 1 c", "SELECT count(*) FROM users u JOIN orders ON owner = u.id"),
    // The host collects a result of several chunks, and one of the batch executor.
    (
        "",
        "SELECT total / 7, seen - 'epoch', mood FROM orders o, users u, generate_series(1, 7) g ORDER BY o.id, u.id, g",
    ),
    (
        "SET LOCAL atoll.relay = on",
        "SELECT owner, sum(total), avg(total), max(seen), max(seen) - 'epoch', max(code), sum(g)
         FROM orders JOIN users u ON u.id = owner, generate_series(1, 500) g GROUP BY 1 ORDER BY 1",
    ),
];

/// Statements that fail, or that the session's node must run.
const OTHERS: [(&str, &str); 11] = [
    ("ALTER TABLE orders ADD n int DEFAULT 2; DELETE FROM orders WHERE id = 1", "SELECT sum(n) FROM orders"),
    ("", "SELECT id FROM users WHERE ctid BETWEEN '(0,0)' AND '(1,0)'"),
    ("", "SELECT 1 / (id - 3) FROM users"),
    ("", "SELECT repeat(name, 300000) FROM users ORDER BY id"),
    ("", "SELECT (id, name), 'users'::regclass FROM users ORDER BY id"),
    ("", "SELECT current_setting('app.missing') FROM users WHERE id > 100"),
    ("", "INSERT INTO orders VALUES (1, 99)"),
    ("", "INSERT INTO orders VALUES (98, 1), (99, 99)"),
    ("SELECT setseed(0.5)", "SELECT random() FROM users"),
    ("SET LOCAL ROLE tenant", "SELECT count(*) FROM users"),
    ("UPDATE orders SET total = total / 7, code = 'x' WHERE id = 1", "SELECT * FROM orders WHERE id = 1"),
];

const ROUTINES: &str = "
    CREATE TABLE stock (id int PRIMARY KEY, n int CHECK (n >= 0), owner int REFERENCES users INITIALLY DEFERRED);
    INSERT INTO stock SELECT g, 10 FROM generate_series(1, 5) g;
    CREATE TABLE audit (id serial PRIMARY KEY, note text);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
      INSERT INTO audit (note) VALUES (concat_ws(' ', new.id, new.n, current_setting('app.owner', true), new.seen));
      RAISE WARNING 'changed %', new.id;
      RETURN new;
    END $$;
    ALTER TABLE stock ADD seen timestamptz DEFAULT '2024-01-01 20:00Z';
    CREATE TRIGGER note AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION note();
    CREATE PROCEDURE take(amount int, INOUT total bigint) LANGUAGE plpgsql AS $$ BEGIN
      FOR i IN 1..3 LOOP
        BEGIN UPDATE stock SET n = n - amount * i WHERE id = i; EXCEPTION WHEN check_violation THEN NULL; END;
        total := (SELECT sum(n) FROM stock);
      END LOOP;
    END $$";

/// Statements with routines that are shipped whole.
const CALLS: [(&str, &str); 5] = [
    ("", "CALL take(4, NULL)"),
    ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; DELETE FROM stock WHERE id = 5", "CALL take(1, NULL)"),
    ("SET LOCAL TimeZone = 'Asia/Tokyo'; SET LOCAL app.owner = 2", "UPDATE stock SET n = 1 WHERE id < 3 RETURNING *"),
    ("", "DO $$ DECLARE t bigint; BEGIN CALL take(1, t); END $$"),
    ("", "DO $$ BEGIN UPDATE stock SET n = 1; RAISE 'no' USING ERRCODE = 'P0042', HINT = 'ask'; END $$"),
];

/// What makes the host decline a call after it has written. No handler may catch that.
const DECLINED: [&str; 4] = [
    "SET LOCAL app.owner = 4",
    "EXECUTE 'DELETE FROM spr' || 'ead'",
    "EXECUTE 'DELETE FROM ord' || 'ers'",
    "UPDATE stock SET owner = 99 WHERE id = 1",
];

pub(super) fn shipped_count(node: &Node) -> io::Result<u64> {
    node.counter("atoll_shipped_statements_total{outcome=\"answered\"}")
}

fn outcome(client: &mut Client, (before, sql): (&str, &str)) -> String {
    run(client, &format!("BEGIN; {before}"));
    let outcome = match client.query(sql) {
        Ok(reply) => format!("{:?}", reply.rows),
        Err(error) => format!("{error:?} {}", client.detail_and_hint()),
    };
    run(client, "ROLLBACK");
    outcome
}

#[test]
fn shipped_statements_behave_as_at_the_leader() -> TestResult {
    let cluster = Cluster::start(3);
    let first = &mut connect(cluster.node(1));
    run(first, SETUP);
    let leader = "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
                  JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = 'users'";
    let leader: usize = rows(first, leader).concat().parse()?;
    let other = cluster.node(leader % 3 + 1);
    let local = &mut connect(cluster.node(leader));
    let remote = &mut connect(other);
    for case in SHIPPED {
        let before = shipped_count(other)?;
        let expected = outcome(local, case);
        // The second run finds its plan in the cache of the host.
        for _ in 0..2 {
            assert_eq!(outcome(remote, case), expected, "{case:?}");
        }
        assert!(shipped_count(other)? > before, "{case:?} was not shipped");
    }
    for case in OTHERS {
        assert!(outcome(remote, case) == outcome(local, case), "{case:?}");
    }
    // A session that has called `setseed` ships nothing.
    let remote = &mut connect(other);
    // A lock by key needs only one request anyway.
    let before = shipped_count(other)?;
    let by_key = ("", "SELECT seen, mood, name FROM users WHERE id = 2 FOR UPDATE");
    assert_eq!(outcome(remote, by_key), outcome(local, by_key));
    assert_eq!(shipped_count(other)?, before);
    check_snapshot_and_read_set(local, remote);
    check_locks(local, remote);
    check_timeout(remote);
    check_growing_queries(&mut connect(other));
    check_batched_lookups(&mut connect(other));
    check_calls(local, remote, other)?;
    check_sharded_tables(&cluster)?;
    Ok(())
}

fn check_snapshot_and_read_set(local: &mut Client, remote: &mut Client) {
    let count = "SELECT count(*) FROM users u JOIN orders ON owner = u.id WHERE u.id = 6";
    run(remote, &format!("BEGIN ISOLATION LEVEL SERIALIZABLE; {count}"));
    run(local, &format!("BEGIN ISOLATION LEVEL SERIALIZABLE; {count}; INSERT INTO orders VALUES (30, 6); COMMIT"));
    assert_eq!(rows(remote, count), ["0"]);
    assert_eq!(expect_sql_error(remote, "INSERT INTO orders VALUES (31, 6); COMMIT").0, "40001");
    run(remote, "ROLLBACK");
}

fn check_locks(local: &mut Client, remote: &mut Client) {
    let first = "SELECT id FROM orders WHERE owner = 2 ORDER BY id LIMIT 1 FOR UPDATE";
    run(local, &format!("BEGIN; {first}"));
    assert_eq!(rows(remote, &format!("{first} SKIP LOCKED")), ["6"]);
    assert_eq!(expect_sql_error(remote, &format!("{first} NOWAIT")).0, "55P03");
    run(local, "ROLLBACK");
    // Each statement waits for a row that then no longer matches.
    for (id, sql, expected) in [
        (1, first, "6"),
        (
            6,
            "SELECT o.id FROM orders o LEFT JOIN users u ON u.id = o.id WHERE owner = 2 AND o.id < 12 FOR UPDATE OF o",
            "11",
        ),
        (11, "UPDATE orders SET total = 0 WHERE owner = 2 RETURNING id", "16"),
    ] {
        run(local, &format!("BEGIN; UPDATE orders SET owner = 7 WHERE id = {id}"));
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(rows(remote, sql), [expected], "{sql}"));
            let waiting = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";
            await_query_result(local, waiting, &["1"]);
            run(local, "COMMIT");
        });
    }
}

fn check_timeout(remote: &mut Client) {
    let endless =
        "WITH RECURSIVE r AS (SELECT 1 n UNION ALL SELECT id FROM users JOIN r ON id = n) SELECT max(n) FROM r";
    run(remote, "BEGIN; SAVEPOINT s");
    let (sqlstate, _) = expect_sql_error(remote, &format!("SET LOCAL statement_timeout = 200; {endless}"));
    assert_eq!(sqlstate, "57014");
    run(remote, "ROLLBACK TO s");
    assert_eq!(rows(remote, "SELECT count(*) FROM users"), ["9"]);
    run(remote, "COMMIT");
}

/// Repeats short queries, which run on their host's event loop, and then makes them need many batches and the workers.
fn check_growing_queries(client: &mut Client) {
    run(client, "SET atoll.executor = 'rows'");
    for (table, options) in [("in_one_group", ""), ("in_all_groups", "WITH (fragments = 12)")] {
        run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY) {options}"));
        run(client, &format!("INSERT INTO {table} SELECT generate_series(1, 6000)"));
        run(client, &format!("PREPARE {table} AS SELECT id FROM {table} WHERE id <= $1 ORDER BY id LIMIT $2"));
        for (last, limit) in [(0, 9), (1, 9), (9, 9), (6000, 3), (800, 800), (6000, 6000), (9, 9)] {
            let expected: Vec<String> = (1..=i32::min(last, limit)).map(|id| id.to_string()).collect();
            assert_eq!(rows(client, &format!("EXECUTE {table} ({last}, {limit})")), expected, "{table}");
        }
    }
}

/// Joins a table that cannot be shipped, with repeated, missing and NULL keys, and more rows than one batch has.
fn check_batched_lookups(client: &mut Client) {
    run(client, "CREATE TABLE spread (id int PRIMARY KEY, k bigint) WITH (fragments = 3); CREATE INDEX ON spread (k)");
    run(client, "INSERT INTO spread SELECT g, nullif(g % 50, 7) FROM generate_series(1, 150) g");
    let sql = "SELECT a.id, b.id, c.id FROM spread a LEFT JOIN spread b ON b.k = a.id LEFT JOIN spread c ON c.id = a.k
               ORDER BY 1, 2";
    let expected = rows(client, sql);
    run(client, "SET atoll.executor = 'rows'");
    assert_eq!(rows(client, sql), expected);

    // SELECT INTO stops at the first row, so the tenth must not fail it.
    run(client, "CREATE TABLE ordered (id int PRIMARY KEY); INSERT INTO ordered SELECT generate_series(1, 20)");
    for rest in ["a.id WHERE 1 / (a.id - 10) < 5", "a.id + 1 / (a.id - 10)", "a.id AND 1 / (b.k - 10) < 5"] {
        let from = format!("FROM ordered a LEFT JOIN spread b ON b.id = {rest}");
        run(client, &format!("DO 'DECLARE n int; BEGIN SELECT b.k INTO n {from}; END'"));
        assert_eq!(expect_sql_error(client, &format!("SELECT b.k {from}")).0, "22012", "{rest}");
    }
}

/// A statement for one tenant is shipped, also after its transaction has written in other groups.
fn check_sharded_tables(cluster: &Cluster) -> TestResult {
    let node = cluster.node(1);
    let client = &mut connect(node);
    let table = "CREATE TABLE notes (tenant int, id int, n int, PRIMARY KEY (tenant, id))";
    run(client, &format!("{table} PARTITION BY HASH (tenant) WITH (fragments = 12)"));
    run(client, "INSERT INTO notes SELECT t, g, 0 FROM generate_series(1, 12) t, generate_series(1, 3) g");
    // Nothing is shipped for the tenants whose group this node leads.
    cluster.eventually("queries and changes of several tenants are shipped", |_| {
        let mut shipped_tenants = 0;
        run(client, "BEGIN; UPDATE notes SET n = 1");
        for tenant in 1..=12 {
            let before = node.relayed_statements()?;
            run(client, &format!("UPDATE notes SET n = n + id WHERE tenant = {tenant} AND id > 1"));
            assert_eq!(rows(client, &format!("SELECT sum(n) FROM notes WHERE tenant = {tenant}")), ["8"]);
            shipped_tenants += u32::from(node.relayed_statements()? == before + 2);
        }
        assert_eq!(rows(client, "SELECT sum(n) FROM notes"), ["96"]);
        run(client, "ROLLBACK");
        Ok(shipped_tenants > 0)
    })?;
    assert_eq!(rows(client, "SELECT sum(n) FROM notes"), ["0"]);
    Ok(())
}

/// Returns all that a statement has done, and by how much it has raised the node's count of shipped statements.
fn effects(client: &mut Client, node: &Node, (before, sql): (&str, &str)) -> io::Result<(String, u64)> {
    run(client, "SELECT setval('audit_id_seq', 1)");
    run(client, &format!("BEGIN; {before}; SAVEPOINT s"));
    let count = shipped_count(node)?;
    let result = client.query(sql).map(|reply| reply.rows);
    let mut effects = format!("{result:?} {:?}", client.notices());
    let count = shipped_count(node)? - count;
    if result.is_err() {
        effects.push_str(client.detail_and_hint());
        run(client, "ROLLBACK TO s");
    }
    for sql in [
        "SELECT * FROM audit ORDER BY id",
        "SELECT sum(n), currval('audit_id_seq'), (SELECT count(*) FROM spread, orders) FROM stock",
        "SET CONSTRAINTS ALL IMMEDIATE",
    ] {
        effects = format!("{effects} {:?}", client.query(sql).map(|reply| reply.rows));
    }
    run(client, "ROLLBACK");
    Ok((effects, count))
}

fn check_calls(local: &mut Client, remote: &mut Client, other: &Node) -> TestResult {
    run(local, ROUTINES);
    for case in CALLS {
        let (expected, _) = effects(local, other, case)?;
        // On a busy machine, a call can miss its table locks.
        for attempt in 1.. {
            let (actual, shipped) = effects(remote, other, case)?;
            assert_eq!(actual, expected, "{case:?}");
            if shipped == 1 {
                break;
            }
            assert!(attempt < 20, "{case:?} was not shipped whole");
        }
    }
    for step in DECLINED {
        let update = "UPDATE stock SET n = n + 1 WHERE id = 1";
        let sql = format!("DO $$ BEGIN {update}; {step}; {update}; EXCEPTION WHEN OTHERS THEN NULL; END $$");
        assert_eq!(effects(remote, other, ("", &sql))?.0, effects(local, other, ("", &sql))?.0, "{step}");
    }
    let denied = ("SET LOCAL ROLE tenant", "DO 'BEGIN PERFORM FROM orders LIMIT 0; PERFORM FROM stock; END'");
    assert_eq!(outcome(remote, denied), outcome(local, denied));

    // The transaction keeps the lock of the table that the trigger has written, but not that of one that was read.
    run(remote, "BEGIN; DO 'BEGIN UPDATE stock SET n = (SELECT max(id) FROM users) WHERE id = 1; END'; SAVEPOINT s");
    run(local, "BEGIN; LOCK users IN EXCLUSIVE MODE; COMMIT");
    let endless = "SET LOCAL statement_timeout = 300; DO 'BEGIN DELETE FROM stock; LOOP END LOOP; END'";
    assert_eq!(expect_sql_error(remote, endless).0, "57014");
    assert_eq!(expect_sql_error(local, "SET LOCAL lock_timeout = 50; TRUNCATE audit").0, "55P03");
    run(remote, "ROLLBACK TO s; COMMIT");
    assert_eq!(rows(local, "SELECT sum(n), (SELECT count(*) FROM audit) FROM stock"), ["49,1"]);
    Ok(())
}
