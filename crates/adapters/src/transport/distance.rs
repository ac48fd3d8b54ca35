//! Simulates the distance between regions, for demonstrations and tests on one machine.
//!
//! All nodes read the same file, which may be replaced while they run. Each line is one of these:
//!
//! | Line | Meaning |
//! |---|---|
//! | `node 127.0.0.1:7433 europe` | The region of the node that advertises this address |
//! | `round_trip_ms 100` | The round trip between any two regions |
//! | `lose_one_in 50` | Delays every 50th write, as TCP does after a lost packet |
//! | `cut europe` | Holds all traffic between this region and the others |
//!
//! The node that opens a connection delays both of its directions.
//!
//! Invariant: bytes are only delayed, and never lost or reordered.

use super::sockets::{Connection, Listener, Sockets};
use atoll_macros::dyn_async;
use atoll_ports::task;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// The time for which the contents of the file are used before it is read again.
const RELOAD_INTERVAL: Duration = Duration::from_millis(50);

/// The time after which Linux repeats a lost packet, beyond the round trip.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// The size of one read, and the number of reads that may be under way in one direction of a connection.
const CHUNK_BYTES: usize = 32 << 10;
const MAX_CHUNKS: usize = 512;

/// The contents of the file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Conditions {
    regions: BTreeMap<SocketAddr, String>,
    round_trip: Duration,
    lose_one_in: u32,
    cut: BTreeSet<String>,
}

impl Conditions {
    fn parse(text: &str) -> Result<Conditions, String> {
        let mut conditions = Conditions::default();
        for line in text.lines() {
            conditions.add(line).ok_or_else(|| format!("invalid line \"{line}\""))?;
        }
        Ok(conditions)
    }

    fn add(&mut self, line: &str) -> Option<()> {
        match Vec::from_iter(line.split_whitespace())[..] {
            [] => {}
            ["node", address, region] => drop(self.regions.insert(address.parse().ok()?, region.to_owned())),
            ["round_trip_ms", millis] => self.round_trip = Duration::from_millis(millis.parse::<u16>().ok()?.into()),
            ["lose_one_in", count] => self.lose_one_in = count.parse().ok()?,
            ["cut", region] => self.cut.extend([region.to_owned()]),
            _ => return None,
        }
        Some(())
    }

