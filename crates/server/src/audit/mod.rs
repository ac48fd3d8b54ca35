//! The destinations of the audit log: a file, a collector, or else the server's own log.
//!
//! Each destination has a queue and a thread, so a statement never waits for a disk or a network, and a destination that
//! is down does not hold up the other.
//!
//! Invariant: the log belongs to the process, so it outlasts the engines of a node's terms.

mod collector;
mod file;
mod queue;

use crate::config::{AuditFailure, ServeConfig};
use atoll_model::{Error, ErrorKind, Result};
use atoll_session::{AuditLog, AuditSink};
use collector::CollectorDestination;
use file::{FileDestination, StandardError};
use queue::{Destination, Queue};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long a starting server waits for the result of its first record.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping server waits for its last records.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

static QUEUES: OnceLock<Arc<Queues>> = OnceLock::new();

#[derive(Debug)]
struct Queues {
    queues: Vec<Arc<Queue>>,
    on_failure: AuditFailure,
}

impl AuditSink for Queues {
    fn append(&self, line: &str) {
        self.queues.iter().for_each(|queue| queue.append(line));
    }

    fn refuses_work(&self) -> bool {
        self.on_failure == AuditFailure::Refuse && self.queues.iter().any(|queue| queue.is_blocked())
    }

    fn count_lost_record(&self) {
        self.queues.iter().for_each(|queue| queue.count("lost", 1));
    }
}

/// Returns the log for an SQL engine. Before [`start`], it discards its records.
pub(crate) fn log(config: &ServeConfig) -> AuditLog {
    AuditLog {
        sink: QUEUES.get().map(|queues| queues.clone() as Arc<dyn AuditSink>),
        classes: config.audit.classes().to_owned(),
        node: config.node_id,
    }
}

/// Opens the destinations. The first record shows whether they work, before any client is served.
pub(crate) async fn start(config: &ServeConfig) -> Result<()> {
    let on_failure = config.audit.on_failure;
    let queues = destinations(config)?.into_iter().map(|destination| Queue::start(destination, on_failure));
    let queues = queues.collect::<Result<Vec<_>, _>>();
    let queues =
        queues.map_err(|error| Error::new(ErrorKind::Io, format!("could not start the audit log: {error}")))?;
    let queues = QUEUES.get_or_init(|| Arc::new(Queues { queues, on_failure })).clone();
    if config.audit.has_destination() {
        log(config).record_server_event("START");
        let deadline = Instant::now() + START_TIMEOUT;
        _ = tokio::task::spawn_blocking(move || {
            queues.queues.iter().for_each(|queue| queue.wait_for_attempt(deadline))
        })
        .await;
    }
    Ok(())
}

/// Writes the remaining records, and gives up after a short time.
pub async fn finish(config: &ServeConfig) {
    let Some(queues) = QUEUES.get() else { return };
    if config.audit.has_destination() {
        log(config).record_server_event("STOP");
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    _ = tokio::task::spawn_blocking(move || queues.queues.iter().for_each(|queue| queue.drain(deadline))).await;
}

fn destinations(config: &ServeConfig) -> Result<Vec<Box<dyn Destination>>> {
    let audit = &config.audit;
    let mut destinations: Vec<Box<dyn Destination>> = Vec::new();
    if let Some(path) = &audit.file {
        let file = FileDestination::open(path, audit.file_size.0, audit.files).map_err(|error| {
            Error::new(ErrorKind::Io, format!("could not open audit.file {}: {error}", path.display()))
        })?;
        destinations.push(Box::new(file));
    }
    let mut url = audit.send.as_deref();
    if !audit.has_destination() {
        destinations.push(Box::new(StandardError));
        url = config.log.send.as_deref();
    }
    if let Some(url) = url {
        let collector = CollectorDestination::open(url, config.instance_name())
            .map_err(|reason| Error::invalid_value(format!("audit.send: {reason}")))?;
        destinations.push(Box::new(collector));
    }
    Ok(destinations)
}
