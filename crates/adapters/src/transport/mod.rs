//! Transports between the nodes of a cluster.

pub mod certificates;
pub mod detour;
pub mod distance;
mod event_loop;
pub mod memory;
mod names;
pub mod sockets;
pub mod tcp;

pub use event_loop::EventLoop;

use atoll_model::{Error, NodeId};
use atoll_ports::transport::{Incoming, Outgoing, RpcHandler, RpcStream};
use bytes::Bytes;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Runs a stream handler to completion and sends any error to the client. A panic is sent as an error, so that it is
/// not mistaken for a normal end.
async fn run_stream_handler(handler: Arc<dyn RpcHandler>, from: NodeId, opening: Bytes, stream: RpcStream) {
    let outgoing = stream.outgoing.clone();
    // Unwind safety: the stream is dropped by the panic, and the handler is already shared with other callers.
    let outcome = AssertUnwindSafe(handler.handle_stream(from, opening, stream)).catch_unwind().await;
    if let Err(error) = outcome.unwrap_or_else(|_| Err(Error::panicked("stream handler panicked"))) {
        // Ignore the error if the client has stopped receiving.
        let _ = outgoing.fail(error).await;
    }
}

/// Forwards messages, including a final error, until the stream ends. Returns false if the receiver has closed.
async fn forward_stream(mut from: Incoming, to: &Outgoing) -> bool {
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
