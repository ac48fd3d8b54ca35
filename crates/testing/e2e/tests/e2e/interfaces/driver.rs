//! Tests for the driver `atoll-client` against a three-node cluster, and for the setting `atoll.forwarding`. With that
//! setting, a node tells the driver that its map of which node stores which rows is stale.

use atoll_client::tokio_postgres::{Config, NoTls};
use atoll_client::{Client, Error, Key, Options};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::server::Server as _;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::time::Duration;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Returns a client that connects to each node through a forwarder that can break the connection.
async fn connect_through_forwarders(cluster: &Cluster) -> TestResult<(Client, Vec<Forwarder>)> {
    let forwarders = (1..=3).map(|id| Forwarder::to(cluster.node(id).address())).collect::<Result<Vec<_>, _>>()?;
    let configs =
        forwarders.iter().map(|forwarder| format!("postgres://atoll@{}/atoll", forwarder.address()).parse::<Config>());
    let configs = configs.collect::<Result<Vec<_>, _>>()?;
    let options = Options { attempt_timeout: Duration::from_secs(8), ..Options::default() };
    Ok((Client::connect(configs, NoTls, options).await?, forwarders))
}

fn key(table: &str, id: i32) -> Key {
    Key::of(table).with("id", id)
}

#[test]
fn node_reports_that_it_is_not_the_owner() {
    let cluster = Cluster::start_with(2, &|node| vec![("ATOLL_STATISTICS", (node.id == 1).to_string())]);
    let tables = "CREATE TABLE at1 (id int PRIMARY KEY) WITH (fragments = 1, sites = 'main');
                  CREATE TABLE at2 (id int PRIMARY KEY) WITH (fragments = 1, sites = 'node2');
                  CREATE TABLE at_both (id int PRIMARY KEY) WITH (sites = 'main, node2', replication = 'all')";
    run(&mut connect(&cluster), tables);
    for (node, local_table, remote_table) in [(1, "at1", "at2"), (2, "at2", "at1")] {
        let mut client = connect(cluster.node(node));
        run(&mut client, "SET atoll.forwarding = off");
        for sql in [
            "INSERT INTO t VALUES (0)",
            "SELECT * FROM t WHERE id = 1",
            "SELECT count(*) FROM t",
            "DELETE FROM t WHERE id = 0",
        ] {
            let for_table = |table: &str| sql.replace(" t", &format!(" {table}"));
            let (sqlstate, message) = expect_sql_error(&mut client, &for_table(remote_table));
            assert!(sqlstate == "55R01" && message.contains(&format!("on node {}", 3 - node)), "{sql}: {message}");
            run(&mut client, &for_table(local_table));
            run(&mut client, &for_table("at_both"));
        }
        expect_sql_error(&mut client, &format!("INSERT INTO {remote_table} VALUES (1)"));
        run(&mut client, "SET atoll.forwarding = notice");
        assert_eq!(
            rows(&mut client, &format!("SELECT count(*) FROM {remote_table}")),
            ["0"],
            "the rejected row must not be written"
        );
    }
}

#[tokio::test]
async fn routes_statements_to_owning_node() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    let mut admin = connect(&cluster);
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY, v text) WITH (fragments = 6)");
    run(&mut admin, "CREATE TABLE copied (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'all')");
    let (mut client, forwarders) = connect_through_forwarders(&cluster).await?;
    // Spawning checks that the client's futures are `Send`.
    let mut client = tokio::spawn(async move {
        for id in 0..30 {
            assert_eq!(client.write(&key("t", id), "INSERT INTO t VALUES ($1, 'new')", &[&id]).await?.count, Some(1));
            assert_eq!(client.read(&key("t", id), "SELECT v FROM t WHERE id = $1", &[&id]).await?.len(), 1);
        }
        Ok::<_, Error>(client)
    })
    .await??;
    assert_eq!((client.statistics().forwarded, client.statistics().maps), (0, 1));

    let before = client.statistics().answered.clone();
    for _ in 0..20 {
        client.read(&key("copied", 1), "SELECT count(*) FROM copied", &[]).await?;
    }
    let reads: Vec<u64> = client.statistics().answered.iter().zip(before).map(|(now, before)| now - before).collect();
    assert!(reads[0] == 0 && reads[1] >= 7 && reads[2] >= 7, "{reads:?}");

    let key_7 = key("t", 7);
    let (site, node) = if client.owners(&key_7).await? == [2] { ("node3", 3) } else { ("node2", 2) };
    let fragment = rows(&mut admin, "SELECT atoll.locate('t', 7)").concat();
    run(&mut admin, &format!("MOVE FRAGMENT {fragment} TO {site}"));
    for _ in 0..2 {
        assert_eq!(client.read(&key_7, "SELECT v FROM t WHERE id = 7", &[]).await?.len(), 1);
        assert_eq!(client.statistics().forwarded, 1);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(client.owners(&key_7).await?, [node]);

    let owner = &forwarders[usize::from(node) - 1];
    owner.close_next_at("lost", true);
    let append = "UPDATE t SET v = v || $1 WHERE id = 7";
    let lost_response_result = client.write(&key_7, append, &[&"lost"]).await;
    assert!(
        matches!(lost_response_result, Err(Error::Unknown(_))) && client.statistics().retries == 0,
        "{lost_response_result:?}"
    );
    owner.break_now();
    assert_eq!(client.write(&key_7, append, &[&"!"]).await?.count, Some(1), "another node should forward the write");

    let write_as_read_result = client.read(&key_7, "DELETE FROM t", &[]).await;
    assert_eq!(
        write_as_read_result.as_ref().err().and_then(Error::sqlstate),
        Some("25006"),
        "{write_as_read_result:?}"
    );
    assert!(matches!(client.write(&key_7, "BEGIN", &[]).await, Err(Error::Misuse(_))));
    assert!(matches!(client.owners(&Key::of("t").with("id", "seven")).await, Err(Error::Misuse(_))));
    Ok(())
}

