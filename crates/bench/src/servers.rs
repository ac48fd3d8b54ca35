//! The servers under comparison, Atoll and PostgreSQL. Each runs as a separate process in a temporary directory.
//!
//! Both have default settings apart from `shared_buffers`, so commits are durable. Dropping a server stops it.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use atoll_cli::client::{ClientError, Target};
use atoll_cli::free_port::free_port;
use tempfile::TempDir;

/// Timeout for a server to start accepting connections.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a server to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The unit of CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The major version of PostgreSQL with which Atoll is compared.
pub const BASELINE_VERSION: u32 = 18;

/// Starts the PostgreSQL servers with which Atoll is compared.
#[derive(Clone, Copy)]
pub struct Baseline<'a> {
    /// The directory of the programs, if it is not the default.
    pub bin: Option<&'a Path>,
    /// The size of `shared_buffers` in bytes.
    pub shared_buffers: u64,
}

impl Baseline<'_> {
    /// Starts a server with additional settings.
    pub async fn start(self, settings: &[&str]) -> Result<Server, ServerError> {
        self.start_in(None, settings).await
    }

    /// Starts a server in a directory that outlives it, or else in a temporary one.
    pub async fn start_in(self, directory: Option<&Path>, settings: &[&str]) -> Result<Server, ServerError> {
        let buffers = self.buffers_setting();
        let mut settings = settings.to_vec();
        settings.push(&buffers);
        Server::postgres_in(directory, self.bin, &settings).await
    }

    /// Starts a streaming standby of a server.
    pub async fn start_standby(self, primary: &Server) -> Result<Server, ServerError> {
        // The slot makes the primary keep the WAL that a lagging standby needs.
        let port = primary.port.to_string();
        let slot = format!("--slot=standby_{}", rand::random::<u64>());
        let arguments = ["-h", "127.0.0.1", "-p", &port, "-R", "--checkpoint=fast", "--create-slot", &slot];
        let buffers = self.buffers_setting();
        Server::start_postgres(None, self.bin, &[&buffers], "pg_basebackup", &arguments).await
    }

    fn buffers_setting(self) -> String {
        format!("shared_buffers={}MB", self.shared_buffers >> 20)
    }
}

/// A server under test.
pub struct Server {
    /// The name shown in result tables.
    pub name: &'static str,
    /// The connection parameters.
    pub target: Target,
    /// The local SQL port, for external programs.
    pub port: u16,
    /// The local HTTP port, or 0 if there is none.
    pub http_port: u16,
    /// The process, if the benchmark started it.
    pub process: Option<Process>,
}

/// A server process and its data directory.
pub struct Process {
    command: Command,
    child: Child,
    /// The signal that stops the process.
    signal: &'static str,
    data: TempDir,
    /// The directory that has the data instead, and outlives the process.
    kept: Option<PathBuf>,
}

