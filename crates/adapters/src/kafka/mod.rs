//! A Kafka broker client based on librdkafka.
//!
//! Invariant: records are passed to the library only if the broker has recently confirmed that their topic exists. If
//! the broker is already down, `send` therefore fails without sending anything. The outcome is unknown only if the
//! broker goes down during the send.

mod client;
mod delivery;
mod options;
mod reader;

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result, Site};
use atoll_ports::broker::{Broker, NewRecord, Reader};
use client::{BROKER_TIMEOUT, Client, Context, blocking};
use delivery::{DeliveryFailure, Mode, Producer, deliver, record_bytes};
use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum combined size of a record's key and value. With framing overhead, this fits the default limit of
/// brokers.
const MAX_RECORD_BYTES: usize = 999_000;

/// How long a confirmation that a topic exists remains valid.
const TOPIC_CHECK_TTL: Duration = Duration::from_secs(1);

/// The Kafka clients of one site.
pub(crate) struct Kafka {
    config: ClientConfig,
    context: Context,
    /// The producer, which is also used for metadata requests.
    producer: Mutex<Producer>,
    /// The idle producers for [`Mode::Gapless`]. There are no more than there have been concurrent calls.
    gapless_producers: Mutex<Vec<Producer>>,
    /// The time at which the broker last confirmed each topic.
    topic_confirmed_at: Mutex<HashMap<String, Instant>>,
}

fn producer(config: &ClientConfig, context: &Context, mode: Mode) -> Result<Producer> {
    let mut config = config.clone();
    for (name, value) in [
        // All in-sync replicas must acknowledge, and the library's retries neither duplicate nor reorder records.
        ("enable.idempotence", "true"),
        // Assign keys to partitions in the same way as the Java client.
        ("partitioner", "murmur2"),
        ("queue.buffering.max.kbytes", "65536"),
    ] {
        config.set(name, value);
    }
    mode.configure(&mut config);
    Client::from_result(config.create_with_context(context.clone())).map(Arc::new)
}

/// Returns the number of partitions of a topic. Blocks.
fn partition_count(producer: &Producer, topic: &str) -> KafkaResult<i32> {
    let metadata = producer.client().fetch_metadata(Some(topic), BROKER_TIMEOUT)?;
    let topic_metadata = metadata.topics().first().ok_or(KafkaError::MetadataFetch(Code::UnknownTopic))?;
    topic_metadata
        .error()
        .map_or(Ok(topic_metadata.partitions().len() as i32), |error| Err(KafkaError::MetadataFetch(error.into())))
}

impl Kafka {
    /// Creates the clients for a site.
    ///
    /// # Errors
    /// `InvalidParameterValue`, `NotSupported`.
    pub(crate) fn open(site: &Site) -> Result<Kafka> {
        let config = options::client_config(site)?;
        let context = Context::new(&site.name);
        Ok(Kafka {
            producer: Mutex::new(producer(&config, &context, Mode::Shared)?),
            gapless_producers: Mutex::default(),
            config,
            context,
            topic_confirmed_at: Mutex::default(),
        })
    }

    /// Returns the producer, first replacing it if a fatal error, such as a sequence gap, has made it unusable.
    fn producer(&self) -> Result<Producer> {
        let mut current = self.producer.lock();
        if current.client().fatal_error().is_some() {
            *current = producer(&self.config, &self.context, Mode::Shared)?;
        }
        Ok(current.clone())
    }

    /// Replaces a producer that could not reach any broker. The new one bootstraps from the URL's hosts, because the
    /// brokers may have changed.
    fn replace_failed_producer(&self, failed: &Producer, error: &Error) {
        let mut current = self.producer.lock();
        if error.kind() == ErrorKind::SiteUnavailable
            && Arc::ptr_eq(&current, failed)
            && let Ok(new) = producer(&self.config, &self.context, Mode::Shared)
        {
            *current = new;
        }
    }

