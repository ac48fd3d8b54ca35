//! Tests of the transactions whose statements a node relays to the leader of their tables.

use super::TestResult;
use super::writes::leader_and_other;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, format_row, rows, run};
use atoll_e2e::wire::Client;
use std::{io, thread};

const SETUP: &str = "
    CREATE TABLE accounts (id int PRIMARY KEY, name text UNIQUE, owner int, balance numeric(8, 2) CHECK (balance >= 0),
      seen timestamptz DEFAULT '2024-01-01 20:00Z');
    CREATE TABLE entries (id serial PRIMARY KEY, account int REFERENCES accounts ON DELETE CASCADE);
    CREATE TABLE versioned (id int PRIMARY KEY);
    CREATE TABLE deferred (id int PRIMARY KEY, parent int REFERENCES deferred INITIALLY DEFERRED);
    INSERT INTO accounts SELECT g, 'a' || g, g % 2, 10 FROM generate_series(1, 6) g;
    CREATE ROLE tenant;
    GRANT SELECT, UPDATE ON accounts TO tenant;
    ALTER TABLE accounts ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON accounts USING (owner = current_setting('app.owner')::int)";

/// The statements of transaction blocks. Those after `>` must be relayed, and those after `!` must fail.
const BLOCKS: [&[&str]; 7] = [
    &[
        ">SELECT name FROM accounts WHERE id = 1",
        ">INSERT INTO accounts VALUES (7, 'a7', 0, 1)",
        ">UPDATE accounts SET balance = balance / 3 WHERE owner = 0 RETURNING *",
        ">INSERT INTO accounts VALUES (1, 'x') ON CONFLICT (id) DO UPDATE SET balance = 0",
        ">SELECT balance FROM accounts WHERE id = 2 FOR UPDATE",
        ">INSERT INTO entries (account) VALUES (2), (3)",
        "SELECT currval('entries_id_seq') = max(id), lastval() = max(id) FROM entries",
        ">DELETE FROM accounts WHERE id = 2",
        ">SELECT a.*, e.account FROM accounts a LEFT JOIN entries e ON e.account = a.id",
    ],
    &[
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        ">UPDATE accounts SET balance = 9 WHERE id = 1",
        "SAVEPOINT s",
        ">!UPDATE accounts SET balance = balance - 10",
        "!SELECT count(*) FROM accounts",
        "ROLLBACK TO s",
        ">!INSERT INTO accounts VALUES (8, 'a1')",
        "ROLLBACK TO s",
        ">UPDATE accounts SET balance = 1",
        "ROLLBACK TO s",
        ">SELECT sum(balance) FROM accounts",
        "SET TRANSACTION READ ONLY",
        "!DELETE FROM accounts",
    ],
    &[
        "SET LOCAL TimeZone = 'Asia/Tokyo'",
        ">SELECT seen::text, seen::date FROM accounts WHERE id < 3",
        "SET LOCAL ROLE tenant; SET LOCAL app.owner = 1",
        ">UPDATE accounts SET balance = 2 WHERE id < 5 RETURNING id",
        "SELECT set_config('app.owner', '0', true) FROM accounts WHERE id = 1",
        ">SELECT id, current_user FROM accounts",
        "!SELECT * FROM entries",
    ],
    // The session gains state that cannot move, in the middle of its transaction.
    &[
        ">UPDATE accounts SET balance = 3 WHERE id < 3",
        "SELECT pg_try_advisory_xact_lock_shared(id) FROM accounts WHERE id = 1",
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
        "PREPARE first_rows AS SELECT balance FROM accounts WHERE id <= $1",
        ">EXECUTE first_rows (3)",
        "DECLARE held CURSOR WITH HOLD FOR SELECT id, balance FROM accounts ORDER BY id",
        "FETCH 1 held",
        ">SELECT min(balance) FROM accounts",
        "UPDATE accounts SET balance = 4 WHERE id < 4",
        "FETCH ALL held",
        "CLOSE held",
        ">SELECT sum(balance) FROM accounts",
        "CREATE TEMPORARY TABLE copied AS TABLE accounts",
        "UPDATE accounts SET balance = 5 WHERE id = 1",
        "SELECT a.balance, c.balance FROM accounts a JOIN copied c USING (id)",
    ],
    // The session's node keeps the row that it has locked, and must notice that the leader changes it.
    &[
        "SET LOCAL atoll.relay = off",
        "UPDATE accounts SET balance = balance / 2 WHERE id = 1",
        "SET LOCAL atoll.relay = on",
        ">SELECT sum(balance) FROM accounts",
        ">UPDATE accounts SET balance = balance + 1 WHERE id < 2",
        "SET LOCAL atoll.relay = off",
        "UPDATE accounts SET balance = balance / 2 WHERE id = 1",
        "SELECT balance FROM accounts WHERE id = 1",
    ],
    // The leader declines the insert after it has written the row.
    &["INSERT INTO deferred VALUES (1, 99)", ">SELECT count(*) FROM deferred", "!SET CONSTRAINTS ALL IMMEDIATE"],
    &[
        ">INSERT INTO versioned VALUES (1)",
        ">INSERT INTO versioned VALUES (2)",
        "SET LOCAL atoll.relay = off",
        "INSERT INTO versioned VALUES (3)",
        "SELECT count(DISTINCT xmin::text) FROM versioned",
    ],
];

