//! Writes the file from which the demo's nodes simulate the network between their regions (`--simulated-network`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The conditions between the regions.
pub struct Network {
    path: PathBuf,
    round_trip_ms: u16,
    /// The cluster address and the region of each node.
    nodes: Vec<(SocketAddr, &'static str)>,
    cut: BTreeSet<String>,
}

impl Network {
    /// Creates the file in `directory`.
    pub fn create(directory: &Path, round_trip_ms: u16, nodes: Vec<(SocketAddr, &'static str)>) -> io::Result<Network> {
        fs::create_dir_all(directory)?;
        let network = Network { path: directory.join("network"), round_trip_ms, nodes, cut: BTreeSet::new() };
        network.write().map(|()| network)
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Holds all traffic between a region and the others.
    pub fn cut(&mut self, region: &str) -> io::Result<()> {
        self.cut.insert(region.to_owned());
        self.write()
    }

    /// Ends all cuts.
    pub fn heal(&mut self) -> io::Result<()> {
        self.cut.clear();
        self.write()
    }

    fn write(&self) -> io::Result<()> {
        let mut lines = vec![format!("round_trip_ms {}", self.round_trip_ms)];
        lines.extend(self.nodes.iter().map(|(address, region)| format!("node {address} {region}")));
        lines.extend(self.cut.iter().map(|region| format!("cut {region}")));
        // The nodes read the file at any time, so replace it atomically.
        let next = self.path.with_extension("next");
        fs::write(&next, lines.join("\n") + "\n")?;
        fs::rename(next, &self.path)
    }
}
