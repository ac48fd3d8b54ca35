//! PostgreSQL's subscriber and `pg_recvlogical` as clients of replication connections.

use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;
use std::process::{Command, Stdio};

const IS_SYNCHRONIZED: &str = "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel";
const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots";

fn program(name: &str) -> Command {
    Command::new(postgres_programs().expect("PostgreSQL is installed").join(name))
}

/// Starts a server that reconnects and reports its progress promptly.
fn start_subscriber() -> PostgreSql {
    PostgreSql::start_with(&["wal_retrieve_retry_interval=100ms", "wal_writer_delay=10ms"])
}

/// Subscribes through whichever node is up, starting with the last one.
fn subscribe(subscriber: &mut Client, cluster: &Cluster, publication: &str) {
    let hosts: Vec<String> = (1..=cluster.size()).rev().map(|id| cluster.node(id).address().to_string()).collect();
    let url = format!("postgres://atoll@{}/atoll", hosts.join(","));
    run(subscriber, &format!("CREATE SUBSCRIPTION copy CONNECTION '{url}' PUBLICATION {publication}"));
}

#[track_caller]
fn await_same_rows(publisher: &mut Client, subscriber: &mut Client, query: &str) {
    let expected = rows(publisher, query);
    await_query_result(subscriber, query, &expected.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn postgresql_subscribes_to_a_cluster_under_writes() {
    const BALANCE: &str = "SELECT coalesce(sum(balance), 0) FROM accounts";
    let tables = |sharding: &str| {
        format!(
            "CREATE TYPE mood AS ENUM ('sad', 'glad');
             CREATE TABLE accounts (id int PRIMARY KEY, balance int) {sharding};
             CREATE TABLE people (id int PRIMARY KEY, mood mood, secret text);
             CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id);
             CREATE TABLE early PARTITION OF events FOR VALUES FROM (0) TO (10);
             CREATE TABLE late PARTITION OF events DEFAULT"
        )
    };
    let cluster = Cluster::start(3);
    let postgres = start_subscriber();
    let mut publisher = connect(cluster.node(1));
    let mut subscriber = connect(&postgres);
    run(&mut subscriber, &tables(""));
    run(&mut publisher, &tables(SHARDED));
    run(&mut publisher, "INSERT INTO accounts SELECT generate_series(0, 99), 0; INSERT INTO events VALUES (1), (11)");
    run(&mut publisher, "INSERT INTO people VALUES (1, 'sad', 'a'), (200, 'sad', 'b')");
    run(&mut publisher, "CREATE PUBLICATION shop FOR TABLE accounts, events, people (id, mood) WHERE (id < 100)");

    subscribe(&mut subscriber, &cluster, "shop");
    let started = std::time::Instant::now();
    for step in 0.. {
        let from = step % 100;
        let to = (step * 7 + 1) % 100;
        // A transfer may conflict with the start of a slot. It then has no effect.
        _ = publisher.query(&format!(
            "UPDATE accounts SET balance = balance - 5 WHERE id = {from}; \
             UPDATE accounts SET balance = balance + 5 WHERE id = {to}"
        ));
        assert_eq!(rows(&mut subscriber, BALANCE), ["0"], "the subscriber has part of a transaction");
        if step >= 30 && rows(&mut subscriber, IS_SYNCHRONIZED) == ["t"] {
            break;
        }
        assert!(started.elapsed().as_secs() < 120, "the tables were not copied:\n{}", postgres.log());
    }
    run(
        &mut publisher,
        "UPDATE people SET id = 2, mood = 'glad' WHERE id = 200; UPDATE events SET id = 12 WHERE id = 1",
    );
    await_same_rows(&mut publisher, &mut subscriber, "SELECT * FROM accounts ORDER BY id");
    await_query_result(&mut subscriber, "SELECT * FROM people ORDER BY id", &["1,sad,-", "2,glad,-"]);
    await_query_result(&mut subscriber, "SELECT * FROM late ORDER BY id", &["11", "12"]);
    run(&mut publisher, "TRUNCATE events");
    await_query_result(&mut subscriber, "SELECT count(*) FROM events", &["0"]);

    // The sender runs on another node.
    let progress = "SELECT application_name, state, flush_lsn = confirmed_flush_lsn, flush_lsn = pg_current_wal_lsn() \
                    FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid";
    await_query_result(&mut publisher, progress, &["copy,streaming,t,t"]);
    run(&mut subscriber, "DROP SUBSCRIPTION copy");
    await_query_result(&mut publisher, SLOTS, &["0"]);
}

#[test]
fn pg_recvlogical_receives_each_change_once() -> io::Result<()> {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let receive = |arguments: &[&str]| {
        let output =
            program("pg_recvlogical").args(["-d", atoll.url().as_str(), "-S", "s"]).args(arguments).output()?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        io::Result::Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY)");
    receive(&["--create-slot"])?;
    receive(&["--create-slot", "--if-not-exists"])?;
    for id in [1, 2] {
        run(&mut client, &format!("INSERT INTO t VALUES ({id})"));
        let end = rows(&mut client, "SELECT pg_current_wal_lsn()").remove(0);
        let lines = receive(&["--start", "--no-loop", "-f", "-", "-o", "include-xids=0", "-E", &end])?;
        assert_eq!(lines, format!("BEGIN\ntable public.t: INSERT: id[integer]:{id}\nCOMMIT\n"));
        await_query_result(&mut client, "SELECT active FROM pg_replication_slots", &["f"]);
    }

    // This client never answers, and keeps its connection open.
    let mut silent = Client::connect_for_replication(atoll.address(), "atoll", "atoll").expect("a superuser");
    run(&mut silent, "SET wal_sender_timeout = '200ms'");
    assert_eq!(expect_sql_error(&mut silent, "START_REPLICATION SLOT s LOGICAL 0/0 (odd)").0, "22023");
    assert!(silent.query("START_REPLICATION SLOT s LOGICAL 0/0").is_err());
    await_query_result(&mut client, "SELECT active FROM pg_replication_slots", &["f"]);
    receive(&["--drop-slot"])?;
    assert_eq!(rows(&mut client, SLOTS), ["0"]);
    Ok(())
}

#[test]
fn replication_needs_its_role_attribute_and_the_database_of_the_slot() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    run(&mut admin, "CREATE ROLE reader LOGIN REPLICATION; CREATE ROLE member LOGIN IN ROLE reader");
    run(&mut admin, "CREATE DATABASE other");
    let open = |user: &str, database: &str| Client::connect_for_replication(atoll.address(), user, database);
    let refusal = open("member", "atoll").err();
    assert_eq!(refusal.as_ref().and_then(|error| error.sqlstate()), Some("42501"));
    let mut member = Client::connect(atoll.address(), "member", "atoll").expect("an ordinary connection");
    assert_eq!(expect_sql_error(&mut member, "SELECT pg_create_logical_replication_slot('s', 'pgoutput')").0, "42501");
    assert_eq!(expect_sql_error(&mut member, "IDENTIFY_SYSTEM").0, "42601");

    let mut reader = open("reader", "other").expect("the role has the attribute");
    assert!(rows(&mut reader, "IDENTIFY_SYSTEM")[0].ends_with(",other"));
    assert_eq!(rows(&mut reader, "SHOW wal_level"), ["logical"]);
    let create = "CREATE_REPLICATION_SLOT s LOGICAL test_decoding";
    assert_eq!(expect_sql_error(&mut reader, &format!("{create} USE_SNAPSHOT")).0, "25001");
    assert_eq!(expect_sql_error(&mut reader, "CREATE_REPLICATION_SLOT s LOGICAL decoderbufs").0, "58P01");
    run(&mut reader, create);
    run(&mut reader, "CREATE_REPLICATION_SLOT brief TEMPORARY LOGICAL pgoutput (SNAPSHOT 'nothing')");
    assert_eq!(expect_sql_error(&mut admin, "SELECT pg_logical_slot_peek_changes('s', NULL, NULL)").0, "55000");
    assert_eq!(expect_sql_error(&mut admin, "SELECT pg_drop_replication_slot('brief')").0, "55006");
    assert_eq!(expect_sql_error(&mut member, "SELECT pg_drop_replication_slot('s')").0, "42501");
    drop(reader);
    await_query_result(&mut admin, "SELECT slot_name, database FROM pg_replication_slots", &["s,other"]);
}

