//! Tests that each replica group runs on the node of its leader, and moves between nodes without losing anything.
//!
//! `ATOLL_HANDOVER_ROUNDS` sets the number of handovers under load.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SmallDisk;
use atoll_e2e::members::Host;
use atoll_e2e::prerequisite::MOUNTS;
use atoll_e2e::require;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Inserter, Registers, Worker, Workload};
use std::io;

const SITES: [&str; 3] = ["main", "node2", "node3"];

/// Returns a `members` option that starts with the site of node `first`.
fn members(first: usize) -> String {
    format!("members '{}'", [0, 1, 2].map(|offset| SITES[(first - 1 + offset) % 3]).join(", "))
}

/// Creates the group `gN` with the table `tN` for each node N.
fn create_groups(cluster: &Cluster) {
    let mut client = connect(cluster);
    for n in 1..=3 {
        run(&mut client, &format!("CREATE SITE g{n} ENGINE quorum OPTIONS ({})", members(n)));
        run(&mut client, &format!("CREATE TABLE t{n} (id int PRIMARY KEY, n bigint) TABLESPACE g{n}"));
        run(&mut client, &format!("INSERT INTO t{n} SELECT g, 0 FROM generate_series(0, 9) g"));
    }
}

/// Waits until the groups are led by these nodes, and all members follow their logs.
fn await_leaders(cluster: &Cluster, nodes: [usize; 3]) -> io::Result<()> {
    let expected = nodes.map(|node| SITES[node - 1]).join(" ");
    let sql = "SELECT string_agg(member, ' ' ORDER BY group_name) FILTER (WHERE role = 'leader') \
               FROM atoll.group_members HAVING bool_and(role IN ('leader', 'follower') AND latency_us IS NOT NULL)";
    cluster.eventually(&format!("the leaders are {expected}"), |client| {
        Ok(client.query(sql)?.scalar() == Some(expected.as_str()))
    })
}

/// A client that visits every group. All such clients queue for one row of `t2` between their visits to the others.
struct Visitor {
    id: usize,
    commits: usize,
    errors: Vec<String>,
}

impl Worker for Visitor {
    fn session_setup_sql(&self) -> Option<&'static str> {
        Some("SET lock_timeout = '30s'")
    }

    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let id = self.id;
        let [first, last] = [[1, 3], [3, 1]][self.id % 2];
        let statements = [
            "BEGIN".to_owned(),
            format!("UPDATE t{first} SET n = n + 1 WHERE id = {id}"),
            "UPDATE t2 SET n = n + 1 WHERE id = 0".to_owned(),
            "SAVEPOINT undone".to_owned(),
            format!("UPDATE t{last} SET n = n + 1000 WHERE id = {id}"),
            "ROLLBACK TO undone".to_owned(),
            format!("UPDATE t{last} SET n = n + 1 WHERE id = {id}"),
            "COMMIT".to_owned(),
        ];
        for sql in &statements {
            client.query(sql).inspect_err(|error| self.errors.push(format!("{sql}: {error}")))?;
        }
        self.commits += 1;
        Ok(())
    }
}

