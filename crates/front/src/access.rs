//! Whether the database can be used now. In a cluster it cannot for a moment when its nodes have to find together again; a process by itself always has it.
//!
//! Invariant: whoever needs the database meanwhile waits for a bounded time, and keeps its session.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::Database;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// How often it is asked whether somebody has a password by now.
const LOOK: Duration = Duration::from_secs(1);

/// Why a database cannot be used.
#[derive(Clone, Debug)]
pub enum Unavailable {
    /// Clients wait for a while, and are told this if it lasts.
    ForNow(Error),
    /// Clients are told at once: it takes longer than anybody would wait, or for ever.
    ForLong(Error),
}

impl From<Unavailable> for Error {
    fn from(why: Unavailable) -> Error {
        match why {
            Unavailable::ForNow(error) | Unavailable::ForLong(error) => error,
        }
    }
}

/// A database, or why it cannot be used.
pub type Availability = Result<Arc<dyn Database>, Unavailable>;

/// A database that can always be used.
pub fn always(database: Arc<dyn Database>) -> watch::Receiver<Availability> {
    watch::channel(Ok(database)).1
}

/// What entrances find the database with.
#[derive(Clone)]
pub(crate) struct Access {
    database: watch::Receiver<Availability>,
    /// See [`crate::FrontConfig::password_pending`].
    password_pending: watch::Receiver<bool>,
    patience: Duration,
    shutdown: CancellationToken,
}

impl Access {
    /// With this much time for a client to wait in.
    pub(crate) fn new(
        database: watch::Receiver<Availability>,
        password_pending: watch::Receiver<bool>,
        patience: Duration,
        shutdown: CancellationToken,
    ) -> Self {
        Access { database, password_pending, patience, shutdown }
    }

    /// The database as clients see it. Until it has its first password, local clients could log in without one.
    fn availability(&self) -> Availability {
        let is_pending = *self.password_pending.borrow();
        let database = self.database.borrow().clone()?;
        if is_pending && !database.has_password() {
            let error = Error::new(ErrorKind::CannotConnectNow, "the server has not set its first password yet")
                .hint("Try again. If this persists, the server's log shows the cause.");
            return Err(Unavailable::ForNow(error));
        }
        Ok(database)
    }

    /// Whether nobody has to wait.
    pub(crate) fn is_open(&self) -> bool {
        self.availability().is_ok()
    }

    /// The database, if it can be used without waiting.
    pub(crate) fn current(&self) -> Option<Arc<dyn Database>> {
        self.availability().ok()
    }

    /// Whether statements are answered at this moment.
    ///
    /// # Errors
    /// Why they are not.
    pub(crate) fn check(&self) -> Result<()> {
        if self.shutdown.is_cancelled() {
            return Err(shutting_down());
        }
        self.availability().map(drop).map_err(Error::from)
    }

    /// Resolves when this process ends.
    pub(crate) async fn until_shutdown(&self) {
        self.shutdown.cancelled().await;
    }

    /// Whether somebody has a password, as far as that is known now.
    pub(crate) fn has_password(&self) -> bool {
        self.database.borrow().as_ref().is_ok_and(|database| database.has_password())
    }

    /// Resolves when somebody has one.
    pub(crate) async fn until_password(&self) {
        let mut database = self.database.clone();
        while !self.has_password() {
            // It may be set by another node, and a node that is starting has no database yet.
            if let Ok(Err(_)) = timeout(LOOK, database.changed()).await {
                sleep(LOOK).await;
            }
        }
    }

    /// The database, as soon as it can be used.
    ///
    /// # Errors
    /// Why it cannot, when the time is up or it is in vain to wait; `AdminShutdown`.
    pub(crate) async fn open(&self) -> Result<Arc<dyn Database>> {
        let (mut database, mut password_pending) = (self.database.clone(), self.password_pending.clone());
        let deadline = Instant::now() + self.patience;
        loop {
            let error = match self.availability() {
                Ok(database) => return Ok(database),
                Err(Unavailable::ForLong(error)) => return Err(error),
                Err(Unavailable::ForNow(error)) => error,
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
                () = self.shutdown.cancelled() => return Err(shutting_down()),
                changed = timeout_at(deadline, changed) => if !matches!(changed, Ok(true)) { return Err(error) },
            }
        }
    }
}

/// What clients are told when this process ends.
pub(crate) fn shutting_down() -> Error {
    Error::new(ErrorKind::AdminShutdown, "terminating connection due to administrator command")
}
