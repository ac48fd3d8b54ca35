//! Sends the log to a collector, in addition to standard error.
//!
//! Invariant: logging never blocks. If [`QUEUE_CAPACITY`] entries are pending, new ones are dropped. Every loss is
//! reported on standard error.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_adapters::logs::{Collector, DeliveryError, Entry};
use atoll_model::clock;
use atoll_ports::task::{self, Task};
use metrics::counter;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const QUEUE_CAPACITY: usize = 10_000;

/// Maximum number of entries per request.
const MAX_BATCH_ENTRIES: usize = 500;

/// Maximum number of bytes sent for a message or field.
const MAX_TEXT_BYTES: usize = 4096;

/// The batching interval, which is also the initial retry delay. The delay doubles up to a maximum.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The timeout for sending the remaining entries at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The `tracing` layer that queues entries.
#[derive(Clone)]
pub struct Queue {
    entries: mpsc::Sender<Entry>,
    /// The number of entries that were dropped since the last report.
    dropped: Arc<AtomicUsize>,
}

/// The entries that have not been sent.
struct Backlog {
    batch: Vec<Entry>,
    entries: mpsc::Receiver<Entry>,
    dropped: Arc<AtomicUsize>,
}

/// A handle to the task that sends entries.
pub struct Sender {
    task: Task<()>,
    shutdown: CancellationToken,
}

/// Starts sending to `collector`. Requires a tokio runtime.
pub fn start(collector: Collector) -> (Queue, Sender) {
    let (queue, entries) = mpsc::channel(QUEUE_CAPACITY);
    let shutdown = CancellationToken::new();
    let backlog = Backlog { batch: vec![], entries, dropped: Arc::default() };
    let queue = Queue { entries: queue, dropped: backlog.dropped.clone() };
    (queue, Sender { task: task::spawn(run(collector, backlog, shutdown.clone())), shutdown })
}

impl Sender {
    /// Sends the remaining entries, giving up after a short timeout.
    pub async fn finish(self) {
        self.shutdown.cancel();
        let _ = self.task.await;
    }
}

fn count(outcome: &'static str, entries: usize) {
    counter!("atoll_log_entries_total", "outcome" => outcome).increment(entries as u64);
}

fn report_loss(entries: usize, why: &str) {
    if entries > 0 {
        tracing::error!(entries, why, "log entries were not sent to the collector in log.send");
    }
}

async fn run(collector: Collector, mut backlog: Backlog, shutdown: CancellationToken) {
    let deadline = async {
        shutdown.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        () = send(&collector, &mut backlog, &shutdown) => {}
        () = deadline => {}
    }
    let unsent = backlog.batch.len() + backlog.entries.len() + backlog.dropped.load(Ordering::Relaxed);
    report_loss(unsent, "the server is stopping");
}

async fn send(collector: &Collector, backlog: &mut Backlog, shutdown: &CancellationToken) {
    let Backlog { batch, entries, dropped } = backlog;
    let mut delay_before_send = FLUSH_INTERVAL;
    let mut warned = false;
    while !(shutdown.is_cancelled() && batch.is_empty() && entries.is_empty()) {
        if !batch.is_empty() || entries.len() < MAX_BATCH_ENTRIES {
            shutdown.run_until_cancelled(tokio::time::sleep(delay_before_send)).await;
        }
        batch.extend(std::iter::from_fn(|| entries.try_recv().ok()).take(MAX_BATCH_ENTRIES - batch.len()));
        if batch.is_empty() {
            continue;
        }
        let outcome = collector.send(batch).await;
        if let (
            Err(
                DeliveryError::Transient(reason)
                | DeliveryError::Throttled(_, reason)
                | DeliveryError::Rejected(_, reason),
            ),
            false,
        ) = (&outcome, warned)
        {
            tracing::warn!(why = reason, "could not send the log to the collector in log.send");
        }
        warned = outcome.is_err();
        let rejected = match outcome {
            Ok(()) => 0,
            Err(DeliveryError::Rejected(rejected, _)) => rejected,
            Err(DeliveryError::Transient(_) | DeliveryError::Throttled(..)) if shutdown.is_cancelled() => return,
            Err(DeliveryError::Throttled(delay, _)) => {
                delay_before_send = (2 * delay_before_send).min(MAX_RETRY_DELAY).max(delay);
                continue;
            }
            Err(DeliveryError::Transient(_)) => {
                delay_before_send = (2 * delay_before_send).min(MAX_RETRY_DELAY);
                continue;
            }
        };
        count("refused", rejected);
        count("sent", batch.len().saturating_sub(rejected));
        report_loss(dropped.swap(0, Ordering::Relaxed), "the queue was full");
        batch.clear();
        delay_before_send = FLUSH_INTERVAL;
    }
}

