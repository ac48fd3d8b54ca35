//! Checks histories of the list-append workload against the guarantees in `docs/concepts/consistency.md`.
//!
//! On sharded tables, the unique columns have global indexes.

use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::list_append::{Anomaly, Archive, History, LEVELS, Level, Workload, check};
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, verify_findings};
use atoll_e2e::{require, sample_number, share};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

/// The time in which the other nodes take over from one that does not respond.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

/// The indexes that can be global. The last one is only on request.
const INDEXES: [&str; 3] = ["tokens_token_key", "lists_unique_k_key", "lists_indexed_k_idx"];

/// Returns the factor by which a run is longer than the shortest.
fn rounds() -> usize {
    let default = if atoll_e2e::is_thorough() { 10 } else { 1 };
    std::env::var("ATOLL_APPEND_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(default)
}

/// Returns the anomalies of a history, all of which the level must allow.
fn assert_allowed(history: &History, (isolation, allowed): Level) -> Vec<Anomaly> {
    let found = check(history);
    for (anomaly, example) in &found {
        assert!(allowed.contains(anomaly), "{anomaly:?} in {isolation}:\n{example}");
    }
    found.into_keys().collect()
}

/// Without faults, only a transaction that has one snapshot and may write can fail with 40001.
fn assert_no_needless_conflict(history: &History, (isolation, _): Level) {
    let prefix = if isolation == "read committed" { "" } else { "BEGIN READ ONLY" };
    assert_eq!(history.find_conflict(prefix), None, "{isolation}");
}

fn addresses(cluster: &Cluster) -> [SocketAddr; 3] {
    [1, 2, 3].map(|id| cluster.node(id).address())
}

/// Starts to build a global index, and drops the previous one if there is any.
fn rebuild_global_index(cluster: &Cluster, index: &str) {
    for is_global in [false, true] {
        let sql = format!("ALTER INDEX {index} SET (global = {is_global})");
        cluster.eventually(&sql, |client| client.query(&sql).map(|_| true)).expect("index should change");
    }
}

fn await_global_indexes(cluster: &Cluster) {
    let sql = "SELECT bool_and(state = 'ready') FROM atoll.global_indexes";
    let ready =
        cluster.eventually("the global indexes are ready", |client| Ok(client.query(sql)?.scalar() == Some("t")));
    ready.expect("indexes should be built");
}

/// Checks that the replicas and the indexes agree with the tables.
fn verify(cluster: &Cluster) {
    let client = &mut connect(cluster);
    for table in ["lists", "tokens"] {
        assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), [""; 0]);
    }
}

/// Gives a node the timestamp lease, and lets the clients commit under it. Then they spread out again.
fn lease_timestamps_to(cluster: &Cluster, workload: &Workload, id: usize) {
    let node = cluster.node(id);
    workload.focus_on(Some(node.address()));
    // The leaders of the other groups would request timestamps for the clients' commits, and compete for the lease.
    workload.set_paused(true);
    let leased = cluster.eventually("the node holds the timestamp lease", |_| {
        let mut client = node.connect()?;
        for _ in 0..20 {
            client
                .query(&"BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT v FROM lists WHERE k = -1; COMMIT;".repeat(5))?;
            if client.query("SELECT holds_timestamp_lease FROM atoll.nodes WHERE is_this")?.scalar() == Some("t") {
                return Ok(true);
            }
        }
        Ok(false)
    });
    leased.expect("node should get the lease");
    workload.set_paused(false);
    workload.await_commits(2);
    workload.focus_on(None);
}

#[test]
fn postgres_shows_exactly_the_anomalies_of_each_level() {
    let server = PostgreSql::start_with(&["deadlock_timeout=10ms"]);
    for level in LEVELS {
        let shows_all = |_| {
            let workload = Workload::new(&server, &[server.address()], "", level.0);
            assert_allowed(&workload.run(|| workload.await_commits(300)), level) == level.1
        };
        assert!((0..30).any(shows_all), "the checker misses an anomaly of {}", level.0);
    }
}

#[test]
fn standalone_server_is_isolated() {
    let server = Atoll::start();
    for level in LEVELS {
        let workload = Workload::new(&server, &[server.address()], "", level.0);
        let history = workload.run(|| workload.await_commits(100 * rounds()));
        assert_allowed(&history, level);
        assert_no_needless_conflict(&history, level);
    }
}

