//! Tests that every way of changing rows obeys the rules in `node/transaction/entrance`.
//!
//! No single rule covers all ways. That for request IDs rejects any change of a session, and that for replica
//! identities rejects the updates and deletions of one table, also indirect ones.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const SCHEMA: &str = "
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE t (id int PRIMARY KEY, n int, code int UNIQUE,
        author int REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE,
        editor int REFERENCES parent ON DELETE SET NULL);
    INSERT INTO parent VALUES (1), (2);
    INSERT INTO t VALUES (1, 0, 1, 1, 2);
    CREATE VIEW v AS SELECT * FROM t;
    CREATE FUNCTION bump() RETURNS int LANGUAGE sql AS 'UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n';
    CREATE PROCEDURE remove_row() LANGUAGE sql AS 'DELETE FROM t WHERE id = 1';
    CREATE FUNCTION on_insert() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN UPDATE t SET n = n + 1 WHERE id = NEW.id; RETURN NEW; END';
    CREATE TABLE triggered (id int);
    CREATE TRIGGER on_insert AFTER INSERT ON triggered FOR EACH ROW EXECUTE FUNCTION on_insert();
    CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
    CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (20);
    INSERT INTO parts VALUES (1), (11);
    CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM t;
    CREATE TOPIC events (id int)";

/// The statements that update or delete the row of `t`.
const CHANGES: &[&str] = &[
    "UPDATE t SET n = n + 1 WHERE id = 1",
    "UPDATE t SET n = n + 1 WHERE code = 1",
    "UPDATE t SET id = 2 WHERE id = 1",
    "UPDATE t SET n = n + 1 RETURNING n",
    "UPDATE t SET n = parent.id FROM parent WHERE parent.id = t.author",
    "UPDATE v SET n = 1",
    "DELETE FROM t WHERE id = 1",
    "DELETE FROM t",
    "INSERT INTO t (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET n = 1",
    "MERGE INTO t USING parent ON parent.id = t.id WHEN MATCHED THEN DELETE",
    "WITH gone AS (DELETE FROM t RETURNING id) SELECT count(*) FROM gone",
    "SELECT bump()",
    "SELECT bump() FROM t",
    "CALL remove_row()",
    "DO 'BEGIN UPDATE t SET n = 1 WHERE id = 1; END'",
    "INSERT INTO triggered VALUES (1)",
    "DELETE FROM parent WHERE id = 1",
    "DELETE FROM parent WHERE id = 2",
    "UPDATE parent SET id = 3 WHERE id = 1",
];

/// The other statements that write.
const OTHER_WRITES: &[&str] = &[
    "INSERT INTO t (id) VALUES (2)",
    "INSERT INTO t (id) SELECT generate_series(2, 100)",
    "DO 'BEGIN FOR i IN 2..9 LOOP INSERT INTO t (id) VALUES (i); END LOOP; END'",
    "INSERT INTO events (id) VALUES (1)",
    "UPDATE t SET n = 1 WHERE id = 99",
    "DELETE FROM t WHERE id = 99",
    "TRUNCATE t",
    "TRUNCATE low",
    "DROP TABLE low",
    "ALTER TABLE parts DETACH PARTITION low",
    "ALTER TABLE triggered ALTER id TYPE text",
    "CREATE INDEX ON t ((n + 1))",
    "REFRESH MATERIALIZED VIEW total WITH NO DATA",
];

const NO_REQUEST_IDS: &str = "does not support request IDs";
const NO_IDENTITY: &str = "table \"t\" because it does not have a replica identity";

/// Checks that each statement fails with a message, alone and in a transaction block.
fn assert_rejected(client: &mut Client, statements: &[&str], expected: &str) {
    for sql in statements {
        let (_, alone) = expect_sql_error(client, sql);
        run(client, "BEGIN");
        let (_, in_block) = expect_sql_error(client, sql);
        run(client, "ROLLBACK");
        assert!(alone.contains(expected) && in_block.contains(expected), "{sql}: {alone}; {in_block}");
    }
}

fn assert_copy_rejected(client: &mut Client, sql: &str, expected: &str) {
    let result = client.copy_in(sql, b"1\n");
    assert!(result.as_ref().is_err_and(|error| error.to_string().contains(expected)), "{sql}: {result:?}");
}

