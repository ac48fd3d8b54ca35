//! Measures how soon a cluster commits again after each kind of failure. The nodes run as they do in containers: in
//! separate network namespaces, with TLS, and under host names.

use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Node};
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::require;
use atoll_e2e::server::Server;
use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const NODES: [usize; 3] = [1, 2, 3];
/// A client starts another attempt after this time, so that one lost commit does not count as a stalled node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);

/// A failure of the node that leads the table's group.
#[derive(Clone, Copy, Debug)]
enum Failure {
    Killed,
    Paused,
    CutOff(Duration),
    NewAddress,
    OneLink,
}

impl Failure {
    fn begin(self, cluster: &mut Cluster, id: usize) -> io::Result<()> {
        match self {
            Failure::Killed => cluster.kill(id),
            Failure::Paused => cluster.signal(id, "-STOP")?,
            Failure::NewAddress => cluster.change_address(id)?,
            Failure::CutOff(_) | Failure::OneLink => self.change_links(cluster, id, Network::cut)?,
        }
        Ok(())
    }

    fn end(self, cluster: &mut Cluster, id: usize) -> io::Result<()> {
        match self {
            Failure::Killed => cluster.launch(id),
            Failure::Paused => cluster.signal(id, "-CONT"),
            Failure::NewAddress => Ok(()),
            Failure::CutOff(_) | Failure::OneLink => self.change_links(cluster, id, Network::heal),
        }
    }

    fn change_links(
        self,
        cluster: &Cluster,
        id: usize,
        change: fn(&Network, usize, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut peers = others(id).take(if matches!(self, Failure::OneLink) { 1 } else { 2 });
        peers.try_for_each(|peer| change(cluster.network(), id, peer).and(change(cluster.network(), peer, id)))
    }
}

fn others(id: usize) -> impl Iterator<Item = usize> {
    NODES.into_iter().filter(move |other| *other != id)
}

/// Inserts distinct keys, and remembers those that were acknowledged.
#[derive(Default)]
struct Writer {
    attempts: u64,
    acknowledged: BTreeSet<String>,
}

impl Writer {
    /// Returns the time until a commit has succeeded on each of the nodes.
    fn time_to_commit(&mut self, cluster: &Cluster, nodes: impl Iterator<Item = usize>) -> TestResult<Duration> {
        let started = Instant::now();
        for id in nodes {
            while let Err(error) = self.insert(cluster.node(id)) {
                if started.elapsed() > CLUSTER_TIMEOUT {
                    return Err(format!("node {id} does not commit: {error}").into());
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(started.elapsed())
    }

    fn insert(&mut self, node: &Node) -> TestResult {
        self.attempts += 1;
        let mut client = node.connect()?;
        client.set_timeout(ATTEMPT_TIMEOUT)?;
        client.query(&format!("INSERT INTO t VALUES ({})", self.attempts))?;
        self.acknowledged.insert(self.attempts.to_string());
        Ok(())
    }
}

fn leader_of_table(cluster: &Cluster) -> TestResult<usize> {
    let sql = "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
               JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = 't'";
    Ok(cluster.connect()?.query(sql)?.scalar().ok_or("the table should have one leader")?.parse()?)
}

#[test]
#[ignore = "long tier: measures time, and cuts a node off for two minutes"]
fn nodes_commit_again_soon_after_each_kind_of_failure() -> TestResult {
    let network = require!(Network::if_permitted(), NAMESPACES).with_host_names()?;
    let mut cluster = Cluster::start_in_network(NODES.len(), network, &vec![]);
    cluster.connect()?.query("CREATE TABLE t (id int PRIMARY KEY)")?;
    let mut writer = Writer::default();
    let mut too_slow = vec![];
    let cut_off = Failure::CutOff(atoll_e2e::budget("ATOLL_CUT_SECONDS", 120));
    for failure in [Failure::Killed, Failure::Paused, cut_off, Failure::OneLink, Failure::NewAddress] {
        cluster.wait_for_default_groups()?;
        writer.time_to_commit(&cluster, NODES.into_iter())?;
        let id = leader_of_table(&cluster)?;
        failure.begin(&mut cluster, id)?;
        let failover = writer.time_to_commit(&cluster, others(id))?;
        if let Failure::CutOff(duration) = failure {
            std::thread::sleep(duration);
        }
        failure.end(&mut cluster, id)?;
        let comeback = writer.time_to_commit(&cluster, std::iter::once(id))?;
        println!(
            "{failure:?}: the other nodes commit after {failover:.1?}, and node {id} is back after {comeback:.1?}"
        );
        // These are twice the expected times.
        let limit = Duration::from_secs(if matches!(failure, Failure::OneLink) { 8 } else { 4 });
        if failover.max(comeback) > limit {
            too_slow.push(failure);
        }
    }
    let stored = cluster.connect()?.query("SELECT id FROM t")?.rows.into_iter().flatten().flatten().collect();
    assert!(writer.acknowledged.is_subset(&stored), "acknowledged {:?}, stored {stored:?}", writer.acknowledged);
    assert!(too_slow.is_empty(), "recovery was too slow: {too_slow:?}");
    Ok(())
}
