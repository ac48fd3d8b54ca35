//! The PostgreSQL that supplies the expected results.
//!
//! Invariant: comparisons change only a database of their own, which is dropped afterwards.

use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::wire::{Client, Error};
use std::net::SocketAddr;

/// Bounds the time of each statement of a comparison, on both servers.
pub(crate) const SET_TIMEOUT: &str = "SET statement_timeout = '10s'";

const SUPERUSER: &str = "postgres";
const MAINTENANCE_DATABASE: &str = "postgres";

/// A temporary database with the locale and the settings that `atoll-sql` assumes.
#[derive(Debug)]
pub struct Reference {
    address: SocketAddr,
    database: String,
}

impl Reference {
    /// Creates the database in a running PostgreSQL 15, which must accept the user `postgres` without a password.
    ///
    /// # Errors
    /// If the connection or a statement fails.
    pub fn create(address: SocketAddr) -> Result<Self, Error> {
        let database = format!("atoll_sqltest_{}_{}", std::process::id(), Rng::fresh_seed());
        let mut client = Client::connect(address, SUPERUSER, MAINTENANCE_DATABASE)?;
        let locale = "ENCODING 'UTF8' LC_COLLATE 'C' LC_CTYPE 'C.UTF-8'";
        client.query(&format!("CREATE DATABASE {database} TEMPLATE template0 {locale}"))?;
        let reference = Reference { address, database };
        // Most statements of a comparison fail on purpose, and would fill the server's log.
        for setting in [SET_TIMEOUT, "SET timezone = 'UTC'", "SET jit = off", "SET log_min_messages = fatal"] {
            client.query(&format!("ALTER DATABASE {} {setting}", reference.database))?;
        }
        Ok(reference)
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        // If the server is no longer reachable, the database cannot be removed.
        let _ = Client::connect(self.address, SUPERUSER, MAINTENANCE_DATABASE)
            .and_then(|mut client| client.query(&format!("DROP DATABASE {} WITH (FORCE)", self.database)));
    }
}

impl Server for Reference {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn user(&self) -> &str {
        SUPERUSER
    }

    fn database(&self) -> &str {
        &self.database
    }

    /// The server's process belongs to the caller.
    fn process_id(&self) -> Option<u32> {
        None
    }

    fn crash_signal(&self) -> &str {
        ""
    }
}