/// Tries all ways on each of a database's nodes.
fn assert_all_ways_obey_the_rules(nodes: &[&dyn Server]) {
    let mut admin = connect(nodes[0]);
    run(&mut admin, SCHEMA);
    // Nothing but a rule makes these statements fail.
    for sql in CHANGES.iter().chain(OTHER_WRITES) {
        run(&mut admin, &format!("BEGIN; {sql}; ROLLBACK"));
    }

    for node in nodes {
        let mut client = connect(*node);
        run(&mut client, "SET atoll.request_id = 'once'");
        assert_rejected(&mut client, CHANGES, NO_REQUEST_IDS);
        assert_rejected(&mut client, OTHER_WRITES, NO_REQUEST_IDS);
        assert_copy_rejected(&mut client, "COPY t (id) FROM STDIN", NO_REQUEST_IDS);
    }

    run(&mut admin, "ALTER TABLE t REPLICA IDENTITY NOTHING; CREATE PUBLICATION p FOR TABLE t");
    for node in nodes {
        let mut client = connect(*node);
        // Where the table's leader is on another node, a guest transaction runs many of the statements.
        for relay in ["off", "on"] {
            run(&mut client, &format!("SET atoll.relay = {relay}"));
            assert_rejected(&mut client, CHANGES, NO_IDENTITY);
        }
        assert_copy_rejected(&mut client, "COPY triggered FROM STDIN", NO_IDENTITY);
        run(&mut client, "BEGIN; DECLARE c CURSOR FOR SELECT * FROM t FOR UPDATE; FETCH c");
        let (_, message) = expect_sql_error(&mut client, "DELETE FROM t WHERE CURRENT OF c");
        assert!(message.contains(NO_IDENTITY), "{message}");
        run(&mut client, "ROLLBACK");
    }
    assert_consumer_rejected(&mut admin);
    assert_subscription_rejected(&mut admin);
    assert_eq!(rows(&mut admin, "SELECT id, n, author, editor FROM t ORDER BY id"), ["1,0,1,2", "5,0,-,-"]);
}

fn assert_consumer_rejected(client: &mut Client) {
    run(client, "CREATE CONSUMER c ON events AS UPDATE t SET n = 1 FROM events WHERE t.id = events.id");
    run(client, "INSERT INTO events (id) VALUES (1)");
    let errors = "SELECT reason FROM atoll.rejected_c UNION ALL SELECT last_error FROM atoll.consumers";
    let has_failed = format!("SELECT count(*) > 0 FROM ({errors}) errors WHERE reason LIKE '%{NO_IDENTITY}%'");
    await_query_result(client, &has_failed, &["t"]);
}

fn assert_subscription_rejected(client: &mut Client) {
    let postgres = PostgreSql::start_with(&["wal_level=logical"]);
    let mut publisher = connect(&postgres);
    run(&mut publisher, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (5, 0)");
    run(&mut publisher, "CREATE PUBLICATION source FOR TABLE t");
    let connection = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", postgres.address().port());
    run(client, &format!("CREATE SUBSCRIPTION s CONNECTION '{connection}' PUBLICATION source"));
    await_query_result(client, "SELECT n FROM t WHERE id = 5", &["0"]);
    run(&mut publisher, "UPDATE t SET n = 1");
    let state = format!("SELECT state FROM atoll.subscriptions WHERE last_error LIKE '%{NO_IDENTITY}%'");
    await_query_result(client, &state, &["failing"]);
}

#[test]
fn all_ways_obey_the_rules_on_a_standalone_server() {
    let atoll = Atoll::start();
    assert_all_ways_obey_the_rules(&[&atoll]);
}

#[test]
fn all_ways_obey_the_rules_on_each_node() {
    let cluster = Cluster::start(3);
    assert_all_ways_obey_the_rules(&[cluster.node(1), cluster.node(2), cluster.node(3)]);
}

#[test]
fn leaderless_tables_obey_the_rules() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (replication = 'leaderless')");
    run(&mut client, "INSERT INTO t VALUES (1, 0)");
    run(&mut client, "SET default_transaction_read_only = on");
    let writes = ["INSERT INTO t VALUES (2, 0)", "UPDATE t SET n = 1 WHERE id = 1", "DELETE FROM t", "TRUNCATE t"];
    assert_rejected(&mut client, &writes, "in a read-only transaction");
}

#[test]
fn rules_about_updates_exempt_rows_that_keep_their_values() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(
        &mut client,
        "CREATE TABLE users (id int PRIMARY KEY, region text) PARTITION BY LIST (region);
         CREATE TABLE east PARTITION OF users FOR VALUES IN ('east');
         CREATE TABLE west PARTITION OF users FOR VALUES IN ('west');
         CREATE TABLE t (author int, n int) WITH (colocate_with = 'users', colocate_on = 'author');
         INSERT INTO users VALUES (1, 'east');
         INSERT INTO t VALUES (1, 0)",
    );
    run(&mut client, "CREATE PUBLICATION p FOR TABLE t");
    run(&mut client, "UPDATE users SET region = 'west'");
    assert_eq!(rows(&mut client, "SELECT region, n FROM users JOIN t ON author = id"), ["west,0"]);
    // The build stores the value of the expression in each row.
    run(&mut client, "CREATE INDEX ON t ((n + 1))");
    assert_eq!(rows(&mut client, "SELECT n FROM t WHERE n + 1 = 1"), ["0"]);
    assert_rejected(&mut client, &["UPDATE t SET n = 1"], "does not have a replica identity");
}
