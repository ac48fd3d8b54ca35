//! Stock MariaDB and PostgreSQL servers as replica group members, with the same faults and queries for both engines.
//!
//! Invariants: the servers flush their commits to disk. Atoll reaches each member only through that member's own
//! [`Forwarder`].

use crate::forwarder::Forwarder;
use crate::mariadb::{MariaDb, PASSWORD, USER};
use crate::server::{Crash as _, PostgreSql, Server as _};
use crate::sql_helpers::rows;
use crate::wire::Client;
use std::io;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A private database server.
#[derive(Debug)]
pub enum Host {
    /// A MariaDB server.
    MariaDb(MariaDb),
    /// A PostgreSQL server.
    PostgreSql(PostgreSql),
}

/// A database on a [`Host`] that serves as a group member.
#[derive(Debug)]
pub struct Member {
    /// The database's name.
    pub database: String,
    /// The forwarder through which Atoll connects.
    pub forwarder: Forwarder,
}

impl Host {
    /// Starts a MariaDB server.
    ///
    /// # Panics
    /// If it does not start.
    pub fn mariadb() -> Host {
        let started = MariaDb::start(&["innodb-flush-log-at-trx-commit=1"]);
        Host::MariaDb(started.unwrap_or_else(|e| panic!("could not start a private MariaDB: {e}")))
    }

    /// Starts a PostgreSQL server.
    ///
    /// # Panics
    /// If it does not start.
    pub fn postgresql() -> Host {
        Host::PostgreSql(PostgreSql::start_with(&["fsync=on", "full_page_writes=on", "max_connections=300"]))
    }

    /// Returns `mariadb` or `postgresql`, depending on this server's engine.
    pub fn by_engine<T>(&self, mariadb: T, postgresql: T) -> T {
        match self {
            Host::MariaDb(_) => mariadb,
            Host::PostgreSql(_) => postgresql,
        }
    }

    /// Returns the current listening address.
    pub fn address(&self) -> SocketAddr {
        match self {
            Host::MariaDb(server) => server.address(),
            Host::PostgreSql(server) => server.address(),
        }
    }

    /// Creates an empty database with its own forwarder.
    ///
    /// # Panics
    /// If the statement fails or no port is free.
    pub fn create_member(&self) -> Member {
        static MEMBER_COUNT: AtomicU32 = AtomicU32::new(0);
        let database = format!("member{}", MEMBER_COUNT.fetch_add(1, Ordering::Relaxed));
        self.query_server(&format!("CREATE DATABASE {database}"));
        Member { database, forwarder: Forwarder::to(self.address()).expect("a port should be free") }
    }

    /// Returns the `CREATE SITE` statement for a member.
    pub fn create_site(&self, name: &str, member: &Member) -> String {
        let (engine, user) =
            self.by_engine(("mysql", format!("{USER}:{PASSWORD}")), ("postgres", "postgres".to_owned()));
        let url = format!("{engine}://{user}@{}/{}", member.forwarder.address(), member.database);
        format!("CREATE SITE {name} ENGINE {engine} OPTIONS (url '{url}', pool_size '20')")
    }

    /// Runs a statement directly in a database, bypassing Atoll, and returns its rows as comma-separated values.
    ///
    /// # Panics
    /// If the statement fails.
    pub fn query_directly(&self, database: &str, sql: &str) -> Vec<String> {
        match self {
            Host::MariaDb(server) => server.query(database, sql).unwrap_or_else(|e| panic!("{sql}: {e}")),
            Host::PostgreSql(server) => {
                let client = Client::connect(server.address(), server.user(), database);
                rows(&mut client.unwrap_or_else(|e| panic!("connecting to {database}: {e}")), sql)
            }
        }
    }

    /// Like [`Host::query_directly`], for a statement that is not specific to a database.
    pub fn query_server(&self, sql: &str) -> Vec<String> {
        self.query_directly(self.by_engine("app", "postgres"), sql)
    }

    /// Returns the schema-qualified names of all tables of a member.
    pub fn tables(&self, member: &Member) -> Vec<String> {
        let schemas = self.by_engine("= database()", "IN ('atoll', 'public')");
        let tables_query = "SELECT concat(table_schema, '.', table_name) FROM information_schema.tables";
        self.query_directly(&member.database, &format!("{tables_query} WHERE table_schema {schemas} ORDER BY 1"))
    }

    /// Returns the tables that Atoll has created for fragments, excluding the group's log.
    pub fn fragment_tables(&self, member: &Member) -> Vec<String> {
        let tables_query = self.by_engine(
            "SELECT table_name AS name, table_comment AS about FROM information_schema.tables WHERE table_schema = database()",
            "SELECT oid::regclass::text AS name, obj_description(oid, 'pg_class') AS about FROM pg_class WHERE relkind = 'r'",
        );
        let filter = "about LIKE 'Atoll: fragment %' AND about NOT LIKE '% log of replica group %'";
        self.query_directly(
            &member.database,
            &format!("SELECT name FROM ({tables_query}) AS t WHERE {filter} ORDER BY 1"),
        )
    }

    /// Drops and recreates a member's database.
    pub fn wipe(&self, member: &Member) {
        self.query_server(&format!("DROP DATABASE {}{}", member.database, self.by_engine("", " WITH (FORCE)")));
        self.query_server(&format!("CREATE DATABASE {}", member.database));
    }

    /// Sends a signal to all of the server's processes.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn signal(&self, signal: &str) -> io::Result<()> {
        let main_pid = match self {
            Host::MariaDb(server) => server.process_id(),
            Host::PostgreSql(server) => server.process_id(),
        };
        let main_pid = main_pid.ok_or_else(|| io::Error::other("the server is not running"))?;
        // Ignore errors for children that have just exited.
        let send = |signal: &str, pids: &[u32]| {
            Command::new("kill").arg(signal).args(pids.iter().map(u32::to_string)).stderr(Stdio::null()).status()
        };
        // Suspend the parent first so that it forks no more children.
        send("-STOP", &[main_pid])?;
        send(signal, &[children(main_pid)?, vec![main_pid]].concat()).map(drop)
    }

    /// Sends SIGKILL to all of the server's processes.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn kill(&mut self) -> io::Result<()> {
        self.signal("-KILL")?;
        match self {
            Host::MariaDb(server) => server.crash(),
            Host::PostgreSql(server) => server.crash(),
        }
        Ok(())
    }

    /// Restarts the server, possibly at another address.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_again(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let started = match self {
                Host::MariaDb(server) => server.start_again(),
                Host::PostgreSql(server) => server.start_again(),
            };
            // Retry on failure, because PostgreSQL does not start while a killed process is still attached to its
            // shared memory.
            if started.is_ok() || Instant::now() > deadline {
                return started;
            }
        }
    }
}

/// Returns the IDs of the child processes of `parent`.
fn children(parent: u32) -> io::Result<Vec<u32>> {
    let child = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        // In `/proc/PID/stat`, the command name is followed by the state and the parent's ID.
        (stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse() == Ok(parent)).then_some(id)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().filter_map(child).collect())
}
