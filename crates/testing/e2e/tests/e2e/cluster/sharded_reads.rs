//! A query on sharded tables sends each node one request for each step of its plan, or reads its own node's replicas.

use super::TestResult;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, format_row, rows, run};
use atoll_e2e::wire::Client;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Every twentieth user has no organization, and every fifth has no orders.
const TABLES: &str = r#"
    CREATE TABLE users (id int PRIMARY KEY, org int, boss int, name text COLLATE "en-US-x-icu") $layout;
    CREATE TABLE orders (id int PRIMARY KEY, owner int, at int, note text) $layout;
    INSERT INTO users SELECT g, CASE WHEN g % 20 > 0 THEN g % 199 END, g / 4, initcap(md5(g::text))
      FROM generate_series(1, 5000) g;
    INSERT INTO orders SELECT g, g % 5000, g * 7919 % 20011, 'n' || g FROM generate_series(1, 20000) g WHERE g % 5 > 0;
    CREATE INDEX ON users (org);
    CREATE INDEX ON users (boss);
    CREATE INDEX ON users (name);
    CREATE INDEX ON orders (owner, at);
    CREATE INDEX ON orders (at);
    CREATE FUNCTION latest(who int) RETURNS int STABLE LANGUAGE plpgsql
      AS 'BEGIN RETURN (SELECT max(at) FROM orders WHERE owner = who); END';
    ANALYZE users, orders"#;

/// Queries with the number of their steps. Each step is one round trip, after that for the timestamp.
const QUERIES: [(&str, u64); 15] = [
    ("SELECT id FROM users WHERE org = 7 ORDER BY id", 1),
    ("SELECT id, note FROM orders WHERE owner IN (1, 3, 5, 7, 9, 11, 13, 17, 19, 23) ORDER BY id", 1),
    ("SELECT id, note FROM orders WHERE id IN (1, 3, 5, 7, 9, 11, 13, 17, 19, 23, 29, 31, 37, 41) ORDER BY id", 1),
    ("SELECT id, at FROM orders ORDER BY at DESC LIMIT 20", 1),
    ("SELECT id, at FROM orders WHERE at > 900 ORDER BY at OFFSET 100 LIMIT 20", 1),
    ("SELECT id, at FROM orders WHERE owner IN (1, 2, 3) ORDER BY owner DESC, at DESC LIMIT 7", 1),
    ("SELECT min(at), max(at) FROM orders", 2),
    ("SELECT o.id, name FROM orders o JOIN users u ON u.id = owner ORDER BY at DESC LIMIT 20", 2),
    ("SELECT o.id FROM users u JOIN orders o ON owner = u.id WHERE org = 7 ORDER BY 1", 2),
    ("SELECT u.id, o.id FROM users u LEFT JOIN orders o ON owner = u.id AND at > boss WHERE org = 7 ORDER BY 1, 2", 2),
    ("SELECT id, (SELECT count(*) FROM orders WHERE owner = u.id) FROM users u WHERE org = 7 ORDER BY 1", 2),
    ("SELECT id, (SELECT sum(at) FROM orders WHERE owner = u.org) FROM users u WHERE id < 45 ORDER BY 1", 2),
    ("SELECT id FROM users u WHERE org = 7 AND NOT EXISTS (SELECT FROM orders WHERE owner = u.id) ORDER BY 1", 2),
    (
        "SELECT u.id, o.id FROM users u, LATERAL (SELECT id FROM orders WHERE owner = u.id ORDER BY at DESC LIMIT 2) o
         WHERE org = 7 ORDER BY 1, 2",
        2,
    ),
    ("WITH RECURSIVE t AS (SELECT 30 n UNION ALL SELECT id FROM users JOIN t ON boss = n) SELECT sum(n) FROM t", 4),
];

/// Queries whose steps on other nodes are not counted.
const OTHERS: [&str; 5] = [
    "SELECT id FROM users WHERE name > 'c' ORDER BY name LIMIT 30",
    "SELECT id FROM users WHERE org = 7 OR boss = 7 ORDER BY id",
    "SELECT id, note FROM orders WHERE note LIKE '%77' ORDER BY at LIMIT 40",
    "SELECT id, note FROM orders ORDER BY at OFFSET 3000 LIMIT 5",
    FUNCTION_PER_ROW,
];
const FUNCTION_PER_ROW: &str = "SELECT id, latest(id) FROM users WHERE org = 7 ORDER BY 1";

