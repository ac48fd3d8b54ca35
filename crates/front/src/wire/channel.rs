//! Buffered I/O for a client connection.
//!
//! Invariant: responses are sent in order and in as few writes as possible. They are buffered until the client may be
//! waiting for them (ReadyForQuery, Flush), the buffer exceeds [`SEND_THRESHOLD`], or the connection has to wait for
//! the engine. Output that is ready to be sent is called *due*. Buffers are bounded: a client that does not read blocks
//! the statement that produces its rows.

use super::backend;
use super::frontend::{self, Frame};
use super::stop::Stop;
use super::stream::ClientStream;
use super::threads::ThreadPlacement;
use crate::access::shutdown_error;
use crate::statement_metrics::{record_received, record_sent};
use atoll_model::{Error, ErrorKind};
use atoll_ports::mailbox::Mailbox;
use atoll_ports::session::Canceller;
use bytes::BytesMut;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Size at which the output buffer is sent.
pub(super) const SEND_THRESHOLD: usize = 64 << 10;
/// Buffer space reserved for each read.
const READ_SIZE: usize = 8 << 10;
/// Maximum input to read ahead while a statement runs.
const READ_AHEAD: usize = 64 << 10;
/// Timeout for sending the remaining output when closing the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Buffers with a larger capacity are freed when the connection becomes idle.
const MAX_IDLE_BUFFER_BYTES: usize = 64 << 10;

