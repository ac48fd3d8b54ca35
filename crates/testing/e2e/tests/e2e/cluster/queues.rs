//! Tests the statements of job queues, whose triggers, dynamic SQL and sequences must not need a request for each row.

use super::TestResult;
use super::shipping::shipped_count;
use super::writes::leader_and_other;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;
use std::time::Duration;

const SCHEMA: &str = "
    CREATE TABLE jobs (body text PRIMARY KEY);
    CREATE TABLE turns (id int PRIMARY KEY, n int);
    INSERT INTO turns VALUES (1, 0);
    CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      PERFORM pg_notify('jobs', new.body);
      BEGIN NOTIFY jobs, 'undone'; RAISE 'no'; EXCEPTION WHEN raise_exception THEN NULL; END;
      NOTIFY jobs, 'once';
      RETURN new;
    END $$;
    CREATE TRIGGER announce BEFORE INSERT ON jobs FOR EACH ROW EXECUTE FUNCTION announce()";

/// On a busy machine, the leader can decline a statement, whose next 16 runs then stay on the session's node.
const MAX_ATTEMPTS: usize = 100;

/// Repeats an attempt until it has shipped at least `count` statements.
fn repeat_until_shipped(node: &Node, count: u64, mut attempt: impl FnMut()) -> TestResult {
    for _ in 0..MAX_ATTEMPTS {
        let before = shipped_count(node)?;
        attempt();
        if shipped_count(node)? >= before + count {
            return Ok(());
        }
    }
    Err("the statements were not shipped".into())
}

/// Returns the payloads that a listener receives up to an empty one.
fn received(listener: &mut Client) -> Vec<String> {
    let next = || listener.await_notification().expect("the listener should stay connected").replace("jobs:", "");
    std::iter::repeat_with(next).take_while(|payload| !payload.is_empty()).collect()
}

/// Returns the number of requests for notifications and sequences that a node sends, with some of its background work.
fn requests_during(node: &Node, work: impl FnOnce()) -> io::Result<u64> {
    let series = "atoll_cluster_requests_total{service=\"transactions\"}";
    let before = node.counter(series)?;
    work();
    Ok(node.counter(series)? - before)
}

#[test]
fn shipped_statements_notify_in_commit_order() -> TestResult {
    let cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), SCHEMA);
    let [leader, other] = leader_and_other(&cluster, "jobs")?;
    let node = cluster.node(other);
    let sender = &mut connect(node);
    let mut listeners = [leader, other, other % 3 + 1].map(|id| connect(cluster.node(id)));
    listeners.iter_mut().for_each(|listener| run(listener, "LISTEN jobs"));

    repeat_until_shipped(node, 4, || {
        run(sender, "INSERT INTO jobs VALUES ('a'), ('b')");
        assert_eq!(expect_sql_error(sender, "INSERT INTO jobs VALUES ('failed'), ('a')").0, "23505");
        run(sender, "BEGIN; NOTIFY jobs, 'first'; SAVEPOINT s");
        run(sender, "INSERT INTO jobs VALUES ('discarded')");
        run(sender, "ROLLBACK TO s");
        run(sender, "INSERT INTO jobs VALUES ('c')");
        run(sender, "NOTIFY jobs, 'once'; NOTIFY jobs; COMMIT");
        for listener in &mut listeners {
            assert_eq!(received(listener), ["a", "once", "b", "first", "c", "once"]);
        }
        run(&mut listeners[0], "DELETE FROM jobs");
    })?;

    // The row's lock orders the commits.
    let take_turn = "UPDATE turns SET n = n + 1 WHERE id = 1 RETURNING pg_notify('jobs', n::text)";
    std::thread::scope(|scope| {
        for _ in 0..4 {
            let mut client = connect(node);
            scope.spawn(move || (0..20).for_each(|_| run(&mut client, take_turn)));
        }
    });
    let expected: Vec<String> = (1..=80).map(|turn| turn.to_string()).collect();
    run(sender, "NOTIFY jobs");
    for listener in &mut listeners {
        assert_eq!(received(listener), expected);
    }
    Ok(())
}

#[test]
fn nodes_get_notifications_from_their_first_listener_on() -> TestResult {
    let mut cluster = Cluster::start(3);
    let node = cluster.node(1);
    let sender = &mut connect(node);
    cluster.eventually("nodes without listeners are omitted", |_| {
        let requests = requests_during(node, || (0..100).for_each(|_| run(sender, "NOTIFY jobs, 'unheard'")))?;
        Ok(requests < 50)
    })?;
    for id in [2, 3] {
        let listener = &mut connect(cluster.node(id));
        run(listener, "LISTEN jobs");
        run(sender, "NOTIFY jobs, 'heard'; NOTIFY jobs");
        assert_eq!(received(listener), ["heard"]);
    }

    // The new incarnation has missed the announcement of node 2.
    let listener = &mut connect(cluster.node(2));
    run(listener, "LISTEN jobs");
    cluster.stop(3)?;
    cluster.restart(3)?;
    let sender = &mut connect(cluster.node(3));
    run(sender, "NOTIFY jobs, 'a'");
    run(sender, "NOTIFY jobs, 'b'; NOTIFY jobs");
    assert_eq!(received(listener), ["a", "b"]);
    Ok(())
}