/// On a busy machine, the leader can decline a statement, whose next 16 runs then stay on the session's node.
const MAX_ATTEMPTS: usize = 100;

#[test]
fn relayed_transactions_behave_as_at_the_leader() -> TestResult {
    let mut cluster = Cluster::start(3);
    let local = &mut connect(cluster.node(1));
    run(local, SETUP);
    run(local, "SELECT xmin FROM versioned");
    let [leader, other] = leader_and_other(&cluster, "accounts")?;
    let node = cluster.node(other);
    for block in BLOCKS {
        let (expected, _) = run_block(cluster.node(leader), block)?;
        repeat_until_relayed(block, || {
            let (results, is_relayed) = run_block(node, block)?;
            assert_eq!(results, expected);
            Ok(is_relayed)
        })?;
    }
    check_modes(node)?;
    let local = &mut connect(cluster.node(leader));
    check_commit(local, &mut connect_with_relay(node))?;
    check_interrupts(local, &mut connect_with_relay(node));
    check_loss_of_leader(&mut cluster, leader, other)
}

fn connect_with_relay(node: &Node) -> Client {
    let mut client = connect(node);
    run(&mut client, "SET atoll.relay = on");
    client
}

fn repeat_until_relayed(statements: &[&str], mut attempt: impl FnMut() -> io::Result<bool>) -> TestResult {
    for _ in 0..MAX_ATTEMPTS {
        if attempt()? {
            return Ok(());
        }
    }
    Err(format!("{statements:?} was not relayed").into())
}

/// Runs one of the [`BLOCKS`] in a new session. Returns its results, and true if all marked statements were relayed.
fn run_block(node: &Node, block: &[&str]) -> io::Result<(Vec<String>, bool)> {
    let client = &mut connect_with_relay(node);
    let mut results = vec![];
    let mut is_relayed = true;
    run(client, "BEGIN");
    for marked in block {
        let sql = marked.trim_start_matches(['>', '!']);
        let before = marked.starts_with('>').then(|| node.relayed_statements()).transpose()?;
        let result = client.query(sql);
        if let Some(before) = before {
            is_relayed &= node.relayed_statements()? > before;
        }
        assert_eq!(result.is_err(), marked.trim_start_matches('>').starts_with('!'), "{sql}: {result:?}");
        results.push(match result {
            Ok(reply) => {
                let mut rows: Vec<String> = reply.rows.iter().map(|row| format_row(row)).collect();
                rows.sort();
                format!("{sql}: {} {rows:?}", reply.tag)
            }
            Err(error) => format!("{sql}: {error:?} {}", client.detail_and_hint()),
        });
    }
    run(client, "ROLLBACK");
    Ok((results, is_relayed))
}

/// Returns true if any of the statements was relayed.
fn is_relayed(node: &Node, client: &mut Client, sql: &str) -> io::Result<bool> {
    let before = node.relayed_statements()?;
    run(client, sql);
    Ok(node.relayed_statements()? > before)
}

fn check_modes(node: &Node) -> TestResult {
    let client = &mut connect(node);
    let query = "SELECT sum(balance) FROM accounts WHERE owner = 1";
    let change = "UPDATE accounts SET name = name || 'x' WHERE id = 1";
    for sql in [query, &format!("BEGIN; {query}; ROLLBACK"), &format!("BEGIN; {change}; ROLLBACK")] {
        repeat_until_relayed(&[sql], || is_relayed(node, client, sql))?;
    }
    for sql in [
        "SELECT id FROM accounts WHERE name = 'a1'",
        "BEGIN; SELECT * FROM entries WHERE id = 1; DELETE FROM entries WHERE id = 1; ROLLBACK",
        &format!("BEGIN; SET LOCAL atoll.relay = off; {query}; {change}; ROLLBACK"),
    ] {
        for _ in 0..2 {
            assert!(!is_relayed(node, client, sql)?, "{sql}");
        }
    }
    Ok(())
}

