//! Tests that a cluster of processes behaves as one database: every node accepts clients, and any node may crash or
//! pause.
//!
//! `ATOLL_CLUSTER_SECONDS` sets the duration of the test that kills nodes. `ATOLL_CLUSTER_SEED` reproduces its random
//! choices, but not its timing.

mod bootstrap;
mod commit_waits;
mod ddl_costs;
mod deadlocks;
mod decisions;
mod defaults;
mod disks;
mod exchange;
mod failover;
mod following;
mod global_indexes;
mod global_tables;
mod healing;
mod hosts;
mod large_transactions;
mod lost_regions;
mod prepared;
mod queues;
mod read_locks;
mod readiness;
mod regional_queries;
mod regional_spreading;
mod regional_tables;
mod regions;
mod relay;
mod removal;
mod restarts;
mod scheduler;
mod serializable;
mod shard_keys;
mod sharded_reads;
mod shared_state;
mod shipping;
mod slots;
mod slow_disks;
mod spreading;
mod stalls;
mod timestamp_lease;
mod transaction_status;
mod version_gate;
mod voters;
mod workload;
mod writes;

use atoll_e2e::bank::{Teller, create_in_cluster, wait_and_audit};
use atoll_e2e::budget;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::pacer::Pacer;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::await_query_result;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use workload::{run_concurrently, run_with_fault};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const CLIENTS: i64 = 4;

#[test]
fn every_node_accepts_clients_and_sees_same_data() -> TestResult {
    let cluster = Cluster::start_spread(3);
    let sites =
        cluster.node(1).connect()?.query("SELECT name, node FROM atoll.sites WHERE node > 0 ORDER BY node")?.rows;
    assert_eq!(sites.len(), 3, "{sites:?}");
    // A spread table is distributed over all nodes.
    cluster.node(2).connect()?.query("CREATE TABLE t (id int PRIMARY KEY, at text)")?;
    let fragments = "SELECT count(DISTINCT site) FROM atoll.replicas WHERE table_name = 't'";
    assert_eq!(cluster.node(3).connect()?.query(fragments)?.scalar(), Some("3"));
    for id in 1..=cluster.size() {
        let mut client = cluster.node(id).connect()?;
        client.query(&format!("INSERT INTO t SELECT g, 'node {id}' FROM generate_series({id}00, {id}99) g"))?;
        let count = client.query("SELECT count(*) FROM t")?;
        assert_eq!(count.scalar(), Some(format!("{id}00").as_str()));
    }
    for id in 1..=cluster.size() {
        let mut client = cluster.node(id).connect()?;
        let counts_by_node = client.query("SELECT at, count(*) FROM t GROUP BY at ORDER BY at")?.rows;
        assert_eq!(counts_by_node.len(), 3);
        let error = client.query("INSERT INTO t VALUES (150, 'twice')").expect_err("duplicate key should be rejected");
        assert_eq!(error.sqlstate(), Some("23505"));
    }
    Ok(())
}

/// Distributed commits get timestamps in commit order, whichever node runs them.
#[test]
fn distributed_commit_timestamps_follow_commit_order() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    cluster.connect()?.query("CREATE TABLE t (id int PRIMARY KEY)")?;
    let mut clients = (1..=3).map(|id| cluster.node(id).connect()).collect::<Result<Vec<_>, _>>()?;
    let mut next = 0;
    // Insert ten rows at a time so that each transaction spans all nodes.
    let mut commit_rows = |client: &mut atoll_e2e::wire::Client| {
        next += 10;
        client.query(&format!("INSERT INTO t SELECT g FROM generate_series({next}, {next} + 9) g"))
    };
    let log = "FROM atoll.transactions_log WHERE commit_timestamp IS NOT NULL";
    // A newly formed cluster must first elect the node that issues timestamps.
    let started = Instant::now();
    while cluster.connect()?.query(&format!("SELECT count(*) {log}"))?.scalar() == Some("0") {
        assert!(started.elapsed() < Duration::from_secs(30), "no commit has a timestamp");
        commit_rows(&mut clients[0])?;
    }
    for client_index in (0..3).cycle().take(30) {
        commit_rows(&mut clients[client_index])?;
    }
    // A commit appears in the log only after its decision record is removed, which happens shortly afterwards.
    let node = "substring(transaction_name FROM '^atoll_[^_]+_([0-9]+)')";
    let latest_nodes_sql = format!("SELECT {node} {log} ORDER BY commit_timestamp DESC LIMIT 30");
    await_query_result(&mut clients[1], &latest_nodes_sql, &["3", "2", "1"].repeat(10));
    Ok(())
}

