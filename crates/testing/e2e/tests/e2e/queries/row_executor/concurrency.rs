//! Tests row locks and concurrent changes on each kind of site, and on PostgreSQL.

use super::first_column;
use atoll_e2e::bank::is_transient;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};
use std::time::{Duration, Instant};

const WORKERS: usize = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// MariaDB refreshes its list of lock waits only if the list has not been read for 100 ms.
const LOCK_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The servers and the table placement for the concurrency scenarios.
struct Deployment<'a> {
    nodes: Vec<&'a dyn Server>,
    /// The options of `CREATE TABLE`.
    placement: &'a str,
    /// The relation that has a row for each lock wait.
    lock_waits: &'a str,
    /// True if a statement can fail with an error that the client must retry.
    has_transient_errors: bool,
}

impl<'a> Deployment<'a> {
    fn of_atoll(nodes: Vec<&'a dyn Server>, placement: &'a str) -> Self {
        Deployment { nodes, placement, lock_waits: "atoll.waits", has_transient_errors: false }
    }

    fn run_scenarios(&self) {
        limit_locks_only_returned_rows(self);
        cursor_locks_only_fetched_rows(self);
        blocked_update_skips_no_rows_of_a_cursor(self);
        blocked_lock_sees_the_new_version(self);
        blocked_lock_rechecks_each_joined_row(self);
        cursor_over_a_view_sees_the_new_version(self);
        upsert_by_unique_key_waits_for_update(self);
        workers_take_each_job_once(self);
        concurrent_increments_are_not_lost(self);
    }

    /// Connects to the first node. Another node might still see the locks of a transaction that has just ended.
    fn connect(&self) -> Client {
        connect(self.nodes[0])
    }

    /// Creates a table with the IDs from 1 to `count` and `n = 0`, and returns a connection.
    fn create_table(&self, name: &str, count: usize) -> Client {
        let mut client = self.connect();
        run(&mut client, &format!("CREATE TABLE {name} (id int PRIMARY KEY, n int NOT NULL) {}", self.placement));
        run(&mut client, &format!("INSERT INTO {name} SELECT g, 0 FROM generate_series(1, {count}) g"));
        client
    }

    /// Runs `work` on concurrent connections to all nodes, and returns the sorted numbers that the calls return.
    fn run_workers(&self, work: impl Fn(&mut Client) -> Vec<usize> + Sync) -> Vec<usize> {
        let clients: Vec<Client> = self.nodes.iter().copied().cycle().take(WORKERS).map(connect).collect();
        let work = &work;
        let mut numbers: Vec<usize> = std::thread::scope(|scope| {
            let workers: Vec<_> =
                clients.into_iter().map(|mut client| scope.spawn(move || work(&mut client))).collect();
            workers.into_iter().flat_map(|worker| worker.join().expect("worker should not panic")).collect()
        });
        numbers.sort_unstable();
        numbers
    }

    /// Runs a change in its own transaction, and returns the numbers in its first result column.
    fn change(&self, client: &mut Client, sql: &str) -> Vec<usize> {
        let started = Instant::now();
        loop {
            match client.query(sql) {
                Ok(reply) => return first_column(&reply).iter().map(|text| text.parse().expect(sql)).collect(),
                Err(Error::Sql { sqlstate, .. }) if self.has_transient_errors && is_transient(&sqlstate) => {
                    assert!(started.elapsed() < WAIT_TIMEOUT, "{sql}: keeps failing with {sqlstate}");
                }
                Err(error) => panic!("{sql}: {error}"),
            }
        }
    }

    /// Runs `query` while another transaction has run `change`. That transaction commits once the query waits for it.
    fn run_blocked(&self, change: &str, query: &str) -> Vec<String> {
        let mut waiter = self.connect();
        let mut observer = self.connect();
        std::thread::scope(|scope| {
            // A panic closes this connection, which unblocks the query.
            let mut holder = self.connect();
            run(&mut holder, "BEGIN");
            run(&mut holder, change);
            let blocked = scope.spawn(move || rows(&mut waiter, query));
            let started = Instant::now();
            loop {
                std::thread::sleep(LOCK_WAIT_POLL_INTERVAL);
                assert!(!blocked.is_finished(), "{query}: did not wait for {change}");
                if rows(&mut observer, &format!("SELECT count(*) FROM {}", self.lock_waits)) != ["0"] {
                    break;
                }
                assert!(started.elapsed() < WAIT_TIMEOUT, "{query}: no lock wait was reported");
            }
            run(&mut holder, "COMMIT");
            blocked.join().expect("blocked query should succeed")
        })
    }
}