#[test]
fn first_listener_of_a_node_gets_the_answer_to_its_own_notification() -> TestResult {
    let cluster = Cluster::start(3);
    let coordinator = cluster.coordinator()?;
    let asking = coordinator % 3 + 1;
    let slow = asking % 3 + 1;
    let node = cluster.node(coordinator);
    let worker = &mut connect(node);
    run(worker, "LISTEN requests");
    cluster.eventually("nodes without listeners are omitted", |_| {
        let requests = requests_during(node, || (0..100).for_each(|_| run(worker, "NOTIFY jobs, 'unheard'")))?;
        Ok(requests < 50)
    })?;

    let client = &mut connect(cluster.node(asking));
    cluster.signal(slow, "-STOP")?;
    std::thread::scope(|scope| {
        scope.spawn(|| run(client, "LISTEN jobs; NOTIFY requests"));
        scope.spawn(|| {
            worker.await_notification().expect("the worker should stay connected");
            run(worker, "NOTIFY jobs, 'answer'");
        });
        std::thread::sleep(Duration::from_millis(300));
        cluster.signal(slow, "-CONT")
    })?;
    run(worker, "NOTIFY jobs");
    assert_eq!(received(client), ["answer"]);
    Ok(())
}

#[test]
fn dynamic_sql_is_shipped_and_locks_only_its_tables() -> TestResult {
    let cluster = Cluster::start(3);
    let schema = "
        CREATE TABLE queue_a (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int);
        CREATE TABLE queue_b (LIKE queue_a INCLUDING ALL);
        CREATE TABLE queue_sharded (LIKE queue_a INCLUDING ALL) WITH (fragments = 6);
        CREATE FUNCTION send(name text, n int) RETURNS void LANGUAGE plpgsql
          AS $$ BEGIN EXECUTE format('INSERT INTO queue_%s (n) VALUES ($1)', name) USING n; END $$;
        CREATE FUNCTION backlog(name text, OUT n bigint) STABLE LANGUAGE plpgsql
          AS $$ BEGIN EXECUTE format('SELECT count(*) FROM queue_%s', name) INTO n; END $$";
    run(&mut connect(cluster.node(1)), schema);
    let [leader, other] = leader_and_other(&cluster, "queue_a")?.map(|id| cluster.node(id));
    let client = &mut connect(other);
    let admin = &mut connect(leader);
    let mut sent = 0;
    run(client, "SELECT send('sharded', 0)");
    repeat_until_shipped(other, 4, || {
        sent += 1;
        for name in ["a", "b"] {
            run(client, &format!("SELECT send('{name}', {sent})"));
            assert_eq!(rows(client, &format!("SELECT backlog('{name}')")), [sent.to_string()]);
        }
    })?;
    assert_eq!(rows(client, "SELECT count(*) FROM queue_a WHERE id = n"), [sent.to_string()]);

    for call in ["SELECT send('a', 0)", "SELECT backlog('a')"] {
        repeat_until_shipped(other, 1, || {
            run(client, "BEGIN");
            run(client, call);
            run(admin, "BEGIN; LOCK queue_b; ROLLBACK");
            assert_eq!(expect_sql_error(admin, "BEGIN; LOCK queue_a NOWAIT").0, "55P03");
            run(admin, "ROLLBACK");
            run(client, "ROLLBACK");
        })?;
    }
    run(client, "SELECT send('sharded', 0)");
    assert_eq!(rows(client, "SELECT id FROM queue_sharded ORDER BY id"), ["1", "2"]);
    Ok(())
}

#[test]
fn inserts_draw_the_values_of_nextval_together() -> TestResult {
    let cluster = Cluster::start(3);
    let node = cluster.node(cluster.coordinator()? % 3 + 1);
    let client = &mut connect(node);
    run(client, "CREATE SEQUENCE ids; CREATE TABLE jobs (id int PRIMARY KEY DEFAULT nextval('ids'), n int)");
    // The statements run on this node, which must ask the coordinator for the values.
    run(client, "SET atoll.disabled_routes = 'call'");
    let mut count = 0;
    for insert in [
        "INSERT INTO jobs (n) SELECT generate_series(1, 300)",
        "INSERT INTO jobs SELECT nextval('ids'), g FROM generate_series(1, 300) g",
        "WITH input AS (SELECT nextval((SELECT 'i' || 'ds')) AS id, g FROM generate_series(1, 300) g),
           inserted AS (INSERT INTO jobs TABLE input RETURNING id)
         SELECT g FROM input JOIN inserted USING (id) ORDER BY g LIMIT 1",
    ] {
        cluster.eventually(insert, |_| {
            count += 300;
            Ok(requests_during(node, || run(client, insert))? < 100)
        })?;
        let summary = "SELECT count(*), max(id), currval('ids') FROM jobs WHERE (id - n) % 300 = 0";
        assert_eq!(rows(client, summary), [format!("{count},{count},{count}")], "{insert}");
    }

    run(client, "CREATE SEQUENCE cached MAXVALUE 200 CACHE 100; TRUNCATE jobs");
    run(client, "INSERT INTO jobs SELECT nextval('cached') FROM generate_series(1, 200)");
    assert_eq!(rows(client, "SELECT count(*), max(id) FROM jobs"), ["200,200"]);
    Ok(())
}
