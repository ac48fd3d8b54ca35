//! The launcher of all PostgreSQL servers of the tests.
//!
//! Invariant: a server listens only on loopback. It is stopped and its files are removed on drop.

use crate::process::{Process, server_account, wait_until_ready};
use crate::wire::Client;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A temporary directory, and the PostgreSQL server that runs in it.
#[derive(Debug)]
pub struct Postmaster {
    process: Option<Process>,
    directory: TempDir,
    programs: PathBuf,
    /// User and group to run as.
    account: Option<(u32, u32)>,
}

impl Postmaster {
    /// Creates an empty directory for the version whose binaries are in `programs`.
    pub fn new(programs: PathBuf) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-pg-").tempdir()?;
        let postmaster = Postmaster { process: None, directory, programs, account: server_account()? };
        postmaster.take_ownership(postmaster.directory())?;
        Ok(postmaster)
    }

    /// Makes the server's user the owner of a file.
    pub fn take_ownership(&self, path: &Path) -> io::Result<()> {
        self.account.map_or(Ok(()), |(uid, gid)| std::os::unix::fs::chown(path, Some(uid), Some(gid)))
    }

    /// Returns the working directory of the server's programs.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of the data directory.
    pub fn data(&self) -> PathBuf {
        self.directory().join("data")
    }

    /// Returns the path of the log file.
    pub fn log(&self) -> PathBuf {
        self.directory().join("log")
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory()).env_remove("PGDATA").stdin(Stdio::null());
        if let Some((uid, gid)) = self.account {
            command.uid(uid).gid(gid);
        }
        command
    }

    /// Creates the data directory, with the superuser `postgres`.
    pub fn initdb(&self, arguments: &[&str]) -> io::Result<()> {
        let mut initdb = self.command("initdb");
        initdb.args(["--no-sync", "--username=postgres", "--encoding=UTF8"]).args(arguments);
        crate::template::initialize(&mut initdb, "--pgdata", &self.data())
    }

    /// Starts the server without waiting for it. A later setting overrides an earlier one.
    pub fn spawn<'a>(&mut self, port: u16, settings: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
        let output = File::options().create(true).append(true).open(self.log())?;
        let mut command = self.command("postgres");
        command.arg("-D").arg(self.data()).args(["-c", &format!("port={port}")]);
        for setting in
            ["listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off"].into_iter().chain(settings)
        {
            command.args(["-c", setting]);
        }
        self.process = Some(Process::of(command.stdout(output.try_clone()?).stderr(output).spawn()?));
        Ok(())
    }

    /// Waits until a server that needs no password responds.
    pub(crate) fn wait_until_ready(&mut self, address: SocketAddr) -> io::Result<()> {
        let log = self.log();
        let process = self.process.as_mut().ok_or_else(|| io::Error::other("the server has not been started"))?;
        wait_until_ready(process, &log, || Client::connect(address, "postgres", "postgres"))
    }

    /// Returns the process ID if the server is running.
    pub fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Stops the server with an immediate shutdown, so that the next start runs crash recovery.
    pub fn crash(&mut self) {
        self.stop_with_signal("-QUIT");
    }

    fn stop_with_signal(&mut self, signal: &str) {
        let Some(mut process) = self.process.take() else { return };
        let _ = Command::new("kill").args([signal, &process.id().to_string()]).status();
        let deadline = Instant::now() + Duration::from_secs(10);
        while Instant::now() < deadline && matches!(process.exit_status(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        // A fast shutdown also stops the child processes. SIGKILL would leak shared memory.
        self.stop_with_signal("-INT");
    }
}