/// Covers statements that read their rows from one replica, but must first lock them on a different replica.
#[test]
fn no_lost_updates_across_replicas() -> TestResult {
    let cluster = Cluster::start(3);
    let mut client = cluster.node(1).connect()?;
    client.query("CREATE TABLE counters (id int PRIMARY KEY, n int) WITH (replicas = 2)")?;
    client.query("INSERT INTO counters VALUES (1, 0), (2, 0)")?;
    let updates = run_concurrently(3, Duration::from_secs(3), |n, stop| {
        let mut client = cluster.node(1 + n).connect()?;
        let mut updates = 0;
        while !stop.load(Ordering::Relaxed) || updates == 0 {
            match client.query("UPDATE counters SET n = n + 1 WHERE n >= 0 RETURNING n") {
                Ok(_) => updates += 1,
                Err(error) if matches!(error.sqlstate(), Some("40001" | "40P01")) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(updates)
    })?;
    println!("updates per client: {updates:?}");
    let counters = client.query("SELECT min(n) || ' ' || max(n) FROM counters")?;
    let total: usize = updates.iter().sum();
    assert_eq!(counters.scalar(), Some(format!("{total} {total}").as_str()), "{updates:?}");
    Ok(())
}

/// A node is added, receives its share of the data and is removed again. No concurrent write may fail.
#[test]
fn data_moves_to_added_node_and_off_removed_node() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    client.query("CREATE TABLE t (id int PRIMARY KEY, n int NOT NULL) WITH (fragments = 12)")?;
    client.query("INSERT INTO t SELECT g, 0 FROM generate_series(1, 1200) g")?;
    cluster.add()?;
    let error = client
        .query(&format!("ADD NODE '{}'", cluster.node(4).peers_address()))
        .expect_err("node should already be a member");
    assert_eq!(error.sqlstate(), Some("42710"), "{error}");
    let placement_sql = "SELECT coalesce(sum(CASE WHEN s.node = 4 THEN 1 ELSE 0 END), 0), count(*)
                   FROM atoll.replicas r JOIN atoll.sites s ON s.name = r.site WHERE r.table_name = 't'";
    let stop = AtomicBool::new(false);
    let updates = std::thread::scope(|scope| {
        let write = |id: usize| {
            let mut client = cluster.node(id).connect().map_err(|e| e.to_string())?;
            let mut update_count = 0;
            let mut pacer = Pacer::one_of(3);
            while !stop.load(Ordering::Relaxed) {
                pacer.pause();
                let row = 1 + (update_count * 7919 + id) % 1200;
                client.query(&format!("UPDATE t SET n = n + 1 WHERE id = {row}")).map_err(|e| format!("{id}: {e}"))?;
                update_count += 1;
            }
            Ok::<usize, String>(update_count)
        };
        let writers: Vec<_> = (1..=3).map(|id| scope.spawn(move || write(id))).collect();
        let move_result: TestResult = (|| {
            let mut client = cluster.node(2).connect()?;
            let started = Instant::now();
            client.query("REBALANCE")?;
            let placement = client.query(placement_sql)?.rows;
            println!("rebalanced after {:?}: {placement:?} fragments on node 4", started.elapsed());
            assert_eq!(placement, [[Some("3".to_owned()), Some("12".to_owned())]]);
            client.query("REMOVE NODE 4")?;
            // The majority that commits the removal need not include this node.
            Ok(cluster.eventually("node 2 lists three nodes", |_| {
                Ok(client.query("SELECT node FROM atoll.nodes")?.rows.len() == 3)
            })?)
        })();
        stop.store(true, Ordering::Relaxed);
        let update_count: Result<Vec<usize>, String> =
            writers.into_iter().map(|writer| writer.join().expect("writer thread should not panic")).collect();
        move_result?;
        Ok::<_, Box<dyn std::error::Error>>(update_count?)
    })?;
    println!("concurrent updates on each node: {updates:?}");
    let sum = client.query("SELECT sum(n), count(*) FROM t")?.rows;
    assert_eq!(sum, [vec![Some(updates.iter().sum::<usize>().to_string()), Some("1200".to_owned())]]);
    // The removed node's process is still running.
    cluster.wait_for_log_line(4, &["was removed from the cluster"])?;
    let error = cluster.node(4).connect().expect_err("removed node should reject connections");
    assert!(error.to_string().contains("is no longer a member of the cluster"), "{error}");
    Ok(())
}

/// A node that cannot reach a majority enters minority mode: it keeps serving the data that only it stores, and returns
/// an error for other data. Its writes are preserved when the other nodes return.
#[test]
fn minority_node_serves_data_that_only_it_stores() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    client.query("CREATE TABLE t (id int PRIMARY KEY, n int NOT NULL) WITH (fragments = 12)")?;
    client.query("INSERT INTO t SELECT g, 0 FROM generate_series(1, 300) g")?;
    client.query("CREATE TABLE copied (id int PRIMARY KEY) WITH (fragments = 1, replicas = 3, replication = 'all', on_replica_down = 'catch_up')")?;
    client.query("INSERT INTO copied VALUES (1)")?;
    let jobs = "SELECT count(*) FROM atoll.jobs WHERE kind IN ('backup schedule', 'blob cleanup', 'retention')";
    cluster.eventually("the coordinator runs its jobs", |client| Ok(client.query(jobs)?.scalar() == Some("3")))?;
    // Wait before killing the other nodes. Minority mode requires the shared catalog lock, which a node does not hold
    // immediately after a catalog change.
    std::thread::sleep(Duration::from_secs(3));
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.eventually("the node enters minority mode", |client| {
        let error = client.query("CREATE TABLE u (id int)").expect_err("DDL should require a majority");
        Ok(error.to_string().contains("cannot change the catalog or sequences"))
    })?;
    let error = cluster.node(1).connect()?.query("TABLE pg_prepared_xacts").expect_err("the list may be stale");
    assert!(error.to_string().contains("cannot list prepared transactions"), "{error}");
    // The majority may have created these objects.
    let sqlstates =
        ["DROP ROLE IF EXISTS ann", "ALTER TABLE IF EXISTS u ADD n int", "DROP TABLE u", "REINDEX INDEX u_n"]
            .map(|sql| client.query(sql).err().and_then(|error| error.sqlstate().map(str::to_owned)));
    assert_eq!(sqlstates.each_ref().map(Option::as_deref), [Some("57P03"); 4]);
    client.query("CREATE TABLE IF NOT EXISTS t (id int)")?;

    let mut successful_writes = 0;
    let started = Instant::now();
    for id in 1..=400 {
        let written = match id {
            1..=300 => client.query(&format!("UPDATE t SET n = n + 1 WHERE id = {id}")),
            _ => client.query(&format!("INSERT INTO t VALUES ({id}, 1)")),
        };
        match written {
            Ok(_) => {
                successful_writes += 1;
                assert_eq!(client.query(&format!("SELECT n FROM t WHERE id = {id}"))?.scalar(), Some("1"));
            }
            Err(error) => assert_eq!(error.sqlstate(), Some("08006"), "row {id}: {error}"),
        }
    }
    println!("the isolated node wrote {successful_writes} of 400 rows in {:?}", started.elapsed());
    assert!((50..300).contains(&successful_writes), "{successful_writes}");
    for sql in ["SELECT count(*) FROM t", "SELECT id FROM copied"] {
        let error = client.query(sql).expect_err("read should fail because other nodes may have changed the data");
        assert_eq!(error.sqlstate(), Some("08006"), "{sql}: {error}");
    }

    // These jobs delete data, which they must not do according to a stale catalog.
    cluster.eventually("the jobs stop", |client| Ok(client.query(jobs)?.scalar() == Some("0")))?;

    [2, 3].into_iter().try_for_each(|id| cluster.launch(id))?;
    cluster.eventually("the cluster recovers", |client| {
        Ok(client.query("SELECT sum(n) FROM t")?.scalar() == Some(successful_writes.to_string().as_str()))
    })?;
    cluster.node(2).connect()?.query("CREATE TABLE u (id int)")?;
    assert_eq!(client.query("SELECT id FROM copied")?.scalar(), Some("1"));
    Ok(())
}

