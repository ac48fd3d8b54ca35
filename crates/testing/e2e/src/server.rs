//! Private servers for tests. Each runs in a temporary directory on a free loopback port, and is stopped and removed on
//! drop, even if the test panics.

use crate::defects;
use crate::disk::SmallDisk;
pub use crate::ports::free_port;
use crate::postgres::Postmaster;
pub use crate::process::server_account;
use crate::process::{Process, tail, wait_until_ready};
use crate::wire::{Client, Error};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A server that implements the PostgreSQL wire protocol.
pub trait Server: Sync {
    /// Returns the listening address.
    fn address(&self) -> SocketAddr;
    /// Returns the superuser, which needs no password.
    fn user(&self) -> &str;
    /// Returns the database to connect to.
    fn database(&self) -> &str;

    /// Returns the process ID if the server is running.
    fn process_id(&self) -> Option<u32>;
    /// Returns the signal that terminates the server without cleanup.
    fn crash_signal(&self) -> &str;

    /// Opens a new connection.
    fn connect(&self) -> Result<Client, Error> {
        Client::connect(self.address(), self.user(), self.database())
    }

    /// Returns a connection URL for other clients.
    fn url(&self) -> String {
        format!("postgresql://{}@{}/{}", self.user(), self.address(), self.database())
    }
}

/// A server that can be killed and restarted on the same data.
pub trait Crash: Server {
    /// Terminates the server without cleanup.
    fn crash(&mut self);

    /// Restarts the server.
    ///
    /// # Errors
    /// If it does not start. The error includes the end of its log.
    fn start_again(&mut self) -> io::Result<()>;
}

pub(crate) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A private PostgreSQL cluster with UTF8 encoding, C collation, Unicode character classes and fsync off.
#[derive(Debug)]
pub struct PostgreSql {
    postmaster: Postmaster,
    address: SocketAddr,
    database: String,
    database_count: AtomicU32,
    settings: Vec<String>,
}

impl PostgreSql {
    /// Creates and starts a server.
    ///
    /// # Panics
    /// If PostgreSQL is not installed or does not start.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`PostgreSql::start`], with additional settings.
    ///
    /// # Panics
    /// As [`PostgreSql::start`].
    pub fn start_with(settings: &[&str]) -> Self {
        let programs =
            postgres_programs().expect("scripts/test should install PostgreSQL, or ATOLL_TEST_PG_BIN name it");
        Self::start_from(programs, settings)
    }

    /// Like [`PostgreSql::start_with`], for the version whose programs are in `bin_directory`.
    ///
    /// # Panics
    /// As [`PostgreSql::start`].
    pub fn start_from(bin_directory: PathBuf, settings: &[&str]) -> Self {
        Self::try_start(bin_directory, settings).unwrap_or_else(|e| panic!("could not start a private PostgreSQL: {e}"))
    }

    fn try_start(bin_directory: PathBuf, settings: &[&str]) -> io::Result<Self> {
        let postmaster = Postmaster::new(bin_directory)?;
        // Sort text in byte order, but use Unicode case mapping.
        postmaster.initdb(&["--auth=trust", "--locale=C", "--lc-ctype=C.UTF-8"])?;
        let mut server = PostgreSql {
            postmaster,
            address: loopback(0),
            database: "postgres".to_string(),
            database_count: AtomicU32::new(0),
            settings: settings.iter().map(|setting| (*setting).to_owned()).collect(),
        };
        server.start_again()?;
        Ok(server)
    }

    /// Returns the contents of the server log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.postmaster.log()).unwrap_or_default()
    }

    /// Adds a setting that takes effect at the next start.
    pub fn add_setting(&mut self, setting: &str) {
        self.settings.push(setting.to_owned());
    }

    /// Returns the URL with which an Atoll site connects to the database.
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/{}", self.address, self.database)
    }

    /// Like [`PostgreSql::url`], using the Unix-domain socket.
    pub fn socket_url(&self) -> String {
        let directory = self.postmaster.directory().display().to_string().replace('/', "%2F");
        format!("postgres://postgres@{directory}:{}/{}", self.address.port(), self.database)
    }

    /// Creates an empty database and uses it for later connections.
    ///
    /// # Panics
    /// If the statement fails.
    pub fn fresh_database(&mut self) {
        let name = format!("test{}", self.database_count.fetch_add(1, Ordering::Relaxed));
        Client::connect(self.address, "postgres", "postgres")
            .and_then(|mut c| c.query(&format!("CREATE DATABASE {name} TEMPLATE template0")))
            .unwrap_or_else(|e| panic!("CREATE DATABASE {name}: {e}"));
        self.database = name;
    }
}

impl Crash for PostgreSql {
    fn crash(&mut self) {
        self.postmaster.crash();
    }

