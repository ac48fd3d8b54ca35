//! Support code for all librdkafka clients: descriptive errors, and threads for blocking calls.

use atoll_model::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use rdkafka::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The timeout for a broker's response.
pub(super) const BROKER_TIMEOUT: Duration = Duration::from_secs(5);

/// The client context. It records the cause of the last connection failure, because a failed request itself only
/// reports a timeout.
#[derive(Clone)]
pub(super) struct Context {
    site: Arc<str>,
    last_failure: Arc<Mutex<Option<ConnectionFailure>>>,
}

#[derive(Clone)]
struct ConnectionFailure {
    time: Instant,
    code: Code,
    reason: String,
}

impl Context {
    pub(super) fn new(site: &str) -> Context {
        Context { site: site.into(), last_failure: Arc::default() }
    }

    /// Returns true if a connection has failed since `since`.
    pub(super) fn has_failed_since(&self, since: Instant) -> bool {
        self.last_failure.lock().as_ref().is_some_and(|failure| failure.time >= since)
    }

    /// Converts a library error about a topic into an Atoll error.
    pub(super) fn convert_error(&self, topic: &str, error: &KafkaError) -> Error {
        let site = &self.site;
        let (kind, reason_text) = match error.rdkafka_error_code() {
            Some(Code::UnknownTopic | Code::UnknownTopicOrPartition) => {
                return Error::new(ErrorKind::UndefinedObject, format!("site \"{site}\" has no topic \"{topic}\""));
            }
            Some(Code::AutoOffsetReset | Code::OffsetOutOfRange) => {
                (ErrorKind::NotInPrerequisiteState, "unread records have been deleted".to_owned())
            }
            Some(code @ (Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed)) => {
                (ErrorKind::InsufficientPrivilege, code.to_string())
            }
            Some(code @ (Code::MessageSizeTooLarge | Code::MessageBatchTooLarge)) => {
                (ErrorKind::ProgramLimit, code.to_string())
            }
            // The library repeats its report of a persistent failure every 30 seconds, so an older report no longer
            // applies.
            _ => match self
                .last_failure
                .lock()
                .clone()
                .filter(|failure| failure.time.elapsed() < Duration::from_secs(40))
            {
                Some(ConnectionFailure { code: Code::Authentication, reason, .. }) => {
                    (ErrorKind::InvalidPassword, reason)
                }
                Some(ConnectionFailure { reason, .. }) => (ErrorKind::SiteUnavailable, reason),
                None => (ErrorKind::SiteUnavailable, error.to_string()),
            },
        };
        // Strip the connection state and timings, which would make every message different.
        let reason_text = reason_text.split(" (after ").next().unwrap_or_default();
        Error::new(kind, format!("could not access topic \"{topic}\" at site \"{site}\": {reason_text}"))
    }

    /// Like [`Context::convert_error`], for the error of a record that was sent.
    pub(super) fn convert_delivery_error(&self, topic: &str, error: &KafkaError) -> Error {
        let Some(code) = error.rdkafka_error_code().filter(|code| is_invalid_record(*code)) else {
            return self.convert_error(topic, error);
        };
        let message = format!("site \"{}\" rejected an event for topic \"{topic}\": {code}", self.site);
        Error::new(ErrorKind::InvalidParameterValue, message).hint(
            "Check the topic's configuration on the broker. A compacted topic requires a key, which is set \
with PARTITION BY HASH.",
        )
    }
}

/// Returns true if the broker uses this error code only for records that it has not stored.
pub(super) fn is_rejection(code: Code) -> bool {
    is_invalid_record(code)
        || matches!(
            code,
            Code::MessageSizeTooLarge
                | Code::MessageBatchTooLarge
                | Code::TopicAuthorizationFailed
                | Code::ClusterAuthorizationFailed
        )
}

/// Returns true if the code means that the topic rejected the record or its batch.
fn is_invalid_record(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidRecord
            | Code::InvalidDifferentRecord
            | Code::InvalidMessage
            | Code::InvalidMessageSize
            | Code::InvalidTimestamp
            | Code::InvalidTopic
            | Code::InvalidRequiredAcks
            | Code::PolicyViolation
            | Code::UnsupportedCompressionType
            | Code::UnsupportedForMessageFormat
    )
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, text: &str) {
        tracing::debug!(site = &*self.site, facility, "{text}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if let Some(code @ (Code::BrokerTransportFailure | Code::Resolve | Code::Authentication | Code::SSL)) =
            error.rdkafka_error_code()
        {
            *self.last_failure.lock() =
                Some(ConnectionFailure { time: Instant::now(), code, reason: reason.to_owned() });
        }
    }
}

impl ConsumerContext for Context {}

/// A client that is dropped on a separate thread, because closing it waits for the library's threads.
pub(super) struct Client<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Client<T> {
    /// Wraps the result of creating a client.
    ///
    /// # Errors
    /// `InvalidParameterValue` if the library rejected the configuration.
    pub(super) fn from_result(created: std::result::Result<T, KafkaError>) -> Result<Self> {
        created.map(|client| Client(Some(client))).map_err(|error| {
            let reason_text = match error {
                // Omit the error's other fields, which contain the setting's value.
                KafkaError::ClientConfig(_, reason_text, ..) => reason_text,
                other => other.to_string(),
            };
            Error::new(ErrorKind::InvalidParameterValue, format!("site option \"url\": {reason_text}"))
        })
    }
}

impl<T: Send + 'static> Deref for Client<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("the client is only taken in drop")
    }
}

impl<T: Send + 'static> Drop for Client<T> {
    fn drop(&mut self) {
        let client = self.0.take();
        // If the thread cannot be spawned, the client is dropped here.
        let _ = std::thread::Builder::new().name("atoll-kafka".into()).spawn(move || drop(client));
    }
}

/// Runs a blocking library call on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(call: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(call).await.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error::new(ErrorKind::AdminShutdown, "the server is stopping"),
    })?
}