/// Runs DDL on node `first`, inserts on the next, and updates and joins the distributed table on the third. The roles
/// rotate after each round.
fn exercise_all_nodes(cluster: &Cluster, first: usize, rounds: usize) -> TestResult {
    let mut clients = (1..=3).map(|id| cluster.node(id).connect()).collect::<Result<Vec<_>, _>>()?;
    clients.rotate_left(first - 1);
    for _ in 0..rounds {
        clients[0].query("CREATE TABLE parts (id int PRIMARY KEY, n int) WITH (fragments = 6)")?;
        clients[1].query("INSERT INTO parts SELECT i, i % 7 FROM generate_series(1, 1000) i")?;
        clients[0].query("ALTER TABLE parts ADD COLUMN more int DEFAULT 1")?;
        clients[2].query("BEGIN; UPDATE parts SET n = n + more WHERE id > 500; COMMIT")?;
        let sums = clients[2].query("SELECT count(*), sum(a.n), sum(b.more) FROM parts a JOIN parts b USING (id)")?;
        let sums: Vec<_> = sums.rows.into_iter().flatten().flatten().collect();
        assert_eq!(sums, ["1000", "3503", "1000"]);
        clients[1].query("DROP TABLE parts")?;
        clients.rotate_left(1);
    }
    Ok(())
}

