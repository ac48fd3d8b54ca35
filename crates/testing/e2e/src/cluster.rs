//! A private test cluster of several `atoll` processes, each of which can be killed, stopped and restarted.
//!
//! The nodes either share the loopback interface, or each has its own namespace in a [`Network`] whose links can be
//! cut.

use crate::certificates::create_certificate;
use crate::network::{NetNamespace, Network};
use crate::process::{Process, tail, wait_until_ready};
use crate::server::{Server, atoll_command, command_of, free_port, loopback};
use crate::sql_helpers::{connect, run};
use crate::template::copy_directory;
use crate::wire::{Client, Error};
use std::fs::File;
use std::io::{self};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for the cluster's background work. Tests print the time that it actually took.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// The values of the cluster setting `default_layout`.
pub const DEFAULT_LAYOUTS: [&str; 2] = ["together", "spread"];

/// The clause that gives a table fragments in all default groups.
pub const SHARDED: &str = "WITH (fragments = 12)";

/// The environment variables of one process.
pub type Settings = Vec<(&'static str, String)>;

/// The environment variable that starts a node as a spare. A spare has no join address and waits for `ADD NODE`.
const SPARE_VARIABLE: &str = "ATOLL_SPARE";

/// One process of a cluster.
#[derive(Debug)]
pub struct Node {
    /// The node ID, counting from 1.
    pub id: usize,
    process: Option<Process>,
    directory: PathBuf,
    sql: SocketAddr,
    http: SocketAddr,
    peers: SocketAddr,
    /// The environment variables specific to this node.
    settings: Settings,
    /// True if the node runs an earlier Atoll version until it is [upgraded](Cluster::upgrade).
    runs_earlier_version: bool,
    /// Offset in the log at which the output of the most recent process starts.
    log_offset: u64,
    /// The node's network namespace, if any. Clients connect from inside it, so partitions do not affect them.
    namespace: Option<NetNamespace>,
}

impl Node {
    fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Returns the log output of the most recent process.
    pub fn log_output(&self) -> String {
        let log = std::fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.log_offset as usize..).unwrap_or_default()).into_owned()
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Runs a function in the node's network namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    pub fn run_in_namespace<T: Send>(&self, function: impl FnOnce() -> T + Send) -> io::Result<T> {
        match &self.namespace {
            Some(namespace) => namespace.run_inside(function),
            None => Ok(function()),
        }
    }

    /// Returns true if the node has a process, even a suspended one.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the HTTP address.
    pub fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// Sends a GET request to the node and returns the status and the body.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn get(&self, path: &str) -> io::Result<(u16, String)> {
        let response = crate::http::request(self.http, &[&format!("GET {path}")], b"")?;
        Ok((response.status, response.text()))
    }

    /// Returns the value of a counter in the node's metrics, which is zero before its first event.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn counter(&self, series: &str) -> io::Result<u64> {
        let (_, metrics) = self.get("/metrics")?;
        Ok(metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).unwrap_or(0))
    }

    /// Returns the number of statements that the node has relayed, and that their leaders have run.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn relayed_statements(&self) -> io::Result<u64> {
        self.counter("atoll_relayed_statements_total{outcome=\"answered\"}")
    }

    /// Returns the address on which the node listens for other nodes.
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
        self.run_in_namespace(|| Client::connect(self.sql, self.user(), self.database()))?
    }
}

/// A test cluster. As a [`Server`], it connects to any node that accepts the connection.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// Round-robin counter that spreads connections over the nodes.
    next_node: AtomicUsize,
    network: Option<Network>,
    /// True if new nodes run an earlier version.
    starts_earlier_version: bool,
    // Declared last, so that it is removed after the nodes have stopped.
    _directory: TempDir,
}

impl Cluster {
    /// Starts `count` nodes, and waits until the default groups are built. The settings are the defaults, except that
    /// `leaders_follow_clients` is off.
    ///
    /// # Panics
    /// Panics if the nodes do not form a cluster.
    pub fn start(count: usize) -> Self {
        Self::start_with(count, &|_| vec![])
    }