impl Process {
    /// Spawns the process.
    pub fn start(mut command: Command, signal: &'static str, data: TempDir) -> io::Result<Self> {
        let child = command.stdin(Stdio::null()).spawn()?;
        Ok(Self { command, child, signal, data, kept: None })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the directory with the data of the process.
    pub fn directory(&self) -> &Path {
        self.kept.as_deref().unwrap_or(self.data.path())
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Restarts the process if it has exited.
    pub fn restart_if_exited(&mut self) -> io::Result<()> {
        if self.child.try_wait()?.is_some() {
            self.child = self.command.spawn()?;
        }
        Ok(())
    }
}

/// An error from starting a server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The PostgreSQL binaries were not found.
    #[error("could not find the PostgreSQL binaries; install postgresql or specify their directory with --pg-bin")]
    NoPostgres,
    /// PostgreSQL refuses to run as root, and there is no user `postgres` to run it as.
    #[error("cannot run PostgreSQL as root, and user \"postgres\" does not exist")]
    NoUser,
    /// A program failed.
    #[error("{program} failed: {output}")]
    Program {
        /// The program name.
        program: String,
        /// The program's error output.
        output: String,
    },
    /// The server did not accept connections in time.
    #[error("{name} did not respond within {} s: {source}", START_TIMEOUT.as_secs())]
    StartTimeout {
        /// The server name.
        name: &'static str,
        /// The error of the last connection attempt.
        source: ClientError,
    },
    /// An operating system error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A generated connection string is invalid.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Server {
    /// Starts the current executable as a server with default settings.
    pub async fn atoll() -> Result<Self, ServerError> {
        Self::atoll_with(&[]).await
    }

    /// Starts the current executable as a server with additional flags.
    pub async fn atoll_with(flags: &[&str]) -> Result<Self, ServerError> {
        Self::atoll_in(None, flags).await
    }

    /// Starts Atoll in a directory that outlives it, or else in a temporary one.
    pub async fn atoll_in(directory: Option<&Path>, flags: &[&str]) -> Result<Self, ServerError> {
        let data = tempfile::Builder::new().prefix("atoll-bench-").tempdir()?;
        let port = free_port()?;
        let http_port = free_port()?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("serve")
            .args(["--data".as_ref(), directory.unwrap_or(data.path()).join("data").as_os_str()])
            .args(["--sql-addr", &format!("127.0.0.1:{port}"), "--http-addr", &format!("127.0.0.1:{http_port}")])
            .args(["--log-level", "warn"])
            .args(flags);
        let mut server = Self::start_and_wait("Atoll", port, command, data, "atoll").await?;
        server.http_port = http_port;
        Ok(server.kept_in(directory))
    }

    /// Starts a new PostgreSQL server, overriding the defaults with `settings`.
    pub async fn postgres(bin: Option<&Path>, settings: &[&str]) -> Result<Self, ServerError> {
        Self::postgres_in(None, bin, settings).await
    }

    /// Starts PostgreSQL in a directory that outlives it, or else in a temporary one.
    async fn postgres_in(directory: Option<&Path>, bin: Option<&Path>, settings: &[&str]) -> Result<Self, ServerError> {
        let arguments = ["-A", "trust", "--locale=C", "-E", "UTF8"];
        Self::start_postgres(directory, bin, settings, "initdb", &arguments).await
    }

    /// Starts PostgreSQL. If its data directory does not exist, `init_program` creates it.
    async fn start_postgres(
        directory: Option<&Path>,
        bin: Option<&Path>,
        settings: &[&str],
        init_program: &str,
        init_arguments: &[&str],
    ) -> Result<Self, ServerError> {
        let bin = postgres_bin(bin)?;
        let data = tempfile::Builder::new().prefix("atoll-bench-pg-").tempdir()?;
        let user = postgres_user(data.path())?;
        let as_user = |program: &str| {
            let mut command = Command::new(bin.join(program));
            if let Some((uid, gid)) = user {
                command.uid(uid).gid(gid);
            }
            command.current_dir(data.path());
            command
        };
        directory.map(postgres_user).transpose()?;
        let cluster = directory.unwrap_or(data.path()).join("data");
        if !cluster.exists() {
            // A base backup can take minutes, in which the caller has other work.
            let mut command = tokio::process::Command::from(as_user(init_program));
            command.arg("-D").arg(&cluster).args(["-U", "atoll"]).args(init_arguments);
            let init = command.kill_on_drop(true).output().await?;
            if !init.status.success() {
                let output = String::from_utf8_lossy(&init.stderr).into_owned();
                return Err(ServerError::Program { program: init_program.into(), output });
            }
        }
        let port = free_port()?;
        let log = std::fs::File::create(data.path().join("log"))?;
        let mut command = as_user("postgres");
        command
            .args(["-D".as_ref(), cluster.as_os_str(), "-k".as_ref(), data.path().as_os_str()])
            .args(["-p", &port.to_string(), "-c", "listen_addresses=127.0.0.1"])
            .args(settings.iter().flat_map(|setting| ["-c", setting]))
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(Self::start_and_wait("PostgreSQL", port, command, data, "postgres").await?.kept_in(directory))
    }

    fn kept_in(mut self, directory: Option<&Path>) -> Self {
        if let Some(process) = &mut self.process {
            process.kept = directory.map(Path::to_path_buf);
        }
        self
    }

    /// Creates a handle to a server that is started and stopped elsewhere.
    pub fn unmanaged(name: &'static str, target: Target, port: u16) -> Self {
        Self { name, target, port, http_port: 0, process: None }
    }

    async fn start_and_wait(
        name: &'static str,
        port: u16,
        command: Command,
        data: TempDir,
        database: &str,
    ) -> Result<Self, ServerError> {
        let target = Target::parse(&format!("postgres://atoll@127.0.0.1:{port}/{database}"))?;
        // SIGINT requests a fast shutdown in PostgreSQL and a graceful one in Atoll.
        let server = Self { name, target, port, http_port: 0, process: Some(Process::start(command, "-INT", data)?) };
        let started = Instant::now();
        loop {
            match server.target.connect().await {
                Ok(client) => {
                    client.close().await;
                    return Ok(server);
                }
                Err(source) if started.elapsed() > START_TIMEOUT => {
                    return Err(ServerError::StartTimeout { name, source });
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the URL of one of the server's databases.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://atoll@127.0.0.1:{}/{database}", self.port)
    }

    /// Returns the database name.
    pub fn database(&self) -> &str {
        self.target.database()
    }

    /// Returns the process ID, if the benchmark started the server.
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns the resident memory of the server process in bytes, from `/proc`.
    pub fn resident_bytes(&self) -> Option<u64> {
        self.memory_status("VmRSS:")
    }

    /// Returns the highest resident memory since the server process started.
    pub fn peak_resident_bytes(&self) -> Option<u64> {
        self.memory_status("VmHWM:")
    }

    fn memory_status(&self, field: &str) -> Option<u64> {
        let pid = self.process()?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|l| l.strip_prefix(field))?;
        line.split_ascii_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let child = &mut self.child;
        // Do not signal an exited process, because its ID may have been reused.
        if !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        let signalled = Command::new("kill").args([self.signal, &child.id().to_string()]).status();
        let started = Instant::now();
        while signalled.is_ok() && started.elapsed() < STOP_TIMEOUT {
            if !matches!(child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Returns the CPU time in seconds that a process has used, or NaN if `/proc` does not report it.
pub fn process_cpu_seconds(process: Option<u32>) -> f64 {
    process.and_then(ProcessTimes::read).map_or(f64::NAN, |times| times.own as f64 / TICKS_PER_SECOND)
}

/// Like [`process_cpu_seconds`], but includes running and exited children, such as PostgreSQL's backends.
pub fn process_tree_cpu_seconds(process: Option<u32>) -> f64 {
    process.and_then(process_tree_ticks).map_or(f64::NAN, |ticks| ticks as f64 / TICKS_PER_SECOND)
}

fn process_tree_ticks(process: u32) -> Option<u64> {
    loop {
        let before = ProcessTimes::read(process)?;
        let entries = std::fs::read_dir("/proc").ok()?.flatten();
        let all = entries.filter_map(|entry| ProcessTimes::read(entry.file_name().to_str()?.parse().ok()?));
        let children: u64 = all.filter(|times| times.parent == u64::from(process)).map(|times| times.own).sum();
        // The scan may have missed a child that exited meanwhile.
        if ProcessTimes::read(process)?.exited_children == before.exited_children {
            return Some(before.own + before.exited_children + children);
        }
    }
}

/// The parent of a process, and its user plus system time in ticks.
struct ProcessTimes {
    parent: u64,
    own: u64,
    exited_children: u64,
}

impl ProcessTimes {
    fn read(process: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        // The fields are numbered as in proc(5). The second is the name, which can contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self { parent: field(4)?, own: field(14)? + field(15)?, exited_children: field(16)? + field(17)? })
    }
}

/// Returns the directory of the PostgreSQL binaries.
pub fn postgres_bin(configured_path: Option<&Path>) -> Result<PathBuf, ServerError> {
    if let Some(configured_path) = configured_path {
        return Ok(configured_path.to_owned());
    }
    let mut candidates: Vec<PathBuf> = glob::glob("/usr/lib/postgresql/*/bin/postgres")
        .map(|paths| paths.flatten().filter_map(|p| p.parent().map(Path::to_owned)).collect())
        .unwrap_or_default();
    let version = |bin: &Path| bin.parent()?.file_name()?.to_str()?.parse::<u32>().ok();
    candidates.sort_by_key(|bin| (version(bin) == Some(BASELINE_VERSION), version(bin)));
    candidates.pop().ok_or(ServerError::NoPostgres)
}

/// When running as root, makes the user `postgres` the owner of `directory` and returns its UID and GID.
pub fn postgres_user(directory: &Path) -> Result<Option<(u32, u32)>, ServerError> {
    use std::os::unix::fs::{MetadataExt, chown};
    if std::fs::metadata("/proc/self").map(|m| m.uid()).unwrap_or(1) != 0 {
        return Ok(None);
    }
    let passwd = std::fs::read_to_string("/etc/passwd")?;
    let fields = passwd.lines().find_map(|l| l.strip_prefix("postgres:")).ok_or(ServerError::NoUser)?;
    let mut ids = fields.split(':').skip(1).map(str::parse::<u32>);
    match (ids.next(), ids.next()) {
        (Some(Ok(uid)), Some(Ok(gid))) => {
            chown(directory, Some(uid), Some(gid))?;
            Ok(Some((uid, gid)))
        }
        _ => Err(ServerError::NoUser),
    }
}