    fn start_again(&mut self) -> io::Result<()> {
        self.address = loopback(free_port()?);
        let sockets = format!("unix_socket_directories={}", self.postmaster.directory().display());
        let defaults = [
            sockets.as_str(),
            "full_page_writes=off",
            "timezone=UTC",
            "deadlock_timeout=100ms",
            "max_prepared_transactions=64",
            // Tables without statistics get high cost estimates, and compiling their queries takes seconds.
            "jit=off",
        ];
        let settings = defaults.into_iter().chain(self.settings.iter().map(String::as_str));
        self.postmaster.spawn(self.address.port(), settings)?;
        self.postmaster.wait_until_ready(self.address)
    }
}

impl Server for PostgreSql {
    fn process_id(&self) -> Option<u32> {
        self.postmaster.process_id()
    }

    fn crash_signal(&self) -> &str {
        // Use an immediate shutdown, because SIGKILL would leave the child processes running on the data.
        "-QUIT"
    }

    fn address(&self) -> SocketAddr {
        self.address
    }

    fn user(&self) -> &str {
        "postgres"
    }

    fn database(&self) -> &str {
        &self.database
    }
}

/// Returns the directory of the PostgreSQL binaries, preferring version 15 and otherwise the newest.
pub fn postgres_programs() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os("ATOLL_TEST_PG_BIN") {
        return Some(directory.into());
    }
    let preferred = PathBuf::from("/usr/lib/postgresql/15/bin");
    if preferred.join("initdb").exists() {
        return Some(preferred);
    }
    let mut candidates: Vec<PathBuf> = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path().join("bin"))
        .chain(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()))
        .filter(|directory| directory.join("initdb").exists())
        .collect();
    candidates.sort();
    candidates.pop()
}

/// The variable that makes a server treat tables of a few rows like large ones. Servers inherit it from the tests.
pub const TINY_SEGMENTS: &str = "ATOLL_TEST_TINY_SEGMENTS";

/// A private Atoll server. Its data is stored in a temporary directory and survives [`Atoll::kill`] and
/// [`Atoll::restart`].
#[derive(Debug)]
pub struct Atoll {
    process: Option<Process>,
    directory: TempDir,
    sql: SocketAddr,
    http: SocketAddr,
    /// The dedicated file system that holds the data directory, if any.
    disk: Option<SmallDisk>,
    /// A statement that is run at the start of each connection.
    connection_setup_sql: Option<&'static str>,
    has_tiny_segments: bool,
    /// Additional environment variables of the process.
    settings: Vec<(&'static str, String)>,
}

impl Atoll {
    /// Starts a server with an empty data directory.
    ///
    /// # Panics
    /// If the binary is not built or does not start.
    pub fn start() -> Self {
        Self::start_on(None, false)
    }

    /// Starts a server with [`TINY_SEGMENTS`], whose connections prefer the batch executor.
    ///
    /// # Panics
    /// As [`Atoll::start`].
    pub fn start_with_tiny_segments() -> Self {
        Self::start_on(None, true).with_setting("SET atoll.small_plans = off")
    }

    fn start_on(disk: Option<SmallDisk>, has_tiny_segments: bool) -> Self {
        let directory = tempfile::Builder::new().prefix("atoll-").tempdir();
        let mut atoll = Atoll {
            process: None,
            directory: directory.unwrap_or_else(|e| panic!("could not create a temporary directory: {e}")),
            sql: loopback(0),
            http: loopback(0),
            disk,
            connection_setup_sql: None,
            has_tiny_segments,
            settings: vec![],
        };
        atoll.restart().unwrap_or_else(|e| panic!("could not start a private Atoll: {e}"));
        atoll
    }

    /// Runs `sql` at the start of each connection.
    pub fn with_setting(mut self, sql: &'static str) -> Self {
        self.connection_setup_sql = Some(sql);
        self
    }

    /// Restarts the server on new ports after [`Atoll::kill`] or [`Atoll::terminate`].
    ///
    /// # Errors
    /// If it does not start. The error includes the end of its log.
    pub fn restart(&mut self) -> io::Result<()> {
        self.process = None;
        self.sql = loopback(free_port()?);
        self.http = loopback(free_port()?);
        let log = self.log();
        let output = File::options().create(true).append(true).open(&log)?;
        let mut process = Process(
            atoll_command()?
                .args(["serve", "--data"])
                .arg(self.data())
                .args(["--sql-addr", &self.sql.to_string(), "--http-addr", &self.http.to_string()])
                .envs(self.has_tiny_segments.then_some((TINY_SEGMENTS, "1")))
                .envs(self.settings.clone())
                .current_dir(self.directory.path())
                .stdin(Stdio::null())
                .stdout(output.try_clone()?)
                .stderr(output)
                .spawn()?,
        );
        wait_until_ready(&mut process, &log, || Client::connect(self.sql, "atoll", "atoll"))?;
        self.process = Some(process);
        Ok(())
    }

    /// Like [`Atoll::restart`], with environment variables that also apply to later restarts.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart_with(&mut self, settings: Vec<(&'static str, String)>) -> io::Result<()> {
        self.settings = settings;
        self.restart()
    }