    /// Like [`Cluster::start`], but plain tables have fragments in all default groups, as large ones do.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_spread(count: usize) -> Self {
        let cluster = Self::start(count);
        cluster.set_default_layout("spread");
        cluster
    }

    /// Starts a cluster without default groups, for tests of other placements. Plain tables have one replica.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_unreplicated(count: usize) -> Self {
        Self::start_with(count, &|_| unreplicated())
    }

    /// Like [`Cluster::start_unreplicated`], with settings for each node.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_unreplicated_with(count: usize, settings: &dyn Fn(&Node) -> Settings) -> Self {
        Self::start_with(count, &|node| [unreplicated(), settings(node)].concat())
    }

    /// Selects one of [`DEFAULT_LAYOUTS`] for later tables.
    ///
    /// # Panics
    /// If the first node rejects the statement.
    pub fn set_default_layout(&self, layout: &str) {
        run(&mut connect(self.node(1)), &format!("ALTER CLUSTER SET default_layout = '{layout}'"));
    }

    /// Waits until each node leads a default group, whose members all count toward its quorum.
    ///
    /// # Errors
    /// See [`Cluster::eventually`].
    pub fn wait_for_default_groups(&self) -> io::Result<()> {
        let members = self.storing_nodes().min(3);
        let leaders = format!(
            "SELECT DISTINCT leader FROM atoll.groups g JOIN atoll.group_members m ON group_name = name
             WHERE name LIKE 'default%' AND g.problem IS NULL AND commit_quorum + seal_quorum = {members} + 1
               AND m.role IN ('leader', 'follower')
             GROUP BY name, leader HAVING count(*) = {members}"
        );
        self.eventually("the default groups are built", |client| {
            Ok(client.query(&leaders)?.rows.len() == self.storing_nodes())
        })
    }

    /// Returns the number of nodes that are not witnesses.
    fn storing_nodes(&self) -> usize {
        self.nodes.iter().filter(|node| !node.settings.contains(&("ATOLL_WITNESS", "true".to_owned()))).count()
    }

    /// Like [`Cluster::start`], with settings for each node that persist across restarts.
    ///
    /// # Panics
    /// See [`Cluster::start`].
    pub fn start_with(count: usize, settings: &dyn Fn(&Node) -> Settings) -> Self {
        Self::try_start(count, None, false, settings)
            .unwrap_or_else(|e| panic!("could not start a private cluster: {e}"))
    }

    /// Starts nodes with the binary that `ATOLL_TEST_EARLIER` names.
    ///
    /// # Panics
    /// If the variable is unset, or the nodes do not form a cluster.
    pub fn start_earlier(count: usize) -> Self {
        Self::start_earlier_with(count, &|_| vec![])
    }

    /// Like [`Cluster::start_earlier`], with settings for each node.
    ///
    /// # Panics
    /// See [`Cluster::start_earlier`].
    pub fn start_earlier_with(count: usize, settings: &dyn Fn(&Node) -> Settings) -> Self {
        assert!(std::env::var_os("ATOLL_TEST_EARLIER").is_some(), "run this test with scripts/test --upgrade");
        let started = Self::try_start(count, None, true, settings);
        started.unwrap_or_else(|e| panic!("could not start a private cluster of an earlier version: {e}"))
    }

    /// Like [`Cluster::start_with`], with each node in its own namespace of `network`.
    ///
    /// # Panics
    /// Panics if the nodes do not form a cluster.
    pub fn start_in_network(count: usize, network: Network, settings: &Settings) -> Self {
        let started = Self::try_start(count, Some(network), false, &|_| settings.clone());
        started.unwrap_or_else(|e| panic!("could not start a private cluster in a network: {e}"))
    }

    fn try_start(
        count: usize,
        network: Option<Network>,
        starts_earlier_version: bool,
        settings: &dyn Fn(&Node) -> Settings,
    ) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-cluster-").tempdir()?;
        let nodes = vec![];
        let next_node = AtomicUsize::new(0);
        let mut cluster = Cluster { nodes, next_node, network, starts_earlier_version, _directory: directory };
        // Node 1 serves first. Otherwise another node can briefly host its group, which no view shows.
        cluster.start_node(settings)?;
        cluster.wait_for_connections(1)?;
        (1..count).try_for_each(|_| cluster.start_node(settings))?;
        cluster.wait_for_sites()?;
        (1..=count).try_for_each(|id| cluster.wait_for_connections(id))?;
        if !unreplicated().iter().all(|setting| cluster.node(1).settings.contains(setting)) {
            cluster.wait_for_default_groups()?;
            cluster.fix_leaders()?;
        }
        // Connect the first client to the first node.
        cluster.next_node = AtomicUsize::new(0);
        Ok(cluster)
    }

    /// Keeps the leaders from following the clients, because many tests use a node that is not the leader.
    fn fix_leaders(&self) -> io::Result<()> {
        let sql = "ALTER CLUSTER SET leaders_follow_clients = off";
        self.eventually("the leaders are fixed", |client| client.query(sql).map(|_| true))
    }

    /// Prepares directories and ports for `count` nodes, without starting any.
    ///
    /// # Errors
    /// Any operating system error.
    pub fn unstarted(count: usize) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-cluster-").tempdir()?;
        let nodes = vec![];
        let next_node = AtomicUsize::new(0);
        let mut cluster =
            Cluster { nodes, next_node, network: None, starts_earlier_version: false, _directory: directory };
        (0..count).try_for_each(|_| cluster.prepare_node(&|_| vec![]))?;
        Ok(cluster)
    }

    /// Starts the cluster whose data directories are `n1` to `n3` in an unpacked archive of `tests/releases`.
    ///
    /// # Errors
    /// Fails if a node does not accept connections.
    pub fn start_archived(directory: &std::path::Path) -> io::Result<Self> {
        let mut cluster = Self::archived(directory, crate::ports::ARCHIVED_PORTS)?;
        (1..=3).try_for_each(|id| cluster.launch(id))?;
        (1..=3).try_for_each(|id| cluster.wait_for_connections(id))?;
        Ok(cluster)
    }

    /// Like [`Cluster::start_archived`] for nodes that listen on `ports`, without starting any.
    ///
    /// # Errors
    /// Any operating system error.
    pub fn archived(directory: &std::path::Path, ports: [u16; 3]) -> io::Result<Self> {
        crate::ports::reserve_archived(ports)?;
        let mut cluster = Self::unstarted(3)?;
        for (node, port) in cluster.nodes.iter_mut().zip(ports) {
            node.peers.set_port(port);
            copy_directory(&directory.join(format!("n{}", node.id)), &node.data())?;
        }
        Ok(cluster)
    }

    /// Starts a spare node and adds it to the cluster.
    ///
    /// # Errors
    /// Fails if the node cannot be started or added.
    pub fn add(&mut self) -> io::Result<()> {
        self.add_with(&|_| vec![])
    }

    /// Like [`Cluster::add`], with settings for the node.
    ///
    /// # Errors
    /// Fails if the node cannot be started or added.
    pub fn add_with(&mut self, settings: &dyn Fn(&Node) -> Settings) -> io::Result<()> {
        self.start_node(&|node| [settings(node), vec![(SPARE_VARIABLE, "true".to_owned())]].concat())?;
        let id = self.size();
        self.wait_for_log_line(id, &["waiting for a cluster"])?;
        let added = self
            .node(1)
            .connect()
            .and_then(|mut client| client.query(&format!("ADD NODE '{}'", self.node(id).peers_address())));
        added.map_err(|error| io::Error::other(format!("{error}: {}", self.node(id).log_output())))?;
        self.wait_for_connections(id)
    }

    fn start_node(&mut self, settings: &dyn Fn(&Node) -> Settings) -> io::Result<()> {
        self.prepare_node(settings)?;
        self.launch(self.size())
    }

    fn prepare_node(&mut self, settings: &dyn Fn(&Node) -> Settings) -> io::Result<()> {
        let id = self.nodes.len() + 1;
        let directory = self._directory.path().join(format!("node-{id}"));
        std::fs::create_dir(&directory)?;
        let ports = [loopback(free_port()?), loopback(free_port()?), loopback(free_port()?)];
        let [sql, http, mut peers] = ports;
        let namespace = self.network.as_ref().map(|network| network.add_host(id)).transpose()?;
        let mut node_settings = vec![];
        if let Some(network) = &self.network {
            let name = network.host_name(id);
            peers.set_ip(if name.is_some() { Ipv4Addr::UNSPECIFIED } else { Network::address(id) }.into());
            let host = name.clone().unwrap_or_else(|| peers.ip().to_string());
            node_settings = create_certificate(&self._directory.path().join("certificates"), id, &host, &[])?;
            node_settings.extend(name.map(|name| ("ATOLL_CLUSTER_ADVERTISE", format!("{name}:{}", peers.port()))));
        }
        let runs_earlier_version = self.starts_earlier_version;
        let mut node = Node {
            id,
            process: None,
            directory,
            sql,
            http,
            peers,
            settings: vec![],
            runs_earlier_version,
            log_offset: 0,
            namespace,
        };
        node_settings.extend(settings(&node));
        node.settings = node_settings;
        self.nodes.push(node);
        Ok(())
    }

    /// Returns the network of a cluster whose nodes have separate namespaces.
    ///
    /// # Panics
    /// Panics if the cluster has no network.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster was started with a network")
    }

    /// Gives a running node another IP address under the same host name.
    ///
    /// # Errors
    /// Fails if the node is not in a network, or the address cannot be set.
    pub fn change_address(&self, id: usize) -> io::Result<()> {
        let namespace = self.node(id).namespace.as_ref().ok_or_else(|| io::Error::other("the node has no network"))?;
        self.network().change_address(id, namespace)
    }

    /// Returns the node with the given ID.
    pub fn node(&self, id: usize) -> &Node {
        &self.nodes[id - 1]
    }

    /// Returns the number of nodes, whether running or not.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Starts a node's process without waiting for it.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn launch(&mut self, id: usize) -> io::Result<()> {
        let first = self.nodes[0].peers;
        let first_name = self.network.as_ref().and_then(|network| network.host_name(1));
        let join_address = first_name.map_or_else(|| first.to_string(), |name| format!("{name}:{}", first.port()));
        let node = &mut self.nodes[id - 1];
        let output = File::options().create(true).append(true).open(node.log_path())?;
        node.log_offset = output.metadata()?.len();
        let earlier_binary = std::env::var_os("ATOLL_TEST_EARLIER").filter(|_| node.runs_earlier_version);
        let mut command = earlier_binary.map_or_else(atoll_command, |program| command_of(program.into()))?;
        command.args(["serve", "--node-id", &id.to_string(), "--cluster-addr", &node.peers.to_string()]);
        command.args(["--sql-addr", &node.sql.to_string(), "--http-addr", &node.http.to_string()]);
        command.env("ATOLL_DATA", node.data());
        if id != 1 && node.settings.iter().all(|(name, _)| *name != SPARE_VARIABLE) {
            command.env("ATOLL_JOIN", join_address);
        }
        command.envs(node.settings.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = match &node.namespace {
            Some(namespace) => namespace.spawn(&mut command)?,
            None => command.spawn()?,
        };
        node.process = Some(Process::of(child));
        Ok(())
    }

    /// Restarts a node and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails with the cause and the tail of the log if the node does not accept connections.
    pub fn restart(&mut self, id: usize) -> io::Result<()> {
        self.launch(id)?;
        self.wait_for_connections(id)
    }

    /// Starts a removed node with an empty data directory, and waits until it has joined and its embedded site has been
    /// created.
    ///
    /// # Errors
    /// Fails if the node does not join.
    pub fn restart_empty(&mut self, id: usize) -> io::Result<()> {
        self.kill(id);
        std::fs::remove_dir_all(self.node(id).data())?;
        self.launch(id)?;
        self.wait_for_sites()?;
        self.wait_for_connections(id)
    }

    /// Copies the data directory of a stopped node, and returns the copy.
    ///
    /// # Errors
    /// Any error from copying.
    pub fn copy_disk(&self, id: usize) -> io::Result<TempDir> {
        let copy = TempDir::new_in(self._directory.path())?;
        copy_directory(&self.node(id).data(), copy.path())?;
        Ok(copy)
    }

    /// Replaces the data directory of a stopped node with a copy, or with an empty one.
    ///
    /// # Errors
    /// Any error from removing or copying.
    pub fn replace_disk(&self, id: usize, copy: Option<&TempDir>) -> io::Result<()> {
        let data = self.node(id).data();
        std::fs::remove_dir_all(&data)?;
        copy.map_or(Ok(()), |copy| copy_directory(copy.path(), &data))
    }

    /// Like [`Cluster::restart`], but runs the current version from now on.
    ///
    /// # Errors
    /// See [`Cluster::restart`].
    pub fn upgrade(&mut self, id: usize) -> io::Result<()> {
        self.set_earlier_version(id, false);
        self.restart(id)
    }

    /// Selects the binary for a node's next start.
    pub fn set_earlier_version(&mut self, id: usize, is_earlier: bool) {
        self.nodes[id - 1].runs_earlier_version = is_earlier;
    }

    /// Waits until a node accepts connections.
    fn wait_for_connections(&mut self, id: usize) -> io::Result<()> {
        let node = &mut self.nodes[id - 1];
        let Some(mut process) = node.process.take() else { return Ok(()) };
        let result = wait_until_ready(&mut process, &node.log_path(), || node.connect());
        node.process = Some(process);
        result
    }

    /// Replaces a node's settings, effective from its next start.
    pub fn set_settings(&mut self, id: usize, settings: Settings) {
        self.nodes[id - 1].settings = settings;
    }

    /// Waits until a node's process exits, and returns true if the exit status indicates success.
    ///
    /// # Errors
    /// Fails with the node's log if it does not exit within [`CLUSTER_TIMEOUT`].
    pub fn wait_for_exit(&mut self, id: usize) -> io::Result<bool> {
        let node = &mut self.nodes[id - 1];
        let started = Instant::now();
        while let Some(process) = &mut node.process {
            if let Some(status) = process.exit_status()? {
                node.process = None;
                println!("node {id} exited after {:?}: {status}", started.elapsed());
                return Ok(status.success());
            }
            if started.elapsed() > CLUSTER_TIMEOUT {
                return Err(io::Error::other(format!("node {id} did not exit\n{}", node.log_output())));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(io::Error::other(format!("node {id} is not running")))
    }

    /// Waits until a node's most recent process logs a line that contains all of `words`, and returns that line.
    ///
    /// # Errors
    /// Fails with the node's log if no such line appears within [`CLUSTER_TIMEOUT`].
    pub fn wait_for_log_line(&self, id: usize, words: &[&str]) -> io::Result<String> {
        let node = self.node(id);
        let started = Instant::now();
        loop {
            let output = node.log_output();
            if let Some(line) = output.lines().find(|line| words.iter().all(|word| line.contains(word))) {
                println!("node {id} logged after {:?}: {line}", started.elapsed());
                return Ok(line.to_owned());
            }
            if started.elapsed() > CLUSTER_TIMEOUT {
                return Err(io::Error::other(format!("node {id} did not log {words:?}; its log is\n{output}")));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends SIGTERM and waits until the process has shut down cleanly.
    ///
    /// # Errors
    /// Fails if the process does not exit, or exits with an error.
    pub fn stop(&mut self, id: usize) -> io::Result<()> {
        self.signal(id, "-TERM")?;
        let started = Instant::now();
        let node = &mut self.nodes[id - 1];
        while let Some(process) = &mut node.process {
            match process.exit_status()? {
                Some(status) if status.success() => node.process = None,
                Some(status) => return Err(io::Error::other(format!("{status}\n{}", tail(&node.log_path())))),
                None if started.elapsed() > CLUSTER_TIMEOUT => {
                    return Err(io::Error::other("the process did not exit"));
                }
                None => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        Ok(())
    }

    /// Kills a node's process with SIGKILL.
    pub fn kill(&mut self, id: usize) {
        self.nodes[id - 1].process = None;
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// Fails if the node is not running or the signal cannot be sent.
    pub fn signal(&self, id: usize, signal: &str) -> io::Result<()> {
        self.signal_together(&[id], signal)
    }

    /// Sends a signal to the processes of several nodes at the same time.
    ///
    /// # Errors
    /// As [`Cluster::signal`].
    pub fn signal_together(&self, ids: &[usize], signal: &str) -> io::Result<()> {
        let mut command = Command::new("kill");
        command.arg(signal);
        for id in ids {
            let process = self.node(*id).process_id().ok_or_else(|| io::Error::other("the node is not running"))?;
            command.arg(process.to_string());
        }
        let status = command.status()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("kill {signal}: {status}"))) }
    }

    fn wait_for_sites(&mut self) -> io::Result<()> {
        let node_count = self.storing_nodes();
        self.eventually("each node has an embedded site", |client| {
            Ok(client.query("SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL")?.rows.len() == node_count)
        })
    }

    /// Polls the cluster until `condition` holds, and prints how long that took.
    ///
    /// # Errors
    /// Fails with the last error and the tail of every log if it does not hold within [`CLUSTER_TIMEOUT`].
    pub fn eventually(
        &self,
        description: &str,
        mut condition: impl FnMut(&mut Client) -> Result<bool, Error>,
    ) -> io::Result<()> {
        let started = Instant::now();
        let mut last_error = String::from("the condition was false");
        while started.elapsed() < CLUSTER_TIMEOUT {
            match self.connect().and_then(|mut client| condition(&mut client)) {
                Ok(true) => {
                    println!("{description}: after {:?}", started.elapsed());
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) => last_error = error.to_string(),
            }
            crate::pause_polling(started);
        }
        Err(io::Error::other(format!(
            "timed out after {CLUSTER_TIMEOUT:?} waiting until {description} ({last_error})\n{}",
            self.logs()
        )))
    }

    /// Returns the ID of the coordinator, as reported by the cluster.
    ///
    /// # Errors
    /// Fails if there is no coordinator within the timeout.
    pub fn coordinator(&self) -> io::Result<usize> {
        let mut coordinator_id = 0;
        self.eventually("a coordinator is elected", |client| {
            let reply = client.query("SELECT node FROM atoll.nodes WHERE is_coordinator")?;
            coordinator_id = reply.scalar().and_then(|id| id.parse().ok()).unwrap_or(0);
            Ok(coordinator_id > 0)
        })?;
        Ok(coordinator_id)
    }

    /// Returns the last lines of every node's log.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| format!("--- node {}\n{}\n", node.id, tail(&node.log_path()))).collect()
    }
}

/// Returns the settings with which a node founds a cluster without default groups.
pub fn unreplicated() -> Settings {
    vec![("ATOLL_DEFAULT_REPLICATION", "none".to_owned())]
}

/// Returns settings that shift a process's wall clock by `offset`, in faketime's syntax.
///
/// # Errors
/// Fails if faketime is not installed.
pub fn clock_offset(offset: &str) -> io::Result<Settings> {
    if Command::new("faketime").arg("--version").output().is_err() {
        return Err(io::Error::other("faketime is not installed; scripts/test installs it"));
    }
    Ok(vec![
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1".to_owned()),
        ("FAKETIME", offset.to_owned()),
        // Leave the monotonic clock unchanged.
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ])
}

/// Like [`clock_offset`], but the process reads the offset from a file every second, so that its clock can jump.
///
/// # Errors
/// Fails if faketime is not installed.
pub fn clock_offset_in(file: &std::path::Path) -> io::Result<Settings> {
    let mut settings = clock_offset("")?;
    settings.retain(|(name, _)| !["FAKETIME", "LD_PRELOAD"].contains(name));
    settings.extend([
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_CACHE_DURATION", "1".to_owned()),
    ]);
    Ok(settings)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A test can also fail by returning an error. The test runner shows this output only after a failure.
        println!("{}", self.logs());
    }
}

/// Connects to the nodes in round-robin order, skipping those that do not accept the connection.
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
        let mut last_error = None;
        let first = self.next_node.fetch_add(1, Ordering::Relaxed) % self.nodes.len().max(1);
        let (before, after) = self.nodes.split_at(first);
        for node in after.iter().chain(before).filter(|node| node.is_running()) {
            match node.connect() {
                Ok(client) => return Ok(client),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| Error::Io(io::Error::other("no node is running"))))
    }
}
