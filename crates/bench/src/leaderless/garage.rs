//! A three-node cluster of Garage, whose K2V API is a leaderless key-value store.
//!
//! Invariant: as in Atoll, each node has a replica of all data and flushes each commit once (`metadata_fsync`, with
//! LMDB).

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use atoll_cli::free_port::free_port;
use tempfile::TempDir;

use super::k2v::{BUCKET, Client, Key, REGION};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::retry_until_ok;
use crate::servers::Process;

/// The Garage executable.
pub struct Program {
    path: PathBuf,
}

impl Program {
    /// Checks the executable at `path`. Returns `None` if it does not exist.
    pub fn find(path: &Path) -> Result<Option<Program>, BenchError> {
        match Command::new(path).arg("--version").output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
            Ok(output) if String::from_utf8_lossy(&output.stdout).contains("k2v") => {
                Ok(Some(Program { path: path.into() }))
            }
            Ok(_) => Err(unexpected(format!("{} was built without K2V", path.display()))),
        }
    }

    fn command(&self, configuration: &Path) -> Command {
        let mut command = Command::new(&self.path);
        // Environment variables would override the file, and could point to other servers.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("RUST_LOG", "error").arg("-c").arg(configuration);
        command
    }
}

/// One node.
pub struct Node {
    configuration: PathBuf,
    port: u16,
    pub process: Process,
}

/// The cluster.
pub struct Garage<'a> {
    program: &'a Program,
    key: Key,
    pub nodes: Vec<Node>,
}

fn random_digits(count: usize) -> String {
    (0..count).map(|_| format!("{:x}", rand::random::<u8>() % 16)).collect()
}

impl<'a> Garage<'a> {
    /// Starts a cluster in which a write waits for `write_quorum` replicas (one or two), and a read waits for one.
    pub async fn start(program: &'a Program, write_quorum: u8) -> Result<Self, BenchError> {
        let mode = if write_quorum == 1 { "dangerous" } else { "degraded" };
        let secret = random_digits(64);
        let key = Key { id: format!("GK{}", random_digits(24)), secret: random_digits(64) };
        let mut garage = Garage { program, key, nodes: vec![] };
        for _ in 0..3 {
            let data = TempDir::with_prefix("atoll-bench-garage-")?;
            let peers = free_port()?;
            let port = free_port()?;
            let configuration = data.path().join("garage.toml");
            let directory = data.path().display();
            let text = format!(
                "metadata_dir = '{directory}/meta'\ndata_dir = '{directory}/data'\ndb_engine = 'lmdb'\nmetadata_fsync = true\n\
                 replication_factor = 3\nconsistency_mode = '{mode}'\nrpc_secret = '{secret}'\n\
                 rpc_bind_addr = '127.0.0.1:{peers}'\nrpc_public_addr = '127.0.0.1:{peers}'\n\
                 [s3_api]\ns3_region = '{REGION}'\n[k2v_api]\napi_bind_addr = '127.0.0.1:{port}'\n"
            );
            std::fs::write(&configuration, text)?;
            let mut command = program.command(&configuration);
            command.arg("server").stderr(Stdio::null());
            garage.nodes.push(Node { configuration, port, process: Process::start(command, "-KILL", data)? });
        }
        for node_index in 0..garage.nodes.len() {
            retry_until_ok(async || garage.run_command(node_index, "status").await).await?;
            let address = garage.run_command(node_index, "node id --quiet").await?;
            if node_index > 0 {
                garage.run_command(0, &format!("node connect {address}")).await?;
            }
            let id = address.split('@').next().unwrap_or_default();
            retry_until_ok(async || {
                garage.run_command(0, &format!("layout assign --zone z{node_index} --capacity 1G {id}")).await
            })
            .await?;
        }
        let Key { id, secret } = &garage.key;
        for arguments in [
            "layout apply --version 1".to_owned(),
            format!("bucket create {BUCKET}"),
            format!("key import --yes {id} {secret}"),
            format!("bucket allow --read --write {BUCKET} --key {id}"),
        ] {
            retry_until_ok(async || garage.run_command(0, &arguments).await).await?;
        }
        Ok(garage)
    }

    /// Runs a Garage command against a node and returns its output.
    async fn run_command(&self, node_index: usize, arguments: &str) -> Result<String, BenchError> {
        let mut command = tokio::process::Command::from(self.program.command(&self.nodes[node_index].configuration));
        let output = command.args(arguments.split_whitespace()).output().await?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Err(BenchError::Program {
            program: "garage".into(),
            output: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Makes the other nodes synchronize with the third one now, instead of at their next periodic comparison. Can only
    /// be called once.
    pub async fn repair(&self) -> Result<(), BenchError> {
        // Reconnect the third node, because it ran only briefly and may not have stored its list of peers.
        let address = self.run_command(2, "node id --quiet").await?;
        for node_index in [0, 1] {
            self.run_command(node_index, &format!("node connect {address}")).await?;
        }
        // `repair tables` skips K2V, but a new version of the same layout triggers a comparison of all tables.
        self.run_command(0, "layout apply --version 2").await.map(drop)
    }

    /// Returns the number of items stored on a node.
    pub async fn items(&self, node_index: usize) -> Result<usize, BenchError> {
        let statistics = self.run_command(node_index, "stats").await?;
        let items = statistics.split_whitespace().skip_while(|word| *word != "k2v_item").nth(1);
        items
            .and_then(|count| count.parse().ok())
            .ok_or_else(|| unexpected(format!("no item count in Garage's statistics: {statistics}")))
    }

    /// Connects to the first node.
    pub async fn connect(&self) -> Result<Client, BenchError> {
        Client::connect(self.nodes[0].port, self.key.clone()).await
    }
}
