//! Transports between the nodes of a cluster.

pub mod certificates;
pub mod detour;
mod event_loop;
pub mod grpc;
pub mod memory;
pub mod sockets;

pub use event_loop::EventLoop;

use atoll_model::{Error, NodeId};
use atoll_ports::transport::{Answerer, Conversation, Incoming, Outgoing};
use bytes::Bytes;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Runs a stream handler to completion and sends any error to the client. A panic is sent as an error, so that it is
/// not mistaken for a normal end.
async fn hold(answerer: Arc<dyn Answerer>, from: NodeId, opening: Bytes, conversation: Conversation) {
    let back = conversation.outgoing.clone();
    // Unwind safety: the stream is dropped by the panic, and the handler is already shared with other callers.
    let held = AssertUnwindSafe(answerer.converse(from, opening, conversation)).catch_unwind().await;
    if let Err(error) = held.unwrap_or_else(|_| Err(Error::internal("stream handler panicked"))) {
        // Ignore the error if the client has stopped receiving.
        let _ = back.fail(error).await;
    }
}

/// Forwards messages, including a final error, until the stream ends. Returns false if the receiver has closed.
async fn hand_on(mut from: Incoming, to: &Outgoing) -> bool {
    loop {
        let message = tokio::select! {
            message = from.next() => message,
            () = to.closed() => return false,
        };
        let sent = match message {
            Some(Ok(message)) => to.send(message).await,
            Some(Err(error)) => return to.fail(error).await.is_ok(),
            None => return true,
        };
        if sent.is_err() {
            return false;
        }
    }
}
