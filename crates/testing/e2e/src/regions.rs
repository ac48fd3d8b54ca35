//! A test cluster in several regions, whose distance is simulated by the servers (`--simulated-network`).

use crate::cluster::{Cluster, Node, Settings};
use crate::sql_helpers::connect;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tempfile::TempDir;

/// The region of the nodes that only vote.
pub const WITNESS: &str = "witness";

/// The network between the regions. At first it has no delay. The nodes notice a change within about 50 ms.
#[derive(Debug)]
pub struct Distance {
    directory: TempDir,
    nodes: Vec<(SocketAddr, String)>,
    round_trip_ms: u16,
    lose_one_in: u32,
    cut: BTreeSet<String>,
}

impl Distance {
    /// Creates a network without nodes.
    ///
    /// # Errors
    /// Fails if its directory cannot be created.
    pub fn new() -> io::Result<Distance> {
        let directory = tempfile::tempdir()?;
        Ok(Distance { directory, nodes: vec![], round_trip_ms: 0, lose_one_in: 0, cut: BTreeSet::new() })
    }

    /// Adds a node, and returns the settings with which it must start.
    pub fn add(&mut self, node: &Node, region: &str) -> Settings {
        self.nodes.push((node.peers_address(), region.to_owned()));
        self.publish();
        vec![
            ("ATOLL_REGION", region.to_owned()),
            ("ATOLL_ZONE", format!("{region}-{}", node.id)),
            ("ATOLL_WITNESS", (region == WITNESS).to_string()),
            ("ATOLL_SIMULATED_NETWORK", self.path().display().to_string()),
        ]
    }

    /// Sets the round trip between any two regions.
    pub fn set_round_trip_ms(&mut self, millis: u16) {
        self.round_trip_ms = millis;
        self.publish();
    }

    /// Delays one of so many writes as a lost packet would, or none for 0.
    pub fn lose_one_in(&mut self, writes: u32) {
        self.lose_one_in = writes;
        self.publish();
    }

    /// Holds all traffic between a region and the others. Clients still reach its nodes.
    pub fn cut(&mut self, region: &str) {
        self.cut.insert(region.to_owned());
        self.publish();
    }

    /// Ends all cuts.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.publish();
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("network")
    }

    fn publish(&self) {
        let mut text = format!("round_trip_ms {}\nlose_one_in {}\n", self.round_trip_ms, self.lose_one_in);
        for (address, region) in &self.nodes {
            writeln!(text, "node {address} {region}").expect("writing to a string cannot fail");
        }
        for region in &self.cut {
            writeln!(text, "cut {region}").expect("writing to a string cannot fail");
        }
        // Replace the file atomically, because the nodes read it at any time.
        let next = self.path().with_extension("next");
        std::fs::write(&next, text).and_then(|()| std::fs::rename(next, self.path())).expect("the file is written");
    }
}

/// Starts a node in each of `regions`, which may repeat, each in a zone of its own. Node 1 is in the first region, and
/// no region is primary yet. Returns when all nodes know all regions.
///
/// # Panics
/// If the nodes do not form a cluster.
pub fn start(regions: &[&str]) -> (Cluster, Distance) {
    let distance = RefCell::new(Distance::new().expect("the network's directory is created"));
    let cluster = Cluster::start_with(regions.len(), &|node| distance.borrow_mut().add(node, regions[node.id - 1]));
    for id in 1..=regions.len() {
        let mut client = connect(cluster.node(id));
        let sql = "SELECT 1 FROM atoll.nodes WHERE region IS NOT NULL";
        let are_known =
            cluster.eventually("the regions are known", |_| Ok(client.query(sql)?.rows.len() == regions.len()));
        are_known.expect("each node records its region");
    }
    (cluster, distance.into_inner())
}