/// What `EXPLAIN ANALYZE` reports.
#[derive(Debug)]
struct Work {
    rows_read: u64,
    requests: u64,
    round_trips: u64,
    is_local: bool,
    plan: Vec<String>,
}

/// Returns the rows of a transaction, which runs again if a loaded machine has caused a failover.
fn settled(client: &mut Client, sql: &str) -> Vec<String> {
    let started_at = Instant::now();
    loop {
        match client.query(sql) {
            Ok(reply) => return reply.rows.iter().map(|row| format_row(row)).collect(),
            Err(error) => {
                let is_transient = matches!(error.sqlstate(), Some("40001" | "08006" | "57R01" | "57P03"));
                assert!(is_transient && started_at.elapsed() < CLUSTER_TIMEOUT, "{sql}: {error}");
            }
        }
        atoll_e2e::pause_polling(started_at);
    }
}

fn work(client: &mut Client, sql: &str) -> Work {
    let plan = settled(client, &format!("EXPLAIN ANALYZE {sql}"));
    let count = |field: &str| {
        let count = plan.iter().find_map(|line| line.strip_prefix(field)?.parse::<u64>().ok());
        count.unwrap_or_else(|| panic!("{field} is missing: {plan:#?}"))
    };
    let rows_read = count("Rows Read: ");
    let requests = count("Requests: ");
    let round_trips = count("Round Trips: ");
    Work { rows_read, requests, round_trips, is_local: plan.iter().any(|line| line == "Replicas: local"), plan }
}

/// Repeats a query until its work is accepted. A first run sends definitions, and a slow member is passed over.
fn await_work(cluster: &Cluster, client: &mut Client, sql: &str, is_expected: impl Fn(&Work) -> bool) -> TestResult {
    let mut last = Vec::new();
    let waited = cluster.eventually("the query takes its expected path", |_| {
        let work = work(client, sql);
        let is_done = is_expected(&work);
        last = work.plan;
        Ok(is_done)
    });
    waited.map_err(|_| format!("{sql}:\n{}", last.join("\n")).into())
}

/// Creates the tables in one piece, and then sharded. Returns the results of all queries on the former.
fn create_tables(client: &mut Client, fragments: u64) -> Vec<Vec<String>> {
    settled(client, &TABLES.replace("$layout", "WITH (fragments = 1)"));
    let results = all_queries().map(|sql| settled(client, sql)).collect();
    settled(client, "CREATE SCHEMA sharded; SET search_path = sharded");
    settled(client, &TABLES.replace("$layout", &format!("WITH (fragments = {fragments})")));
    results
}

fn all_queries() -> impl Iterator<Item = &'static str> {
    QUERIES.into_iter().map(|(sql, _)| sql).chain(OTHERS)
}

fn check_results(client: &mut Client, expected: &[Vec<String>]) {
    for (sql, expected) in all_queries().zip(expected) {
        assert!(!expected.is_empty(), "{sql}");
        assert_eq!(settled(client, sql), *expected, "{sql}");
    }
}

fn check_steps(cluster: &Cluster, client: &mut Client) -> TestResult {
    let other_nodes = cluster.size() as u64 - 1;
    for (sql, steps) in QUERIES {
        await_work(cluster, client, sql, |work| {
            !work.is_local
                && work.plan.iter().any(|line| line.trim() == "Executor: rows")
                && work.round_trips <= 1 + steps
                && work.requests <= 1 + steps * other_nodes
        })?;
    }
    Ok(())
}

