//! Sends records and collects their delivery reports.
//!
//! Invariant: a failure is reported only after every record passed to the library has a delivery report.

use super::Producer;
use super::client::is_rejection;
use atoll_ports::broker::NewRecord;
use futures::future::join_all;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::{DeliveryFuture, FutureRecord};
use std::time::Duration;

/// The maximum number of records of one call that are in flight at a time.
const MAX_IN_FLIGHT: usize = 10_000;

/// The outcome of a call in which at least one record failed.
pub(super) struct DeliveryFailure {
    /// The most informative of the errors.
    pub(super) error: KafkaError,
    /// The number of records that the broker acknowledged.
    pub(super) delivered: usize,
    /// True if a record that failed may have been stored nevertheless.
    pub(super) is_uncertain: bool,
}

/// Sends records in order, in groups of [`MAX_IN_FLIGHT`], and stops after the first group that has a failure.
pub(super) async fn deliver(producer: &Producer, topic: &str, records: &[NewRecord]) -> Result<(), DeliveryFailure> {
    let mut delivered = 0;
    for group in records.chunks(MAX_IN_FLIGHT) {
        let mut reports = Vec::with_capacity(group.len());
        let mut enqueue_error = None;
        for record in group {
            match enqueue(producer, topic, record).await {
                Ok(report) => reports.push(report),
                Err(error) => {
                    enqueue_error = Some(error);
                    break;
                }
            }
        }
        let mut errors = vec![];
        for report in join_all(reports).await {
            match report {
                Ok(Ok(_)) => delivered += 1,
                Ok(Err((error, _))) => errors.push(error),
                Err(_) => errors.push(KafkaError::Canceled),
            }
        }
        let is_uncertain = errors.iter().any(|error| !error.rdkafka_error_code().is_some_and(is_rejection));
        // When one record causes a batch to be rejected, the errors of the other records say only that a different
        // record was invalid. Prefer the error of the invalid record.
        let is_secondary = |error: &KafkaError| error.rdkafka_error_code() == Some(Code::InvalidDifferentRecord);
        if let Some(error) = errors.into_iter().chain(enqueue_error).min_by_key(is_secondary) {
            return Err(DeliveryFailure { error, delivered, is_uncertain });
        }
    }
    Ok(())
}

async fn enqueue(producer: &Producer, topic: &str, record: &NewRecord) -> Result<DeliveryFuture, KafkaError> {
    let NewRecord { key, value } = record;
    let partition = key.is_none().then_some(0);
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