/// A client stream and its input and output buffers.
pub(super) struct Channel {
    io: ClientStream,
    input: BytesMut,
    /// Output that has not been sent yet.
    pub(super) out: Vec<u8>,
    /// Length of the prefix of `out` that the client may be waiting for.
    due: usize,
    /// Offset in `out` of the last CommandComplete, as long as it is unsent and is the last message.
    complete_at: Option<usize>,
    /// Maximum size of an incoming message.
    pub(super) limit: usize,
    /// The connection's thread assignment. Set once the session has started.
    pub(super) placement: Option<Arc<ThreadPlacement>>,
    /// The session's mailbox. Once it is closed, the client has only [`CLOSE_TIMEOUT`] to read its output.
    pub(super) mailbox: Arc<Mailbox>,
    /// True during a write, and after an interrupted one, which may have sent part of a message.
    is_writing: bool,
    /// Resolves on shutdown. Created once per connection from a child token, because starting a wait takes a lock that
    /// all connections would otherwise contend for.
    shutdown: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Like `shutdown`, for a session that has an open transaction.
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Channel {
    pub(super) fn new(
        io: ClientStream,
        input: BytesMut,
        limit: usize,
        shutdown: &CancellationToken,
        abort: &CancellationToken,
    ) -> Self {
        Channel {
            io,
            input,
            out: Vec::new(),
            due: 0,
            complete_at: None,
            limit,
            placement: None,
            mailbox: Arc::default(),
            is_writing: false,
            shutdown: Box::pin(shutdown.child_token().cancelled_owned()),
            abort: Box::pin(abort.child_token().cancelled_owned()),
        }
    }

    /// Moves the connection to another thread if that was requested. Called after a wait for a message, or after part
    /// of a response is sent.
    async fn migrate_if_requested(&mut self) {
        if let Some(placement) = &self.placement
            && placement.migrate_if_planned().await
            && let Err(error) = self.io.reregister()
        {
            // No file descriptor was available. The stream still works, with readiness events from its previous thread.
            tracing::debug!(%error, "could not move client socket to another thread");
        }
    }

    /// Returns the next message if all of it has arrived.
    pub(super) fn buffered_frame(&mut self) -> Result<Option<Frame>, Stop> {
        frontend::frame(&mut self.input, self.limit).map_err(Stop::Fatal)
    }

    /// Returns the next message. Sends any due output before waiting for it.
    ///
    /// # Errors
    /// End of stream, an I/O or framing error, or shutdown while waiting.
    pub(super) async fn next_frame(&mut self) -> Result<Frame, Stop> {
        self.next_frame_unless(true, std::future::pending()).await?.ok_or(Stop::Disconnected)
    }

    /// Like [`Channel::next_frame`], but returns `None` if `event` occurs during the wait.
    /// `is_idle` is false inside a transaction.
    pub(super) async fn next_frame_unless(
        &mut self,
        is_idle: bool,
        event: impl Future<Output = ()>,
    ) -> Result<Option<Frame>, Stop> {
        let mut event = pin!(event);
        loop {
            if let Some(frame) = self.buffered_frame()? {
                self.migrate_if_requested().await;
                return Ok(Some(frame));
            }
            self.send_due().await?;
            if self.input.is_empty() {
                self.shrink_buffers();
            }
            let Channel { shutdown, abort, io, input, limit, .. } = self;
            let stop = if is_idle { shutdown } else { abort };
            tokio::select! {
                biased;
                () = stop.as_mut() => return Err(Stop::Fatal(shutdown_error())),
                read = fill(io, input, *limit) => read?,
                () = &mut event => return Ok(None),
            }
        }
    }

    /// Like [`Channel::next_frame`], but for COPY data. A cancel request interrupts the wait.
    pub(super) async fn next_copy_frame(&mut self, canceller: &Canceller) -> Result<Frame, Stop> {
        loop {
            if let Some(frame) = self.buffered_frame()? {
                self.migrate_if_requested().await;
                return Ok(frame);
            }
            let Channel { abort, io, input, limit, .. } = self;
            tokio::select! {
                biased;
                read = fill(io, input, *limit) => read?,
                () = canceller.cancelled() => return Err(query_canceled_error().into()),
                () = abort.as_mut() => return Err(Stop::Fatal(shutdown_error())),
            }
        }
    }

    /// Sends some of the output or reads more input, whichever is possible first. Cancelling it loses nothing.
    pub(super) async fn transfer(&mut self) -> Result<(), Stop> {
        let Channel { shutdown, io, input, out, due, limit, .. } = self;
        let (mut reader, mut writer) = tokio::io::split(io);
        let write = async {
            if out.is_empty() {
                writer.flush().await?;
                std::future::pending::<()>().await;
            }
            writer.write(out).await
        };
        let written = tokio::select! {
            () = shutdown.as_mut() => return Err(Stop::Fatal(shutdown_error())),
            read = fill(&mut reader, input, *limit) => return read,
            written = write => written?,
        };
        record_sent(written);
        out.drain(..written);
        *due = due.saturating_sub(written);
        if written == 0 { Err(Stop::Disconnected) } else { Ok(()) }
    }

    /// Returns true if the next message has already arrived, and is a Sync.
    pub(super) fn is_sync_next(&self) -> bool {
        self.input.starts_with(b"S\0\0\0\x04")
    }

    fn shrink_buffers(&mut self) {
        if self.input.capacity() > MAX_IDLE_BUFFER_BYTES {
            self.input = BytesMut::new();
        }
        if self.out.is_empty() && self.out.capacity() > MAX_IDLE_BUFFER_BYTES {
            self.out = Vec::new();
        }
    }

    /// Awaits `work` while sending due output and urgent notices. A disconnect cancels the statement. The work
    /// makes progress even if the client does not read, because other sessions may be waiting for it.
    ///
    /// # Errors
    /// Fails if the client has disconnected. `work` has completed by the time this function returns.
    pub(super) async fn drive<T>(&mut self, canceller: &Canceller, work: impl Future<Output = T>) -> Result<T, Stop> {
        let mut work = pin!(work);
        if let Poll::Ready(done) = futures::poll!(work.as_mut()) {
            return Ok(done);
        }
        let mut open = true;
        loop {
            let mut done = None;
            let sent = {
                let mut sending = pin!(self.send_due());
                loop {
                    tokio::select! {
                        biased;
                        sent = &mut sending => break sent,
                        outcome = &mut work, if done.is_none() => done = Some(outcome),
                    }
                }
            };
            if let Err(stop) = sent {
                if done.is_none() {
                    canceller.cancel();
                    work.await;
                }
                return Err(stop);
            }
            if let Some(done) = done {
                return Ok(done);
            }
            let watch = open && self.input.len() < READ_AHEAD;
            let read = tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                () = self.mailbox.wait_for_notices() => Ok(()),
                read = fill(&mut self.io, &mut self.input, self.limit), if watch => read,
            };
            match read {
                Ok(()) => self.write_urgent_notices(),
                // Messages received before the end of the stream must still be processed.
                Err(_) if !self.input.is_empty() => open = false,
                Err(stop) => {
                    canceller.cancel();
                    work.await;
                    return Err(stop);
                }
            }
        }
    }

