//! Tests that a write has the same outcome wherever it runs: at its group's leader, shipped there from another node, or
//! in phases over the nodes of sharded tables.

use super::TestResult;
use super::shipping::shipped_count;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};
use bytes::BytesMut;
use postgres_protocol::IsNull;
use postgres_protocol::message::{backend, frontend};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

const SCHEMA: &str = "
    CREATE TABLE users (id int PRIMARY KEY, email text UNIQUE, visits int DEFAULT 0 CHECK (visits < 100)) :layout;
    CREATE TABLE orders (id int PRIMARY KEY, owner int REFERENCES users ON DELETE CASCADE) :layout;
    CREATE INDEX ON orders (owner);
    CREATE TABLE items (id serial PRIMARY KEY, parent int REFERENCES orders ON DELETE CASCADE,
                        seller int REFERENCES users ON DELETE SET NULL) :layout;
    CREATE TABLE bills (id int PRIMARY KEY, parent int REFERENCES orders) :layout;
    CREATE TABLE notes (id int PRIMARY KEY, author int REFERENCES users INITIALLY DEFERRED, body text) :layout;
    INSERT INTO users SELECT g, 'u' || g FROM generate_series(1, 40) g;
    INSERT INTO orders SELECT g, g % 20 + 1 FROM generate_series(1, 60) g;
    INSERT INTO items SELECT -g, g % 60 + 1, g % 7 + 1 FROM generate_series(1, 120) g;
    INSERT INTO bills VALUES (1, 19);
    CREATE FUNCTION visit() RETURNS trigger LANGUAGE plpgsql
      AS 'BEGIN UPDATE users SET visits = visits + 1 WHERE id = new.author; RETURN new; END';
    CREATE TRIGGER visit AFTER UPDATE ON notes FOR EACH ROW EXECUTE FUNCTION visit();
    GRANT SELECT, INSERT, UPDATE ON orders TO tenant;
    ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON orders USING (owner = 30)";

const CONTENTS: &str = "
    SELECT (SELECT array_agg(u ORDER BY id) FROM users u)::text, (SELECT array_agg(o ORDER BY id) FROM orders o)::text,
           (SELECT array_agg((parent, seller) ORDER BY parent, seller) FROM items)::text,
           (SELECT array_agg(n ORDER BY id) FROM notes n)::text";