#[test]
fn queries_take_one_request_for_each_node_and_step() -> TestResult {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let client = &mut connect(cluster.node(2));
    run(client, "SET atoll.local_reads = off");
    let expected = create_tables(client, 12);
    check_results(client, &expected);
    check_steps(&cluster, client)?;
    run(client, "SET atoll.executor = rows");
    check_results(client, &expected);

    // An idle cluster serves them from the node's own members, whatever their steps.
    run(client, "RESET atoll.local_reads; RESET atoll.executor");
    let takes_one_step = |work: &Work| work.is_local && work.round_trips <= 2 && work.requests <= 3;
    for sql in QUERIES.into_iter().map(|(sql, _)| sql).chain([FUNCTION_PER_ROW]) {
        await_work(&cluster, client, sql, takes_one_step)?;
    }
    run(client, "SET atoll.local_reads = on; SET atoll.executor = rows");
    check_results(client, &expected);

    // A change must know the fragment of each row that a site has merged or combined.
    for change in [
        "UPDATE orders SET note = 'x' WHERE owner IN (1, 2, 3, 4)",
        "DELETE FROM orders WHERE id IN (SELECT id FROM orders ORDER BY at LIMIT 30 FOR UPDATE)",
        "UPDATE users u SET boss = (SELECT min(at) FROM orders WHERE owner = u.id) WHERE org = 7",
    ] {
        settled(client, &format!("{change}; SET search_path = public; {change}; SET search_path = sharded"));
    }
    for table in ["users", "orders"] {
        let digest = |schema: &str| format!("SELECT md5(string_agg(t::text, '' ORDER BY id)) FROM {schema}.{table} t");
        assert_eq!(settled(client, &digest("sharded")), settled(client, &digest("public")), "{table}");
    }

    // Rows that are read ahead raise their errors only if the statement needs them.
    let guarded = "SELECT (SELECT max(at) FROM orders WHERE owner = n)
                   FROM (SELECT 9 / (5 - id) n FROM users WHERE id < 9 ORDER BY id OFFSET 0) t";
    run(client, "SET atoll.local_reads = off");
    assert_eq!(settled(client, &format!("SELECT * FROM ({guarded} OFFSET 0) t (at) WHERE at > 0 LIMIT 4")).len(), 4);
    assert_eq!(expect_sql_error(client, guarded).0, "22012");
    Ok(())
}

#[test]
fn parents_with_many_children_share_a_request_for_the_first_ones() -> TestResult {
    /// Every tenth parent has no children, and the others have 400. Their times tie, and some are NULL.
    const FAMILIES: &str = "
        CREATE TABLE parents (id int PRIMARY KEY) $layout;
        CREATE TABLE children (id int PRIMARY KEY, parent int, at int, kind int) $layout;
        INSERT INTO parents SELECT generate_series(1, 40);
        INSERT INTO children SELECT g, g % 40, CASE WHEN g > 20 THEN g / 120 END, g % 401
          FROM generate_series(1, 16000) g WHERE g % 10 > 0;
        CREATE INDEX ON children (parent, at);
        ANALYZE parents, children";
    const SATISFIED_BY_FIRST_ROWS: [&str; 4] = [
        "SELECT id, (SELECT max(at) FROM children WHERE parent = p.id) FROM parents p ORDER BY 1",
        "SELECT p.id, c.id FROM parents p,
           LATERAL (SELECT id FROM children WHERE parent = p.id ORDER BY at, id LIMIT 2) c ORDER BY 1, 2",
        "SELECT id, (SELECT at FROM children WHERE parent = p.id ORDER BY at DESC LIMIT 1) FROM parents p ORDER BY 1",
        "SELECT id FROM parents p WHERE NOT EXISTS (SELECT FROM children WHERE parent = p.id) ORDER BY 1 LIMIT 3",
    ];
    const NEED_FURTHER_ROWS: [&str; 5] = [
        "SELECT id FROM parents p WHERE NOT EXISTS (SELECT FROM children WHERE parent = p.id AND kind = 7 AND at > 60)
         ORDER BY 1 LIMIT 30",
        "SELECT id, (SELECT max(at) FROM children WHERE parent = p.id AND kind IN (7, 8, 9)) FROM parents p ORDER BY 1",
        "SELECT id, ARRAY(SELECT at FROM children WHERE parent = p.id AND at % 2 = 0 ORDER BY at DESC LIMIT 5)
         FROM parents p ORDER BY 1",
        "SELECT id, ARRAY(SELECT at FROM children WHERE parent = p.id ORDER BY at DESC FETCH FIRST 4 ROWS WITH TIES)
         FROM parents p ORDER BY 1",
        "SELECT id, (SELECT kind FROM children WHERE parent = p.id ORDER BY at DESC, kind LIMIT 1)
         FROM parents p ORDER BY 1",
    ];
    let queries = || SATISFIED_BY_FIRST_ROWS.into_iter().chain(NEED_FURTHER_ROWS);
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let client = &mut connect(cluster.node(2));
    // These queries look each parent up, instead of hashing a table that is small enough for a test.
    run(client, "SET atoll.executor = rows; SET enable_hashjoin = off; SET atoll.local_reads = on");
    settled(client, &FAMILIES.replace("$layout", "WITH (fragments = 1)"));
    let expected: Vec<Vec<String>> = queries().map(|sql| settled(client, sql)).collect();
    settled(client, "CREATE SCHEMA sharded; SET search_path = sharded");
    settled(client, &FAMILIES.replace("$layout", "WITH (fragments = 12)"));
    for local_reads in ["on", "off"] {
        run(client, &format!("SET atoll.local_reads = {local_reads}"));
        for (sql, expected) in queries().zip(&expected) {
            assert_eq!(settled(client, sql), *expected, "{sql}");
        }
    }
    for sql in SATISFIED_BY_FIRST_ROWS {
        await_work(&cluster, client, sql, |work| work.round_trips <= 12 && work.rows_read <= 3000)?;
    }
    Ok(())
}

