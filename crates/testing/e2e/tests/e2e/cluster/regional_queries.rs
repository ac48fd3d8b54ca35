//! Tests that statements read only the fragments and regions that they need, and follow a row that changes its region.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::regions;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, format_row, rows, run};
use atoll_e2e::wire::Client;

/// Starts a node in each of the regions a, b and c.
fn start() -> (Cluster, regions::Distance) {
    let (cluster, distance) = regions::start(&["a", "b", "c"]);
    let sql = "SELECT count(*) FROM atoll.groups WHERE name ~ '_group_' AND problem IS NULL";
    await_query_result(&mut connect(cluster.node(1)), sql, &["3"]);
    (cluster, distance)
}

#[test]
fn values_pass_through_equalities_to_skip_fragments() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    for (schema, layout) in [("plain", ""), ("sharded", "PARTITION BY HASH (t) WITH (fragments = 6)")] {
        run(client, &format!("CREATE SCHEMA {schema}; SET search_path = {schema}"));
        run(client, "CREATE TABLE a (t int, name varchar, id int)");
        run(client, &format!("CREATE TABLE b (t bigint, id int) {layout}"));
        run(client, &format!("CREATE TABLE c (t text, id int) {layout}"));
        run(client, "INSERT INTO a SELECT nullif(g % 8, 7), chr(97 + g % 8), g FROM generate_series(1, 24) g");
        run(client, "INSERT INTO b SELECT t, id FROM a WHERE id % 3 > 0; INSERT INTO c SELECT upper(name), id FROM a");
        run(client, "INSERT INTO c SELECT name, id FROM a");
    }
    run(client, "CREATE COLLATION public.folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false)");
    // Each case has the most fragments of its sharded table that it may read. With 6, it must read them all.
    for (tables, most) in [
        ("a JOIN b x ON x.t = a.t WHERE a.t = 1", 1),
        ("a JOIN b x ON x.t = a.t WHERE a.t IN (1, 2, NULL)", 2),
        ("a JOIN c x ON x.t = a.name WHERE a.name = 'b'", 1),
        ("a LEFT JOIN b x ON x.t = a.t AND x.id = a.id WHERE a.t = 1", 1),
        ("b x RIGHT JOIN a ON x.t = a.t WHERE a.t = 1", 1),
        ("a JOIN a d ON d.t = a.t LEFT JOIN b x ON x.t = d.t WHERE a.t = 1", 1),
        ("a LEFT JOIN (SELECT t, count(*) FROM b x GROUP BY t) g ON g.t = a.t WHERE a.t = 1", 1),
        ("a, LATERAL (SELECT id FROM b x WHERE x.t = a.t ORDER BY id LIMIT 1) l WHERE a.t = 1", 1),
        ("a WHERE t = 1 AND NOT EXISTS (SELECT FROM b x WHERE x.t = a.t AND x.id = a.id)", 1),
        ("a WHERE t = 1 AND id < (SELECT max(id) FROM b x WHERE x.t = a.t)", 1),
        ("b x LEFT JOIN a ON x.t = a.t AND a.t = 1", 6),
        ("b x LEFT JOIN (SELECT * FROM a WHERE t = 1) a ON x.t = a.t", 6),
        ("b x FULL JOIN (SELECT * FROM a WHERE t = 1) a ON x.t = a.t", 6),
        ("b x WHERE NOT EXISTS (SELECT FROM a WHERE a.t = x.t AND a.t = 1)", 6),
        ("a JOIN b x ON x.t = a.t OR x.id = a.id + 1 WHERE a.t = 1", 6),
        ("a JOIN b x ON x.t / 2 = a.t WHERE a.t = 1", 6),
        ("a JOIN c x ON x.t = a.name COLLATE public.folded WHERE a.name = 'b'", 6),
        ("a JOIN (SELECT * FROM b x ORDER BY id LIMIT 5) l ON l.t = a.t WHERE a.t = 1", 6),
        ("a JOIN (SELECT t, rank() OVER (ORDER BY id) FROM b x) w ON w.t = a.t WHERE a.t = 1", 6),
    ] {
        let query = format!("SELECT * FROM {tables}");
        let mut result = |schema: &str, executor: &str| {
            run(client, &format!("RESET ALL; SET search_path = {schema}; SET atoll.{executor}"));
            let mut found = rows(client, &query);
            found.sort();
            (found, rows(client, &format!("EXPLAIN {query}")))
        };
        let (expected, _) = result("plain", "executor = rows");
        assert!(!expected.is_empty(), "{query}");
        for executor in ["executor = rows", "small_plans = off"] {
            let (found, plan) = result("sharded", executor);
            assert_eq!(found, expected, "{query} with {executor}");
            let count = plan.iter().find_map(|line| {
                line.split_once("Fragments of ")?.1.split_once(": ")?.1.split_once(" of 6")?.0.parse().ok()
            });
            let is_expected = count.is_some_and(|count: usize| count <= most && (count == 6) == (most == 6));
            assert!(is_expected, "{query} with {executor}: {plan:#?}");
        }
    }
}