#[test]
fn leadership_follows_the_first_member_without_failing_transactions() -> TestResult {
    let rounds: usize = std::env::var("ATOLL_HANDOVER_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?;
    let cluster = Cluster::start_unreplicated(3);
    create_groups(&cluster);
    let mut leaders = [1, 2, 3];
    let mut client = connect(&cluster);
    await_leaders(&cluster, leaders)?;
    let mut visitors = [0, 1, 2].map(|id| Visitor { id, commits: 0, errors: vec![] });
    let workers = visitors.iter_mut().map(|visitor| visitor as &mut dyn Worker).collect();
    Workload::run_during(workers, &|index| cluster.node(index + 1).connect(), |workload| {
        for group in (0..3).cycle().take(rounds) {
            leaders[group] = leaders[group] % 3 + 1;
            run(&mut client, &format!("ALTER SITE g{} OPTIONS (SET {})", group + 1, members(leaders[group])));
            await_leaders(&cluster, leaders).unwrap_or_else(|error| panic!("{error}"));
            workload.wait_for_progress();
        }
    });
    let errors: Vec<&String> = visitors.iter().flat_map(|visitor| &visitor.errors).collect();
    assert!(errors.is_empty(), "{errors:#?}");
    let commits: usize = visitors.iter().map(|visitor| visitor.commits).sum();
    for n in 1..=3 {
        assert_eq!(rows(&mut client, &format!("SELECT sum(n) FROM t{n}")), [commits.to_string()]);
    }

    // Elections and repairs reach the host from any node.
    let [asked, elected] = [0, 1].map(|offset| (leaders[2] + offset) % 3 + 1);
    let body = format!(r#"{{"group": "g3", "policy": "member:{}"}}"#, SITES[elected - 1]);
    cluster.eventually("the election succeeds", |_| {
        let head = ["POST /elect-leader", "Content-Type: application/json"];
        Ok(atoll_e2e::http::request(cluster.node(asked).http_address(), &head, body.as_bytes())?.status == 200)
    })?;
    leaders[2] = elected;
    await_leaders(&cluster, leaders)?;
    let mut client = connect(cluster.node(asked));
    let fragment = rows(&mut client, "SELECT name FROM atoll.fragments WHERE table_name = 't3'").concat();
    run(&mut client, &format!("REBUILD FRAGMENT {fragment} AT {}", SITES[asked - 1]));
    let (sqlstate, _) = expect_sql_error(&mut client, "REOPEN SITE g3 FROM main");
    assert_eq!(sqlstate, "55000");
    assert_eq!(verify_findings(&mut client, "VERIFY ALL"), [""; 0]);
    Ok(await_leaders(&cluster, leaders)?)
}

/// Repeats an idempotent statement on one node until it succeeds.
fn run_eventually(cluster: &Cluster, node: usize, sql: &str) -> io::Result<()> {
    let started = std::time::Instant::now();
    let mut last_error = String::new();
    while started.elapsed() < atoll_e2e::cluster::CLUSTER_TIMEOUT {
        match cluster.node(node).connect().and_then(|mut client| client.query(sql)) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error.to_string(),
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    Err(io::Error::other(format!("{sql}: {last_error}\n{}", cluster.logs())))
}

/// The subquery finds that the host hangs, and moves the branch to the next one, while the outer scan is unfinished.
#[test]
fn scan_whose_branch_has_left_a_hung_host_can_be_retried() -> TestResult {
    const QUERY: &str = "SELECT count(*) FROM many m WHERE CASE WHEN m.id = 1 \
        THEN EXISTS (SELECT FROM t2 WHERE id = m.id LIMIT length(pg_advisory_xact_lock(1)::text) + m.id) ELSE true END";
    let cluster = Cluster::start_unreplicated(3);
    create_groups(&cluster);
    await_leaders(&cluster, [1, 2, 3])?;
    let gate = &mut connect(cluster.node(3));
    run(gate, "CREATE TABLE many (id int PRIMARY KEY) TABLESPACE g2");
    run(gate, "INSERT INTO many SELECT generate_series(1, 100000)");
    run(gate, "SELECT pg_advisory_lock(1)");
    let mut reader = connect(cluster.node(3));
    run(&mut reader, "SET atoll.local_reads = off");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
    let reading = std::thread::spawn(move || expect_sql_error(&mut reader, QUERY));
    await_query_result(gate, "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
    cluster.signal(2, "-STOP")?;
    run(gate, "SELECT pg_advisory_unlock(1)");
    let result = reading.join();
    cluster.signal(2, "-CONT")?;
    let (sqlstate, message) = result.expect("the scan should fail");
    assert_eq!(sqlstate, "40001", "{message}");
    Ok(())
}

#[test]
fn failure_of_a_node_interrupts_only_the_groups_that_it_hosts() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    create_groups(&cluster);
    await_leaders(&cluster, [1, 2, 3])?;
    let coordinator = cluster.coordinator()?;
    let [entry, host] = [0, 1].map(|offset| (coordinator + offset) % 3 + 1);
    let [mut unaffected, mut interrupted] = [host, coordinator].map(|n| {
        let mut client = connect(cluster.node(entry));
        run(&mut client, &format!("BEGIN; UPDATE t{n} SET n = 1 WHERE id = 0"));
        client
    });
    cluster.kill(coordinator);
    run_eventually(&cluster, entry, &format!("UPDATE t{coordinator} SET n = 10 WHERE id = 1"))?;
    run(&mut unaffected, &format!("UPDATE t{host} SET n = 10 WHERE id = 1; COMMIT"));
    assert_eq!(expect_sql_error(&mut interrupted, "COMMIT").0, "40001");
    assert_eq!(rows(&mut unaffected, &format!("SELECT sum(n) FROM t{host}")), ["11"]);
    assert_eq!(rows(&mut unaffected, &format!("SELECT sum(n) FROM t{coordinator}")), ["10"]);
    cluster.restart(coordinator)?;
    await_leaders(&cluster, [1, 2, 3])?;

    // A host that was paused must not answer from its own member, which lacks the next host's commits.
    let mut reader = connect(cluster.node(host));
    let read = format!("SELECT n FROM t{host} WHERE id = 0");
    assert_eq!(rows(&mut reader, &read), ["1"]);
    cluster.signal(host, "-STOP")?;
    run_eventually(&cluster, entry, &format!("UPDATE t{host} SET n = 2 WHERE id = 0"))?;
    let reading = std::thread::spawn(move || reader.query(&read));
    cluster.signal(host, "-CONT")?;
    match reading.join().expect("the reader should not panic") {
        Ok(reply) => assert_eq!(reply.scalar(), Some("2")),
        Err(error) => println!("the paused host rejected the read: {error}"),
    }
    Ok(())
}

#[test]
fn full_disk_moves_the_group_that_its_node_leads() -> TestResult {
    let disk = require!(SmallDisk::mount(400), MOUNTS);
    let data = ("ATOLL_DATA", disk.path().join("data").display().to_string());
    let cluster = Cluster::start_unreplicated_with(3, &|node| if node.id == 3 { vec![data.clone()] } else { vec![] });
    create_groups(&cluster);
    await_leaders(&cluster, [1, 2, 3])?;

    // The node hands over its group, and its members still follow.
    disk.fill(200)?;
    let mut client = connect(cluster.node(1));
    let led = "SELECT count(*) FROM atoll.groups WHERE leader IN ('main', 'node2')";
    cluster.eventually("node 3 hands over", |client| Ok(client.query(led)?.scalar() == Some("3")))?;
    cluster.wait_for_log_line(3, &["WARN", "nearly full"])?;
    run(&mut client, "UPDATE t3 SET n = 1");
    run(&mut client, "UPDATE t1 SET n = 1");

    // Below the store's reserve, a follower fails and its group continues.
    disk.remove_filler()?;
    disk.fill(100)?;
    let failed = "SELECT role FROM atoll.group_members WHERE group_name = 'g1' AND member = 'node3'";
    cluster.eventually("the follower fails", |client| {
        client.query("UPDATE t1 SET n = 2")?;
        Ok(client.query(failed)?.scalar() == Some("down"))
    })?;
    run(&mut client, "UPDATE t1 SET n = 3");
    run(&mut client, "UPDATE t3 SET n = 3");

    disk.remove_filler()?;
    await_leaders(&cluster, [1, 2, 3])?;
    run(&mut client, "INSERT INTO t3 VALUES (10, 1)");
    assert_eq!(verify_findings(&mut client, "VERIFY ALL"), [""; 0]);
    Ok(())
}

#[test]
fn groups_of_databases_are_spread_over_the_nodes() -> TestResult {
    let server = Host::postgresql();
    let mut cluster = Cluster::start_unreplicated(3);
    let databases = [(); 3].map(|()| server.create_member());
    let mut client = connect(cluster.node(3));
    for (n, database) in (1..).zip(&databases) {
        run(&mut client, &server.create_site(&format!("m{n}"), database));
    }
    for n in 1..=2 {
        run(&mut client, &format!("CREATE SITE g{n} ENGINE quorum OPTIONS (members 'm1, m2, m3', patience '5s')"));
        run(&mut client, &format!("CREATE TABLE t{n} (id int PRIMARY KEY, n int) TABLESPACE g{n}"));
        run(&mut client, &format!("INSERT INTO t{n} VALUES (0, 0)"));
        cluster.wait_for_log_line(n, &["elected a leader", &format!("g{n}")])?;
    }

    // Only the hosts can report the waits of this deadlock.
    let waiters = [(1, 2), (2, 1)].map(|(first, second)| {
        let mut client = connect(cluster.node(3));
        run(&mut client, &format!("BEGIN; UPDATE t{first} SET n = n + 1 WHERE id = 0"));
        move || client.query(&format!("UPDATE t{second} SET n = n + 1 WHERE id = 0; COMMIT")).err()
    });
    let errors = waiters.map(std::thread::spawn).map(|waiter| waiter.join().expect("a client should not panic"));
    assert_eq!(errors.iter().flatten().map(Error::sqlstate).collect::<Vec<_>>(), [Some("40P01")]);

    cluster.kill(2);
    run_eventually(&cluster, 3, "INSERT INTO t2 VALUES (1, 10) ON CONFLICT DO NOTHING")?;
    assert_eq!(rows(&mut client, "SELECT sum(n) FROM t2"), ["11"]);
    Ok(())
}

#[test]
#[ignore = "long tier: `restarts` covers the groups of default tables"]
fn rolling_restart_of_quorum_tables_loses_nothing() -> TestResult {
    check_rolling_restart(Cluster::start_unreplicated(3))
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_of_quorum_tables_loses_nothing() -> TestResult {
    check_rolling_restart(Cluster::start_earlier_with(3, &|_| atoll_e2e::cluster::unreplicated()))
}

fn check_rolling_restart(mut cluster: Cluster) -> TestResult {
    create_groups(&cluster);
    let registers = Registers::create(&mut connect(&cluster), "g2", 3);
    let mut callers = [1, 2, 3].map(|number| registers.client(number, 7));
    let mut inserters = Inserter::create(&mut connect(&cluster), "g3");
    let mut visitor = Visitor { id: 0, commits: 0, errors: vec![] };
    let mut workers: Vec<&mut dyn Worker> = vec![&mut visitor];
    workers.extend(callers.iter_mut().map(|caller| caller as &mut dyn Worker));
    workers.extend(inserters.iter_mut().map(|inserter| inserter as &mut dyn Worker));
    let addresses = [1, 2, 3].map(|id| cluster.node(id).address());
    let connect_worker = |index: usize| Client::connect(addresses[index % 3], "atoll", "atoll");
    let mut violations = Workload::run_during(workers, &connect_worker, |workload| {
        for id in [2, 1, 3] {
            cluster.stop(id).and_then(|()| cluster.upgrade(id)).unwrap_or_else(|error| panic!("{error}"));
            workload.wait_for_progress();
            registers.rotate_keys();
        }
        await_leaders(&cluster, [1, 2, 3]).unwrap_or_else(|error| panic!("{error}"));
    });
    let mut client = connect(&cluster);
    violations.extend(registers.audit(&mut client, &callers));
    violations.extend(Inserter::audit(&mut client, &inserters));
    violations.extend(verify_findings(&mut client, "VERIFY ALL"));
    assert!(violations.is_empty(), "{violations:#?}");
    let sums = [1, 2, 3].map(|n| rows(&mut client, &format!("SELECT sum(n) FROM t{n}")).concat());
    assert!(sums.iter().all(|sum| *sum == sums[0]), "a transaction was torn: {sums:?}");
    assert!(sums[0].parse::<usize>()? >= visitor.commits);
    Ok(())
}
