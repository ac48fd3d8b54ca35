//! Tests that a consumer's result equals that of running its statements once per event, in order, whether or not the
//! consumer processes events in batches.

use atoll_e2e::http::request;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;

const COLUMNS: &str = "k int, v int, op text";

const EVENTS: [&str; 12] = [
    "(1, 10, 'put')",
    "(2, 3, 'ref')",
    "(1, 20, 'put')",
    "(3, 5, 'put')",
    "(1, NULL, 'delete')",
    "(3, -9, 'put')",
    "(1, 7, 'put')",
    "(3, 9, 'put')",
    "(4, 3, 'ref')",
    "(5, 6, 'ref')",
    "(6, 1, 'put')",
    "(2, 2, 'put')",
];

/// The tables `t_columns` and `u_columns`, and a consumer of the topic `ev` that writes them.
struct Case {
    t_columns: &'static str,
    u_columns: &'static str,
    setup_sql: &'static str,
    statements: &'static str,
}

const DEFAULT_CASE: Case =
    Case { t_columns: "k int PRIMARY KEY, v bigint", u_columns: "k int, v int", setup_sql: "", statements: "" };

fn create_tables(client: &mut Client, case: &Case) {
    run(
        client,
        &format!("CREATE TABLE t ({}); CREATE TABLE u ({}); {}", case.t_columns, case.u_columns, case.setup_sql),
    );
}

fn contents(client: &mut Client) -> [Vec<String>; 2] {
    ["t", "u"].map(|table| rows(client, &format!("SELECT * FROM {table} ORDER BY 1, 2")))
}

/// Compares each consumer with a client that runs the same statements in one transaction per event. `batched` is the
/// expected value of the column `batched` in `atoll.consumers`.
fn assert_consumers_match_per_event_results(cases: &[Case], batched: &str) {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    for case in cases {
        let statements = case.statements;
        create_tables(&mut client, case);
        run(&mut client, &format!("CREATE TABLE ev ({COLUMNS})"));
        let mut rejected = 0;
        for event in EVENTS {
            let one_event = format!("DELETE FROM ev; INSERT INTO ev VALUES {event}; {statements}");
            rejected += usize::from(client.query(&one_event).is_err());
        }
        let expected = contents(&mut client);
        run(&mut client, "DROP TABLE ev, u, t CASCADE");

        create_tables(&mut client, case);
        run(&mut client, &format!("CREATE TOPIC ev ({COLUMNS}) WITH (fragments = 3)"));
        run(&mut client, &format!("INSERT INTO ev VALUES {}", EVENTS.join(", ")));
        run(&mut client, &format!("CREATE CONSUMER c ON ev AS $$ {statements} $$"));
        await_query_result(&mut client, "SELECT waiting, last_error FROM atoll.consumers", &["0,-"]);
        assert_eq!(contents(&mut client), expected, "{statements}");
        let state = rows(&mut client, "SELECT rejected, batched FROM atoll.consumers");
        assert_eq!(state, [format!("{rejected},{batched}")], "{statements}");
        run(&mut client, "DROP TOPIC ev CASCADE");
        run(&mut client, "DROP TABLE u, t CASCADE");
    }
}