#[test]
fn local_rows_are_found_while_another_region_is_cut_off() -> TestResult {
    let (cluster, mut distance) = start();
    let client = &mut connect(cluster.node(2));
    for sql in [
        "CREATE TABLE products (id int PRIMARY KEY) WITH (replication = 'global')",
        "CREATE TABLE users (home text, id int, email text UNIQUE, visits int DEFAULT 0, PRIMARY KEY (home, id))
         WITH (region_column = 'home')",
        "CREATE TABLE orders (home text, id int, uid int, product int, PRIMARY KEY (home, uid, id))
         WITH (region_column = 'home')",
        "INSERT INTO users SELECT h, g, h || g FROM unnest(ARRAY['a', 'b', 'c']) h, generate_series(1, 50) g",
        "INSERT INTO orders SELECT home, id, id, 1 FROM users; INSERT INTO products VALUES (1); ANALYZE",
    ] {
        run(client, sql);
    }
    // A miss in this region continues in the others.
    let by_email = "SELECT o.home FROM users u JOIN orders o ON (o.home, o.uid) = (u.home, u.id) WHERE email";
    assert_eq!(rows(client, &format!("{by_email} IN ('b1', 'c1', 'none') ORDER BY 1")), ["b", "c"]);
    assert_eq!(rows(client, "UPDATE users SET visits = 7 WHERE email = 'c1' RETURNING home"), ["c"]);
    let upsert = "INSERT INTO users VALUES ('b', 99, 'c1') ON CONFLICT (email) DO UPDATE SET id = 98 RETURNING visits";
    assert_eq!(rows(client, upsert), ["7"]);
    run(client, "INSERT INTO users VALUES ('a', 70, NULL), ('b', 70, NULL)");
    assert_eq!(rows(client, "SELECT count(*) FROM users WHERE email IS NULL"), ["2"]);

    // The response to a commit precedes its arrival in the other regions, where the next statement must find it.
    distance.set_round_trip_ms(40);
    for visits in 1..=3 {
        run(client, &format!("UPDATE users SET visits = {visits} WHERE id = 10"));
        assert_eq!(rows(client, "SELECT sum(visits) FROM users WHERE id = 10"), [(3 * visits).to_string()]);
        let joined = "SELECT a.visits FROM users b JOIN users a USING (id) WHERE b.email = 'b10' AND a.email = 'c10'";
        assert_eq!(rows(client, joined), [visits.to_string()]);
    }
    distance.set_round_trip_ms(0);

    distance.cut("c");
    let orders = "orders o WHERE o.home = u.home AND o.uid = u.id";
    let join = "users u JOIN orders o ON o.home = u.home AND o.uid = u.id";
    let statements = [
        (format!("SELECT count(*) FROM {join} JOIN products p ON p.id = product WHERE u.home = 'b'"), "50"),
        (format!("SELECT count(*) FROM {join} WHERE o.home = gateway_region()"), "50"),
        (format!("SELECT count(*) FROM users u WHERE home = 'b' AND NOT EXISTS (SELECT FROM {orders})"), "1"),
        ("SELECT count(*) FROM users u LEFT JOIN orders o USING (home, id) WHERE u.home = 'b'".to_owned(), "51"),
        (format!("{by_email} = 'b1'"), "b"),
        ("SELECT id FROM users WHERE email = 'b2' FOR UPDATE".to_owned(), "2"),
        ("UPDATE users SET visits = 1 WHERE email = 'b3' RETURNING id".to_owned(), "3"),
        (upsert.replace("c1", "b4").replace("id = 98", "visits = 5"), "5"),
    ];
    cluster.eventually("the error names the lost region", |_| {
        let error = client.query("SELECT count(*) FROM users").err().map(|error| error.to_string());
        Ok(error.is_some_and(|error| error.contains("region \"c\" is unreachable")))
    })?;
    for (sql, expected) in statements {
        cluster.eventually(&sql, |_| {
            assert_eq!(client.query(&sql)?.scalar(), Some(expected), "{sql}");
            Ok(true)
        })?;
    }
    Ok(())
}