    fn write_urgent_notices(&mut self) {
        for notice in self.mailbox.take_notices() {
            self.finalize_complete();
            backend::notice(&mut self.out, &notice);
            self.mark_all_due();
        }
    }

    /// Marks all buffered output as due for sending.
    pub(super) fn mark_all_due(&mut self) {
        self.due = self.out.len();
    }

    /// Sends the due output, if any.
    pub(super) async fn send_due(&mut self) -> Result<(), Stop> {
        if self.due == 0 {
            return Ok(());
        }
        if std::mem::replace(&mut self.is_writing, true) {
            return Err(Stop::Disconnected);
        }
        let io = &mut self.io;
        let due = &self.out[..self.due];
        let mailbox = &self.mailbox;
        let write = async {
            io.write_all(due).await?;
            io.flush().await
        };
        let terminated = async {
            mailbox.wait(false).await;
            Box::pin(tokio::time::sleep(CLOSE_TIMEOUT)).await;
        };
        tokio::select! {
            biased;
            written = write => written?,
            () = terminated => return Err(Stop::Disconnected),
        }
        self.is_writing = false;
        record_sent(self.due);
        self.complete_at = self.complete_at.and_then(|offset| offset.checked_sub(self.due));
        self.out.drain(..self.due);
        self.due = 0;
        Ok(())
    }

    /// Sends the remaining due output and shuts the stream down. Times out if the client does not respond.
    pub(super) async fn close(&mut self) {
        let graceful_close = async {
            self.send_due().await?;
            Ok::<(), Stop>(self.io.shutdown().await?)
        };
        // The connection is closing, so errors cannot be reported.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, graceful_close).await;
    }

    /// Returns true if the buffered output has reached [`SEND_THRESHOLD`].
    pub(super) fn is_large(&self) -> bool {
        self.out.len() >= SEND_THRESHOLD
    }

    /// Sends all buffered output if it is large.
    pub(super) async fn send_if_large(&mut self) -> Result<(), Stop> {
        if self.is_large() {
            self.mark_all_due();
            self.send_due().await?;
            self.migrate_if_requested().await;
        }
        Ok(())
    }

    /// Writes CommandComplete, which [`Channel::retract_complete`] can still retract.
    pub(super) fn complete(&mut self, tag: &str, rows: Option<u64>) {
        self.complete_at = Some(self.out.len());
        backend::command_complete(&mut self.out, tag, rows);
    }

    /// Retracts the last CommandComplete after a failed commit. Has no effect if the message was already sent.
    pub(super) fn retract_complete(&mut self) {
        if let Some(offset) = self.complete_at.take() {
            self.out.truncate(offset);
        }
    }

    /// Makes the last CommandComplete final. Call this before writing further messages.
    pub(super) fn finalize_complete(&mut self) {
        self.complete_at = None;
    }
}

/// Reads more input. Returns [`Stop::Disconnected`] at end of stream.
async fn fill(io: &mut (impl AsyncRead + Unpin), input: &mut BytesMut, limit: usize) -> Result<(), Stop> {
    // Grow the buffer as data arrives instead of trusting the length in the message header.
    let additional = frontend::missing_bytes(input, limit).min(input.len().max(READ_SIZE)).max(READ_SIZE / 2);
    input.reserve(additional);
    let n = io.read_buf(input).await?;
    record_received(n);
    if n == 0 { Err(Stop::Disconnected) } else { Ok(()) }
}

pub(super) fn query_canceled_error() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to user request")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn work_progresses_while_client_does_not_read() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (client, accepted) = tokio::join!(TcpStream::connect(listener.local_addr()?), listener.accept());
        let _client = client?;
        let (stream, _) = accepted?;
        let stop = CancellationToken::new();
        let mut channel = Channel::new(ClientStream::Plain(stream), BytesMut::new(), 1024, &stop, &stop);
        // More than the socket buffers can hold.
        channel.out = vec![0; 64 << 20];
        channel.mark_all_due();
        let (sender, done) = oneshot::channel();
        let work = async {
            tokio::task::yield_now().await;
            sender.send(())
        };
        let canceller = Canceller::default();
        tokio::select! {
            _ = channel.drive(&canceller, work) => panic!("the send finished although the client did not read"),
            done = tokio::time::timeout(Duration::from_secs(60), done) => assert_eq!(done, Ok(Ok(()))),
        }
        Ok(())
    }
}