/// Returns the IDs of the rows that another connection has locked.
fn locked_ids(client: &mut Client, table: &str) -> Vec<String> {
    let unlocked = rows(client, &format!("SELECT id FROM {table} FOR UPDATE SKIP LOCKED"));
    let mut ids = rows(client, &format!("SELECT id FROM {table} ORDER BY id"));
    ids.retain(|id| !unlocked.contains(id));
    ids
}

fn limit_locks_only_returned_rows(deployment: &Deployment<'_>) {
    let mut holder = deployment.create_table("limited", 9);
    let mut other = deployment.connect();
    for (query, count) in [
        ("SELECT * FROM (SELECT id FROM limited FOR UPDATE SKIP LOCKED) s LIMIT 1", 1),
        ("SELECT * FROM (SELECT id FROM limited ORDER BY id FOR UPDATE SKIP LOCKED) s LIMIT 2", 2),
        ("SELECT id FROM limited WHERE id > 2 ORDER BY n, id LIMIT 3 FOR UPDATE SKIP LOCKED", 3),
    ] {
        run(&mut holder, "BEGIN");
        let returned = rows(&mut holder, query);
        assert_eq!(returned.len(), count, "{query}");
        assert_eq!(locked_ids(&mut other, "limited"), returned, "{query}");
        // Skipped rows do not count towards the limit.
        assert_eq!(rows(&mut other, query).len(), count, "{query}");
        run(&mut holder, "COMMIT");
    }
}

fn blocked_update_skips_no_rows_of_a_cursor(deployment: &Deployment<'_>) {
    let mut client = deployment.create_table("rewound", 3);
    run(
        &mut client,
        "CREATE OR REPLACE FUNCTION next_id(c refcursor) RETURNS int LANGUAGE plpgsql
         AS 'DECLARE id int; BEGIN FETCH c INTO id; RETURN id; END'",
    );
    deployment.run_blocked(
        "UPDATE rewound SET n = 1 WHERE id = 1",
        "DO 'DECLARE c CURSOR FOR SELECT generate_series(1, 3); BEGIN OPEN c;
         WITH x AS (SELECT next_id(c) AS id) UPDATE rewound SET n = n + 10 FROM x WHERE rewound.id = x.id; END'",
    );
    assert_eq!(rows(&mut client, "SELECT n FROM rewound ORDER BY id"), ["11", "0", "0"]);
}

fn cursor_locks_only_fetched_rows(deployment: &Deployment<'_>) {
    let mut holder = deployment.create_table("fetched", 9);
    let mut other = deployment.connect();
    run(&mut holder, "BEGIN");
    run(&mut holder, "DECLARE c CURSOR FOR SELECT id, n FROM fetched WHERE n < 9 ORDER BY id FOR UPDATE SKIP LOCKED");
    assert!(locked_ids(&mut other, "fetched").is_empty());
    assert_eq!(rows(&mut holder, "FETCH 2 FROM c"), ["1,0", "2,0"]);
    assert_eq!(locked_ids(&mut other, "fetched"), ["1", "2"]);

    run(&mut holder, "UPDATE fetched SET n = 1 WHERE id = 2");
    assert_eq!(rows(&mut holder, "FETCH 1 FROM c"), ["3,0"]);
    assert_eq!(locked_ids(&mut other, "fetched"), ["1", "2", "3"]);

    // The cursor skips a locked row, a deleted row and a row that no longer matches. It returns the latest version of
    // a changed row, even if a later statement of its transaction has taken a new snapshot.
    run(&mut other, "DELETE FROM fetched WHERE id = 5");
    run(&mut other, "UPDATE fetched SET n = 9 WHERE id = 6");
    run(&mut other, "UPDATE fetched SET n = 7 WHERE id = 7");
    run(&mut other, "BEGIN");
    run(&mut other, "SELECT id FROM fetched WHERE id = 4 FOR UPDATE");
    run(&mut holder, "UPDATE fetched SET n = 1 WHERE id = 3");
    assert_eq!(rows(&mut holder, "FETCH 1 FROM c"), ["7,7"]);
    assert_eq!(rows(&mut other, "SELECT id FROM fetched WHERE id >= 7 ORDER BY id FOR UPDATE SKIP LOCKED"), ["8", "9"]);
    run(&mut other, "COMMIT");
    run(&mut holder, "COMMIT");
}

