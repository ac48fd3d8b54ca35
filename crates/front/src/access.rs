//! Tracks whether the database is available. In a cluster, it is briefly unavailable while the coordinator or the
//! membership changes. A standalone server is always available.
//!
//! Invariant: a client that needs the database while it is unavailable waits for a bounded time and keeps its session.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::Database;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// The interval between checks of whether a role has a password.
const PASSWORD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a database is unavailable.
#[derive(Clone, Debug)]
pub enum Unavailable {
    /// A short outage. Clients wait, and get this error if the wait times out.
    Temporary(Error),
    /// A long or permanent outage. Clients get this error immediately.
    Indefinite(Error),
}

impl From<Unavailable> for Error {
    fn from(reason: Unavailable) -> Error {
        match reason {
            Unavailable::Temporary(error) | Unavailable::Indefinite(error) => error,
        }
    }
}

/// A database, or the reason why it is unavailable.
pub type Availability = Result<Arc<dyn Database>, Unavailable>;

/// Returns a receiver that always reports `database` as available.
pub fn always_available(database: Arc<dyn Database>) -> watch::Receiver<Availability> {
    watch::channel(Ok(database)).1
}

/// Gives the listeners access to the database, waiting for it if necessary.
#[derive(Clone)]
pub(crate) struct DatabaseAccess {
    database: watch::Receiver<Availability>,
    /// See [`crate::FrontConfig::password_pending`].
    password_pending: watch::Receiver<bool>,
    wait_timeout: Duration,
    shutdown: CancellationToken,
    /// Called for each client that has waited in vain.
    on_refusal: Arc<dyn Fn() + Send + Sync>,
    /// What the two channels report for as long as the database remains available. `None` stands for a closed one.
    while_available: Option<[Option<bool>; 2]>,
}

impl DatabaseAccess {
    /// Creates the accessor. Clients wait for the database for at most `wait_timeout`.
    pub(crate) fn new(
        database: watch::Receiver<Availability>,
        password_pending: watch::Receiver<bool>,
        wait_timeout: Duration,
        shutdown: CancellationToken,
        on_refusal: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        DatabaseAccess { database, password_pending, wait_timeout, shutdown, on_refusal, while_available: None }
    }

    /// Returns the availability as clients see it. The database is reported as unavailable while the initial password
    /// is being set, because local clients could otherwise log in without one.
    fn availability(&self) -> Availability {
        let is_pending = *self.password_pending.borrow();
        let database = self.database.borrow().clone()?;
        if is_pending && !database.has_password() {
            let error = Error::new(ErrorKind::CannotConnectNow, "the server has not set its first password yet")
                .hint("Try again. If this persists, the server's log shows the cause.");
            return Err(Unavailable::Temporary(error));
        }
        Ok(database)
    }

    /// Returns true if the database is available without waiting.
    pub(crate) fn is_available(&self) -> bool {
        self.availability().is_ok()
    }

    /// Like [`DatabaseAccess::is_available`], for each statement. Takes the locks that all connections share only after
    /// a change.
    pub(crate) fn is_still_available(&mut self) -> bool {
        let changes = [self.database.has_changed().ok(), self.password_pending.has_changed().ok()];
        if self.while_available == Some(changes) {
            return true;
        }
        let is_pending = *self.password_pending.borrow_and_update();
        let is_available = !is_pending && self.database.borrow_and_update().is_ok();
        self.while_available = is_available.then(|| changes.map(|has_changed| has_changed.and(Some(false))));
        is_available || self.is_available()
    }

    /// Returns the database if it is available without waiting.
    pub(crate) fn current(&self) -> Option<Arc<dyn Database>> {
        self.availability().ok()
    }

    /// Checks that statements can be executed now.
    ///
    /// # Errors
    /// `AdminShutdown` during shutdown, or the reason why the database is unavailable.
    pub(crate) fn check(&self) -> Result<()> {
        if self.shutdown.is_cancelled() {
            return Err(shutdown_error());
        }
        self.availability().map(drop).map_err(Error::from)
    }

    /// Returns true if the database is available, and a role has a password or host rules are set.
    pub(crate) fn admits_remote_clients(&self) -> bool {
        let database = self.database.borrow();
        database.as_ref().is_ok_and(|database| database.has_password() || database.catalog().has_host_rules())
    }

    /// Waits until [`DatabaseAccess::admits_remote_clients`] holds.
    pub(crate) async fn wait_for_remote_logins(&self) {
        let mut database = self.database.clone();
        while !self.admits_remote_clients() {
            // Poll, because another node may set the password and a starting node has no database yet.
            if let Ok(Err(_)) = timeout(PASSWORD_POLL_INTERVAL, database.changed()).await {
                sleep(PASSWORD_POLL_INTERVAL).await;
            }
        }
    }

    /// Waits until the database is available and returns it.
    ///
    /// # Errors
    /// The reason why the database is unavailable, after the timeout or immediately for a long outage. `AdminShutdown`
    /// during shutdown.
    pub(crate) async fn wait_for_database(&self) -> Result<Arc<dyn Database>> {
        let mut database = self.database.clone();
        let mut password_pending = self.password_pending.clone();
        let deadline = Instant::now() + self.wait_timeout;
        let refusal = loop {
            let error = match self.availability() {
                Ok(database) => return Ok(database),
                Err(Unavailable::Indefinite(error)) => break error,
                Err(Unavailable::Temporary(error)) => error,
            };
            let changed = async {
                tokio::select! {
                    Ok(()) = database.changed() => true,
                    Ok(()) = password_pending.changed() => true,
                    // Both senders are gone, so nothing will change.
                    else => false,
                }
            };
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Err(shutdown_error()),
                changed = timeout_at(deadline, changed) => if !matches!(changed, Ok(true)) { break error },
            }
        };
        (self.on_refusal)();
        Err(refusal)
    }
}

/// Returns the error that clients get at shutdown.
pub(crate) fn shutdown_error() -> Error {
    Error::new(ErrorKind::AdminShutdown, "terminating connection due to administrator command")
}
