//! The streaming replication protocol: sends the changes of a slot, and reads the client's feedback at the same time.
//!
//! Invariants:
//! - A keepalive follows all messages that precede its position, which is never beyond the end of the stream.
//! - The slot is released before the client learns that the stream has ended.

use super::backend;
use super::channel::{Channel, SEND_THRESHOLD, query_canceled_error};
use super::frontend::{Message, protocol_violation};
use super::stop::Stop;
use atoll_model::{Error, Result, clock};
use atoll_ports::replication::{Feedback, OutputBatch, OutputStream, PROTOCOL_EPOCH, Sender};
use atoll_ports::session::{Canceller, CopyFormat, Notice};
use atoll_ports::slots::Lsn;
use bytes::{Buf, BufMut};
use futures::StreamExt as _;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// How long the end of a stream waits for its slot, which is otherwise released in the background.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of a standby status update after its tag.
const FEEDBACK_BYTES: usize = 33;

/// Runs `START_REPLICATION` until the client ends it.
pub(super) async fn send(channel: &mut Channel, canceller: &Canceller, stream: OutputStream) -> Result<(), Stop> {
    let sender = stream.sender.clone();
    channel.finalize_complete();
    backend::copy_response(&mut channel.out, b'W', 0, CopyFormat::Text);
    let result = exchange(channel, canceller, stream).await;
    let finished = tokio::time::timeout(FINISH_TIMEOUT, sender.finish()).await;
    result?;
    finished.unwrap_or(Ok(()))?;
    backend::bodyless_message(&mut channel.out, backend::COPY_DONE);
    // libpq's subscriber expects both.
    backend::command_complete(&mut channel.out, "COPY", Some(0));
    channel.complete("START_REPLICATION", None);
    Ok(())
}

async fn exchange(channel: &mut Channel, canceller: &Canceller, stream: OutputStream) -> Result<(), Stop> {
    let OutputStream { start, mut batches, sender, timeout } = stream;
    let mut confirming = pin!(sender.confirm_continuously());
    let mut cancelled = pin!(canceller.cancelled());
    let mut link = Link { end: start, announced: None, heard_at: Instant::now(), has_pinged: false, owes_reply: false };
    loop {
        if link.read_messages(channel, &*sender)? {
            return Ok(());
        }
        let has_room = channel.out.len() < SEND_THRESHOLD;
        if has_room && (link.owes_reply || link.announced < Some(link.end)) {
            link.write_keepalive(&mut channel.out, false)?;
        }
        // The client is asked for a reply after half of the timeout.
        let deadline = timeout.map(|timeout| link.heard_at + if link.has_pinged { timeout } else { timeout / 2 });
        tokio::select! {
            transferred = channel.transfer() => transferred?,
            batch = batches.next(), if has_room => {
                let batch = batch.ok_or_else(|| Error::internal("the changes of a slot have ended"))??;
                link.write_batch(&mut channel.out, &batch)?;
            }
            error = &mut confirming => return Err(error.into()),
            () = &mut cancelled => return Err(query_canceled_error().into()),
            () = tokio::time::sleep_until(deadline.unwrap_or(link.heard_at)), if deadline.is_some() => {
                if std::mem::replace(&mut link.has_pinged, true) {
                    tracing::warn!("closing a replication connection because wal_sender_timeout has expired");
                    return Err(Stop::Disconnected);
                }
                link.write_keepalive(&mut channel.out, true)?;
            }
        }
    }
}

/// What both sides know of each other.
struct Link {
    /// The position before which all commits have been written to the channel.
    end: Lsn,
    /// The highest position that a message has had.
    announced: Option<Lsn>,
    /// The time of the client's last message.
    heard_at: Instant,
    /// True if the client has been asked for a reply since then.
    has_pinged: bool,
    /// True if the client has asked for one.
    owes_reply: bool,
}

impl Link {
    /// Handles the messages that have arrived. Returns true if the client has ended the stream.
    fn read_messages(&mut self, channel: &mut Channel, sender: &dyn Sender) -> Result<bool, Stop> {
        let unexpected = || Stop::Fatal(protocol_violation("unexpected message during replication"));
        while let Some(frame) = channel.buffered_frame()? {
            self.heard_at = Instant::now();
            self.has_pinged = false;
            match frame.decode().map_err(Stop::Fatal)? {
                Message::CopyData([b'r', body @ ..]) if body.len() >= FEEDBACK_BYTES => {
                    let mut body = body;
                    sender.receive(Feedback {
                        written: Lsn(body.get_u64()),
                        flushed: Lsn(body.get_u64()),
                        applied: Lsn(body.get_u64()),
                        sent_at: body.get_i64().saturating_add(PROTOCOL_EPOCH),
                    });
                    self.owes_reply |= body.get_u8() != 0;
                }
                // Hot standby feedback concerns only physical replication.
                Message::CopyData([b'h', ..]) | Message::Flush | Message::Sync => {}
                Message::CopyDone => return Ok(true),
                Message::Terminate => {
                    channel.mailbox.set_end(None);
                    return Err(Stop::Disconnected);
                }
                _ => return Err(unexpected()),
            }
        }
        Ok(false)
    }

    fn write_batch(&mut self, out: &mut Vec<u8>, batch: &OutputBatch) -> Result<()> {
        let now = clock::now() - PROTOCOL_EPOCH;
        for warning in &batch.warnings {
            backend::notice(out, &Notice::new("WARNING", "01000", warning));
        }
        for message in &batch.messages {
            let lsn = if message.is_preamble { Lsn(0) } else { message.lsn };
            backend::copy_data(out, |body| {
                body.put_u8(b'w');
                body.put_u64(lsn.0);
                body.put_u64(lsn.0);
                body.put_i64(now);
                body.put_slice(&message.data);
                Ok(())
            })?;
            self.announced = self.announced.max(Some(lsn));
        }
        self.end = batch.end;
        Ok(())
    }

    fn write_keepalive(&mut self, out: &mut Vec<u8>, requests_reply: bool) -> Result<()> {
        backend::copy_data(out, |body| {
            body.put_u8(b'k');
            body.put_u64(self.end.0);
            body.put_i64(clock::now() - PROTOCOL_EPOCH);
            body.put_u8(requests_reply.into());
            Ok(())
        })?;
        self.announced = self.announced.max(Some(self.end));
        self.owes_reply = false;
        Ok(())
    }
}
