//! End-to-end tests for topics and consumers.
//!
//! Each event is processed exactly once despite crashes, and an event that fails does not block the others.
//! `ATOLL_EVENTS_SECONDS` sets the duration of the crash test.

use atoll_e2e::budget;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[test]
fn consumer_processes_events_as_they_arrive() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC events (kind text, body jsonb) WITH (retention = '7 days')");
    run(&mut client, "CREATE TABLE posts (id uuid PRIMARY KEY, content text NOT NULL)");
    run(&mut client, "INSERT INTO events VALUES ('post', '{\"content\": \"before\"}'), ('like', '{}')");
    run(
        &mut client,
        "CREATE CONSUMER posts ON events AS INSERT INTO posts SELECT event_id, body ->> 'content' FROM events WHERE kind = 'post'",
    );
    await_query_result(&mut client, "SELECT content FROM posts", &["before"]);
    run(&mut client, "INSERT INTO events (kind, body) VALUES ('post', '{\"content\": \"after\"}')");
    await_query_result(&mut client, "SELECT content FROM posts ORDER BY id", &["before", "after"]);
    await_query_result(
        &mut client,
        "SELECT topic, waiting, rejected, last_error FROM atoll.consumers",
        &["events,0,0,-"],
    );

    // Events from a transaction that rolls back are not delivered.
    run(&mut client, "BEGIN");
    run(&mut client, "INSERT INTO events VALUES ('post', '{\"content\": \"never\"}')");
    run(&mut client, "ROLLBACK");

    // Only the failing event is dead-lettered. `ALTER CONSUMER ... RETRY` processes it again.
    run(
        &mut client,
        "INSERT INTO events SELECT 'post', jsonb_build_object('content', CASE WHEN n <> 5 THEN n::text END) FROM generate_series(1, 9) n",
    );
    await_query_result(&mut client, "SELECT count(*) FROM posts", &["10"]);
    await_query_result(
        &mut client,
        "SELECT sqlstate, reason LIKE 'null value%' FROM atoll.rejected_posts",
        &["23502,t"],
    );
    run(
        &mut client,
        "CREATE OR REPLACE CONSUMER posts ON events AS \
         INSERT INTO posts SELECT event_id, coalesce(body ->> 'content', 'empty') FROM events WHERE kind = 'post'",
    );
    run(&mut client, "ALTER CONSUMER posts RETRY");
    await_query_result(&mut client, "SELECT count(*) FROM posts WHERE content = 'empty'", &["1"]);
    await_query_result(&mut client, "SELECT count(*) FROM atoll.rejected_posts", &["0"]);

    // While a consumer lacks a privilege, it reports the error and its events wait. It resumes automatically once the
    // privilege is granted.
    run(&mut client, "CREATE TABLE log (n int)");
    run(
        &mut client,
        "CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann; GRANT SELECT, REFERENCES ON events TO ann",
    );
    run(&mut client, "GRANT INSERT ON log TO ann");
    run(&mut client, "SET ROLE ann");
    run(
        &mut client,
        "CREATE CONSUMER log ON events AS $$ INSERT INTO log SELECT 1 FROM events; INSERT INTO log VALUES (2) $$",
    );
    run(&mut client, "RESET ROLE");
    await_query_result(&mut client, "SELECT count(*) FROM log WHERE n = 1", &["12"]);
    run(&mut client, "REVOKE INSERT ON log FROM ann");
    run(&mut client, "INSERT INTO events VALUES ('like')");
    let state_sql = "SELECT waiting, rejected, last_error FROM atoll.consumers WHERE name = 'log'";
    await_query_result(&mut client, state_sql, &["1,0,permission denied for table log"]);
    run(&mut client, "GRANT INSERT ON log TO ann");
    await_query_result(&mut client, "SELECT count(*) FROM log WHERE n = 1", &["13"]);
    await_query_result(&mut client, state_sql, &["0,0,-"]);
    run(&mut client, "ALTER CONSUMER log RESTART");
    await_query_result(&mut client, "SELECT count(*) FROM log WHERE n = 1", &["26"]);
    let definition = rows(&mut client, "SHOW CREATE CONSUMER log");
    assert!(definition[0].starts_with("CREATE CONSUMER log ON events AS $$ INSERT INTO log"), "{definition:?}");
}

