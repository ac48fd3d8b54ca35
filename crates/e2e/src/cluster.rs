//! A private cluster: several `atoll` processes that are one database, each of which can be killed, stopped and started again.
//!
//! Its nodes are beside each other on the loopback interface, or apart: each at a place of its own in a [`Network`] whose ways can be cut.

use crate::network::{Network, Place};
use crate::server::{Process, Server, atoll_command, await_answer, command_of, free_port, loopback, tail};
use crate::wire::{Client, Error};
use std::fs::File;
use std::io::{self};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long a cluster may take for what it does by itself. What it really takes, tests print.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// What is particular to a process, as variables of its environment.
pub type Settings = Vec<(&'static str, String)>;

/// With it, a node is not told whom to join.
const SPARE: &str = "ATOLL_SPARE";

/// One process of a cluster.
#[derive(Debug)]
pub struct Node {
    /// Its number, from 1.
    pub id: usize,
    process: Option<Process>,
    directory: PathBuf,
    sql: SocketAddr,
    http: SocketAddr,
    peers: SocketAddr,
    /// What is particular to it, as variables of its environment.
    settings: Settings,
    /// It runs an earlier version, if there is one, until it is [upgraded](Cluster::upgrade).
    is_earlier: bool,
    /// Where in its log its last process begins.
    begins: u64,
    /// Where it is, when the nodes are apart. Clients are there as well, so they reach it whatever is cut.
    place: Option<Place>,
}

impl Node {
    fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// What its last process has logged.
    pub fn said(&self) -> String {
        let log = std::fs::read(self.log()).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.begins as usize..).unwrap_or_default()).into_owned()
    }

    /// Its data directory.
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Does something where the node is.
    ///
    /// # Errors
    /// When the system refuses to go there.
    pub fn within<T: Send>(&self, does: impl FnOnce() -> T + Send) -> io::Result<T> {
        match &self.place {
            Some(place) => place.within(does),
            None => Ok(does()),
        }
    }

    /// Whether its process is there; it may be stopped.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Where it serves HTTP.
    pub fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// Sends a GET request to the node and returns the status and the body.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn get(&self, path: &str) -> io::Result<(u16, String)> {
        let response = crate::http::request(self.http, &[&format!("GET {path}")], b"")?;
        Ok((response.status, response.text()))
    }

    /// Where it listens to the other nodes.
    pub fn peers_address(&self) -> SocketAddr {
        self.peers
    }
}

impl Server for Node {
    fn address(&self) -> SocketAddr {
        self.sql
    }

    fn user(&self) -> &str {
        "atoll"
    }

    fn database(&self) -> &str {
        "atoll"
    }

    fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    fn crash_signal(&self) -> &str {
        "-KILL"
    }

    fn connect(&self) -> Result<Client, Error> {
        self.within(|| Client::connect(self.sql, self.user(), self.database()))?
    }
}

/// The whole cluster. As a [`Server`] it is whichever node takes a client.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// Counts clients, so that each node gets some.
    turn: AtomicUsize,
    network: Option<Network>,
    /// New nodes run the program of an earlier version, if there is one.
    begins_earlier: bool,
    // Removed last.
    _directory: TempDir,
}

impl Cluster {
    /// Starts so many nodes, and waits until each of them has a site.
    ///
    /// # Panics
    /// When they do not become a cluster.
    pub fn start(count: usize) -> Self {
        Self::start_with(count, &|_| vec![])
    }

    /// The same with settings for each node, which stay.
    ///
    /// # Panics
    /// As [`Cluster::start`].
    pub fn start_with(count: usize, settings: &dyn Fn(&Node) -> Settings) -> Self {
        Self::try_start(count, None, false, settings).unwrap_or_else(|e| panic!("a private cluster: {e}"))
    }

    /// Starts nodes of an earlier version, whose program `ATOLL_TEST_EARLIER` names; of this one without it.
    ///
    /// # Panics
    /// As [`Cluster::start`].
    pub fn start_earlier(count: usize) -> Self {
        let started = Self::try_start(count, None, true, &|_| vec![]);
        started.unwrap_or_else(|e| panic!("a private cluster of an earlier version: {e}"))
    }

    /// The same, each node at the place of its number in a network.
    ///
    /// # Panics
    /// When they do not become a cluster.
    pub fn start_apart(count: usize, network: Network) -> Self {
        let started = Self::try_start(count, Some(network), false, &|_| vec![]);
        started.unwrap_or_else(|e| panic!("a private cluster in a network: {e}"))
    }