fn blocked_lock_sees_the_new_version(deployment: &Deployment<'_>) {
    deployment.create_table("blocked", 4);
    let first_pending = "SELECT id, n FROM blocked WHERE n = 0 ORDER BY id LIMIT 1 FOR UPDATE";
    for (change, query, expected) in [
        ("UPDATE blocked SET n = 5 WHERE id = 1", "SELECT n, n * 2 FROM blocked WHERE id = 1 FOR UPDATE", "5,10"),
        ("UPDATE blocked SET n = 6 WHERE id = 2", first_pending, "3,0"),
        ("DELETE FROM blocked WHERE id = 3", first_pending, "4,0"),
    ] {
        assert_eq!(deployment.run_blocked(change, query), [expected], "{change}");
    }
}

fn blocked_lock_rechecks_each_joined_row(deployment: &Deployment<'_>) {
    deployment.create_table("orders", 2);
    let mut client = deployment.create_table("lines", 3);
    run(&mut client, "CREATE VIEW open_orders AS SELECT id, n * 10 AS tenfold FROM orders WHERE n < 5");
    run(&mut client, "UPDATE lines SET n = 1");
    let join = "FROM orders o JOIN lines l ON l.n = o.id";
    let close = "UPDATE orders SET n = 5 WHERE id = 1";
    let edit = "UPDATE orders SET n = 2 WHERE id = 1";
    // Only the locked table shows the change.
    let edit_both = "UPDATE orders SET n = 2 WHERE id = 1; UPDATE lines SET n = 2 WHERE id = 3";
    let cases: [(&str, String, &[&str]); 10] = [
        (close, format!("SELECT l.id {join} WHERE o.n = 0 FOR UPDATE"), &[]),
        (close, format!("SELECT l.id {join} WHERE o.n = 0 LIMIT 1 FOR SHARE OF o"), &[]),
        (
            close,
            format!(
                "WITH taken AS (SELECT l.id {join} WHERE o.n = 0 FOR UPDATE)
                 DELETE FROM lines WHERE id IN (SELECT id FROM taken) RETURNING id"
            ),
            &[],
        ),
        (edit, format!("SELECT l.id {join} WHERE o.n <> l.id FOR NO KEY UPDATE"), &["1", "3"]),
        (edit_both, format!("SELECT l.id, o.n {join} FOR UPDATE OF o"), &["1,2", "2,2", "3,2"]),
        (edit_both, format!("SELECT l.id, o.n {join} FOR UPDATE"), &["1,2", "2,2"]),
        (edit, "SELECT a.id, b.id FROM orders a JOIN orders b ON a.n = b.n FOR UPDATE".into(), &["1,1", "2,2"]),
        // The new version matches another line, but the join does not look for it.
        (
            edit,
            "SELECT o.n, coalesce(l.id, 0) FROM orders o LEFT JOIN lines l ON l.id = o.n + 1 FOR UPDATE OF o".into(),
            &["0,1", "2,0"],
        ),
        (close, "SELECT l.id FROM open_orders o JOIN lines l ON l.n = o.id FOR UPDATE".into(), &[]),
        (
            edit_both,
            "SELECT l.id, tenfold FROM open_orders o JOIN lines l ON l.n = o.id ORDER BY -l.id FOR UPDATE OF o".into(),
            &["1,20", "2,20", "3,20"],
        ),
    ];
    for (change, query, expected) in cases {
        let mut found = deployment.run_blocked(change, &query);
        found.sort();
        assert_eq!(found, expected, "{query}");
        run(&mut client, "UPDATE orders SET n = 0; UPDATE lines SET n = 1");
    }
}