#[test]
fn consumer_waits_while_its_owner_cannot_read_the_topic() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC events (n int)");
    run(&mut client, "CREATE TABLE log (n int); CREATE ROLE ann");
    run(&mut client, "GRANT CREATE ON SCHEMA public TO ann; GRANT INSERT ON log TO ann");
    run(&mut client, "GRANT SELECT, REFERENCES ON events TO ann; SET ROLE ann");
    run(&mut client, "CREATE CONSUMER log ON events AS INSERT INTO log SELECT n FROM events");
    run(&mut client, "RESET ROLE; REVOKE SELECT ON events FROM ann");
    run(&mut client, "INSERT INTO events VALUES (7)");
    let state_sql = "SELECT waiting, rejected, last_error FROM atoll.consumers";
    await_query_result(&mut client, state_sql, &["1,0,permission denied for table events"]);
    run(&mut client, "GRANT SELECT ON events TO ann");
    await_query_result(&mut client, "SELECT n FROM log", &["7"]);
}

#[test]
fn rejects_invalid_topic_and_consumer_statements() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC events (n int)");
    run(&mut client, "CREATE TABLE t (n int)");
    run(&mut client, "CREATE CONSUMER c ON events AS INSERT INTO t SELECT n FROM events");
    for (statement, sqlstate) in [
        ("CREATE CONSUMER x ON t AS DELETE FROM t", "42809"),
        ("CREATE CONSUMER x ON events AS SELECT n FROM events", "0A000"),
        ("CREATE CONSUMER x ON events AS INSERT INTO t SELECT m FROM events", "42703"),
        ("CREATE CONSUMER x ON events AS INSERT INTO nowhere SELECT n FROM events", "42P01"),
        ("CREATE CONSUMER c ON events AS DELETE FROM t", "42710"),
        ("UPDATE events SET n = 2", "42809"),
        ("DROP TABLE events", "42809"),
        ("DROP TOPIC t", "42809"),
        ("DROP TOPIC events", "2BP01"),
        ("DROP TABLE t", "2BP01"),
        ("DROP TABLE atoll.waiting_c", "42501"),
        ("CREATE TABLE \"atoll.mine\" (n int)", "42501"),
        ("CREATE TABLE x (n int) WITH (retention = '7 days')", "22023"),
        ("ALTER TOPIC events SET (retention = 'soon')", "22007"),
        ("ALTER TOPIC t SET (retention = '1 day')", "42809"),
        ("ALTER CONSUMER x RETRY", "42704"),
    ] {
        run(&mut client, "INSERT INTO events VALUES (1)");
        assert_eq!(expect_sql_error(&mut client, statement).0, sqlstate, "{statement}");
    }
    // Writing to a topic requires no privileges on its consumers.
    run(&mut client, "CREATE ROLE ann");
    run(&mut client, "GRANT INSERT ON events TO ann; GRANT ALL ON ALL TABLES IN SCHEMA public TO ann");
    run(&mut client, "SET ROLE ann");
    run(&mut client, "INSERT INTO events VALUES (7)");
    assert_eq!(expect_sql_error(&mut client, "SELECT * FROM atoll.waiting_c").0, "42501");
    assert_eq!(expect_sql_error(&mut client, "DROP CONSUMER c").0, "42501");
    run(&mut client, "RESET ROLE");
    await_query_result(&mut client, "SELECT count(*) FROM t WHERE n = 7", &["1"]);
    let tables = "SELECT relname FROM pg_class WHERE relkind = 'r' AND relname !~ '^pg_' ORDER BY 1";
    assert_eq!(rows(&mut client, tables), ["events", "t"]);
    run(&mut client, "DROP TOPIC events CASCADE");
    assert_eq!(rows(&mut client, "SELECT name FROM atoll.tables"), ["t"]);
}

#[test]
fn new_consumer_does_not_miss_concurrent_events() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let mut other = connect(&atoll);
    run(&mut client, "CREATE TOPIC events (n int); CREATE TABLE t (n int)");
    let create = "CREATE CONSUMER c ON events AS INSERT INTO t SELECT n FROM events";
    run(&mut client, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM events"), ["0"]);
    run(&mut other, "INSERT INTO events VALUES (1)");
    assert_eq!(expect_sql_error(&mut client, create).0, "25001");
    run(&mut client, "ROLLBACK");
    // This writer starts before CREATE CONSUMER is issued and commits afterwards.
    run(&mut other, "BEGIN");
    run(&mut other, "INSERT INTO events VALUES (2)");
    std::thread::scope(|scope| {
        let create_thread = scope.spawn(|| run(&mut client, create));
        std::thread::sleep(Duration::from_millis(200));
        run(&mut other, "COMMIT");
        create_thread.join().expect("CREATE CONSUMER should succeed");
    });
    run(&mut other, "INSERT INTO events VALUES (3)");
    await_query_result(&mut other, "SELECT n FROM t ORDER BY n", &["1", "2", "3"]);
}