/// Restarts one node at a time. Sessions on the other nodes pause briefly but stay open. Each loses at most the
/// statement that was running when the coordinator changed.
#[test]
fn rolling_restart_keeps_sessions_open() -> TestResult {
    check_rolling_restart(Cluster::start_unreplicated(3), 1)
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_keeps_sessions_open() -> TestResult {
    check_rolling_restart(Cluster::start_earlier_with(3, &|_| atoll_e2e::cluster::unreplicated()), 3)
}

fn check_rolling_restart(mut cluster: Cluster, rounds: usize) -> TestResult {
    let options = "fragments = 1, replicas = 3, replication = 'all', on_replica_down = 'catch_up'";
    cluster.connect()?.query(&format!("CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH ({options})"))?;
    cluster.connect()?.query("INSERT INTO probe VALUES (1, 0)")?;
    for id in 1..=cluster.size() {
        // The next node could otherwise have the only replica that is not stale.
        let serving = "SELECT count(*) FROM atoll.replicas WHERE table_name = 'probe' AND state = 'serving'";
        cluster.eventually("all replicas serve", |client| Ok(client.query(serving)?.scalar() == Some("3")))?;
        let others: Vec<usize> = (1..=cluster.size()).filter(|other| *other != id).collect();
        let clients: Result<Vec<_>, _> = others.iter().map(|other| cluster.node(*other).connect()).collect();
        let stop = AtomicBool::new(false);
        let written = std::thread::scope(|scope| {
            let write = |mut client: atoll_e2e::wire::Client| {
                let mut written = 0;
                let mut last = Instant::now();
                let mut longest = Duration::ZERO;
                let mut failed_statements = vec![];
                while !stop.load(Ordering::Relaxed) {
                    for sql in ["UPDATE probe SET n = n + 1 WHERE id = 1", "SELECT n FROM probe"] {
                        match client.query(sql) {
                            Ok(_) => {}
                            Err(error) if matches!(error.sqlstate(), Some("57R01" | "40003")) => {
                                failed_statements.push(sql)
                            }
                            Err(error) => return Err(error.to_string()),
                        }
                    }
                    (written, longest, last) = (written + 1, longest.max(last.elapsed()), Instant::now());
                }
                if failed_statements.len() > 1 {
                    Err(format!("{failed_statements:?}"))
                } else {
                    Ok((written, longest, failed_statements))
                }
            };
            let writers: Vec<_> = clients?.into_iter().map(|client| scope.spawn(move || write(client))).collect();
            std::thread::sleep(Duration::from_millis(500));
            let restart_result = cluster.stop(id).and_then(|()| cluster.upgrade(id));
            std::thread::sleep(Duration::from_secs(1));
            stop.store(true, Ordering::Relaxed);
            let written: Result<Vec<_>, String> =
                writers.into_iter().map(|writer| writer.join().expect("writer thread should not panic")).collect();
            restart_result?;
            Ok::<_, Box<dyn std::error::Error>>(written?)
        })?;
        println!("restarted node {id}; writes and longest pause on the other nodes: {written:?}");
        exercise_all_nodes(&cluster, id, rounds)?;
    }
    Ok(())
}

/// Removing a permanently failed node recreates its replicas on other nodes. The removal is rejected while the node has
/// the only replica of any fragment.
#[test]
fn removes_permanently_failed_node() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    let options = "fragments = 6, replicas = 2, replication = 'all', on_replica_down = 'catch_up'";
    client.query(&format!("CREATE TABLE copied (id int PRIMARY KEY) PARTITION BY HASH (id) WITH ({options})"))?;
    client.query("INSERT INTO copied SELECT generate_series(1, 1000)")?;
    let site = client.query("SELECT name FROM atoll.sites WHERE node = 3")?;
    let site = site.scalar().ok_or("node has no site")?.to_owned();
    client.query(&format!("CREATE TABLE single (id int PRIMARY KEY) WITH (sites = '{site}')"))?;
    cluster.kill(3);
    cluster.eventually("the node is reported as down", |client| {
        Ok(client.query("SELECT state FROM atoll.nodes WHERE node = 3")?.scalar() == Some("down"))
    })?;
    let error = client.query("REMOVE NODE 3").expect_err("node has the only replica of a table");
    println!("{error}");
    client.query("DROP TABLE single")?;
    // New tables do not depend on the failed node.
    client.query("CREATE TABLE made_meanwhile (id int)")?;
    client.query("INSERT INTO made_meanwhile VALUES (1)")?;
    let started = Instant::now();
    client.query("REMOVE NODE 3")?;
    println!("removed after {:?}", started.elapsed());
    let remaining = "SELECT count(*) FROM atoll.replicas r JOIN atoll.sites s ON s.name = r.site
                WHERE r.table_name = 'copied' AND r.state = 'serving' AND s.node <> 3";
    assert_eq!(client.query(remaining)?.scalar(), Some("12"));
    assert_eq!(client.query("SELECT count(*) FROM atoll.nodes")?.scalar(), Some("2"));
    assert_eq!(client.query("SELECT count(*), sum(id) FROM copied")?.rows[0][1].as_deref(), Some("500500"));
    assert_eq!(client.query("SELECT site, problem FROM atoll.in_doubt")?.rows, Vec::<Vec<_>>::new());
    // A new machine can reuse the node ID.
    cluster.restart_empty(3)?;
    client.query("REBALANCE")?;
    let placement = "SELECT count(*) > 0 FROM atoll.replicas r JOIN atoll.sites s ON s.name = r.site WHERE s.node = 3";
    assert_eq!(client.query(placement)?.scalar(), Some("t"));
    Ok(())
}