    fn try_start(
        count: usize,
        network: Option<Network>,
        begins_earlier: bool,
        settings: &dyn Fn(&Node) -> Settings,
    ) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-cluster-").tempdir()?;
        let (nodes, turn) = (vec![], AtomicUsize::new(0));
        let mut cluster = Cluster { nodes, turn, network, begins_earlier, _directory: directory };
        (0..count).try_for_each(|_| cluster.begin_another(settings))?;
        cluster.each_has_a_site()?;
        (1..=count).try_for_each(|id| cluster.answers(id))?;
        // The first client comes to the first node.
        cluster.turn = AtomicUsize::new(0);
        Ok(cluster)
    }

    /// Prepares directories and ports for this many nodes, without starting any.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn unstarted(count: usize) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-cluster-").tempdir()?;
        let (nodes, turn) = (vec![], AtomicUsize::new(0));
        let mut cluster = Cluster { nodes, turn, network: None, begins_earlier: false, _directory: directory };
        (0..count).try_for_each(|_| cluster.prepare_another(&|_| vec![]))?;
        Ok(cluster)
    }

    /// Starts one more node that waits for a cluster, and has this one take it in.
    ///
    /// # Errors
    /// When it does not.
    pub fn add(&mut self) -> io::Result<()> {
        self.begin_another(&|_| vec![(SPARE, "true".to_owned())])?;
        let id = self.size();
        self.says(id, &["waiting for a cluster"])?;
        let added = self
            .node(1)
            .connect()
            .and_then(|mut client| client.query(&format!("ADD NODE '{}'", self.node(id).peers_address())));
        added.map_err(|error| io::Error::other(format!("{error}: {}", self.node(id).said())))?;
        self.answers(id)
    }

    fn begin_another(&mut self, settings: &dyn Fn(&Node) -> Settings) -> io::Result<()> {
        self.prepare_another(settings)?;
        self.launch(self.size())
    }

    fn prepare_another(&mut self, settings: &dyn Fn(&Node) -> Settings) -> io::Result<()> {
        let id = self.nodes.len() + 1;
        let directory = self._directory.path().join(format!("node-{id}"));
        std::fs::create_dir(&directory)?;
        let ports = [loopback(free_port()?), loopback(free_port()?), loopback(free_port()?)];
        let [sql, http, mut peers] = ports;
        let place = self.network.as_ref().map(|network| network.place(id)).transpose()?;
        let mut own = vec![];
        if place.is_some() {
            peers.set_ip(Network::address(id).into());
            own = certify(&self._directory.path().join("certificates"), id, peers.ip(), &vec![])?;
        }
        let is_earlier = self.begins_earlier;
        let mut node =
            Node { id, process: None, directory, sql, http, peers, settings: vec![], is_earlier, begins: 0, place };
        own.extend(settings(&node));
        node.settings = own;
        self.nodes.push(node);
        Ok(())
    }

    /// The network of a cluster whose nodes are apart.
    ///
    /// # Panics
    /// When they are not.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the nodes are apart")
    }

    /// The node of this number.
    pub fn node(&self, id: usize) -> &Node {
        &self.nodes[id - 1]
    }

    /// How many nodes there are, running or not.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Starts a node's process, and does not wait for it.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn launch(&mut self, id: usize) -> io::Result<()> {
        let first = self.nodes[0].peers;
        let node = &mut self.nodes[id - 1];
        let output = File::options().create(true).append(true).open(node.log())?;
        node.begins = output.metadata()?.len();
        let earlier = std::env::var_os("ATOLL_TEST_EARLIER").filter(|_| node.is_earlier);
        let mut command = earlier.map_or_else(atoll_command, |program| command_of(program.into()))?;
        command.args(["serve", "--node-id", &id.to_string(), "--cluster-addr", &node.peers.to_string()]);
        command.args(["--sql-addr", &node.sql.to_string(), "--http-addr", &node.http.to_string()]);
        command.env("ATOLL_DATA", node.data());
        if id != 1 && node.settings.iter().all(|(name, _)| *name != SPARE) {
            command.env("ATOLL_JOIN", first.to_string());
        }
        command.envs(node.settings.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = node.within(|| command.spawn())??;
        node.process = Some(Process::of(child));
        Ok(())
    }

    /// Starts a node again, and waits until it takes clients.
    ///
    /// # Errors
    /// When it does not: the reason, and the end of its log.
    pub fn restart(&mut self, id: usize) -> io::Result<()> {
        self.launch(id)?;
        self.answers(id)
    }

    /// Starts a node that was removed without anything that it had, and waits until it takes part and has a site.
    ///
    /// # Errors
    /// When it does not.
    pub fn begin_anew(&mut self, id: usize) -> io::Result<()> {
        self.kill(id);
        std::fs::remove_dir_all(self.node(id).data())?;
        self.launch(id)?;
        self.each_has_a_site()?;
        self.answers(id)
    }

    /// Copies the data directory of a stopped node, and returns the copy.
    ///
    /// # Errors
    /// Those of copying.
    pub fn copy_disk(&self, id: usize) -> io::Result<TempDir> {
        let copy = TempDir::new_in(self._directory.path())?;
        copy_directory(&self.node(id).data(), copy.path())?;
        Ok(copy)
    }

    /// Replaces the data directory of a stopped node with a copy, or with an empty one.
    ///
    /// # Errors
    /// Those of removing and copying.
    pub fn replace_disk(&self, id: usize, copy: Option<&TempDir>) -> io::Result<()> {
        let data = self.node(id).data();
        std::fs::remove_dir_all(&data)?;
        copy.map_or(Ok(()), |copy| copy_directory(copy.path(), &data))
    }

    /// As [`Cluster::restart`], with this version's program from now on.
    ///
    /// # Errors
    /// The same.
    pub fn upgrade(&mut self, id: usize) -> io::Result<()> {
        self.nodes[id - 1].is_earlier = false;
        self.restart(id)
    }

    /// Waits until a node takes clients.
    fn answers(&mut self, id: usize) -> io::Result<()> {
        let node = &mut self.nodes[id - 1];
        let Some(mut process) = node.process.take() else { return Ok(()) };
        let answered = await_answer(&mut process, &node.log(), || node.connect());
        node.process = Some(process);
        answered
    }

    /// Gives a node other settings, from its next start on.
    pub fn set(&mut self, id: usize, settings: Settings) {
        self.nodes[id - 1].settings = settings;
    }

    /// Waits until a node's process has ended by itself: whether well.
    ///
    /// # Errors
    /// When it has not within [`PATIENCE`]: what it said.
    pub fn ended(&mut self, id: usize) -> io::Result<bool> {
        let node = &mut self.nodes[id - 1];
        let began = Instant::now();
        while let Some(process) = &mut node.process {
            if let Some(status) = process.ended()? {
                node.process = None;
                println!("node {id} ended after {:?}: {status}", began.elapsed());
                return Ok(status.success());
            }
            if began.elapsed() > PATIENCE {
                return Err(io::Error::other(format!("node {id} does not end\n{}", node.said())));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(io::Error::other(format!("node {id} does not run")))
    }

    /// Waits until a node's last process has logged a line with all of these words, and returns it.
    ///
    /// # Errors
    /// When it has not within [`PATIENCE`]: what it said instead.
    pub fn says(&self, id: usize, words: &[&str]) -> io::Result<String> {
        let (node, began) = (self.node(id), Instant::now());
        loop {
            let said = node.said();
            if let Some(line) = said.lines().find(|line| words.iter().all(|word| line.contains(word))) {
                println!("node {id} says after {:?}: {line}", began.elapsed());
                return Ok(line.to_owned());
            }
            if began.elapsed() > PATIENCE {
                return Err(io::Error::other(format!("node {id} does not say {words:?}, but\n{said}")));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// SIGTERM, and waits until the process has ended in order.
    ///
    /// # Errors
    /// When it does not, or not well.
    pub fn stop(&mut self, id: usize) -> io::Result<()> {
        self.signal(id, "-TERM")?;
        let began = Instant::now();
        let node = &mut self.nodes[id - 1];
        while let Some(process) = &mut node.process {
            match process.ended()? {
                Some(status) if status.success() => node.process = None,
                Some(status) => return Err(io::Error::other(format!("{status}\n{}", tail(&node.log())))),
                None if began.elapsed() > PATIENCE => return Err(io::Error::other("it goes on")),
                None => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        Ok(())
    }

    /// SIGKILL: no chance to tidy up.
    pub fn kill(&mut self, id: usize) {
        self.nodes[id - 1].process = None;
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn signal(&self, id: usize, signal: &str) -> io::Result<()> {
        let process = self.node(id).process_id().ok_or_else(|| io::Error::other("it does not run"))?;
        let status = Command::new("kill").args([signal, &process.to_string()]).status()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("kill {signal}: {status}"))) }
    }

    fn each_has_a_site(&mut self) -> io::Result<()> {
        let wanted = self.nodes.len();
        self.eventually("each node has a site", |client| {
            Ok(client.query("SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL")?.rows.len() == wanted)
        })
    }

    /// Asks the cluster until the answer is yes: how long that took is printed.
    ///
    /// # Errors
    /// When it is not within [`PATIENCE`]: the last problem, and the ends of all logs.
    pub fn eventually(&self, what: &str, mut is_so: impl FnMut(&mut Client) -> Result<bool, Error>) -> io::Result<()> {
        let began = Instant::now();
        let mut problem = String::from("no");
        while began.elapsed() < PATIENCE {
            match self.connect().and_then(|mut client| is_so(&mut client)) {
                Ok(true) => {
                    println!("{what}: after {:?}", began.elapsed());
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) => problem = error.to_string(),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(io::Error::other(format!("not so in {PATIENCE:?}: {what} ({problem})\n{}", self.logs())))
    }

    /// The node that coordinates, as the cluster says.
    ///
    /// # Errors
    /// When nobody does for long.
    pub fn coordinator(&self) -> io::Result<usize> {
        let mut found = 0;
        self.eventually("somebody coordinates", |client| {
            let reply = client.query("SELECT node FROM atoll.nodes WHERE is_coordinator")?;
            found = reply.scalar().and_then(|id| id.parse().ok()).unwrap_or(0);
            Ok(found > 0)
        })?;
        Ok(found)
    }

    /// The last lines of every node's log.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| format!("--- node {}\n{}\n", node.id, tail(&node.log()))).collect()
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    let status = Command::new("cp").arg("-aT").args([from, to]).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("cp: {status}"))) }
}

/// Has a process take the time for another: so much later, or earlier.
///
/// # Errors
/// When faketime is not installed.
pub fn clock(off: &str) -> io::Result<Settings> {
    if Command::new("faketime").arg("--version").output().is_err() {
        return Err(io::Error::other("there is no faketime; scripts/test installs it"));
    }
    Ok(vec![
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1".to_owned()),
        ("FAKETIME", off.to_owned()),
        // Clocks that only measure are right.
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ])
}

/// Makes the certificate by which the other nodes know one at a host, for one day from the time that `atoll cert` has with its own settings. Those that
/// the node needs then.
///
/// # Errors
/// What `atoll cert` says.
pub fn certify(directory: &Path, id: usize, host: IpAddr, own: &Settings) -> io::Result<Settings> {
    let mut command = atoll_command()?;
    command.args(["cert", &id.to_string(), &host.to_string(), "--days", "1", "--dir"]).arg(directory);
    let output = command.envs(own.iter().map(|(name, value)| (name, value))).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("atoll cert: {}", String::from_utf8_lossy(&output.stderr))));
    }
    let file = |name: String| directory.join(name).display().to_string();
    Ok(vec![
        ("ATOLL_CLUSTER_CA", file("ca.pem".to_owned())),
        ("ATOLL_CLUSTER_CERT", file(format!("node-{id}.pem"))),
        ("ATOLL_CLUSTER_KEY", file(format!("node-{id}-key.pem"))),
    ])
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.logs());
        }
    }
}

/// Clients come to one node after the other, or to the next that takes them.
impl Server for Cluster {
    fn address(&self) -> SocketAddr {
        self.nodes.iter().find(|node| node.is_running()).unwrap_or(&self.nodes[0]).address()
    }

    fn user(&self) -> &str {
        "atoll"
    }

    fn database(&self) -> &str {
        "atoll"
    }

    fn process_id(&self) -> Option<u32> {
        None
    }

    fn crash_signal(&self) -> &str {
        "-KILL"
    }

    fn connect(&self) -> Result<Client, Error> {
        let mut last = None;
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.nodes.len().max(1);
        let (before, after) = self.nodes.split_at(first);
        for node in after.iter().chain(before).filter(|node| node.is_running()) {
            match node.connect() {
                Ok(client) => return Ok(client),
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or_else(|| Error::Io(io::Error::other("no node runs"))))
    }
}