#[test]
fn oversized_event_does_not_block_others() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC events (k text); CREATE TABLE t (k text PRIMARY KEY)");
    run(&mut client, "CREATE CONSUMER c ON events AS INSERT INTO t SELECT k FROM events");
    run(&mut client, "INSERT INTO events VALUES ('first'), (repeat('long', 32000)), ('last')");
    await_query_result(&mut client, "SELECT k FROM t ORDER BY k", &["first", "last"]);
    await_query_result(&mut client, "SELECT sqlstate FROM atoll.rejected_c", &["54000"]);
}

#[test]
fn materialized_view_refreshes_with_owner_privileges() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE SEQUENCE counter; CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann");
    run(&mut client, "SET ROLE ann");
    run(&mut client, "CREATE MATERIALIZED VIEW v AS SELECT setval('counter', 1000) AS n WITH NO DATA");
    run(&mut client, "CREATE MATERIALIZED VIEW who AS SELECT current_user::text AS name WITH NO DATA");
    run(&mut client, "RESET ROLE");
    assert_eq!(expect_sql_error(&mut client, "REFRESH MATERIALIZED VIEW v").0, "42501");
    run(&mut client, "REFRESH MATERIALIZED VIEW who");
    assert_eq!(rows(&mut client, "SELECT name, current_user::text, nextval('counter') FROM who"), ["ann,atoll,1"]);
    // A view refreshes automatically once its interval has elapsed and its input has changed.
    run(&mut client, "CREATE TABLE t (n int)");
    run(&mut client, "CREATE MATERIALIZED VIEW c WITH (refresh = '1 second') AS SELECT count(*) AS n FROM t");
    run(&mut client, "INSERT INTO t VALUES (1)");
    await_query_result(&mut client, "SELECT n FROM c", &["1"]);
}

#[test]
fn show_create_round_trips() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE SITE a");
    run(&mut client, "CREATE SITE b");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, region text); INSERT INTO t VALUES (1, 'x')");
    for (object, statement) in [
        (
            "TOPIC e",
            "CREATE TOPIC e (kind text NOT NULL DEFAULT 'post', \"N\" numeric(5,2), CONSTRAINT known CHECK (kind <> '')) \
             PARTITION BY HASH (kind) WITH (retention = '7 d', sites = 'a, b', fragments = 4)",
        ),
        (
            "MATERIALIZED VIEW m",
            "CREATE MATERIALIZED VIEW m (n) WITH (refresh = '90 s', sites = 'a, b', fragments = 2, replicas = 2, \
             cache_ttl = '5 min') AS SELECT count(*) FROM t",
        ),
        (
            "MATERIALIZED VIEW l",
            "CREATE MATERIALIZED VIEW l (region) PARTITION BY LIST (region) AS SELECT region FROM t WITH NO DATA;\n\
             CREATE TABLE l_x PARTITION OF l FOR VALUES IN ('x') WITH (sites = 'b');\nREFRESH MATERIALIZED VIEW l",
        ),
    ] {
        run(&mut client, statement);
        assert_eq!(rows(&mut client, &format!("SHOW CREATE {object}")), [statement]);
    }
}

#[test]
fn application_objects_can_change_owner() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE ROLE ann; CREATE ROLE bob; CREATE TOPIC e (n int); CREATE TABLE t (n int)");
    run(&mut client, "CREATE CONSUMER c ON e AS INSERT INTO t SELECT n FROM e");
    run(&mut client, "CREATE ENDPOINT GET '/x' AS SELECT 1");
    run(&mut client, "CREATE MATERIALIZED VIEW m AS SELECT 1 AS n");
    for (object, view) in [
        ("TOPIC e", "topics"),
        ("CONSUMER c", "consumers"),
        ("ENDPOINT GET '/x'", "endpoints"),
        ("MATERIALIZED VIEW m", "materialized_views"),
    ] {
        assert_eq!(expect_sql_error(&mut client, &format!("SET ROLE bob; ALTER {object} OWNER TO bob")).0, "42501");
        run(&mut client, &format!("ALTER {object} OWNER TO ann"));
        assert_eq!(rows(&mut client, &format!("SELECT owner FROM atoll.{view}")), ["ann"]);
    }
    assert_eq!(expect_sql_error(&mut client, "ALTER TOPIC t OWNER TO ann").0, "42809");
    assert_eq!(expect_sql_error(&mut client, "ALTER CONSUMER t OWNER TO ann").0, "42704");
    run(&mut client, "ALTER ENDPOINT IF EXISTS GET '/y' OWNER TO ann");
    run(&mut client, "GRANT INSERT ON t TO ann; INSERT INTO e VALUES (1)");
    await_query_result(&mut client, "SELECT n FROM t", &["1"]);
}