/// Statements that each are a transaction, with their command tag or SQLSTATE.
const WRITES: [(&str, &str); 36] = [
    ("UPDATE users SET visits = visits + 1 WHERE id = 3 RETURNING *", "UPDATE 1"),
    ("UPDATE users SET visits = 100 WHERE id = 3", "23514"),
    ("UPDATE users SET visits = 1 WHERE id = 999", "UPDATE 0"),
    ("UPDATE users SET email = 'u4' WHERE id = 3", "23505"),
    ("UPDATE users SET email = 'v' || id WHERE id > 35", "UPDATE 5"),
    ("UPDATE users SET visits = g FROM generate_series(1, 30) g WHERE id = g", "UPDATE 30"),
    ("INSERT INTO users VALUES (41, 'u41')", "INSERT 0 1"),
    ("INSERT INTO users VALUES (41, 'other')", "23505"),
    ("INSERT INTO users VALUES (42, 'u41')", "23505"),
    ("INSERT INTO users VALUES (42, 'twice'), (43, 'x'), (44, 'y'), (45, 'twice')", "23505"),
    ("INSERT INTO users VALUES (42, 'u36'), (43, NULL), (44, NULL)", "INSERT 0 3"),
    ("INSERT INTO orders SELECT g, g - 80 FROM generate_series(101, 110) g", "INSERT 0 10"),
    ("INSERT INTO orders SELECT g, g - 80 FROM generate_series(111, 130) g", "23503"),
    // The duplicate is found before the missing parent.
    ("INSERT INTO orders VALUES (200, 999), (1, 1)", "23505"),
    ("INSERT INTO items (parent, seller) VALUES (1, 1), (2, NULL) RETURNING parent", "INSERT 0 2"),
    ("INSERT INTO items (parent, seller) VALUES (1, 999)", "23503"),
    ("INSERT INTO users SELECT g FROM generate_series(35, 50) g ON CONFLICT DO NOTHING", "INSERT 0 6"),
    ("INSERT INTO users VALUES (51, 'u1'), (52, 'new'), (53, 'new'), (52, 'z') ON CONFLICT DO NOTHING", "INSERT 0 1"),
    ("INSERT INTO users SELECT generate_series(45, 60) ON CONFLICT (id) DO UPDATE SET visits = 7", "INSERT 0 16"),
    ("INSERT INTO users VALUES (1), (2), (1) ON CONFLICT (id) DO UPDATE SET visits = 8", "21000"),
    ("INSERT INTO users VALUES (70), (71), (70) ON CONFLICT (id) DO UPDATE SET visits = 8", "21000"),
    (
        "INSERT INTO users VALUES (1), (2), (3) ON CONFLICT (id) DO UPDATE SET visits = 9 WHERE users.id > 1",
        "INSERT 0 2",
    ),
    ("INSERT INTO users VALUES (1), (2) ON CONFLICT (id) DO UPDATE SET email = 'same'", "23505"),
    // The first row frees the value that the second one inserts.
    ("INSERT INTO users VALUES (72, 'u5'), (73, 'u5') ON CONFLICT (email) DO UPDATE SET email = 'w5'", "INSERT 0 2"),
    ("INSERT INTO notes VALUES (1, 999)", "23503"),
    ("INSERT INTO notes VALUES (1, 31), (2, 32)", "INSERT 0 2"),
    ("INSERT INTO notes VALUES (1, 31), (2, 32), (3, 33) ON CONFLICT (id) DO UPDATE SET body = 'x'", "INSERT 0 3"),
    ("DELETE FROM users WHERE id IN (31, 34)", "23503"),
    ("DELETE FROM users WHERE id BETWEEN 15 AND 20", "23503"),
    // Some items lose both their order and their seller.
    ("DELETE FROM users WHERE id <= 5", "DELETE 5"),
    ("SET ROLE tenant", "SET"),
    ("DELETE FROM orders WHERE id = 110", "42501"),
    ("INSERT INTO orders VALUES (300, 29)", "42501"),
    ("INSERT INTO orders VALUES (110, 30), (109, 30) ON CONFLICT (id) DO UPDATE SET owner = 30", "42501"),
    ("UPDATE orders SET id = id + 1000 WHERE id > 100", "UPDATE 1"),
    ("RESET ROLE", "RESET"),
];

const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";

fn connect_in(node: &Node, schema: &str) -> Client {
    let mut client = connect(node);
    run(&mut client, &format!("SET search_path = {schema}"));
    client
}

fn create_schema(node: &Node, schema: &str, layout: &str) {
    let client = &mut connect_in(node, schema);
    run(client, &format!("CREATE SCHEMA {schema}; GRANT USAGE ON SCHEMA {schema} TO tenant"));
    run(client, &SCHEMA.replace(":layout", layout));
}

/// Returns the node that leads the group of a table, and another one.
pub(super) fn leader_and_other(cluster: &Cluster, table: &str) -> Result<[usize; 2], std::num::ParseIntError> {
    let sql = format!(
        "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
         JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = '{table}'"
    );
    let leader: usize = rows(&mut connect(cluster.node(1)), &sql).concat().parse()?;
    Ok([leader, leader % 3 + 1])
}

#[test]
fn writes_have_the_same_outcome_everywhere() -> TestResult {
    let cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), "CREATE ROLE tenant");
    for (schema, layout) in [("near", ""), ("far", ""), ("sharded", "WITH (fragments = 6)")] {
        create_schema(cluster.node(1), schema, layout);
    }
    let [leader, _] = leader_and_other(&cluster, "near.users")?.map(|id| cluster.node(id));
    let expected = outcomes(leader, "near")?;
    let [leader, other] = leader_and_other(&cluster, "far.users")?.map(|id| cluster.node(id));
    for schema in ["far", "sharded"] {
        for (actual, expected) in outcomes(other, schema)?.iter().zip(&expected) {
            assert_eq!(actual, expected, "{schema}");
        }
        check_waits(leader, other, schema)?;
        check_pipeline(&mut connect_in(other, schema))?;
        check_concurrent_upserts(&cluster, schema);
    }
    check_deadlock(leader, other);
    check_round_trips(&mut connect_in(other, "sharded"));

    let remote = &mut connect_in(other, "far");
    run(remote, "SET atoll.forwarding = off");
    expect_sql_error(remote, "INSERT INTO users VALUES (900)");
    assert_eq!(rows(&mut connect_in(leader, "far"), "SELECT count(*) FROM users WHERE id = 900"), ["0"]);
    Ok(())
}