#[test]
fn survives_node_crashes_under_load() -> TestResult {
    let seed = std::env::var("ATOLL_CLUSTER_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(Rng::fresh_seed);
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start_unreplicated(3);
    create_in_cluster(&cluster, CLIENTS)?;
    create_probe_table(&cluster)?;
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, seed)).collect();
    let started = Instant::now();
    let duration = budget("ATOLL_CLUSTER_SECONDS", 0);
    let mut round = 0;
    let acknowledged = |tellers: &[Teller]| tellers.iter().map(Teller::acknowledged).sum::<usize>();
    while round < 2 || started.elapsed() < duration || acknowledged(&tellers) < 10 {
        assert!(started.elapsed() < duration + Duration::from_secs(180), "too few transfers were acknowledged");
        round += 1;
        let coordinator = cluster.coordinator()?;
        // Kill the coordinator in every other round.
        let victim = if round % 2 == 1 { coordinator } else { 1 + (coordinator + rng.below(2)) % 3 };
        let gap = run_with_fault(&cluster, &mut tellers, || cluster.signal(victim, "-KILL"))?;
        println!("round {round}: killed node {victim} (coordinator: {coordinator}); writes stalled for {gap:?}");
        cluster.kill(victim);
        cluster.eventually("writes resume", |client| {
            client.query("UPDATE probe SET n = n + 1 WHERE id = 1").map(|_| true)
        })?;
        cluster.restart(victim)?;
        wait_and_audit(&cluster, &tellers)?;
    }
    println!("{round} nodes killed, {} transfers acknowledged", acknowledged(&tellers));
    Ok(())
}