/// Runs `blocked` on one client until it waits for a lock, and then `rest` on another. Returns the former's rows.
fn finish_while_blocked(
    cluster: &Cluster,
    (waiter, blocked): (&mut Client, &str),
    (holder, rest): (&mut Client, &str),
) -> Vec<String> {
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| waiter.query(blocked));
        let mut observer = connect(cluster.node(2));
        await_query_result(&mut observer, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", &["t"]);
        run(holder, rest);
        let reply = waiting.join().expect("the client does not panic");
        reply.unwrap_or_else(|error| panic!("{blocked}: {error}")).rows.iter().map(|row| format_row(row)).collect()
    })
}

#[test]
fn writes_wait_for_a_moving_row_and_follow_it() {
    let (cluster, _distance) = start();
    let mover = &mut connect(cluster.node(2));
    let writer = &mut connect(cluster.node(3));
    for sql in [
        "CREATE TABLE users (id int PRIMARY KEY, home text, email text UNIQUE, visits int DEFAULT 0)
         WITH (region_column = 'home')",
        "CREATE TABLE orders (id int PRIMARY KEY, uid int) WITH (colocate_with = users, colocate_on = uid)",
        "CREATE TABLE notes (uid int REFERENCES users) WITH (region = 'c')",
        "INSERT INTO users SELECT g, 'b', g FROM generate_series(1, 9) g",
    ] {
        run(mover, sql);
    }
    for (id, write, expected) in [
        (1, "INSERT INTO users VALUES (1, 'a') ON CONFLICT (id) DO UPDATE SET visits = 1 RETURNING home", "c"),
        (2, "INSERT INTO users VALUES (20, 'a', '2') ON CONFLICT (email) DO UPDATE SET visits = 1 RETURNING home", "c"),
        (3, "INSERT INTO orders VALUES (30, 3) RETURNING id", "30"),
        (4, "INSERT INTO notes VALUES (4) RETURNING uid", "4"),
    ] {
        run(mover, &format!("BEGIN; SELECT FROM users WHERE id = {id} FOR UPDATE"));
        let rest = format!("UPDATE users SET home = 'c' WHERE id = {id}; COMMIT");
        assert_eq!(finish_while_blocked(&cluster, (writer, write), (mover, &rest)), [expected]);
    }
    // The move waits for the writer of a child, which can still update the row.
    for (id, returning) in [(5, ""), (6, "RETURNING id")] {
        run(writer, &format!("BEGIN; INSERT INTO orders VALUES ({id}, {id})"));
        let moving = format!("UPDATE users SET home = 'a' WHERE id = {id} {returning}");
        let rest = format!("UPDATE users SET visits = 1 WHERE id = {id}; COMMIT");
        finish_while_blocked(&cluster, (mover, &moving), (writer, &rest));
    }
    let moved = "SELECT id, home, visits FROM users u WHERE id IN (SELECT uid FROM orders) ORDER BY id";
    assert_eq!(rows(mover, moved), ["3,c,0", "5,a,1", "6,a,1"]);
}

#[test]
fn value_that_another_region_has_freed_since_the_snapshot_cannot_be_taken() {
    let (cluster, _distance) = start();
    let taker = &mut connect(cluster.node(2));
    let other = &mut connect(cluster.node(3));
    run(taker, "CREATE TABLE users (id int PRIMARY KEY, home text, email text UNIQUE) WITH (region_column = 'home')");
    for level in ["REPEATABLE READ", "SERIALIZABLE"] {
        let begin = format!("BEGIN ISOLATION LEVEL {level}; SELECT count(*) FROM users");
        for values in ["1, 'b', 'other'", "2, 'b', 'taken'"] {
            run(other, "INSERT INTO users VALUES (1, 'c', 'taken')");
            run(taker, &begin);
            run(other, "DELETE FROM users");
            assert_eq!(expect_sql_error(taker, &format!("INSERT INTO users VALUES ({values})")).0, "40001", "{level}");
            run(taker, "ROLLBACK");
        }

        // The transaction may take the values that it has freed itself.
        run(other, "INSERT INTO users VALUES (1, 'c', 'taken'), (2, 'c', 'moved')");
        run(taker, &begin);
        run(taker, "DELETE FROM users WHERE id = 1; INSERT INTO users VALUES (1, 'b', 'taken')");
        run(taker, "UPDATE users SET home = 'a' WHERE id = 2; COMMIT");
        assert_eq!(rows(other, "DELETE FROM users WHERE home <> 'c' RETURNING 1"), ["1", "1"]);
    }
}