/// Returns the result of each of the [`WRITES`], and the contents of the tables after it.
fn outcomes(node: &Node, schema: &str) -> io::Result<Vec<String>> {
    let client = &mut connect_in(node, schema);
    let observer = &mut connect_in(node, schema);
    let mut outcomes = vec![];
    for (position, (sql, expected)) in WRITES.into_iter().enumerate() {
        let result = if position % 2 == 0 { client.query(sql) } else { client.execute(sql, &[]) };
        let (status, details) = match result {
            Ok(reply) => (reply.tag, format!("{:?}", reply.rows)),
            Err(Error::Sql { sqlstate, .. }) => (sqlstate, format!("{:?}", client.constraint())),
            Err(error) => return Err(io::Error::other(error.to_string())),
        };
        assert_eq!(status, expected, "{schema}: {sql}");
        outcomes.push(format!("{sql}: {details} {:?}", rows(observer, CONTENTS)));
    }
    Ok(outcomes)
}

/// A write that waits for a lock sees the holder's change, and has no effect if it is stopped.
fn check_waits(leader: &Node, other: &Node, schema: &str) -> TestResult {
    let holder = &mut connect_in(leader, schema);
    let waiter = &mut connect_in(other, schema);
    let visits = "SELECT visits FROM users WHERE id = 25";
    for sql in [
        "UPDATE users SET visits = visits + 1 WHERE id = 25",
        "UPDATE users SET visits = visits + 1 WHERE id BETWEEN 21 AND 29",
        "INSERT INTO users SELECT generate_series(21, 29) ON CONFLICT (id) DO UPDATE SET visits = users.visits + 1",
    ] {
        run(holder, "BEGIN; UPDATE users SET visits = 50 WHERE id = 25");
        for (setting, sqlstate) in [("statement_timeout", "57014"), ("lock_timeout", "55P03")] {
            run(waiter, &format!("SET {setting} = 100"));
            assert_eq!(expect_sql_error(waiter, sql).0, sqlstate, "{schema}: {sql}");
            run(waiter, &format!("RESET {setting}"));
        }
        await_query_result(holder, WAITING, &["0"]);
        let cancel = waiter.cancel_handle().ok_or("the server has sent no key")?;
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(expect_sql_error(waiter, sql).0, "57014", "{schema}: {sql}"));
            await_query_result(holder, WAITING, &["1"]);
            cancel()
        })?;
        await_query_result(holder, WAITING, &["0"]);
        std::thread::scope(|scope| {
            scope.spawn(|| run(waiter, sql));
            await_query_result(holder, WAITING, &["1"]);
            run(holder, "COMMIT");
        });
        assert_eq!(rows(holder, visits), ["51"], "{schema}: {sql}");
    }
    Ok(())
}

/// A deadlock with a table lock is detected although one of its statements was sent with the request to commit.
fn check_deadlock(leader: &Node, other: &Node) {
    let holder = &mut connect_in(leader, "far");
    let waiter = &mut connect_in(other, "far");
    run(holder, "BEGIN; UPDATE users SET visits = 1 WHERE id = 25");
    std::thread::scope(|scope| {
        let first = scope.spawn(|| waiter.query("UPDATE users SET visits = 2 WHERE id BETWEEN 24 AND 25"));
        await_query_result(holder, WAITING, &["1"]);
        let second = holder.query("LOCK users IN EXCLUSIVE MODE");
        run(holder, "ROLLBACK");
        let results = [first.join().expect("the client should not panic"), second];
        let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()?.sqlstate()).collect();
        assert_eq!(errors, ["40P01"]);
    });
}

/// Appends the messages that run a statement and return at most `max_rows` of its rows.
fn encode_execution(sql: &str, max_rows: i32, request: &mut BytesMut) -> io::Result<()> {
    frontend::parse("", sql, [], request)?;
    frontend::bind("", "", [], [(); 0], |(), _: &mut BytesMut| Ok(IsNull::Yes), [], request)
        .map_err(|_| io::Error::other("could not encode the message"))?;
    frontend::execute("", max_rows, request)
}

/// The statements before one Sync are one transaction, so the leader must not commit the first.
fn check_pipeline(client: &mut Client) -> io::Result<()> {
    let mut request = BytesMut::new();
    for sql in ["INSERT INTO users VALUES (800)", "INSERT INTO users VALUES (801, 'u30')"] {
        encode_execution(sql, 0, &mut request)?;
    }
    frontend::sync(&mut request);
    let responses = client.exchange(&request)?;
    assert!(matches!(responses.last(), Some(backend::Message::ErrorResponse(_))));
    assert_eq!(expect_sql_error(client, "INSERT INTO users VALUES (802); SELECT 1 / 0").0, "22012");
    assert_eq!(rows(client, "SELECT count(*) FROM users WHERE id >= 800"), ["0"]);
    Ok(())
}

