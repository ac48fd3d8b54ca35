//! What a replication connection exchanges with its session: the messages of an output plugin, and the client's
//! feedback.

use crate::publisher::Lsn;
use crate::spool::{self, Codec, Spool};
use atoll_macros::dyn_async;
use atoll_model::datetime::calendar::POSTGRES_EPOCH_MICROS;
use atoll_model::{Error, ErrorKind, Result, text};
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// 2000-01-01, from which the protocol counts its times, in microseconds since the Unix epoch.
pub const PROTOCOL_EPOCH: i64 = POSTGRES_EPOCH_MICROS;

/// An option of an output plugin or a replication command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginOption {
    /// The name.
    pub name: String,
    /// The value, which a boolean option may lack.
    pub value: Option<String>,
}

impl PluginOption {
    /// Returns the value of a boolean option.
    ///
    /// # Errors
    /// 22023.
    pub fn flag(&self) -> Result<bool> {
        self.value.as_deref().map_or(Ok(true), text::parse_bool).map_err(|_| self.invalid())
    }

    /// Returns the value, which is empty if there is none.
    pub fn text(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }

    /// Returns the error for a value that the option does not take.
    pub fn invalid(&self) -> Error {
        let message = format!("could not parse value \"{}\" for parameter \"{}\"", self.text(), self.name);
        Error::new(ErrorKind::InvalidParameterValue, message)
    }

    /// Returns the error for an option that does not exist.
    pub fn unknown(&self) -> Error {
        let message = format!("option \"{}\" = \"{}\" is unknown", self.name, self.text());
        Error::new(ErrorKind::InvalidParameterValue, message)
    }
}

/// A message of an output plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputMessage {
    /// The position of the change that has caused it.
    pub lsn: Lsn,
    /// The transaction, or zero outside one.
    pub xid: u32,
    /// True if it only prepares the client for the next message, so that its position must not be confirmed.
    pub is_preamble: bool,
    /// The content.
    pub data: Vec<u8>,
}

/// Any number of messages.
pub type OutputMessages = Spool<OutputMessageCodec>;

/// The codec of an [`OutputMessage`].
#[derive(Clone, Default)]
pub struct OutputMessageCodec;

impl Codec for OutputMessageCodec {
    type Item = OutputMessage;

    fn size(message: &OutputMessage) -> usize {
        size_of::<OutputMessage>() + message.data.capacity()
    }

    fn encode(&mut self, message: &OutputMessage, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(message.lsn, message.xid, message.is_preamble), out)?;
        out.extend_from_slice(&message.data);
        Ok(())
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<OutputMessage> {
        let (lsn, xid, is_preamble) = spool::decode::<(Lsn, u32, bool)>(&mut bytes)?;
        Ok(OutputMessage { lsn, xid, is_preamble, data: bytes.to_vec() })
    }
}

/// Consecutive messages of an output plugin.
#[derive(Clone, Debug)]
pub struct OutputBatch {
    /// The messages, possibly none.
    pub messages: Vec<OutputMessage>,
    /// The warnings about changes that the plugin has left out.
    pub warnings: Vec<String>,
    /// The position before which all commits are in this batch or an earlier one.
    pub end: Lsn,
}

/// The changes that a slot sends to a client.
pub struct OutputStream {
    /// The position at which the stream starts.
    pub start: Lsn,
    /// The messages, which end only with an error.
    pub batches: BoxStream<'static, Result<OutputBatch>>,
    /// The receiver of the client's feedback.
    pub sender: Arc<dyn Sender>,
    /// How long the client may be silent, if that is limited.
    pub timeout: Option<Duration>,
}

/// The positions that a client has reported. Zero stands for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feedback {
    /// The end of what it has received.
    pub written: Lsn,
    /// The end of what it has made durable.
    pub flushed: Lsn,
    /// The end of what it has applied.
    pub applied: Lsn,
    /// The client's time, in microseconds since the Unix epoch.
    pub sent_at: i64,
}

/// The session's side of an [`OutputStream`]. It holds the slot.
#[dyn_async]
pub trait Sender: Send + Sync {
    /// Records the client's feedback.
    fn receive(&self, feedback: Feedback);

    /// Keeps confirming the positions that the client has flushed, until that fails.
    async fn confirm_continuously(&self) -> Error;

    /// Confirms the last such position, and releases the slot.
    ///
    /// # Errors
    /// Those of the slot.
    async fn finish(&self) -> Result<()>;
}

/// The progress of a session that sends changes. Nodes exchange it, so its fields never change.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SenderState {
    /// True once the stream has reached its end.
    pub has_caught_up: bool,
    /// See [`OutputBatch::end`].
    pub sent: Lsn,
    /// The latest feedback.
    pub feedback: Option<Feedback>,
    /// The microseconds between a recent commit and the feedback that it was written, flushed and applied.
    pub lags: [Option<i64>; 3],
}