#[tokio::test]
async fn routes_statements_on_default_tables_to_the_preferred_leader() -> TestResult {
    let cluster = Cluster::start_spread(3);
    let mut admin = connect(&cluster);
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY)");
    let (mut client, _forwarders) = connect_through_forwarders(&cluster).await?;
    for id in 0..20 {
        let fragment = rows(&mut admin, &format!("SELECT atoll.locate('t', {id})")).concat();
        let group = rows(&mut admin, &format!("SELECT site FROM atoll.replicas WHERE fragment = '{fragment}'"));
        let owners = client.owners(&key("t", id)).await?;
        assert_eq!(owners.iter().map(|node| format!("default_{node}")).collect::<Vec<_>>(), group);
        assert_eq!(client.write(&key("t", id), "INSERT INTO t VALUES ($1)", &[&id]).await?.count, Some(1));
        assert_eq!(client.read(&key("t", id), "SELECT id FROM t WHERE id = $1", &[&id]).await?.len(), 1);
    }
    let statistics = client.statistics();
    assert_eq!(statistics.forwarded, 0);
    assert!(statistics.answered.iter().all(|count| *count > 0), "{:?}", statistics.answered);
    Ok(())
}

#[tokio::test]
async fn rejects_leaderless_write_after_table_is_recreated() -> TestResult {
    const ADD: &str = "UPDATE t SET n = n + 1";
    let cluster = Cluster::start(3);
    let mut admin = connect(&cluster);
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (replicas = 3, replication = 'leaderless')");
    let (mut client, _forwarders) = connect_through_forwarders(&cluster).await?;
    let key_1 = key("t", 1);
    client.write(&key_1, "INSERT INTO t VALUES (1, 0)", &[]).await?;
    run(&mut admin, "DROP TABLE t");
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
    let result = client.write(&key_1, ADD, &[]).await;
    assert_eq!(result.as_ref().err().and_then(Error::sqlstate), Some("0A000"), "{result:?}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(client.write(&key_1, ADD, &[]).await?.count, Some(1));
    assert_eq!(rows(&mut admin, "SELECT n FROM t"), ["1"]);
    Ok(())
}

#[tokio::test]
async fn increments_apply_once_despite_lost_responses_and_node_crash() -> TestResult {
    let mut cluster = Cluster::start(3);
    let table = "CREATE TABLE t (id int PRIMARY KEY, n counter, note text)
                 WITH (fragments = 1, replicas = 3, replication = 'leaderless', conflict = 'crdt', write_quorum = 2)";
    run(&mut connect(&cluster), table);
    let (mut client, forwarders) = connect_through_forwarders(&cluster).await?;
    let key_1 = key("t", 1);
    let inserted = client.write(&key_1, "INSERT INTO t VALUES (1, 0, '')", &[]).await?;
    assert!(inserted.achieved.is_some_and(|achieved| achieved.natural >= 2), "{inserted:?}");
    let first = usize::from(client.owners(&key_1).await?[0]);
    let count = async |client: &mut Client| {
        Ok::<i64, Error>(client.read(&key_1, "SELECT n FROM t WHERE id = 1", &[]).await?[0].get(0))
    };
    for n in 1..=60 {
        let note = if n % 10 == 5 { "lose" } else { "keep" };
        if n % 10 == 5 {
            forwarders.iter().for_each(|forwarder| forwarder.close_next_at("lose", n % 20 == 5));
        }
        if n == 58 {
            cluster.kill(first);
        }
        client.write(&key_1, "UPDATE t SET n = n + 1, note = $1 WHERE id = 1", &[&note]).await?;
        forwarders.iter().for_each(Forwarder::cancel_close_trigger);
        assert!(count(&mut client).await? >= n, "a session should read its own writes on every node");
    }
    assert!(client.statistics().retries >= 6, "{:?}", client.statistics());
    await_query_result(&mut connect(&cluster), "SELECT n FROM t", &["60"]);

    let (mut other, _forwarders) = connect_through_forwarders(&cluster).await?;
    other.follow(client.session_clock()).await?;
    assert_eq!(count(&mut other).await?, 60);
    assert_eq!(other.follow("nonsense").await.as_ref().err().and_then(Error::sqlstate), Some("22023"));
    Ok(())
}
