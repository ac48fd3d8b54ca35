//! A streaming standby of a test PostgreSQL server, for failover tests.

use crate::postgres::Postmaster;
use crate::server::{PostgreSql, Server, free_port, loopback, postgres_programs};
use crate::sql_helpers::{connect, rows};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A PostgreSQL server that replays a primary's WAL until it is promoted.
#[derive(Debug)]
pub struct Standby {
    postmaster: Postmaster,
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
        let programs = postgres_programs().ok_or_else(|| io::Error::other("PostgreSQL is not installed"))?;
        let mut postmaster = Postmaster::new(programs)?;
        let backup = postmaster
            .command("pg_basebackup")
            .args(["--write-recovery-conf", "--no-sync", "--checkpoint=fast", "--pgdata=data", "--username=postgres"])
            .args(["--host=127.0.0.1", &format!("--port={}", primary.address().port())])
            .output()?;
        if !backup.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&backup.stderr).into_owned()));
        }
        let address = loopback(free_port()?);
        // `max_prepared_transactions` must be at least as high as on the primary.
        postmaster.spawn(address.port(), ["max_prepared_transactions=64", "timezone=UTC"])?;
        postmaster.wait_until_ready(address)?;
        Ok(Standby { postmaster, address, database: primary.database().to_owned() })
    }

    /// Waits until the standby has replayed all WAL that the primary has flushed so far.
    ///
    /// # Panics
    /// Panics if this takes longer than a minute.
    pub fn catch_up(&self, primary: &PostgreSql) {
        let flushed_lsn = rows(&mut connect(primary), "SELECT pg_current_wal_flush_lsn()").remove(0);
        let mut standby = connect(self);
        let deadline = Instant::now() + Duration::from_secs(60);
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
        self.postmaster.process_id()
    }

    fn crash_signal(&self) -> &str {
        "-QUIT"
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("last lines of the standby's log:\n{}", crate::process::tail(&self.postmaster.log()));
        }
    }
}
