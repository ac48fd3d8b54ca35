//! Sends audit records to a log collector. An entry's message is the record, and its main fields are labels.
//!
//! Invariant: a repeated request has the same entry IDs, so Elasticsearch stores each record once.

use super::queue::{Destination, Written};
use atoll_adapters::logs::{Collector, DeliveryError, Entry};
use atoll_model::clock;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tracing::Level;

const MAX_REQUEST_ENTRIES: usize = 500;

/// A request takes no further record beyond this size.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Long enough for a collector to restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

const LABELS: [&str; 7] = ["class", "command", "user", "role", "database", "address", "outcome"];

pub(super) struct CollectorDestination {
    collector: Collector,
    /// The server's runtime may stop before the last records are sent. This one is created by the queue's thread.
    runtime: Option<Runtime>,
    /// The entries of the request that has not succeeded yet.
    entries: Vec<Entry>,
    next_id: u128,
}

impl CollectorDestination {
    pub(super) fn open(url: &str, instance: String) -> Result<Self, String> {
        let next_id = u128::from(RandomState::new().hash_one(&instance)) << 64;
        Ok(CollectorDestination { collector: Collector::open(url, instance)?, runtime: None, entries: vec![], next_id })
    }

    fn prepare_request(&mut self, lines: &str) {
        let mut bytes = 0;
        for line in lines.split_terminator('\n').take(MAX_REQUEST_ENTRIES) {
            let record: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
            let label = |name: &'static str| Some((name, record[name].as_str()?.to_owned()));
            self.next_id += 1;
            self.entries.push(Entry {
                id: self.next_id,
                time: clock::now(),
                level: Level::INFO,
                target: "atoll::audit",
                message: line.to_owned(),
                fields: LABELS.into_iter().filter_map(label).collect(),
            });
            bytes += line.len();
            if bytes >= MAX_REQUEST_BYTES {
                break;
            }
        }
    }
}

impl Destination for CollectorDestination {
    fn name(&self) -> &'static str {
        "collector"
    }

    fn retry_timeout(&self) -> Duration {
        RETRY_TIMEOUT
    }

    fn write(&mut self, lines: &str) -> Result<Written, String> {
        if self.entries.is_empty() {
            self.prepare_request(lines);
        }
        let runtime = match self.runtime.take() {
            Some(runtime) => runtime,
            None => Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?,
        };
        let rejected = match self.runtime.insert(runtime).block_on(self.collector.send(&self.entries)) {
            Ok(()) => 0,
            // A collector that rejects everything, as for a wrong password, counts as failing.
            Err(DeliveryError::Rejected(rejected, _)) if rejected < self.entries.len() => rejected,
            Err(DeliveryError::Rejected(_, reason) | DeliveryError::Transient(reason)) => return Err(reason),
            Err(DeliveryError::Throttled(delay, reason)) => {
                std::thread::sleep(delay);
                return Err(reason);
            }
        };
        let bytes = self.entries.drain(..).map(|entry| entry.message.len() + 1).sum();
        Ok(Written { bytes, rejected })
    }

    fn give_up(&mut self) {
        self.entries.clear();
    }
}