#[test]
fn unbatchable_statements_run_once_per_event() {
    let cases = [
        Case {
            setup_sql: "INSERT INTO t VALUES (1, 0), (2, 0)",
            statements: "UPDATE t SET v = t.v + e.v FROM ev e WHERE e.k = t.k AND e.op = 'put'",
            ..DEFAULT_CASE
        },
        Case {
            statements: "INSERT INTO t SELECT k, v FROM ev WHERE op = 'put' ON CONFLICT DO NOTHING; \
                         DELETE FROM t WHERE k IN (SELECT k FROM ev WHERE op = 'delete')",
            ..DEFAULT_CASE
        },
        Case { statements: "INSERT INTO u VALUES (1, 1)", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT k, (SELECT count(*) FROM u) FROM ev", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT k, row_number() OVER () FROM ev", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT k, v FROM ev LIMIT 1", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT 0, count(*) FROM ev WHERE op = 'put'", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT e.k, u.v FROM ev e LEFT JOIN u ON u.k = e.v", ..DEFAULT_CASE },
        // A later event must not repair an earlier event's deferred foreign key.
        Case {
            u_columns: "k int, v int REFERENCES t DEFERRABLE INITIALLY DEFERRED",
            statements: "INSERT INTO u SELECT k, v FROM ev WHERE op = 'ref'; \
                         INSERT INTO t SELECT k + 0, v FROM ev WHERE op = 'put' ON CONFLICT DO NOTHING",
            ..DEFAULT_CASE
        },
        // A function must see the rows of earlier events.
        Case {
            setup_sql: "CREATE OR REPLACE FUNCTION seen() RETURNS bigint STABLE LANGUAGE plpgsql \
                        AS 'BEGIN RETURN (SELECT count(*) FROM u); END'",
            statements: "INSERT INTO u SELECT k, seen() FROM ev",
            ..DEFAULT_CASE
        },
        Case {
            u_columns: "k int, v int CHECK (seen() < 3)",
            statements: "INSERT INTO u SELECT k, v FROM ev",
            ..DEFAULT_CASE
        },
        // A deferred trigger must not see the rows of later events.
        Case {
            setup_sql: "CREATE OR REPLACE FUNCTION check_sum() RETURNS trigger LANGUAGE plpgsql AS \
                        'BEGIN ASSERT (SELECT sum(v) FROM u WHERE k = NEW.k) >= 0; RETURN NULL; END'; \
                        CREATE CONSTRAINT TRIGGER check_sum AFTER INSERT ON u INITIALLY DEFERRED \
                        FOR EACH ROW EXECUTE FUNCTION check_sum()",
            statements: "INSERT INTO u SELECT k, v FROM ev",
            ..DEFAULT_CASE
        },
        // An event that violates a check option must not stop the consumer.
        Case {
            setup_sql: "CREATE VIEW positive AS SELECT * FROM u WHERE v > 0 WITH CHECK OPTION",
            statements: "INSERT INTO positive SELECT k, v FROM ev",
            ..DEFAULT_CASE
        },
        // Nor must an event whose text causes a syntax error.
        Case {
            statements: "INSERT INTO u SELECT k, numnode(to_tsquery(replace(op, 'ref', 'a b &'))) FROM ev LIMIT 1",
            ..DEFAULT_CASE
        },
        // A local setting must not reach later events.
        Case {
            setup_sql: "CREATE OR REPLACE FUNCTION swap(k int) RETURNS int LANGUAGE plpgsql AS \
                        $$ DECLARE earlier text := current_setting('app.k', true); \
                        BEGIN PERFORM set_config('app.k', k::text, true); RETURN nullif(earlier, '')::int; END $$",
            statements: "INSERT INTO u SELECT k, swap(k) FROM ev",
            ..DEFAULT_CASE
        },
    ];
    assert_consumers_match_per_event_results(&cases, "f");
}

#[test]
fn batches_match_per_event_results() {
    let cases = [
        Case { u_columns: "id serial, k int", statements: "INSERT INTO u (k) SELECT abs(k) FROM ev", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO u SELECT DISTINCT k, 0 FROM ev ORDER BY 1", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO t SELECT k, v FROM ev", ..DEFAULT_CASE },
        Case { statements: "INSERT INTO t SELECT k, v FROM ev ON CONFLICT DO NOTHING", ..DEFAULT_CASE },
        Case {
            statements: "INSERT INTO t SELECT k, v FROM ev ON CONFLICT (k) DO UPDATE SET v = excluded.v",
            ..DEFAULT_CASE
        },
        // Summing a whole batch would hide the negative value of key 3 and the NULL of key 1.
        Case {
            t_columns: "k int PRIMARY KEY, v bigint CHECK (v >= 0)",
            statements: "INSERT INTO t SELECT k, sum(v) FROM ev GROUP BY k \
                         ON CONFLICT (k) DO UPDATE SET v = t.v + excluded.v",
            ..DEFAULT_CASE
        },
        Case {
            statements: "INSERT INTO t SELECT 0, count(*) FROM ev ON CONFLICT (k) DO UPDATE SET v = t.v + excluded.v",
            ..DEFAULT_CASE
        },
        Case {
            setup_sql: "INSERT INTO t VALUES (1, 100), (3, 300)",
            u_columns: "id serial, v bigint",
            statements: "INSERT INTO u (v) SELECT t.v + e.v FROM ev e JOIN t USING (k)",
            ..DEFAULT_CASE
        },
        Case { statements: "INSERT INTO u SELECT k::bigint, count(*) FROM ev GROUP BY k::bigint", ..DEFAULT_CASE },
        // The alias must not hide the event's ID, by which the batched form sorts.
        Case {
            setup_sql: "INSERT INTO t VALUES (1, 100), (3, 300)",
            statements: "INSERT INTO u SELECT ev.k AS event_id, t.v FROM ev JOIN t ON t.k = ev.k",
            ..DEFAULT_CASE
        },
        // Keys 3 and 6 are referenced before they exist.
        Case {
            u_columns: "k int, v int REFERENCES t",
            statements: "INSERT INTO t SELECT k, v FROM ev WHERE op = 'put' ON CONFLICT DO NOTHING; \
                         INSERT INTO u SELECT k, v FROM ev WHERE op = 'ref'",
            ..DEFAULT_CASE
        },
    ];
    assert_consumers_match_per_event_results(&cases, "t");
}

#[test]
fn social_example_is_batched() -> std::io::Result<()> {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let schema = std::fs::read_to_string(atoll_e2e::repository().join("examples/social/schema.sql"))?;
    let (tables, consumer) = schema.split_at(schema.find("CREATE CONSUMER").expect("the example has a consumer"));
    for statement in tables.split(";\n").filter(|statement| statement.contains("CREATE")) {
        run(&mut client, statement);
    }
    run(&mut client, consumer);
    assert_eq!(rows(&mut client, "SELECT name, batched FROM atoll.consumers"), ["shards,t"]);
    Ok(())
}

#[test]
fn restart_processes_long_topic_in_order() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TOPIC ev (n int); CREATE TABLE t (id serial PRIMARY KEY, n int)");
    run(&mut client, "CREATE CONSUMER c ON ev AS INSERT INTO t (n) SELECT n FROM ev");
    for first in [1, 1201] {
        run(
            &mut client,
            &format!("INSERT INTO ev SELECT n FROM generate_series({first}, {first} + 1199) n ORDER BY n"),
        );
        await_query_result(&mut client, "SELECT count(*) FROM t", &[&(first + 1199).to_string()]);
    }
    run(&mut client, "DELETE FROM t");
    run(&mut client, "ALTER CONSUMER c RESTART");
    await_query_result(&mut client, "SELECT count(*) FROM t", &["2400"]);
    let expected: Vec<String> = (1..=2400).map(|n| n.to_string()).collect();
    assert_eq!(rows(&mut client, "SELECT n FROM t ORDER BY id"), expected);
}

#[test]
fn dropping_consumer_removes_its_metrics() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let series = || {
        let response = request(atoll.http_address(), &["GET /metrics"], b"").expect("server should respond");
        String::from_utf8_lossy(&response.body).matches("{consumer=\"c\"").count()
    };
    run(&mut client, "CREATE TOPIC ev (n int); CREATE TABLE t (n int)");
    run(&mut client, "CREATE CONSUMER c ON ev AS INSERT INTO t SELECT n FROM ev");
    // The first event has been counted by the time the second is processed.
    for count in ["1", "2"] {
        run(&mut client, "INSERT INTO ev VALUES (1)");
        await_query_result(&mut client, "SELECT count(*) FROM t", &[count]);
    }
    assert_eq!(series(), 5);
    assert!(atoll.metric("atoll_consumer_events_total{consumer=\"c\",outcome=\"done\"}") >= 1.0);
    run(&mut client, "DROP CONSUMER c");
    assert_eq!(series(), 0);
}
