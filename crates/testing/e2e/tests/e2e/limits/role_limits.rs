//! Tests the limits that ALTER ROLE gives a role, and the connections that are reserved for operators.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::thread;

fn connect_analyst(server: &dyn Server) -> Client {
    Client::connect(server.address(), "analyst", server.database()).expect("the role should log in")
}

/// Returns a statement that becomes bulk work between two PL/pgSQL statements.
fn bulk(before: &str, after: &str) -> String {
    let work = "WHILE clock_timestamp() < statement_timestamp() + interval '700ms' LOOP NULL; END LOOP";
    format!("DO $$ BEGIN {before}; {work}; PERFORM pg_sleep(0.01); {after}; END $$")
}

fn check_bulk_statements(cluster: &Cluster) {
    const WAITING: &str = "SELECT wait_event_type FROM pg_stat_activity WHERE wait_event = 'BulkSlot'";
    const USAGE: &str = "SELECT node, bulk_running, bulk_waiting FROM atoll.role_usage WHERE user_name = 'analyst'";
    let admin = &mut connect(cluster.node(1));
    let [mut first, mut second] = [(); 2].map(|()| connect_analyst(cluster.node(2)));
    run(admin, "ALTER ROLE analyst SET atoll.max_bulk_statements = 1");
    await_query_result(&mut first, "SHOW atoll.max_bulk_statements", &["1"]);
    run(admin, "SELECT pg_advisory_lock(1)");
    let plain = bulk("NULL", "NULL");
    thread::scope(|outer| {
        outer.spawn(|| run(&mut first, &bulk("SET lock_timeout = 0", "PERFORM pg_advisory_xact_lock(1)")));
        await_query_result(admin, USAGE, &["2,1,0"]);
        assert_eq!(rows(&mut second, "SELECT id FROM t WHERE id = 7"), ["7"]);

        run(&mut second, "SET statement_timeout = '1s'");
        assert_eq!(expect_sql_error(&mut second, &plain).0, "57014");
        run(&mut second, "RESET statement_timeout");

        thread::scope(|scope| {
            scope.spawn(|| assert_eq!(expect_sql_error(&mut second, &plain).0, "57014"));
            await_query_result(admin, WAITING, &["Resource"]);
            await_query_result(admin, USAGE, &["2,1,1"]);
            run(admin, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'BulkSlot'");
        });

        // The first statement waits for the administrator, who then waits for the second.
        thread::scope(|scope| {
            scope.spawn(|| run(&mut second, &bulk("PERFORM pg_advisory_xact_lock(2)", "NULL")));
            await_query_result(admin, WAITING, &["Resource"]);
            run(admin, "SELECT pg_advisory_xact_lock(2)");
        });

        thread::scope(|scope| {
            scope.spawn(|| run(&mut second, &plain));
            await_query_result(admin, WAITING, &["Resource"]);
            run(admin, "ALTER ROLE analyst SET atoll.max_bulk_statements = 2");
        });
        run(admin, "ALTER ROLE analyst SET atoll.max_bulk_statements = 1");
        await_query_result(&mut second, "SHOW atoll.max_bulk_statements", &["1"]);

        thread::scope(|scope| {
            scope.spawn(|| run(&mut second, &plain));
            await_query_result(admin, WAITING, &["Resource"]);
            run(admin, "SELECT pg_advisory_unlock(1)");
        });
    });
    await_query_result(admin, USAGE, &[]);
}

/// Two of the nodes push the join down to the leader of the table, which returns a single row.
fn check_bulk_queries(cluster: &Cluster) {
    const SLOTS: &str = "SELECT bulk_running FROM atoll.role_usage WHERE user_name = 'analyst' AND bulk_running > 0";
    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE TABLE small AS SELECT generate_series(1, 2000) k; GRANT SELECT ON small TO analyst");
    let series = "SELECT count(md5(g::text)) FROM generate_series(1, 2000000000) g";
    let join = "SELECT count(*) FROM small a, small b, small c WHERE a.k + b.k + c.k = 7";
    for (node, query) in [(1, series), (1, join), (2, join)] {
        let mut client = connect_analyst(cluster.node(node));
        run(&mut client, "SET atoll.local_reads = off; SET statement_timeout = '2min'");
        thread::scope(|scope| {
            scope.spawn(|| assert_eq!(expect_sql_error(&mut client, query).0, "57014"));
            await_query_result(admin, SLOTS, &["1"]);
            run(admin, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE usename = 'analyst'");
        });
        await_query_result(admin, SLOTS, &[]);
    }
}

/// Two of the nodes leave the work to the leader of the table.
fn check_memory_and_spill(cluster: &Cluster) {
    const SORT: &str = "SELECT length(s) FROM t ORDER BY s OFFSET 39999";
    let admin = &mut connect(cluster.node(1));
    let mut clients = [1, 2, 3].map(|node| connect_analyst(cluster.node(node)));
    run(admin, "ALTER ROLE analyst RESET ALL; ALTER ROLE analyst SET atoll.memory_limit = '8MB'");
    run(admin, "ALTER ROLE analyst SET atoll.spill_limit = '1MB'");
    for client in &mut clients {
        await_query_result(client, "SHOW atoll.spill_limit", &["1MB"]);
        run(client, "SET atoll.local_reads = off");
        assert_eq!(expect_sql_error(client, SORT).0, "53400");
        assert_eq!(expect_sql_error(client, "UPDATE t SET s = reverse(s)").0, "53400");
    }
    assert_eq!(rows(admin, SORT), ["320"]);
    run(admin, "ALTER ROLE analyst RESET atoll.spill_limit");
    await_query_result(&mut clients[1], "SHOW atoll.spill_limit", &["-1"]);
    assert_eq!(rows(&mut clients[1], SORT), ["320"]);
    await_query_result(admin, "SELECT node FROM atoll.role_usage WHERE user_name = 'analyst'", &[]);
}

#[test]
fn limits_of_a_role_hold_on_every_node() {
    let cluster = Cluster::start(3);
    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE ROLE analyst LOGIN; CREATE TABLE t (id int PRIMARY KEY, s text); GRANT ALL ON t TO analyst");
    run(admin, "INSERT INTO t SELECT g, repeat(md5(g::text), 10) FROM generate_series(1, 40000) g");
    check_bulk_statements(&cluster);
    check_bulk_queries(&cluster);
    check_memory_and_spill(&cluster);
}

#[test]
fn shipped_statement_shows_its_wait_for_a_spill_file() {
    let cluster = Cluster::start(3);
    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE ROLE analyst LOGIN; CREATE TABLE t (id int PRIMARY KEY, s text); GRANT ALL ON t TO analyst");
    run(admin, "INSERT INTO t SELECT g, repeat(md5(g::text), 10) FROM generate_series(1, 40000) g");
    run(admin, "ALTER ROLE analyst SET atoll.memory_limit = '8MB'");
    let sorts = "DO 'BEGIN LOOP PERFORM length(s) FROM t ORDER BY s OFFSET 39999; END LOOP; END'";
    let spilling = "SELECT u.node <> s.node FROM atoll.sessions s JOIN atoll.role_usage u USING (user_name) \
        WHERE user_name = 'analyst' AND s.wait_event = 'SpillFile' AND u.spill_bytes > 0";
    let mut is_elsewhere = false;
    // At least one of these nodes does not lead the table.
    for node in [2, 3] {
        let mut client = connect_analyst(cluster.node(node));
        await_query_result(&mut client, "SHOW atoll.memory_limit", &["8MB"]);
        run(&mut client, "SET atoll.local_reads = off; SET statement_timeout = '2min'");
        let statement = thread::spawn(move || expect_sql_error(&mut client, sorts).0);
        let seen = cluster.eventually("the statement waits for a spill file", |observer| {
            let result = observer.query(spilling)?;
            is_elsewhere |= result.scalar() == Some("t");
            Ok(!result.rows.is_empty())
        });
        seen.expect("the wait should be shown");
        run(admin, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE usename = 'analyst'");
        assert_eq!(statement.join().ok().as_deref(), Some("57014"));
        await_query_result(admin, "SELECT node FROM atoll.role_usage WHERE user_name = 'analyst'", &[]);
    }
    assert!(is_elsewhere, "no statement was shipped");
}

#[test]
fn small_transactions_share_the_memory_of_their_role() {
    let insert = |first: u32| {
        format!("INSERT INTO t SELECT {first} + g, repeat(md5(g::text), 25) FROM generate_series(1, 100) g")
    };
    let cluster = Cluster::start(3);
    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE ROLE analyst LOGIN; CREATE TABLE t (id int PRIMARY KEY, s text); GRANT ALL ON t TO analyst");
    run(admin, "ALTER ROLE analyst SET atoll.memory_limit = '4MB'");
    // Together they write twice the limit. Each of them alone would fit.
    let mut clients = [(); 8].map(|()| connect_analyst(cluster.node(2)));
    let mut outcomes = vec![];
    for (number, client) in (0..).zip(&mut clients) {
        await_query_result(client, "SHOW atoll.memory_limit", &["4MB"]);
        run(client, "BEGIN");
        let written = (0..13).try_for_each(|step| client.query(&insert(number * 10_000 + step * 100)).map(drop));
        let kept = written.and_then(|()| client.query("SAVEPOINT s; DELETE FROM t WHERE id = 0; ROLLBACK TO s"));
        outcomes.push(kept.err().and_then(|error| error.sqlstate().map(str::to_owned)));
    }
    assert_eq!(outcomes[0], None);
    assert_eq!(outcomes[7].as_deref(), Some("53200"), "{outcomes:?}");
    drop(clients);
    await_query_result(admin, "SELECT node FROM atoll.role_usage WHERE user_name = 'analyst'", &[]);
}

#[test]
fn fetch_from_the_cursor_of_a_routine_exceeds_the_memory_of_its_role() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), "CREATE ROLE analyst LOGIN; ALTER ROLE analyst SET atoll.memory_limit = '8MB'");
    let client = &mut connect_analyst(&atoll);
    await_query_result(client, "SHOW atoll.memory_limit", &["8MB"]);
    run(
        client,
        "BEGIN; DO $$ DECLARE c refcursor = 'c'; BEGIN
           OPEN c SCROLL FOR SELECT g, repeat('x', 2000) FROM generate_series(1, 5000) g; END $$",
    );
    let row = |number: u32| format!("{number},{}", "x".repeat(2000));
    assert!(rows(client, "FETCH ALL FROM c").into_iter().eq((1..=5000).map(row)));
    assert!(rows(client, "FETCH BACKWARD 600 FROM c").into_iter().eq((4401..=5000).rev().map(row)));
}