#[test]
fn skip_scans_take_one_request_for_each_node() -> TestResult {
    /// The first key of each index has about 20 values. One of the kinds is NULL.
    const EVENTS: &str = "
        CREATE TABLE events (source int, id int, kind int, at int, PRIMARY KEY (source, id)) $layout;
        INSERT INTO events SELECT g % 20, g, nullif(g % 19, 0), g FROM generate_series(1, 12000) g;
        CREATE INDEX ON events (kind, at);
        ANALYZE events";
    const BY_INDEX: &str = "SELECT id FROM events WHERE at IN (37, 38) ORDER BY id";
    const BY_KEY: &str = "SELECT at FROM events WHERE id BETWEEN 37 AND 38 ORDER BY at";
    const LATEST: &str =
        "SELECT min(at), max(at) FROM (SELECT DISTINCT ON (kind) at FROM events ORDER BY kind, at DESC) e";
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    for (schema, layout) in [("plain", ""), ("sharded", "WITH (fragments = 6)")] {
        let owner = &mut connect(cluster.node(1));
        settled(owner, &format!("CREATE SCHEMA {schema}; SET search_path = {schema}"));
        settled(owner, &EVENTS.replace("$layout", layout));
        for node in 1..=3 {
            let client = &mut connect(cluster.node(node));
            run(client, &format!("SET search_path = {schema}; SET atoll.executor = rows"));
            run(client, "SET atoll.local_reads = off; SET atoll.relay = off");
            for (sql, expected) in [(BY_INDEX, "37 38"), (BY_KEY, "37 38"), (LATEST, "11982,12000")] {
                assert_eq!(settled(client, sql).join(" "), expected, "{sql}");
                await_work(&cluster, client, sql, |work| work.requests <= 3 && work.rows_read <= 1000)?;
            }

            // The transaction's own rows have new values in the first keys.
            for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
                run(client, &format!("BEGIN ISOLATION LEVEL {level}"));
                run(client, "DELETE FROM events WHERE at = 37; INSERT INTO events VALUES (99, 37, 99, 38)");
                assert_eq!(rows(client, BY_INDEX), ["37", "38"], "{level}");
                assert_eq!(rows(client, BY_KEY), ["38", "38"], "{level}");
                run(client, "ROLLBACK");
            }
        }

        // Each transaction inserts a row that the other has searched for, with a kind that neither has seen.
        let other = &mut connect(cluster.node(2));
        run(other, &format!("SET search_path = {schema}"));
        for client in [&mut *owner, &mut *other] {
            run(client, "SET atoll.executor = rows; SET atoll.relay = off");
            run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
            assert!(rows(client, "SELECT id FROM events WHERE at = 0").is_empty());
        }
        let first = owner.query("INSERT INTO events VALUES (50, 0, 50, 0); COMMIT").err();
        let second = other.query("INSERT INTO events VALUES (60, 0, 60, 0); COMMIT").err();
        let error = first.or(second).expect("one of the transactions should fail");
        assert_eq!(error.sqlstate(), Some("40001"), "{error}");
    }
    Ok(())
}

#[test]
#[ignore = "long tier: starts nine nodes"]
fn queries_take_no_more_steps_on_nine_nodes() -> TestResult {
    let cluster = Cluster::start(9);
    cluster.wait_for_default_groups()?;
    let client = &mut connect(cluster.node(2));
    let expected = create_tables(client, 18);
    check_results(client, &expected);
    check_steps(&cluster, client)
}