/// As in PostgreSQL, statements that write their rows in the same order do not deadlock.
fn check_concurrent_upserts(cluster: &Cluster, schema: &str) {
    let upsert = "INSERT INTO users SELECT g, 'c' || g, 1 FROM generate_series(501, 520) g
                  ON CONFLICT (id) DO UPDATE SET visits = users.visits + 1";
    std::thread::scope(|scope| {
        for id in 1..=3 {
            let mut client = connect_in(cluster.node(id), schema);
            scope.spawn(move || (0..10).for_each(|_| run(&mut client, upsert)));
        }
    });
    let visits = "SELECT visits, count(*) FROM users WHERE id > 500 GROUP BY 1";
    assert_eq!(rows(&mut connect_in(cluster.node(1), schema), visits), ["30,20"], "{schema}");
}

/// The round trips of a write to sharded tables do not grow with its rows.
fn check_round_trips(client: &mut Client) {
    let keys = "generate_series(1001, 1200) g";
    run(client, "CREATE FUNCTION add_item(int) RETURNS void LANGUAGE sql AS 'INSERT INTO items (seller) VALUES ($1)'");
    for (sql, budget) in [
        (format!("INSERT INTO users SELECT g, 'r' || g FROM {keys}"), 3),
        (format!("INSERT INTO orders SELECT g + 1000, g FROM {keys}"), 3),
        (format!("INSERT INTO users SELECT g + 100 FROM {keys} ON CONFLICT (id) DO UPDATE SET visits = 1"), 5),
        (format!("UPDATE users SET visits = g % 10 FROM {keys} WHERE id = g"), 6),
        ("DELETE FROM users WHERE id > 1000".to_owned(), 25),
        (format!("SELECT add_item(30) FROM {keys}"), 25),
    ] {
        let plan = rows(client, &format!("EXPLAIN ANALYZE {sql}"));
        let count = plan.iter().find_map(|line| line.strip_prefix("Round Trips: ")?.parse::<u64>().ok());
        assert!(count.is_some_and(|count| (1..=budget).contains(&count)), "{sql}: {plan:#?}");
    }
}

const EVENTS: &str = "
    CREATE TABLE events (id serial PRIMARY KEY, client int, n int);
    CREATE TABLE with_key (id int PRIMARY KEY, event int REFERENCES events INITIALLY DEFERRED);
    CREATE TABLE with_unique (id int PRIMARY KEY, code int UNIQUE INITIALLY DEFERRED);
    CREATE TABLE with_trigger (id int PRIMARY KEY);
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'rejected'; END $$;
    CREATE CONSTRAINT TRIGGER reject AFTER INSERT ON with_trigger INITIALLY DEFERRED
      FOR EACH ROW EXECUTE FUNCTION reject();
    CREATE TABLE announced (id int PRIMARY KEY);
    CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql
      AS $$ BEGIN PERFORM pg_notify('news', new.id::text); RETURN new; END $$;
    CREATE TRIGGER announce AFTER INSERT ON announced FOR EACH ROW EXECUTE FUNCTION announce()";

#[test]
fn writes_that_commit_at_the_leader_act_as_local_ones() -> TestResult {
    let mut cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), EVENTS);
    let [leader, other] = leader_and_other(&cluster, "events")?;
    let client = &mut connect(cluster.node(other));
    // Otherwise the checks below would not test the commit at the leader.
    cluster.eventually("an insert is shipped", |_| {
        let before = shipped_count(cluster.node(other))?;
        client.query("INSERT INTO events (client) VALUES (-1)")?;
        Ok(shipped_count(cluster.node(other))? > before)
    })?;
    check_failures_at_commit(client);
    check_notifications(client, &mut connect(cluster.node(leader)))?;
    check_row_limit(client)?;
    check_session_state(client);
    check_loss_of_leader(&mut cluster, leader, other)
}

fn check_failures_at_commit(client: &mut Client) {
    for (table, values, sqlstate) in
        [("with_key", "(1, -1)", "23503"), ("with_unique", "(1, 7), (2, 7)", "23505"), ("with_trigger", "(1)", "P0001")]
    {
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO {table} VALUES {values}")).0, sqlstate);
        assert_eq!(rows(client, &format!("SELECT count(*) FROM {table}")), ["0"], "{table}");
    }
}