#[test]
fn locking_queries_exceed_the_memory_of_their_role() {
    let atoll = Atoll::start();
    let admin = &mut connect(&atoll);
    run(admin, "CREATE ROLE analyst LOGIN; CREATE TABLE t (id text PRIMARY KEY); GRANT ALL ON t TO analyst");
    // The keys alone exceed the limit.
    run(admin, "INSERT INTO t SELECT repeat(md5(g::text), 60) FROM generate_series(1, 5000) g");
    run(admin, "ALTER ROLE analyst SET atoll.memory_limit = '8MB'");
    let client = &mut connect_analyst(&atoll);
    await_query_result(client, "SHOW atoll.memory_limit", &["8MB"]);

    run(client, "BEGIN; DECLARE c CURSOR FOR SELECT length(id) FROM t FOR UPDATE");
    assert_eq!(rows(client, "FETCH 2 FROM c"), ["1920", "1920"]);
    run(client, "COMMIT");
    assert_eq!(rows(client, "SELECT count(*) FROM (SELECT id FROM t FOR UPDATE) s"), ["5000"]);
    run(
        client,
        "DO $$ DECLARE r record; visited int = 0; BEGIN
           FOR r IN SELECT id FROM t FOR UPDATE LOOP visited = visited + 1; END LOOP;
           ASSERT visited = 5000; END $$",
    );
}

#[test]
fn operator_connects_beyond_the_limit() {
    let cluster = Cluster::start_with(1, &|_| vec![("ATOLL_LIMITS_CONNECTIONS", "32".to_owned())]);
    let server = cluster.node(1);
    let admin = &mut connect(server);
    run(admin, "CREATE ROLE analyst LOGIN");
    await_query_result(admin, "SELECT count(*) FROM pg_stat_activity WHERE pid > 0", &["1"]);
    let attempts = (0..40).map(|_| Client::connect(server.address(), "analyst", server.database()));
    let clients: Vec<Client> = attempts.flatten().collect();
    assert_eq!(clients.len(), 31);
    let _operator = connect(server);
    assert_eq!(server.connect().expect_err("the reserve should be used up").sqlstate(), Some("53300"));
}