#[test]
fn paused_nodes_are_fenced_when_they_resume() -> TestResult {
    let cluster = Cluster::start(3);
    create_in_cluster(&cluster, CLIENTS)?;
    create_probe_table(&cluster)?;
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, 7)).collect();
    for offset_from_coordinator in [0, 1] {
        let coordinator = cluster.coordinator()?;
        let victim = 1 + (coordinator - 1 + offset_from_coordinator) % 3;
        let gap = run_with_fault(&cluster, &mut tellers, || {
            cluster.signal(victim, "-STOP")?;
            std::thread::sleep(Duration::from_secs(3));
            cluster.signal(victim, "-CONT")
        })?;
        println!("paused node {victim} for 3 s (coordinator: {coordinator}); writes stalled for {gap:?}");
        wait_and_audit(&cluster, &tellers)?;
    }
    Ok(())
}

#[test]
fn survives_simultaneous_crash_of_all_nodes() -> TestResult {
    let mut cluster = Cluster::start(3);
    create_in_cluster(&cluster, CLIENTS)?;
    create_probe_table(&cluster)?;
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, 11)).collect();
    run_with_fault(&cluster, &mut tellers, || (1..=3).try_for_each(|id| cluster.signal(id, "-KILL")))?;
    (1..=3).for_each(|id| cluster.kill(id));
    // Launch the nodes without waiting for each, because a single node cannot serve clients without a majority.
    (1..=3).try_for_each(|id| cluster.launch(id))?;
    Ok(wait_and_audit(&cluster, &tellers)?)
}

fn create_probe_table(cluster: &Cluster) -> TestResult {
    let mut client = cluster.connect()?;
    let options = "sites = 's1, s2, s3', replication = 'all', on_replica_down = 'catch_up'";
    client.query(&format!("CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH ({options})"))?;
    client.query("INSERT INTO probe VALUES (1, 0)")?;
    Ok(())
}

#[test]
fn statements_that_occupy_all_threads_cause_no_failover() -> TestResult {
    let cluster = Cluster::start(3);
    let node = cluster.node(cluster.coordinator()?);
    let epoch = || node.connect()?.query("SELECT epoch FROM atoll.nodes WHERE is_coordinator").map(|reply| reply.rows);
    let before = epoch()?;
    let errors = run_concurrently(std::thread::available_parallelism()?.get().min(16), Duration::ZERO, |_, _| {
        let mut client = node.connect()?;
        client.query("SET statement_timeout = '4s'")?;
        // The match checks for the timeout, but does not yield its thread.
        Ok(client.query("SELECT repeat('a', 5000000) LIKE '%' || repeat('a_', 20000) || 'b%'").err())
    })?;
    for error in errors {
        assert_eq!(error.as_ref().and_then(|error| error.sqlstate()), Some("57014"));
    }
    assert_eq!(epoch()?, before);
    Ok(())
}