impl<S: Subscriber> Layer<S> for Queue {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        // Skip this module's own events. Otherwise a warning about one request to the collector could trigger another
        // request.
        if target == module_path!() {
            return;
        }
        self.push(level, target, |fields| event.record(fields));
    }
}

impl Queue {
    /// Queues an error that does not pass through `tracing`.
    pub(super) fn push_error(&self, target: &'static str, message: &str) {
        self.push(Level::ERROR, target, |fields| fields.0.message = truncate(message));
    }

    fn push(&self, level: Level, target: &'static str, record: impl FnOnce(&mut Fields)) {
        let Ok(permit) = self.entries.try_reserve() else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return count("dropped", 1);
        };
        let time = clock::now();
        let mut fields =
            Fields(Entry { id: rand::random(), time, level, target, message: String::new(), fields: vec![] });
        record(&mut fields);
        permit.send(fields.0);
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

struct Fields(Entry);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let value = truncate(value);
        match field.name() {
            "message" => self.0.message = value,
            name => self.0.fields.push((name, value)),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;
    use std::time::Instant;
    use tracing_subscriber::prelude::*;

    /// Responds to one request with this status line and these headers. Returns the time just before the response.
    fn respond(listener: &TcpListener, head: &str) -> Instant {
        let (mut stream, _) = listener.accept().expect("the sender connects");
        let mut request = BufReader::new(stream.try_clone().expect("a second handle"));
        request.read_line(&mut String::new()).expect("a request line");
        let received = Instant::now();
        let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).expect("the sender waits for the response");
        // Closing a socket with unread data would reset the connection.
        let _ = std::io::copy(&mut request, &mut std::io::sink());
        received
    }

    #[tokio::test]
    async fn a_retry_waits_for_retry_after() {
        for protocol in ["otlp", "elasticsearch"] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
            let url = format!("{protocol}+http://{}", listener.local_addr().expect("a bound socket"));
            let (queue, sender) = start(Collector::open(&url, "test".to_owned()).expect("a valid URL"));
            tracing::subscriber::with_default(tracing_subscriber::registry().with(queue), || {
                tracing::info!(target: "test", "an entry");
            });
            let delay = tokio::task::spawn_blocking(move || {
                let throttled = respond(&listener, "429 Too Many Requests\r\nRetry-After: 1");
                respond(&listener, "200 OK") - throttled
            });
            assert!(delay.await.expect("the mock does not panic") >= Duration::from_secs(1), "{protocol}");
            sender.finish().await;
        }
    }

    #[test]
    fn full_queue_does_not_block() {
        let (queue, mut entries) = mpsc::channel(2);
        let queue = Queue { entries: queue, dropped: Arc::default() };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(queue), || {
            (0..5).for_each(|n| tracing::info!(n, "{}", "€".repeat(MAX_TEXT_BYTES)));
        });
        let queued: Vec<Entry> = std::iter::from_fn(|| entries.try_recv().ok()).collect();
        assert_eq!(queued.iter().map(|entry| entry.fields[0].1.as_str()).collect::<Vec<_>>(), ["0", "1"]);
        assert_eq!(queued[0].message, "€".repeat(MAX_TEXT_BYTES / 3));
    }
}