const PGBENCH_TABLES: [&str; 4] = ["pgbench_accounts", "pgbench_tellers", "pgbench_branches", "pgbench_history"];
const IS_BALANCED: &str = "SELECT count(DISTINCT coalesce(total, 0)) FROM (SELECT sum(abalance) FROM pgbench_accounts \
    UNION ALL SELECT sum(tbalance) FROM pgbench_tellers UNION ALL SELECT sum(bbalance) FROM pgbench_branches \
    UNION ALL SELECT sum(delta) FROM pgbench_history) totals (total)";

/// Runs pgbench for a few seconds, during which `fault` happens, and checks each state of the subscriber.
fn run_pgbench(
    url: &str,
    postgres: &mut PostgreSql,
    fault: impl FnOnce(&mut PostgreSql) -> io::Result<()>,
) -> io::Result<()> {
    let mut pgbench = program("pgbench").args(["-n", "-c4", "-T8", url]).stdout(Stdio::null()).spawn()?;
    std::thread::sleep(std::time::Duration::from_secs(2));
    let result = fault(postgres);
    let mut subscriber = connect(&*postgres);
    while pgbench.try_wait()?.is_none() {
        assert_eq!(rows(&mut subscriber, IS_BALANCED), ["1"], "the subscriber has part of a transaction");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    result
}

#[test]
#[ignore = "long tier: minutes of pgbench, with a crash of each server"]
fn subscriber_follows_pgbench_through_crashes() -> io::Result<()> {
    for sharding in ["", SHARDED] {
        let mut cluster = Cluster::start(3);
        let mut postgres = start_subscriber();
        let tables = |sharding: &str| {
            format!(
                "CREATE TABLE pgbench_accounts (aid int PRIMARY KEY, bid int, abalance int) {sharding};
                 CREATE TABLE pgbench_tellers (tid int PRIMARY KEY, bid int, tbalance int) {sharding};
                 CREATE TABLE pgbench_branches (bid int PRIMARY KEY, bbalance int);
                 CREATE TABLE pgbench_history (tid int, bid int, aid int, delta int, mtime timestamp)"
            )
        };
        run(&mut connect(&postgres), &tables(""));
        let mut publisher = connect(&cluster);
        run(&mut publisher, &tables(sharding));
        run(
            &mut publisher,
            "INSERT INTO pgbench_accounts SELECT generate_series(1, 100000), 1, 0;
             INSERT INTO pgbench_tellers SELECT generate_series(1, 10), 1, 0;
             INSERT INTO pgbench_branches VALUES (1, 0); CREATE PUBLICATION bank FOR ALL TABLES",
        );
        subscribe(&mut connect(&postgres), &cluster, "bank");
        program("pgbench").args(["-n", "-c4", "-T8"]).arg(cluster.node(1).url()).stdout(Stdio::null()).status()?;
        await_query_result(&mut connect(&postgres), IS_SYNCHRONIZED, &["t"]);

        for victim in [3, 2, 1] {
            let url = cluster.node(victim % 3 + 1).url();
            run_pgbench(&url, &mut postgres, |_| {
                cluster.kill(victim);
                Ok(())
            })?;
            cluster.restart(victim)?;
            cluster.wait_for_default_groups()?;
        }
        run_pgbench(&cluster.node(1).url(), &mut postgres, |postgres| {
            postgres.crash();
            postgres.start_again()
        })?;
        for table in PGBENCH_TABLES {
            let digest = format!("SELECT count(*), md5(string_agg(t::text, '' ORDER BY t::text)) FROM {table} t");
            await_same_rows(&mut connect(&cluster), &mut connect(&postgres), &digest);
        }
    }
    Ok(())
}