/// Publishes consecutive numbers as events. Returns the acknowledged numbers and those whose outcome is unknown.
fn produce(server: &dyn Server, from: i64, stop: &AtomicBool) -> (Vec<i64>, Vec<i64>) {
    let mut acknowledged = vec![];
    let mut in_doubt = vec![];
    let Ok(mut client) = server.connect() else { return (acknowledged, in_doubt) };
    for n in (from..).step_by(10) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let values: Vec<String> = (n..n + 10).map(|n| format!("({n})")).collect();
        match client.query(&format!("INSERT INTO events VALUES {}", values.join(", "))) {
            Ok(_) => acknowledged.extend(n..n + 10),
            Err(_) => {
                in_doubt.extend(n..n + 10);
                break;
            }
        }
    }
    (acknowledged, in_doubt)
}

#[test]
fn events_are_processed_exactly_once_across_crashes() {
    let mut atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let mut client = connect(&atoll);
    let mariadb_url = mariadb.fresh_database().expect("should create a database");
    let postgres_url = postgres.url();
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{postgres_url}')"));
    run(&mut client, &format!("CREATE SITE maria ENGINE mysql OPTIONS (url '{mariadb_url}')"));
    run(&mut client, "CREATE TOPIC events (n bigint)");
    // The table has no key, so an event that is processed twice leaves a duplicate row.
    run(
        &mut client,
        "CREATE TABLE done (n bigint) PARTITION BY HASH (n) WITH (fragments = 3, sites = 'main, pg, maria')",
    );
    run(&mut client, "CREATE CONSUMER done ON events AS INSERT INTO done SELECT n FROM events");
    let started = Instant::now();
    let duration = budget("ATOLL_EVENTS_SECONDS", 0);
    let mut acknowledged = BTreeSet::new();
    let mut in_doubt = BTreeSet::new();
    let mut round = 0;
    while round < 4 || started.elapsed() < duration || (acknowledged.len() <= 100 && round < 40) {
        round += 1;
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let server: &dyn Server = &atoll;
            let producers: Vec<_> = (0..2)
                .map(|producer_index| (round * 2 + producer_index) * 1_000_000)
                .map(|from| {
                    scope.spawn({
                        let stop = &stop;
                        move || produce(server, from, stop)
                    })
                })
                .collect();
            std::thread::sleep(Duration::from_millis(300 + 97 * (round as u64 % 7)));
            if round % 3 == 0 {
                mariadb.crash();
            } else {
                let process = server.process_id().expect("server should be running").to_string();
                let kill_status = std::process::Command::new("kill").args(["-KILL", &process]).status();
                assert!(kill_status.is_ok_and(|status| status.success()));
            }
            stop.store(true, Ordering::Relaxed);
            for producer in producers {
                let (succeeded, unknown) = producer.join().expect("producer thread should not panic");
                acknowledged.extend(succeeded);
                in_doubt.extend(unknown);
            }
        });
        if round % 3 == 0 {
            mariadb.start_again().expect("MariaDB should restart");
        } else {
            atoll.restart().expect("Atoll should restart");
        }
    }
    let mut client = connect(&atoll);
    await_query_result(&mut client, "SELECT waiting, rejected FROM atoll.consumers", &["0,0"]);
    let started = Instant::now();
    let (processed, distinct) = loop {
        let processed: Vec<i64> =
            rows(&mut client, "SELECT n FROM done").iter().filter_map(|n| n.parse().ok()).collect();
        let distinct: BTreeSet<i64> = processed.iter().copied().collect();
        // An external database may not have applied the last commit yet.
        if acknowledged.is_subset(&distinct) || started.elapsed() > Duration::from_secs(10) {
            break (processed, distinct);
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    assert_eq!(processed.len(), distinct.len(), "events were processed twice");
    let lost: Vec<_> = acknowledged.difference(&distinct).take(10).collect();
    assert!(lost.is_empty(), "lost events: {lost:?}");
    let unexpected: Vec<_> =
        distinct.iter().filter(|n| !acknowledged.contains(n) && !in_doubt.contains(n)).take(10).collect();
    assert!(unexpected.is_empty(), "events that were never sent: {unexpected:?}");
    println!("{round} crashes, {} events, all processed after {:?}", processed.len(), started.elapsed());
    assert!(acknowledged.len() > 100, "too few events were acknowledged: {}", acknowledged.len());
}

#[test]
fn refresh_reads_only_changed_fragments() {
    const FRAGMENTS_READ_METRIC: &str = "atoll_refresh_fragments_total{outcome=\"read\"}";
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int, price numeric(8,2)) WITH (fragments = 8)");
    run(&mut client, "INSERT INTO t SELECT i, nullif(i % 50, 7), i / 4.0 FROM generate_series(1, 5000) g(i)");
    let query = "SELECT n % 3 AS k, count(*) AS rows, sum(n) AS total, round(avg(price), 2)::text AS mean, max(id) AS last \
                 FROM t WHERE id > 2 GROUP BY 1";
    run(&mut client, &format!("CREATE MATERIALIZED VIEW v AS {query} WITH NO DATA"));
    for (change, fragments) in [
        ("SELECT 1", 8.0),
        ("SELECT 1", 0.0),
        ("UPDATE t SET n = 1000 WHERE id = 17", 1.0),
        ("DELETE FROM t WHERE id = 5000", 1.0),
        ("TRUNCATE t", 8.0),
        ("INSERT INTO t VALUES (3, NULL, NULL)", 1.0),
        // A transaction's own uncommitted writes are not reflected in any fragment's version, so this refresh does not
        // use the per-fragment results and the metric stays unchanged.
        ("BEGIN; INSERT INTO t VALUES (4, 1, 1)", 0.0),
        ("ROLLBACK", 0.0),
    ] {
        let before = atoll.metric(FRAGMENTS_READ_METRIC);
        run(&mut client, change);
        run(&mut client, "REFRESH MATERIALIZED VIEW v");
        assert_eq!(
            rows(&mut client, "SELECT * FROM v ORDER BY 1"),
            rows(&mut client, &format!("{query} ORDER BY 1")),
            "{change}"
        );
        assert_eq!(atoll.metric(FRAGMENTS_READ_METRIC) - before, fragments, "{change}");
    }
    run(
        &mut client,
        "INSERT INTO t VALUES (5, 1), (6, 1), (7, 2); CREATE MATERIALIZED VIEW third AS SELECT avg(n) FROM t",
    );
    assert_eq!(rows(&mut client, "SELECT round(avg, 15) FROM third"), ["1.333333333333333"]);
}