    async fn query_metadata<T: Send + 'static>(
        &self,
        topic: &str,
        request: fn(&Producer, &str) -> KafkaResult<T>,
    ) -> Result<T> {
        let producer = self.producer()?;
        let context = self.context.clone();
        let name = topic.to_owned();
        let task_producer = producer.clone();
        let result =
            blocking(move || request(&task_producer, &name).map_err(|error| context.convert_error(&name, &error)))
                .await;
        if let Err(error) = &result {
            self.replace_failed_producer(&producer, error);
        }
        let mut confirmed_at = self.topic_confirmed_at.lock();
        confirmed_at.retain(|other, time| other != topic && time.elapsed() < TOPIC_CHECK_TTL);
        result.inspect(|_| _ = confirmed_at.insert(topic.to_owned(), Instant::now()))
    }

    /// Checks that the records are small enough and that the topic exists.
    async fn check_send(&self, topic: &str, records: &[NewRecord]) -> Result<()> {
        if let Some(bytes) = records.iter().map(record_bytes).find(|bytes| *bytes > MAX_RECORD_BYTES) {
            let message = format!("event of {bytes} bytes exceeds the Kafka limit of {MAX_RECORD_BYTES} bytes");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        let confirmed_at = self.topic_confirmed_at.lock().get(topic).copied();
        if confirmed_at.is_none_or(|confirmed_at| {
            confirmed_at.elapsed() > TOPIC_CHECK_TTL || self.context.has_failed_since(confirmed_at)
        }) {
            self.query_metadata(topic, partition_count).await?;
        }
        Ok(())
    }
}

fn send_error(cause: Error, failure: &DeliveryFailure, records: &[NewRecord]) -> Error {
    if !failure.is_uncertain && failure.delivered == 0 {
        return cause;
    }
    // The broker has no transaction to roll back, so report an unknown outcome even if it is certain that only
    // some of the records were delivered.
    let message = format!("could not determine which events were delivered: {}", cause.message());
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .detail(format!("The broker acknowledged {} of {} events.", failure.delivered, records.len()))
        .indeterminate()
}

#[dyn_async]
impl Broker for Kafka {
    async fn create(&self, topic: &str, count: u32, retention: Option<Duration>) -> Result<()> {
        match self.query_metadata(topic, partition_count).await {
            Err(error) if error.kind() == ErrorKind::UndefinedObject => {}
            result => return result.map(drop),
        }
        let admin: Client<AdminClient<Context>> =
            Client::from_result(self.config.create_with_context(self.context.clone()))?;
        let retention = retention.map_or_else(|| "-1".to_owned(), |retention| retention.as_millis().to_string());
        // Use the broker's default replication factor.
        let new = NewTopic::new(topic, count as i32, TopicReplication::Fixed(-1)).set("retention.ms", &retention);
        let options =
            AdminOptions::new().operation_timeout(Some(BROKER_TIMEOUT)).request_timeout(Some(2 * BROKER_TIMEOUT));
        let reason = match admin.create_topics([&new], &options).await.map(|mut results| results.pop()) {
            Ok(Some(Err((_, code)))) if code != Code::TopicAlreadyExists => code.to_string(),
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        Err(Error::new(
            ErrorKind::UndefinedObject,
            format!("topic \"{topic}\" does not exist on the broker and could not be created: {reason}"),
        )
        .hint(
            "Create it with the broker's administration tools, or specify an existing topic using \
WITH (topic = '…').",
        ))
    }

    async fn extents(&self, topic: &str) -> Result<Vec<Range<i64>>> {
        self.query_metadata(topic, |producer, topic| {
            let extent = |partition| {
                producer.client().fetch_watermarks(topic, partition, BROKER_TIMEOUT).map(|(low, high)| low..high)
            };
            (0..partition_count(producer, topic)?).map(extent).collect()
        })
        .await
    }

    async fn send(&self, topic: &str, records: Vec<NewRecord>) -> Result<()> {
        self.check_send(topic, &records).await?;
        let producer = self.producer()?;
        deliver(&producer, Mode::Shared, topic, &records).await.map_err(|failure| {
            let cause = self.context.convert_delivery_error(topic, &failure.error);
            self.replace_failed_producer(&producer, &cause);
            send_error(cause, &failure, &records)
        })
    }

    async fn send_without_gaps(&self, topic: &str, records: Vec<NewRecord>) -> Result<()> {
        self.check_send(topic, &records).await?;
        let idle = self.gapless_producers.lock().pop();
        let producer = idle.map_or_else(|| producer(&self.config, &self.context, Mode::Gapless), Ok)?;
        // A failed or cancelled call drops the producer, which discards its queued records.
        deliver(&producer, Mode::Gapless, topic, &records).await.map_err(|failure| {
            send_error(self.context.convert_delivery_error(topic, &failure.error), &failure, &records)
        })?;
        self.gapless_producers.lock().push(producer);
        Ok(())
    }

    async fn read(&self, topic: &str, offsets: &[i64]) -> Result<Box<dyn Reader>> {
        let config = self.config.clone();
        let context = self.context.clone();
        let topic = topic.to_owned();
        let offsets = offsets.to_vec();
        Ok(Box::new(blocking(move || reader::TopicReader::open(config, &context, topic, offsets)).await?))
    }
}