    /// Returns the state of the path between two nodes, unless they are in one region or one is not listed.
    fn path(&self, from: SocketAddr, to: SocketAddr) -> Option<PathState> {
        let from = self.regions.get(&from)?;
        let to = self.regions.get(&to).filter(|to| *to != from)?;
        let is_cut = self.cut.contains(from) || self.cut.contains(to);
        Some(PathState { round_trip: self.round_trip, lose_one_in: self.lose_one_in, is_cut })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PathState {
    round_trip: Duration,
    lose_one_in: u32,
    is_cut: bool,
}

#[derive(Debug)]
struct ConditionsFile {
    path: PathBuf,
    /// The last valid contents, and the time of the last attempt to read them.
    loaded: Mutex<(Conditions, Instant)>,
}

impl ConditionsFile {
    fn read(path: &std::path::Path) -> io::Result<Conditions> {
        Conditions::parse(&std::fs::read_to_string(path)?).map_err(io::Error::other)
    }
}

/// The path from this node to another.
#[derive(Clone)]
struct Path {
    file: Arc<ConditionsFile>,
    from: SocketAddr,
    to: SocketAddr,
}

impl Path {
    fn state(&self) -> Option<PathState> {
        let (conditions, read_at) = &mut *self.file.loaded.lock();
        if read_at.elapsed() >= RELOAD_INTERVAL {
            *read_at = Instant::now();
            match ConditionsFile::read(&self.file.path) {
                Ok(current) => *conditions = current,
                Err(error) => tracing::debug!(%error, "could not read the file of the simulated network"),
            }
        }
        conditions.path(self.from, self.to)
    }

    async fn wait_until_open(&self) {
        while self.state().is_some_and(|state| state.is_cut) {
            sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Copies one direction of a connection until either end closes it.
    async fn forward(self, mut reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) {
        let (sender, mut queue) = mpsc::channel::<(Instant, Bytes)>(MAX_CHUNKS);
        let path = &self;
        let receive = async move {
            let mut buffer = BytesMut::zeroed(CHUNK_BYTES);
            for number in 1_u64.. {
                // An empty chunk is the end of the stream, which takes as long to arrive.
                let length = reader.read(&mut buffer).await.unwrap_or(0);
                let state = path.state().unwrap_or_default();
                let is_lost = number.checked_rem(state.lose_one_in.into()) == Some(0);
                let repetition = if is_lost { RETRANSMISSION_DELAY + state.round_trip } else { Duration::ZERO };
                let due = Instant::now() + state.round_trip / 2 + repetition;
                if sender.send((due, Bytes::copy_from_slice(&buffer[..length]))).await.is_err() || length == 0 {
                    break;
                }
            }
            std::future::pending::<()>().await;
        };
        let deliver = async {
            while let Some((due, chunk)) = queue.recv().await {
                if Instant::now() < due {
                    sleep_until(due).await;
                }
                path.wait_until_open().await;
                if chunk.is_empty() || writer.write_all(&chunk).await.is_err() {
                    break;
                }
            }
            // This fails only if the connection is closed already.
            let _ = writer.shutdown().await;
        };
        tokio::select! {
            () = receive => {}
            () = deliver => {}
        }
    }
}

/// A network whose connections between regions are slow, or cut.
#[derive(Debug)]
pub struct SimulatedDistance {
    sockets: Arc<dyn Sockets>,
    file: Arc<ConditionsFile>,
    own_address: SocketAddr,
}

impl SimulatedDistance {
    /// Wraps the network of the node that advertises `own_address`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has an invalid line.
    pub fn open(sockets: Arc<dyn Sockets>, own_address: SocketAddr, path: PathBuf) -> io::Result<SimulatedDistance> {
        let loaded = Mutex::new((ConditionsFile::read(&path)?, Instant::now()));
        Ok(SimulatedDistance { sockets, file: Arc::new(ConditionsFile { path, loaded }), own_address })
    }
}

#[dyn_async]
impl Sockets for SimulatedDistance {
    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let path = Path { file: self.file.clone(), from: self.own_address, to: address };
        let Some(state) = path.state() else { return self.sockets.connect(address).await };
        sleep(state.round_trip).await;
        path.wait_until_open().await;
        let (remote_reader, remote_writer) = tokio::io::split(self.sockets.connect(address).await?);
        let (connection, local_end) = tokio::io::duplex(CHUNK_BYTES);
        let (local_reader, local_writer) = tokio::io::split(local_end);
        task::spawn(path.clone().forward(local_reader, remote_writer));
        task::spawn(path.forward(remote_reader, local_writer));
        Ok(Box::new(connection))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.sockets.listen(address).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_between_regions_are_delayed_or_cut() -> Result<(), String> {
        let nodes = "node 127.0.0.1:1 a\nnode 127.0.0.1:2 a\nnode 127.0.0.1:3 b\nnode 127.0.0.1:4 c\n";
        let conditions = Conditions::parse(&format!("{nodes}\nround_trip_ms 80\ncut c"))?;
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let path = |from, to| conditions.path(address(from), address(to));
        let open = PathState { round_trip: Duration::from_millis(80), lose_one_in: 0, is_cut: false };
        let cut = PathState { is_cut: true, ..open };
        assert_eq!([path(1, 2), path(1, 5), path(1, 3)], [None, None, Some(open)]);
        assert_eq!([path(1, 4), path(4, 3)], [Some(cut), Some(cut)]);
        assert_eq!(Conditions::parse("round_trip_ms soon"), Err("invalid line \"round_trip_ms soon\"".to_owned()));
        Ok(())
    }
}
