//! A streaming standby of a test PostgreSQL server, for failover tests.

use crate::server::{
    PostgreSql, Process, Server, free_port, loopback, postgres_programs, server_account, wait_until_ready,
};
use crate::sql_helpers::{connect, rows};
use crate::wire::Client;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A PostgreSQL server that replays a primary's WAL until it is promoted.
#[derive(Debug)]
pub struct Standby {
    process: Option<Process>,
    directory: TempDir,
    address: SocketAddr,
    database: String,
}

impl Standby {
    /// Takes a base backup of `primary` and starts a standby that streams from it.
    ///
    /// # Panics
    /// Panics if the backup fails or the standby does not start.
    pub fn start(primary: &PostgreSql) -> Self {
        Self::try_start(primary).unwrap_or_else(|e| panic!("could not start PostgreSQL standby: {e}"))
    }

    fn try_start(primary: &PostgreSql) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-standby-").tempdir()?;
        if let Some((uid, gid)) = server_account()? {
            std::os::unix::fs::chown(directory.path(), Some(uid), Some(gid))?;
        }
        let backup = command(directory.path(), "pg_basebackup")?
            .args(["--write-recovery-conf", "--no-sync", "--checkpoint=fast", "--pgdata=data", "--username=postgres"])
            .args(["--host=127.0.0.1", &format!("--port={}", primary.address().port())])
            .output()?;
        if !backup.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&backup.stderr).into_owned()));
        }
        let (address, log) = (loopback(free_port()?), directory.path().join("log"));
        let output = File::create(&log)?;
        let mut process = Process::of(
            command(directory.path(), "postgres")?
                .args(["-D", "data", "-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="])
                // `max_prepared_transactions` must be at least as high as on the primary.
                .args(["-c", "max_prepared_transactions=64", "-c", "fsync=off", "-c", "timezone=UTC"])
                .args(["-c", &format!("port={}", address.port())])
                .stdout(output.try_clone()?)
                .stderr(output)
                .spawn()?,
        );
        wait_until_ready(&mut process, &log, || Client::connect(address, "postgres", "postgres"))?;
        Ok(Standby { process: Some(process), directory, address, database: primary.database().to_owned() })
    }

    /// Waits until the standby has replayed all WAL that the primary has flushed so far.
    ///
    /// # Panics
    /// Panics if this takes longer than a minute.
    pub fn catch_up(&self, primary: &PostgreSql) {
        let flushed_lsn = rows(&mut connect(primary), "SELECT pg_current_wal_flush_lsn()").remove(0);
        let (mut standby, deadline) = (connect(self), Instant::now() + Duration::from_secs(60));
        while rows(&mut standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{flushed_lsn}'")) != ["t"] {
            assert!(Instant::now() < deadline, "timed out waiting for the standby to catch up");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Promotes the standby to primary.
    ///
    /// # Panics
    /// Panics if the promotion does not complete within a minute.
    pub fn promote(&self) {
        assert_eq!(rows(&mut connect(self), "SELECT pg_promote()"), ["t"]);
    }
}

fn command(directory: &Path, program: &str) -> io::Result<Command> {
    let programs = postgres_programs().ok_or_else(|| io::Error::other("could not find a PostgreSQL installation"))?;
    let mut command = Command::new(programs.join(program));
    command.current_dir(directory).env_remove("PGDATA").stdin(Stdio::null());
    if let Some((uid, gid)) = server_account()? {
        command.uid(uid).gid(gid);
    }
    Ok(command)
}

impl Server for Standby {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn user(&self) -> &str {
        "postgres"
    }

    fn database(&self) -> &str {
        &self.database
    }

    fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    fn crash_signal(&self) -> &str {
        "-QUIT"
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        // SIGINT requests a fast shutdown, which also terminates the child processes.
        let _ = Command::new("kill").args(["-INT", &process.id().to_string()]).status();
        let deadline = Instant::now() + Duration::from_secs(10);
        while Instant::now() < deadline && matches!(process.exit_status(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        if std::thread::panicking() {
            println!("last lines of the standby's log:\n{}", crate::server::tail(&self.directory.path().join("log")));
        }
    }
}