/// Runs the workload at each level. In the shortest run, a node pauses and crashes at only one level, which rotates. It
/// pauses with the timestamp lease, and crashes during the build of a global index.
#[test]
fn spread_tables_on_three_nodes_are_isolated_across_crashes() {
    let mut cluster = Cluster::start(3);
    let first_victim = sample_number() / 3 % 3;
    for (number, level) in LEVELS.into_iter().enumerate() {
        let has_crashes = rounds() > 1 || number == sample_number() % 3;
        let workload = Workload::new(&cluster, &addresses(&cluster), SHARDED, level.0).with_relay();
        // Commits take another path while the change log is on.
        let archive = (number == sample_number() % 3).then(|| Archive::start(&cluster));
        let history = workload.run(|| {
            for round in 0..rounds() {
                workload.await_commits(20);
                if has_crashes {
                    let victim = (first_victim + round) % 3 + 1;
                    lease_timestamps_to(&cluster, &workload, victim);
                    cluster.signal(victim, "-STOP").expect("node should pause");
                    sleep(FAILOVER_TIME);
                    cluster.signal(victim, "-CONT").expect("node should resume");
                    workload.await_commits(10);
                    rebuild_global_index(&cluster, INDEXES[(sample_number() + round) % 3]);
                    cluster.kill(victim);
                    workload.await_commits(10);
                    let rejoined = cluster.restart(victim).and_then(|()| cluster.wait_for_default_groups());
                    rejoined.expect("node should rejoin");
                    await_global_indexes(&cluster);
                    workload.await_commits(10);
                }
            }
        });
        assert_allowed(&history, level);
        // A node that has crashed may still be taking over its group.
        if rounds() == 1 && number < sample_number() % 3 {
            assert_no_needless_conflict(&history, level);
        }
        if let Some(archive) = archive {
            archive.check(&cluster);
        }
        verify(&cluster);
    }
}

#[test]
fn three_nodes_are_isolated_across_one_way_cuts() {
    let cluster = Cluster::start_in_network(3, require!(Network::if_permitted(), NAMESPACES), &vec![]);
    let network = cluster.network();
    for &level in share(&LEVELS[1..], 0, 2) {
        let workload = Workload::new(&cluster, &[], SHARDED, level.0);
        rebuild_global_index(&cluster, INDEXES[2]);
        let archive = (rounds() > 1).then(|| Archive::start(&cluster));
        let history = workload.run_in_network(&cluster, || {
            for round in (sample_number() / 2..).take(rounds()) {
                workload.await_commits(10);
                let [victim, second, third] = [0, 1, 2].map(|offset| (round + offset) % 3 + 1);
                let links = [second, third].map(|peer| if round % 2 == 1 { (victim, peer) } else { (peer, victim) });
                links.iter().for_each(|&(from, to)| network.cut(from, to).expect("link should be cut"));
                sleep(FAILOVER_TIME);
                workload.await_commits(5);
                links.iter().for_each(|&(from, to)| network.heal(from, to).expect("link should heal"));
                cluster.wait_for_default_groups().expect("node should rejoin");
            }
            workload.await_commits(10);
        });
        assert_allowed(&history, level);
        if let Some(archive) = archive {
            archive.check(&cluster);
        }
        verify(&cluster);
    }
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_of_three_nodes_keeps_isolation() {
    for &level in &LEVELS[1..] {
        let mut cluster = Cluster::start_earlier(3);
        let workload = Workload::new(&cluster, &addresses(&cluster), SHARDED, level.0).with_relay();
        let archive = Archive::start(&cluster);
        let history = workload.run(|| {
            for id in 1..=3 {
                workload.await_commits(20 * rounds());
                cluster.kill(id);
                cluster.upgrade(id).and_then(|()| cluster.wait_for_default_groups()).expect("node should rejoin");
            }
            cluster.wait_for_log_line(3, &["all nodes are upgraded"]).expect("upgrade should complete");
            INDEXES.into_iter().for_each(|index| rebuild_global_index(&cluster, index));
            await_global_indexes(&cluster);
            lease_timestamps_to(&cluster, &workload, 2);
            workload.await_commits(20 * rounds());
        });
        assert_allowed(&history, level);
        archive.check(&cluster);
        verify(&cluster);
    }
}