/// Relayed writes commit together with a COPY and a notification, and count on the session's node.
fn check_commit(local: &mut Client, remote: &mut Client) -> TestResult {
    run(local, "LISTEN news");
    run(remote, "BEGIN; UPDATE accounts SET owner = owner + 10 WHERE id > 4; NOTIFY news, 'moved'");
    remote.copy_in("COPY entries (account) FROM STDIN", b"5\n6\n")?;
    let moved = "SELECT count(*) FROM accounts a JOIN entries e ON e.account = a.id WHERE owner >= 10";
    assert_eq!(rows(remote, moved), ["2"]);
    assert_eq!(rows(local, moved), ["0"]);
    run(remote, "COMMIT");
    assert_eq!(local.await_notification()?, "news:moved");
    assert_eq!([rows(local, moved), rows(remote, moved)], [["2"], ["2"]]);
    let statistics = "SELECT calls, rows FROM atoll.statements WHERE query ILIKE 'UPDATE accounts SET owner%'";
    await_query_result(remote, statistics, &["1,2"]);
    Ok(())
}

/// A statement that waits at the leader is visible as its own session's, and can be stopped in every way.
fn check_interrupts(local: &mut Client, remote: &mut Client) {
    let update = "UPDATE accounts SET balance = 0 WHERE id < 3";
    let pid = rows(remote, "SELECT pg_backend_pid()").concat();
    let waiting = "SELECT pid, query FROM pg_stat_activity WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    run(local, "BEGIN; SELECT FROM accounts WHERE id = 2 FOR UPDATE");
    run(remote, "BEGIN; UPDATE accounts SET balance = 1 WHERE id > 5; SAVEPOINT s");
    for (setting, sqlstate) in [("lock_timeout", "55P03"), ("statement_timeout", "57014")] {
        assert_eq!(expect_sql_error(remote, &format!("SET LOCAL {setting} = 300; {update}")).0, sqlstate);
        run(remote, "ROLLBACK TO s");
        assert_eq!(rows(remote, "SELECT sum(balance) FROM accounts"), ["51.00"]);
    }
    for (function, sqlstate) in [("pg_cancel_backend", "57014"), ("pg_terminate_backend", "57P01")] {
        run(remote, "ROLLBACK TO s");
        thread::scope(|scope| {
            scope.spawn(|| assert_eq!(expect_sql_error(remote, update).0, sqlstate));
            await_query_result(local, waiting, &[format!("{pid},{update}").as_str()]);
            run(local, &format!("SELECT {function}({pid})"));
        });
    }
    // The client gets its error before the statement has stopped at the leader, so a wait here could close a cycle.
    await_query_result(local, "SELECT balance FROM accounts WHERE id = 6 FOR UPDATE SKIP LOCKED", &["10.00"]);
    run(local, "ROLLBACK");
}

/// The session loses its transaction, but none of its state.
fn check_loss_of_leader(cluster: &mut Cluster, leader: usize, other: usize) -> TestResult {
    let client = &mut connect_with_relay(cluster.node(other));
    run(client, "SET app.owner = 7; PREPARE total AS SELECT sum(balance), current_setting('app.owner') FROM accounts");
    let id = rows(client, "BEGIN; INSERT INTO entries (account) VALUES (1) RETURNING id").concat();
    run(client, "UPDATE accounts SET balance = 0 WHERE id < 3");
    cluster.kill(leader);
    let insert = "INSERT INTO deferred VALUES (1) ON CONFLICT DO NOTHING";
    cluster.eventually("the group has a new leader", |client| client.query(insert).map(|_| true))?;
    // On a busy machine, the failover can also end the term.
    let (sqlstate, message) = expect_sql_error(client, "EXECUTE total");
    assert!(["40001", "57R01"].contains(&sqlstate.as_str()), "{sqlstate}: {message}");
    run(client, "ROLLBACK");
    assert_eq!(rows(client, "EXECUTE total"), ["60.00,7"]);
    assert_eq!(rows(client, "SELECT lastval()"), [id]);
    Ok(())
}
