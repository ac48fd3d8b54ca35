//! Bridges a local stream endpoint and an HTTP/2 stream.
//!
//! Each side sends its messages followed by [`Envelope::End`] or a final error. The client then keeps its HTTP/2 stream
//! open for as long as it is receiving, so closing it tells the server that the receiver is gone. A stream is never
//! reset while the peer is alive, because a reset could overtake earlier messages.
//!
//! Invariant: an endpoint that receives `None` has received every message. Any other end of a stream is an error.

use super::envelope::Envelope;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::transport::{Incoming, Outgoing};
use futures::{Stream, stream};
use tonic::{Code, Status, Streaming};

/// Converts the local endpoint's messages to envelopes, ending with `End` or an error.
pub(super) fn said(by: Incoming) -> impl Stream<Item = Envelope> + Send {
    stream::unfold(Some(by), |by| async {
        let mut by = by?;
        Some(match by.next().await {
            Some(Ok(message)) => (Envelope::Message(message), Some(by)),
            Some(Err(error)) => (Envelope::Error(error), None),
            None => (Envelope::End, None),
        })
    })
}

/// Forwards the peer's messages until it ends the stream or the local receiver closes.
///
/// # Errors
/// `SiteUnavailable` if the stream ends prematurely or cannot be decoded.
pub(super) async fn hear(other: &mut Streaming<Envelope>, name: &str, to: &Outgoing) -> Result<()> {
    loop {
        let heard = tokio::select! {
            heard = other.message() => heard,
            () = to.closed() => return Ok(()),
        };
        match heard {
            Ok(Some(Envelope::Message(message))) => {
                if to.send(message).await.is_err() {
                    return Ok(());
                }
            }
            Ok(Some(Envelope::Error(error))) => {
                // Ignore the error if the receiver has closed.
                let _ = to.fail(error).await;
                return Ok(());
            }
            Ok(Some(Envelope::End)) => return Ok(()),
            Ok(None) => return Err(broken_off(name, "connection was closed")),
            Err(status) => return Err(broken_off(name, &unheard(&status, name))),
        }
    }
}

fn broken_off(name: &str, why: &str) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("stream with {name} was interrupted: {why}"))
}

/// Discards the peer's remaining messages until its stream ends.
pub(super) async fn end(mut other: Streaming<Envelope>) {
    while let Ok(Some(_)) = other.message().await {}
}

/// Describes a receive error. Corruption is also logged, because the sender retries and it would otherwise go
/// unnoticed.
pub(super) fn unheard(status: &Status, name: &str) -> String {
    if status.code() == Code::DataLoss {
        let hint = "If this recurs, check the memory of both hosts and the network between them.";
        tracing::warn!(hint, "rejected a message from {name} that was corrupted in transit");
    }
    reason(status)
}

/// Formats an error with its chain of causes.
pub(super) fn reason(failure: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(failure), |error| error.source());
    let mut texts: Vec<String> = causes.map(error_text).collect();
    // Most errors already include the text of their cause.
    texts.dedup_by(|cause, error| error.contains(cause.as_str()));
    texts.join(": ")
}

fn error_text(error: &(dyn std::error::Error + 'static)) -> String {
    error.downcast_ref::<Status>().map_or_else(|| error.to_string(), |status| status.message().to_owned())
}