/// A change skips the rows that begin to match while it waits, and reads its other inputs on its first snapshot.
fn blocked_change_rechecks_only_its_rows(deployment: &Deployment<'_>) {
    let mut client = deployment.create_table("tasks", 3);
    deployment.create_table("rates", 3);
    let change = "UPDATE tasks SET n = CASE id WHEN 1 THEN 1 WHEN 2 THEN 9 ELSE 0 END; UPDATE rates SET n = 500";
    let reset = "DELETE FROM tasks; INSERT INTO tasks VALUES (1, 0), (2, 0), (3, 9); UPDATE rates SET n = 100";
    for (sql, expected) in [
        ("UPDATE tasks t SET n = t.n + 10 WHERE t.n < 5", "1,11"),
        ("UPDATE tasks t SET n = t.n + r.n FROM rates r WHERE r.id = t.id AND t.n < 5", "1,101"),
        ("UPDATE tasks t SET n = t.n + (SELECT max(n) FROM rates) WHERE t.n < 5", "1,101"),
        ("DELETE FROM tasks t USING rates r WHERE r.id = t.id AND t.n < 5", "1,1"),
        (
            "WITH w AS (UPDATE tasks SET n = n + 10 WHERE n < 5 RETURNING *)
             UPDATE rates t SET n = t.n + w.n FROM w WHERE w.id = t.id",
            "1,511",
        ),
    ] {
        run(&mut client, reset);
        assert_eq!(deployment.run_blocked(change, &format!("{sql} RETURNING t.id, t.n")), [expected], "{sql}");
    }

    // The source of task 2 loses its match during the wait, and that of task 3 has none in the snapshot.
    run(&mut client, reset);
    deployment.run_blocked(
        change,
        "MERGE INTO tasks t USING rates r ON t.id = r.id AND t.n < 5
         WHEN MATCHED THEN UPDATE SET n = t.n + r.n WHEN NOT MATCHED THEN INSERT VALUES (r.id + 10, r.n)",
    );
    assert_eq!(rows(&mut client, "SELECT * FROM tasks ORDER BY id"), ["1,101", "2,9", "3,0", "12,100", "13,100"]);
}

fn cursor_over_a_view_sees_the_new_version(deployment: &Deployment<'_>) {
    let mut holder = deployment.create_table("viewed", 3);
    let mut other = deployment.connect();
    run(&mut holder, "CREATE VIEW pending AS SELECT id, n * 10 AS tenfold FROM viewed WHERE n < 5");
    run(&mut holder, "BEGIN; DECLARE c CURSOR FOR SELECT * FROM pending ORDER BY id FOR UPDATE");
    assert_eq!(rows(&mut holder, "FETCH 1 FROM c"), ["1,0"]);
    run(&mut other, "UPDATE viewed SET n = 5 WHERE id = 2; UPDATE viewed SET n = 4 WHERE id = 3");
    // This statement takes a snapshot that has the changes.
    run(&mut holder, "UPDATE viewed SET n = 1 WHERE id = 1");
    assert_eq!(rows(&mut holder, "FETCH ALL FROM c"), ["3,40"]);
    run(&mut holder, "COMMIT");
}

fn upsert_by_unique_key_waits_for_update(deployment: &Deployment<'_>) {
    let mut client = deployment.connect();
    run(
        &mut client,
        &format!("CREATE TABLE named (id int PRIMARY KEY, name text UNIQUE, n int) {}", deployment.placement),
    );
    run(&mut client, "INSERT INTO named VALUES (1, 'a', 0)");
    // The second source may have many rows, so it takes another path.
    for (source, expected) in [("VALUES (2, 'a', 0)", "11"), ("SELECT 2, name, 0 FROM named", "22")] {
        let upsert = format!("INSERT INTO named {source} ON CONFLICT (name) DO UPDATE SET n = named.n + 1 RETURNING n");
        assert_eq!(deployment.run_blocked("UPDATE named SET n = n + 10 WHERE id = 1", &upsert), [expected], "{source}");
    }
}

fn workers_take_each_job_once(deployment: &Deployment<'_>) {
    const JOBS: usize = 200;
    let mut client = deployment.create_table("jobs", JOBS);
    let drain = |take: &str, count_pending: &str| {
        let started = Instant::now();
        let taken = deployment.run_workers(|client| {
            let mut taken = Vec::new();
            loop {
                let ids = deployment.change(client, take);
                // An empty result can also mean that the remaining jobs are locked.
                if ids.is_empty() && rows(client, count_pending) == ["0"] {
                    return taken;
                }
                taken.extend(ids);
                assert!(started.elapsed() < WAIT_TIMEOUT * 5, "{take}: the queue does not drain");
            }
        });
        assert_eq!(taken, (1..=JOBS).collect::<Vec<_>>(), "{take}");
    };
    drain(
        "UPDATE jobs SET n = n + 1 \
         WHERE id = (SELECT id FROM jobs WHERE n = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id",
        "SELECT count(*) FROM jobs WHERE n = 0",
    );
    assert_eq!(rows(&mut client, "SELECT min(n), max(n) FROM jobs"), ["1,1"]);
    drain(
        "DELETE FROM jobs WHERE id IN (SELECT id FROM jobs ORDER BY id LIMIT 3 FOR UPDATE SKIP LOCKED) RETURNING id",
        "SELECT count(*) FROM jobs",
    );
}

