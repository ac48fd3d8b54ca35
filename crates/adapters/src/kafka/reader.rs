//! Reads the partitions of a topic from given offsets, without joining a consumer group.
//!
//! Invariant: any record-level error ends the reader, because the library would otherwise skip the unreadable records.

use super::client::{Client, Context, blocking};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use atoll_ports::broker::{FetchedBatch, Reader, Record};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum number of records per fetch, and the size in bytes at which a fetch stops.
const MAX_FETCH_RECORDS: usize = 10_000;
const MAX_FETCH_BYTES: usize = 8 << 20;

/// How long a fetch waits for its first record.
const FIRST_RECORD_TIMEOUT: Duration = Duration::from_millis(100);

/// The last millisecond of the year 9999. Timestamps are clamped because some producers use other units.
const LAST_MILLISECOND: i64 = 253_402_300_799_999;

/// A topic reader. Holds `None` during a fetch and after a failure.
pub(super) struct TopicReader(Option<State>);

struct State {
    consumer: Client<BaseConsumer<Context>>,
    topic: String,
    offsets: Vec<i64>,
    /// The partitions whose end the reader has reached.
    exhausted_partitions: BTreeSet<i32>,
    /// An error that occurred after the last returned records, to be reported by the next fetch.
    failure: Option<KafkaError>,
}

impl TopicReader {
    /// Opens the reader. Blocks.
    pub(super) fn open(mut config: ClientConfig, context: &Context, topic: String, offsets: Vec<i64>) -> Result<Self> {
        for (name, value) in [
            // The library requires a group ID to assign partitions. The group is never joined, and no offsets are
            // committed.
            ("group.id", "atoll"),
            ("enable.auto.commit", "false"),
            ("enable.auto.offset.store", "false"),
            ("auto.offset.reset", "error"),
            ("isolation.level", "read_committed"),
            ("check.crcs", "true"),
            ("enable.partition.eof", "true"),
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.queue.backoff.ms", "10"),
            ("fetch.wait.max.ms", "100"),
        ] {
            config.set(name, value);
        }
        let consumer: Client<BaseConsumer<Context>> = Client::from_result(config.create_with_context(context.clone()))?;
        let mut assigned = TopicPartitionList::new();
        (0..)
            .zip(&offsets)
            .try_for_each(|(partition, offset)| {
                assigned.add_partition_offset(&topic, partition, Offset::Offset(*offset))
            })
            .and_then(|()| consumer.assign(&assigned))
            .map_err(|error| context.convert_error(&topic, &error))?;
        Ok(TopicReader(Some(State { consumer, topic, offsets, exhausted_partitions: BTreeSet::new(), failure: None })))
    }
}

impl State {
    fn fetch(&mut self) -> KafkaResult<FetchedBatch> {
        self.failure.take().map_or(Ok(()), Err)?;
        let mut records = vec![];
        let mut bytes = 0;
        let mut wait = FIRST_RECORD_TIMEOUT;
        while records.len() < MAX_FETCH_RECORDS
            && bytes < MAX_FETCH_BYTES
            && let Some(event) = self.consumer.poll(std::mem::take(&mut wait))
        {
            match event {
                Ok(message) => {
                    let key = message.key().map(<[u8]>::to_vec);
                    let value = message.payload().map(<[u8]>::to_vec);
                    let time = message.timestamp().to_millis().unwrap_or_default().clamp(0, LAST_MILLISECOND) * 1000;
                    bytes += message.key_len() + message.payload_len();
                    records.push(Record { partition: message.partition(), offset: message.offset(), time, key, value });
                }
                Err(KafkaError::PartitionEOF(partition)) => _ = self.exhausted_partitions.insert(partition),
                // These errors concern only one of several brokers, or the unused consumer group.
                Err(KafkaError::MessageConsumption(
                    Code::BrokerTransportFailure | Code::Resolve | Code::GroupAuthorizationFailed,
                )) => {}
                Err(error) => {
                    self.failure = Some(error);
                    break;
                }
            }
        }
        // Also use the library's positions, which advance past Kafka's transaction control records. An offset left at
        // such a record would become invalid when retention deletes it.
        let positions = if self.failure.is_none() { self.consumer.position()? } else { TopicPartitionList::new() };
        let positions = positions
            .elements()
            .into_iter()
            .filter_map(|element| Some((element.partition(), element.offset().to_raw()?)));
        for (partition, next) in positions.chain(records.iter().map(|record| (record.partition, record.offset + 1))) {
            if let Some(offset) = self.offsets.get_mut(partition as usize) {
                *offset = next.max(*offset);
            }
        }
        if let Some(error) = self.failure.take_if(|_| records.is_empty()) {
            return Err(error);
        }
        Ok(FetchedBatch {
            records,
            offsets: self.offsets.clone(),
            caught_up: self.exhausted_partitions.len() == self.offsets.len(),
        })
    }
}

#[dyn_async]
impl Reader for TopicReader {
    async fn fetch(&mut self) -> Result<FetchedBatch> {
        let mut state = self.0.take().ok_or_else(|| Error::internal("cannot fetch from a reader that has failed"))?;
        let (fetched, state) = blocking(move || match state.fetch() {
            Ok(fetched) => Ok((fetched, state)),
            Err(error) => Err(state.consumer.context().convert_error(&state.topic, &error)),
        })
        .await?;
        self.0 = Some(state);
        Ok(fetched)
    }
}