#[test]
fn tables_from_queries_keep_fractional_digits() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (n numeric, fine numeric(20,12)); INSERT INTO t VALUES (1, 0.000000000001)");
    let query = "WITH q AS (SELECT n / 3 AS third, n * n AS square, fine + 1 AS fine, round(n / 3, 2) FROM t) TABLE q";
    run(&mut client, &format!("CREATE TABLE copied AS {query}; CREATE MATERIALIZED VIEW v AS {query} WITH NO DATA"));
    assert_eq!(rows(&mut client, "TABLE copied"), ["0.33333333333333333333,1,1.000000000001,0.33"]);
    run(&mut client, "UPDATE t SET n = 0.0000000002; REFRESH MATERIALIZED VIEW v");
    assert_eq!(rows(&mut client, "TABLE v"), rows(&mut client, query));
}

#[test]
fn consumer_writes_to_its_own_topic_and_sees_new_definitions() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC ev (n int); CREATE TABLE t (n int, round int DEFAULT 1)");
    run(
        &mut client,
        "CREATE CONSUMER c ON ev AS $$ INSERT INTO t SELECT n FROM ev; \
         INSERT INTO ev SELECT n - 1 FROM ev WHERE n > 1 $$",
    );
    run(&mut client, "INSERT INTO ev VALUES (2)");
    await_query_result(&mut client, "SELECT * FROM t ORDER BY 2, 1", &["1,1", "2,1"]);
    run(&mut client, "ALTER TABLE t ALTER round SET DEFAULT 2");
    run(&mut client, "INSERT INTO ev VALUES (1)");
    await_query_result(&mut client, "SELECT * FROM t ORDER BY 2, 1", &["1,1", "2,1", "1,2"]);
}
