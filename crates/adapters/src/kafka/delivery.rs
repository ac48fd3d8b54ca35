//! Sends records and collects their delivery reports.
//!
//! Invariant: a failure is reported only after every record passed to the library has a delivery report, unless
//! the caller discards the producer.

use super::client::{Client, Context, is_rejection};
use atoll_ports::broker::NewRecord;
use futures::future::join_all;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of records of one call that are in flight at a time.
const MAX_IN_FLIGHT: usize = 10_000;

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The time for which a gapless producer collects the records of one batch.
const GAPLESS_LINGER: Duration = Duration::from_millis(20);

/// A size that fits in one of the library's batches, and an upper bound for the framing of each record.
const MAX_BATCH_BYTES: usize = 900_000;
const RECORD_OVERHEAD_BYTES: usize = 40;

pub(super) type Producer = Arc<Client<FutureProducer<Context>>>;

/// The way in which a producer is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// For concurrent calls. The records that follow a rejected one may be stored.
    Shared,
    /// For one call at a time, until one fails.
    ///
    /// Each group of records forms one batch per partition, which the broker stores or rejects as a whole. If the
    /// library splits a group nevertheless, it stops at the first rejection, and the broker's check of sequence numbers
    /// rejects the requests in flight. That check alone is not enough, because it accepts a producer's first batch with
    /// any number.
    Gapless,
}

impl Mode {
    pub(super) fn configure(self, config: &mut ClientConfig) {
        match self {
            Mode::Shared => {
                config.set("linger.ms", "0.5").set("message.timeout.ms", DELIVERY_TIMEOUT.as_millis().to_string())
            }
            // The library's timeout would drop single records and then send the later ones.
            Mode::Gapless => config
                .set("linger.ms", GAPLESS_LINGER.as_millis().to_string())
                .set("message.timeout.ms", "0")
                .set("enable.gapless.guarantee", "true"),
        };
    }
}

/// The outcome of a call in which at least one record failed.
pub(super) struct DeliveryFailure {
    /// The most informative of the errors.
    pub(super) error: KafkaError,
    /// The number of records that the broker acknowledged.
    pub(super) delivered: usize,
    /// True if a record that failed may have been stored nevertheless.
    pub(super) is_uncertain: bool,
}

/// Sends records in order, in groups, and stops after the first group that has a failure.
pub(super) async fn deliver(
    producer: &Producer,
    mode: Mode,
    topic: &str,
    records: &[NewRecord],
) -> Result<(), DeliveryFailure> {
    let mut delivered = 0;
    while delivered < records.len() {
        let (reports, enqueue_error) = enqueue_group(producer, mode, topic, &records[delivered..]).await;
        let reports = match mode {
            Mode::Shared => join_all(reports).await,
            Mode::Gapless => {
                tokio::time::timeout(DELIVERY_TIMEOUT, join_all(reports)).await.map_err(|_| DeliveryFailure {
                    error: KafkaError::MessageProduction(Code::MessageTimedOut),
                    delivered,
                    is_uncertain: true,
                })?
            }
        };
        let mut errors = vec![];
        for report in reports {
            match report {
                Ok(Ok(_)) => delivered += 1,
                Ok(Err((error, _))) => errors.push(error),
                Err(_) => errors.push(KafkaError::Canceled),
            }
        }
        let is_uncertain = errors.iter().any(|error| !error.rdkafka_error_code().is_some_and(is_rejection));
        // When one record causes a batch to be rejected, the errors of the other records say only that a different
        // record was invalid, or that the producer has stopped. Prefer the error of the invalid record.
        let is_secondary = |error: &KafkaError| {
            matches!(error.rdkafka_error_code(), Some(Code::InvalidDifferentRecord | Code::PurgeQueue | Code::Fatal))
        };
        if let Some(error) = errors.into_iter().chain(enqueue_error).min_by_key(is_secondary) {
            return Err(DeliveryFailure { error, delivered, is_uncertain });
        }
    }
    Ok(())
}

/// Passes the first group of `records` to the library, up to the first error.
async fn enqueue_group(
    producer: &Producer,
    mode: Mode,
    topic: &str,
    records: &[NewRecord],
) -> (Vec<DeliveryFuture>, Option<KafkaError>) {
    let started = Instant::now();
    let mut bytes = 0;
    let mut reports = vec![];
    for record in records.iter().take(MAX_IN_FLIGHT) {
        bytes += record_bytes(record) + RECORD_OVERHEAD_BYTES;
        let must_fit_batch = mode == Mode::Gapless && !reports.is_empty();
        if must_fit_batch && (bytes > MAX_BATCH_BYTES || started.elapsed() > GAPLESS_LINGER / 2) {
            break;
        }
        match enqueue(producer, topic, record).await {
            Ok(report) => reports.push(report),
            Err(error) => return (reports, Some(error)),
        }
    }
    (reports, None)
}

async fn enqueue(producer: &Producer, topic: &str, record: &NewRecord) -> Result<DeliveryFuture, KafkaError> {
    let NewRecord { key, value, partition } = record;
    let partition = partition.or(key.is_none().then_some(0));
    let mut record = FutureRecord { key: key.as_ref(), payload: value.as_ref(), partition, ..FutureRecord::to(topic) };
    loop {
        match producer.send_result(record) {
            Ok(report) => return Ok(report),
            // Queued records are eventually delivered or time out, which frees space.
            Err((KafkaError::MessageProduction(Code::QueueFull), returned_record)) => record = returned_record,
            Err((error, _)) => return Err(error),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(super) fn record_bytes(record: &NewRecord) -> usize {
    record.value.iter().chain(&record.key).map(String::len).sum()
}