fn check_notifications(client: &mut Client, listener: &mut Client) -> Result<(), Error> {
    run(listener, "LISTEN news");
    run(client, "INSERT INTO announced VALUES (1)");
    assert_eq!(expect_sql_error(client, "INSERT INTO announced VALUES (2), (1)").0, "23505");
    run(client, "INSERT INTO announced VALUES (3)");
    assert_eq!([listener.await_notification()?, listener.await_notification()?], ["news:1", "news:3"]);
    Ok(())
}

/// As in PostgreSQL, a change runs to its end although the client fetches only some of its rows.
fn check_row_limit(client: &mut Client) -> io::Result<()> {
    let mut request = BytesMut::new();
    encode_execution("INSERT INTO events (client) VALUES (-2), (-2), (-2) RETURNING id", 1, &mut request)?;
    frontend::sync(&mut request);
    let responses = client.exchange(&request)?;
    assert!(matches!(responses[..], [_, _, backend::Message::DataRow(_), backend::Message::PortalSuspended]));
    assert_eq!(rows(client, "SELECT count(*) FROM events WHERE client = -2"), ["3"]);
    Ok(())
}

/// The session has the sequence's value, reads its write on its own node's replica, and is the one that counts it.
fn check_session_state(client: &mut Client) {
    run(client, "SET atoll.local_reads = on");
    for count in 1..=10 {
        let id = rows(client, "INSERT INTO events (n, client) VALUES (0, -3) RETURNING id").concat();
        assert_eq!(rows(client, "SELECT count(*), max(id) FROM events WHERE client = -3"), [format!("{count},{id}")]);
        assert_eq!(rows(client, "SELECT currval('events_id_seq'), lastval()"), [format!("{id},{id}")]);
    }
    let statistics = "SELECT calls, rows FROM atoll.statements WHERE query ILIKE 'INSERT INTO events (n, %'";
    await_query_result(client, statistics, &["10,10"]);
}

/// Kills the leader under inserts that no constraint would keep from running twice.
fn check_loss_of_leader(cluster: &mut Cluster, leader: usize, other: usize) -> TestResult {
    let acknowledged = &AtomicUsize::new(0);
    let outcomes = std::thread::scope(|scope| {
        let mut workers = vec![];
        for id in 0..4 {
            let client = connect(cluster.node(other));
            workers.push(scope.spawn(move || insert_events(client, id, acknowledged)));
        }
        while acknowledged.load(Ordering::Relaxed) < INSERTS / 2 && workers.iter().all(|own| !own.is_finished()) {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        cluster.kill(leader);
        workers.into_iter().map(|worker| worker.join().expect("the client should not panic")).collect::<Vec<_>>()
    });
    let present = rows(&mut connect(cluster.node(other)), "SELECT client, n FROM events WHERE client >= 0");
    for outcome in outcomes {
        for (event, sqlstate) in outcome? {
            let copies = match sqlstate.as_deref() {
                None => 1..=1,
                Some("40003") => 0..=1,
                Some(_) => 0..=0,
            };
            let found = present.iter().filter(|row| **row == event).count();
            assert!(copies.contains(&found), "{event} is stored {found} times after {sqlstate:?}");
        }
    }
    Ok(())
}

/// The number of inserts that all clients together complete.
const INSERTS: usize = 200;

/// Returns each event that was sent, with the SQLSTATE of its error.
fn insert_events(
    mut client: Client,
    id: usize,
    acknowledged: &AtomicUsize,
) -> io::Result<Vec<(String, Option<String>)>> {
    let mut outcomes = vec![];
    while acknowledged.load(Ordering::Relaxed) < INSERTS {
        assert!(outcomes.len() < 100 * INSERTS, "the inserts do not resume: {:?}", outcomes.last());
        let event = format!("{id},{}", outcomes.len());
        let sqlstate = match client.query(&format!("INSERT INTO events (client, n) VALUES ({event})")) {
            Ok(_) => None,
            Err(Error::Sql { sqlstate, .. }) => Some(sqlstate),
            Err(Error::Io(error)) => return Err(error),
        };
        acknowledged.fetch_add(usize::from(sqlstate.is_none()), Ordering::Relaxed);
        outcomes.push((event, sqlstate));
    }
    Ok(outcomes)
}