#[test]
fn local_replicas_have_the_snapshot_of_the_leaders() -> TestResult {
    const SUM: &str = "SELECT sum(n), max(version) FROM accounts WHERE bank = 1";
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let writer = &mut connect(cluster.node(1));
    run(writer, "CREATE TABLE accounts (id int PRIMARY KEY, bank int, n int, version int) WITH (fragments = 6)");
    run(writer, "CREATE INDEX ON accounts (bank)");
    run(writer, "INSERT INTO accounts SELECT g, 1, 10, 0 FROM generate_series(1, 12) g");
    let reader = &mut connect(cluster.node(2));
    run(reader, "SET atoll.local_reads = on");
    await_work(&cluster, reader, SUM, |work| work.is_local)?;

    // A read sees each acknowledged commit, and all or nothing of those in progress.
    let stop = AtomicBool::new(false);
    let mut other = connect(cluster.node(3));
    let sums: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            for from in (1..=5).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                let amount = format!("CASE id WHEN {from} THEN -1 ELSE 1 END");
                run(&mut other, &format!("UPDATE accounts SET n = n + {amount} WHERE id IN ({from}, {from} + 1)"));
            }
        });
        let write_and_read = |version: u32| {
            writer.query(&format!("UPDATE accounts SET version = {version} WHERE id = 7 + {version} % 6"))?;
            reader.query(SUM).map(|reply| reply.rows)
        };
        let sums = (1..=40).map(write_and_read).collect();
        stop.store(true, Ordering::Relaxed);
        sums
    });
    for (version, sum) in (1..).zip(sums) {
        assert_eq!(sum?, [[Some("120".to_owned()), Some(format!("{version}"))]]);
    }

    // The leaders serve a transaction that has written, and a serializable one.
    run(reader, "BEGIN");
    await_work(&cluster, reader, SUM, |work| work.is_local)?;
    run(reader, "UPDATE accounts SET n = n + 1");
    assert_eq!(rows(reader, SUM), ["132,40"]);
    assert!(!work(reader, SUM).is_local);
    run(reader, "ROLLBACK; BEGIN ISOLATION LEVEL SERIALIZABLE");
    assert!(!work(reader, SUM).is_local);

    run(reader, "ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ");
    assert_eq!(rows(reader, SUM), ["120,40"]);
    run(writer, "UPDATE accounts SET version = 41");
    await_work(&cluster, reader, SUM, |work| work.is_local)?;
    assert_eq!(rows(reader, SUM), ["120,40"]);
    run(reader, "COMMIT");

    // A prepared transaction is in the logs of the members, but its rows are not visible before it commits.
    run(writer, "CREATE TABLE notes (id int PRIMARY KEY) WITH (fragments = 6)");
    run(writer, "INSERT INTO notes SELECT generate_series(1, 12)");
    run(writer, "BEGIN; INSERT INTO notes SELECT generate_series(13, 40); PREPARE TRANSACTION 'open'");
    assert_eq!(rows(reader, SUM), ["120,41"]);
    assert_eq!(rows(reader, "SELECT count(*) FROM notes WHERE id > 0"), ["12"]);
    run(writer, "COMMIT PREPARED 'open'");
    assert_eq!(rows(reader, "SELECT count(*) FROM notes WHERE id > 0"), ["40"]);

    // A statement for one value of the shard key runs whole at that value's leader.
    let by_tenant = "PARTITION BY HASH (tenant) WITH (fragments = 6)";
    run(writer, &format!("CREATE TABLE items (tenant int, id int, parent int, PRIMARY KEY (tenant, id)) {by_tenant}"));
    run(writer, "INSERT INTO items SELECT t, g, g / 2 + t FROM generate_series(1, 9) t, generate_series(1, 50) g");
    let mut requests = 0;
    for tenant in 1..=9 {
        let join = format!(
            "SELECT sum(b.parent) FROM items a JOIN items b ON b.tenant = a.tenant AND b.id = a.parent
             WHERE a.tenant = {tenant} AND a.id IN (20, 21)"
        );
        assert_eq!(rows(reader, &join), [(2 * ((10 + tenant) / 2 + tenant)).to_string()]);
        await_work(&cluster, reader, &join, |work| !work.is_local && work.requests <= 1)?;
        requests += work(reader, &join).requests;
    }
    assert!(requests > 0, "another node should lead some of the tenants");
    Ok(())
}
