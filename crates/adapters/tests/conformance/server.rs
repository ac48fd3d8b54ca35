//! A private PostgreSQL server on a free loopback port. It is stopped when dropped.

use atoll_e2e::postgres::Postmaster;
use atoll_e2e::server::{free_port, postgres_programs};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio_postgres::NoTls;

/// The password of every user on a test server.
pub const PASSWORD: &str = "s3cret";

/// The verifier of `PASSWORD` with two iterations. With the usual 4,096, connecting takes most of a test's CPU time.
const VERIFIER: &str = "SCRAM-SHA-256$2:YXRvbGwtdGVzdHMh$ZxNrGD5YvtgUgHIJI/FNSupStlrNvKqnDJ8dXSVJJxQ=:\
                        208leFb1erfjMjAD8HCmuCjq7vGJNzB795eMydGLZtk=";

/// A PostgreSQL server for one test.
pub struct Server {
    postmaster: Postmaster,
    pub address: SocketAddr,
    databases: AtomicU32,
    pub settings: Vec<String>,
}

fn setup_error(context: &str, cause: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{context}: {cause}"))
}

impl Server {
    /// Creates and starts a server.
    pub async fn start() -> io::Result<Self> {
        Self::start_with(&["max_prepared_transactions=50"]).await
    }

    /// Like `start`, with the given settings.
    pub async fn start_with(settings: &[&str]) -> io::Result<Self> {
        let programs = postgres_programs()
            .ok_or_else(|| setup_error("PostgreSQL is not installed", "scripts/test installs it"))?;
        let postmaster = Postmaster::new(programs)?;
        std::fs::write(postmaster.directory().join("password"), VERIFIER)?;
        postmaster.initdb(&[
            "--auth=scram-sha-256",
            "--pwfile=password",
            "--locale=C.UTF-8",
            // Use a collation that differs from byte order, to expose code that relies on the database's collation.
            "--locale-provider=icu",
            "--icu-locale=en-US",
        ])?;
        let mut server = Server {
            postmaster,
            address: (Ipv4Addr::LOCALHOST, free_port()?).into(),
            databases: AtomicU32::new(0),
            settings: settings.iter().map(|s| (*s).to_owned()).collect(),
        };
        server.restart().await?;
        Ok(server)
    }

    /// Starts or restarts the server on its port, and waits until it accepts connections.
    pub async fn restart(&mut self) -> io::Result<()> {
        let settings = self.settings.iter().map(String::as_str);
        self.postmaster.spawn(self.address.port(), ["deadlock_timeout=100ms"].into_iter().chain(settings))?;
        let path = self.postmaster.log();
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            match tokio_postgres::connect(&self.url("postgres"), NoTls).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > deadline => {
                    return Err(setup_error("postgres", format!("{error}; {}", std::fs::read_to_string(&path)?)));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Returns the process id of the postmaster, if it is running.
    pub fn process_id(&self) -> Option<u32> {
        self.postmaster.process_id()
    }

    /// Stops the server immediately, as in a crash. The next start runs WAL recovery.
    pub fn crash(&mut self) {
        self.postmaster.crash();
    }

    /// Enables TLS with the given certificate and key from the next start.
    pub fn enable_tls(&mut self, certificate: &std::path::Path, key: &std::path::Path) -> io::Result<()> {
        use std::os::unix::fs::PermissionsExt as _;
        for (from, to) in [(certificate, "server.crt"), (key, "server.key")] {
            let to = self.postmaster.data().join(to);
            std::fs::copy(from, &to)?;
            std::fs::set_permissions(&to, std::fs::Permissions::from_mode(0o600))?;
            self.postmaster.take_ownership(&to)?;
        }
        self.settings.push("ssl=on".into());
        Ok(())
    }

    /// Returns the URL of a database for the superuser.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres:{PASSWORD}@{}/{database}", self.address)
    }

    /// Creates a database and returns its name.
    pub async fn create_database(&self) -> Result<String, Box<dyn std::error::Error>> {
        let name = format!("test{}", self.databases.fetch_add(1, Ordering::Relaxed));
        self.run("postgres", &format!("CREATE DATABASE {name}")).await?;
        Ok(name)
    }

    /// Runs statements directly on the server.
    pub async fn run(&self, database: &str, sql: &str) -> Result<(), Box<dyn std::error::Error>> {
        let (client, connection) = tokio_postgres::connect(&self.url(database), NoTls).await?;
        let driver = tokio::spawn(connection);
        client.batch_execute(sql).await?;
        drop(client);
        driver.await??;
        Ok(())
    }

    /// Runs a query that returns one number.
    pub async fn query_number(&self, database: &str, sql: &str) -> Result<i64, Box<dyn std::error::Error>> {
        let (client, connection) = tokio_postgres::connect(&self.url(database), NoTls).await?;
        tokio::spawn(connection);
        Ok(client.query_one(sql, &[]).await?.try_get(0)?)
    }
}