    /// Starts a server whose data directory is a dedicated file system of `megabytes`. Returns `None` if mounting is
    /// not permitted.
    ///
    /// # Panics
    /// As [`Atoll::start`].
    pub fn start_on_small_disk(megabytes: u32) -> Option<Self> {
        SmallDisk::mount(megabytes).map(|disk| Self::start_on(Some(disk), false))
    }

    /// Resizes the file system created by [`Atoll::start_on_small_disk`].
    ///
    /// # Errors
    /// If remounting fails or the server has no such file system.
    pub fn resize_disk(&self, megabytes: u32) -> io::Result<()> {
        self.disk.as_ref().ok_or_else(|| io::Error::other("the server has no dedicated file system"))?.resize(megabytes)
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Requests a graceful shutdown with SIGTERM and waits for it.
    ///
    /// # Errors
    /// If the server does not exit with status 0 within 30 seconds.
    pub fn terminate(&mut self) -> io::Result<()> {
        let Some(mut process) = self.process.take() else {
            return Ok(());
        };
        Command::new("kill").args(["-TERM", &process.0.id().to_string()]).status()?;
        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            if let Some(status) = process.0.try_wait()? {
                let exit_error = || {
                    io::Error::other(format!("the server exited with {status} after SIGTERM\n{}", tail(&self.log())))
                };
                return if status.success() { Ok(()) } else { Err(exit_error()) };
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(io::Error::other(format!("the server did not exit after SIGTERM\n{}", tail(&self.log()))))
    }

    /// Returns true if the process is running.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|p| matches!(p.0.try_wait(), Ok(None)))
    }

    /// Returns the path of the data directory.
    pub fn data(&self) -> PathBuf {
        self.disk.as_ref().map_or_else(|| self.directory.path().join("data"), |disk| disk.path().to_owned())
    }

    /// Returns the path of the log file.
    pub fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        tail(&self.log())
    }

    /// Returns the HTTP listening address.
    pub fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// Returns the value of a metric series, or 0 if it does not exist yet.
    ///
    /// # Panics
    /// If the server does not respond.
    pub fn metric(&self, series: &str) -> f64 {
        let response =
            crate::http::request(self.http_address(), &["GET /metrics"], b"").expect("the server should respond");
        String::from_utf8_lossy(&response.body)
            .lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
            .unwrap_or(0.0)
    }
}

impl Drop for Atoll {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the end of Atoll's log:\n{}", self.log_tail());
        }
    }
}

impl Crash for Atoll {
    fn crash(&mut self) {
        self.kill();
    }

    fn start_again(&mut self) -> io::Result<()> {
        self.restart()
    }
}

impl Server for Atoll {
    fn connect(&self) -> Result<Client, Error> {
        let mut client = Client::connect(self.address(), self.user(), self.database())?;
        if let Some(sql) = self.connection_setup_sql {
            client.query(sql)?;
        }
        Ok(client)
    }

    fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(|p| p.0.id())
    }

    fn crash_signal(&self) -> &str {
        "-KILL"
    }

    fn address(&self) -> SocketAddr {
        self.sql
    }

    fn user(&self) -> &str {
        "atoll"
    }

    fn database(&self) -> &str {
        "atoll"
    }
}

/// Returns a command for the `atoll` binary: `ATOLL_TEST_BIN`, or the one built in the same profile as this test. Any
/// [defect](defects) of its process fails the test.
///
/// # Errors
/// If the binary does not exist.
pub fn atoll_command() -> io::Result<Command> {
    let program = match std::env::var_os("ATOLL_TEST_BIN") {
        Some(program) => PathBuf::from(program),
        None => profile_directory()?.join("atoll"),
    };
    command_of(program)
}

/// Returns `target/PROFILE`, in whose folder `build` Cargo keeps the running test program.
///
/// # Errors
/// If the program is elsewhere.
pub fn profile_directory() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    let build = program.ancestors().find(|directory| directory.ends_with("build"));
    let profile = build.and_then(|build| build.parent()).map(PathBuf::from);
    profile.ok_or_else(|| io::Error::other(format!("{} is not in a target directory", program.display())))
}

/// Like [`atoll_command`], for another build of the binary.
///
/// # Errors
/// If the binary does not exist.
pub(crate) fn command_of(program: PathBuf) -> io::Result<Command> {
    if !program.exists() {
        let message = format!("{} is not built: run `cargo build --profile test`", program.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    let mut command = Command::new(program);
    // Cargo sets this for the tests' own threads. Users run the server without it.
    command.env_remove("RUST_MIN_STACK");
    // Ignore the environment settings of the user who runs the tests.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ATOLL_") && name != TINY_SEGMENTS {
            command.env_remove(name);
        }
    }
    // Many servers run at once, so each gets a fixed memory budget. That also makes their limits the same on every
    // machine.
    command.env("ATOLL_LIMITS_TOTAL_MEMORY", "2 GiB");
    command.envs(defects::environment()?);
    Ok(command)
}
