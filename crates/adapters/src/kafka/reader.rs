//! Reads the partitions of a topic from given offsets, in no consumer group.
//!
//! Invariant: any error that concerns records ends it. The library would go on behind what it could not read.

use super::client::{Client, Context, blocking};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use atoll_ports::broker::{Fetched, Reader, Record};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use std::collections::BTreeSet;
use std::time::Duration;

/// Records of one fetch at most, and the bytes with which it ends.
const RECORDS: usize = 10_000;
const BYTES: usize = 8 << 20;

/// How long the first record of a fetch is waited for.
const WAIT: Duration = Duration::from_millis(100);

/// Of the year 9999: some producers stamp records in other units.
const LAST_MILLISECOND: i64 = 253_402_300_799_999;

/// Without its state while it fetches.
pub(super) struct TopicReader(Option<State>);

struct State {
    consumer: Client<BaseConsumer<Context>>,
    topic: String,
    offsets: Vec<i64>,
    /// The partitions at whose end it has been.
    ended: BTreeSet<i32>,
    /// What came behind the last records.
    failure: Option<KafkaError>,
}

impl TopicReader {
    /// Blocks.
    pub(super) fn open(mut config: ClientConfig, context: &Context, topic: String, offsets: Vec<i64>) -> Result<Self> {
        for (name, value) in [
            // The library assigns nothing without a group. It is never joined, and nothing is committed in its name.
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
        let consumer: Client<BaseConsumer<Context>> = Client::of(config.create_with_context(context.clone()))?;
        let mut assigned = TopicPartitionList::new();
        (0..)
            .zip(&offsets)
            .try_for_each(|(partition, offset)| {
                assigned.add_partition_offset(&topic, partition, Offset::Offset(*offset))
            })
            .and_then(|()| consumer.assign(&assigned))
            .map_err(|error| context.explain(&topic, &error))?;
        Ok(TopicReader(Some(State { consumer, topic, offsets, ended: BTreeSet::new(), failure: None })))
    }
}

impl State {
    fn fetch(&mut self) -> KafkaResult<Fetched> {
        self.failure.take().map_or(Ok(()), Err)?;
        let (mut records, mut bytes, mut wait) = (vec![], 0, WAIT);
        while records.len() < RECORDS
            && bytes < BYTES
            && let Some(event) = self.consumer.poll(std::mem::take(&mut wait))
        {
            match event {
                Ok(message) => {
                    let (key, value) = (message.key().map(<[u8]>::to_vec), message.payload().map(<[u8]>::to_vec));
                    let time = message.timestamp().to_millis().unwrap_or_default().clamp(0, LAST_MILLISECOND) * 1000;
                    bytes += message.key_len() + message.payload_len();
                    records.push(Record { partition: message.partition(), offset: message.offset(), time, key, value });
                }
                Err(KafkaError::PartitionEOF(partition)) => _ = self.ended.insert(partition),
                // One broker of several, or the group that is not used.
                Err(KafkaError::MessageConsumption(
                    Code::BrokerTransportFailure | Code::Resolve | Code::GroupAuthorizationFailed,
                )) => {}
                Err(error) => {
                    self.failure = Some(error);
                    break;
                }
            }
        }
        // The library's positions are behind the marks of transactions too, which retention may remove.
        let positions = if self.failure.is_none() { self.consumer.position()? } else { TopicPartitionList::new() };
        let positions = positions.elements().into_iter().filter_map(|at| Some((at.partition(), at.offset().to_raw()?)));
        for (partition, next) in positions.chain(records.iter().map(|record| (record.partition, record.offset + 1))) {
            if let Some(offset) = self.offsets.get_mut(partition as usize) {
                *offset = next.max(*offset);
            }
        }
        if let Some(error) = self.failure.take_if(|_| records.is_empty()) {
            return Err(error);
        }
        Ok(Fetched { records, offsets: self.offsets.clone(), caught_up: self.ended.len() == self.offsets.len() })
    }
}

#[dyn_async]
impl Reader for TopicReader {
    async fn fetch(&mut self) -> Result<Fetched> {
        let mut state = self.0.take().ok_or_else(|| Error::internal("a reader that has failed is read"))?;
        let (fetched, state) = blocking(move || match state.fetch() {
            Ok(fetched) => Ok((fetched, state)),
            Err(error) => Err(state.consumer.context().explain(&state.topic, &error)),
        })
        .await?;
        self.0 = Some(state);
        Ok(fetched)
    }
}