fn concurrent_increments_are_not_lost(deployment: &Deployment<'_>) {
    const ROUNDS: usize = 10;
    let mut client = deployment.create_table("counters", 2);
    let repeat =
        |sql: &str| deployment.run_workers(|client| (0..ROUNDS).flat_map(|_| deployment.change(client, sql)).collect());
    let total = WORKERS * ROUNDS;
    let every_value: Vec<usize> = (1..=total).collect();
    assert_eq!(repeat("UPDATE counters SET n = n + 1 WHERE id = 1 RETURNING n"), every_value);
    repeat("MERGE INTO counters c USING (VALUES (2)) v (id) ON c.id = v.id WHEN MATCHED THEN UPDATE SET n = n + 1");
    // The workers also compete to insert this row.
    let upsert = "INSERT INTO counters AS c VALUES (3, 1) ON CONFLICT (id) DO UPDATE SET n = c.n + (SELECT excluded.n) \
                  RETURNING n";
    assert_eq!(repeat(upsert), every_value);
    assert_eq!(rows(&mut client, "SELECT n FROM counters"), vec![total.to_string(); 3]);
}

#[test]
fn concurrency_on_postgresql() {
    let postgres = PostgreSql::start();
    let lock_waits = "pg_locks WHERE NOT granted";
    let deployment = Deployment { nodes: vec![&postgres], placement: "", lock_waits, has_transient_errors: false };
    deployment.run_scenarios();
    blocked_change_rechecks_only_its_rows(&deployment);
}

#[test]
fn concurrency_on_embedded_sites() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE SITE second ENGINE embedded");
    let deployment = Deployment::of_atoll(vec![&atoll], "WITH (fragments = 4, sites = 'main, second')");
    deployment.run_scenarios();
    blocked_change_rechecks_only_its_rows(&deployment);
}

/// The node that leads the tables runs the changes, in the branch of the session's transaction.
#[test]
fn shipped_change_rechecks_only_its_rows() {
    let cluster = Cluster::start(3);
    blocked_change_rechecks_only_its_rows(&Deployment::of_atoll(vec![cluster.node(2)], ""));
}

#[test]
fn concurrency_on_two_nodes() {
    let cluster = Cluster::start(2);
    let placement = "WITH (fragments = 4, sites = 'main, node2')";
    Deployment::of_atoll(vec![cluster.node(1), cluster.node(2)], placement).run_scenarios();
}

fn run_scenarios_on_external_site(engine: &str, url: &str) {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), &format!("CREATE SITE s1 ENGINE {engine} OPTIONS (url '{url}')"));
    let mut deployment = Deployment::of_atoll(vec![&atoll], "WITH (fragments = 2, sites = 's1')");
    deployment.has_transient_errors = true;
    deployment.run_scenarios();
}

#[test]
fn concurrency_on_a_postgresql_site() {
    let postgres = PostgreSql::start();
    run_scenarios_on_external_site("postgres", &postgres.url());
}

#[test]
fn concurrency_on_a_mariadb_site() {
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    run_scenarios_on_external_site("mysql", &mariadb.fresh_database().expect("database should be created"));
}

#[test]
fn union_of_indexes_notices_concurrent_changes() {
    let server = Atoll::start();
    let deployment = Deployment::of_atoll(vec![&server as &dyn Server], "WITH (fragments = 2)");
    let mut first = deployment.create_table("t", 3);
    let mut second = deployment.connect();
    run(&mut first, "CREATE INDEX ON t (n)");
    // Row 1 still matches by its key, and row 2 no longer matches.
    let query = "UPDATE t SET n = n + 1 WHERE id = 1 OR n = 0 RETURNING id, n";
    let mut changed = deployment.run_blocked("UPDATE t SET n = 5 WHERE id < 3", query);
    changed.sort();
    assert_eq!(changed, ["1,6", "3,1"]);

    // Each transaction inserts into another range of the union.
    for client in [&mut first, &mut second] {
        run(client, "BEGIN ISOLATION LEVEL SERIALIZABLE");
        assert!(rows(client, "SELECT id FROM t WHERE id = 7 OR n = 8").is_empty());
    }
    run(&mut first, "INSERT INTO t VALUES (9, 8); COMMIT");
    assert_eq!(expect_sql_error(&mut second, "INSERT INTO t VALUES (7, 0); COMMIT").0, "40001");
}
