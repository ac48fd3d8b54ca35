//! Stock servers as members of replica groups: the same faults and the same questions for either engine.
//!
//! Invariants: a server flushes its commits; Atoll reaches a member only through that member's own [`Forwarder`].

use crate::asking::rows;
use crate::forwarder::Forwarder;
use crate::mariadb::{MariaDb, PASSWORD, USER};
use crate::server::{Crash as _, PostgreSql, Server as _};
use crate::wire::Client;
use std::io;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A private server.
#[derive(Debug)]
pub enum Host {
    /// Of MariaDB.
    MariaDb(MariaDb),
    /// Of PostgreSQL.
    PostgreSql(PostgreSql),
}

/// A database of a [`Host`].
#[derive(Debug)]
pub struct Member {
    /// Its name there.
    pub database: String,
    /// The way to it.
    pub way: Forwarder,
}

impl Host {
    /// Starts a MariaDB.
    ///
    /// # Panics
    /// When it does not start.
    pub fn mariadb() -> Host {
        let started = MariaDb::start(&["innodb-flush-log-at-trx-commit=1"]);
        Host::MariaDb(started.unwrap_or_else(|e| panic!("a private MariaDB: {e}")))
    }

    /// Starts a PostgreSQL.
    ///
    /// # Panics
    /// When it does not start.
    pub fn postgresql() -> Host {
        Host::PostgreSql(PostgreSql::start_with(&["fsync=on", "full_page_writes=on", "max_connections=300"]))
    }

    /// The one of two that is for its engine.
    pub fn either<T>(&self, mariadb: T, postgresql: T) -> T {
        match self {
            Host::MariaDb(_) => mariadb,
            Host::PostgreSql(_) => postgresql,
        }
    }

    /// Where it listens now.
    pub fn address(&self) -> SocketAddr {
        match self {
            Host::MariaDb(server) => server.address(),
            Host::PostgreSql(server) => server.address(),
        }
    }

    /// Makes an empty database.
    ///
    /// # Panics
    /// When the server refuses, or no port is free.
    pub fn member(&self) -> Member {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let database = format!("member{}", MADE.fetch_add(1, Ordering::Relaxed));
        self.ask_server(&format!("CREATE DATABASE {database}"));
        Member { database, way: Forwarder::to(self.address()).expect("a free port") }
    }

    /// The statement that makes a site of a member.
    pub fn create_site(&self, name: &str, member: &Member) -> String {
        let (engine, user) = self.either(("mysql", format!("{USER}:{PASSWORD}")), ("postgres", "postgres".to_owned()));
        let url = format!("{engine}://{user}@{}/{}", member.way.address(), member.database);
        format!("CREATE SITE {name} ENGINE {engine} OPTIONS (url '{url}', pool_size '20')")
    }

    /// Runs a statement in a database, behind Atoll's back: its rows, values separated by commas.
    ///
    /// # Panics
    /// When it fails.
    pub fn ask(&self, database: &str, sql: &str) -> Vec<String> {
        match self {
            Host::MariaDb(server) => server.query(database, sql).unwrap_or_else(|e| panic!("{sql}: {e}")),
            Host::PostgreSql(server) => {
                let client = Client::connect(server.address(), server.user(), database);
                rows(&mut client.unwrap_or_else(|e| panic!("connecting to {database}: {e}")), sql)
            }
        }
    }

    /// The same for what is about no database.
    pub fn ask_server(&self, sql: &str) -> Vec<String> {
        self.ask(self.either("app", "postgres"), sql)
    }

    /// All tables of a member, each with its schema.
    pub fn tables(&self, member: &Member) -> Vec<String> {
        let schemas = self.either("= database()", "IN ('atoll', 'public')");
        let all = "SELECT concat(table_schema, '.', table_name) FROM information_schema.tables";
        self.ask(&member.database, &format!("{all} WHERE table_schema {schemas} ORDER BY 1"))
    }

    /// Those of them that Atoll has made for fragments; the log of a group is none.
    pub fn fragments(&self, member: &Member) -> Vec<String> {
        let all = self.either(
            "SELECT table_name AS name, table_comment AS about FROM information_schema.tables WHERE table_schema = database()",
            "SELECT oid::regclass::text AS name, obj_description(oid, 'pg_class') AS about FROM pg_class WHERE relkind = 'r'",
        );
        let chosen = "about LIKE 'Atoll: fragment %' AND about NOT LIKE '% log of replica group %'";
        self.ask(&member.database, &format!("SELECT name FROM ({all}) AS t WHERE {chosen} ORDER BY 1"))
    }

    /// Leaves a member's database as it was made.
    pub fn wipe(&self, member: &Member) {
        self.ask_server(&format!("DROP DATABASE {}{}", member.database, self.either("", " WITH (FORCE)")));
        self.ask_server(&format!("CREATE DATABASE {}", member.database));
    }

    /// Sends a signal to all of its processes.
    ///
    /// # Errors
    /// When it does not run.
    pub fn signal(&self, signal: &str) -> io::Result<()> {
        let first = match self {
            Host::MariaDb(server) => server.process_id(),
            Host::PostgreSql(server) => server.process_id(),
        };
        let first = first.ok_or_else(|| io::Error::other("it does not run"))?;
        // A child that has just ended needs no signal.
        let send = |signal: &str, to: &[u32]| {
            Command::new("kill").arg(signal).args(to.iter().map(u32::to_string)).stderr(Stdio::null()).status()
        };
        // So that it begins no more children.
        send("-STOP", &[first])?;
        send(signal, &[children(first)?, vec![first]].concat()).map(drop)
    }

    /// SIGKILL for all of its processes.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill(&mut self) -> io::Result<()> {
        self.signal("-KILL")?;
        match self {
            Host::MariaDb(server) => server.crash(),
            Host::PostgreSql(server) => server.crash(),
        }
        Ok(())
    }

    /// Starts it again, maybe at another address.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start_again(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let started = match self {
                Host::MariaDb(server) => server.start_again(),
                Host::PostgreSql(server) => server.start_again(),
            };
            // PostgreSQL refuses while a process that was killed still has its memory.
            if started.is_ok() || Instant::now() > deadline {
                return started;
            }
        }
    }
}

/// The processes that one has started.
fn children(parent: u32) -> io::Result<Vec<u32>> {
    let child = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        // Behind its name: its state, and its parent.
        (stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse() == Ok(parent)).then_some(id)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().filter_map(child).collect())
}
