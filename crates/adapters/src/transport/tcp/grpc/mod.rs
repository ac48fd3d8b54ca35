//! The gRPC protocol, for connections with older nodes during a rolling upgrade. **Remove this module and the
//! dependency on tonic in release 0.5.0.**
//!
//! A request is a unary call to `/atoll.<service>/ask`, and a stream is a bidirectional call to
//! `/atoll.<service>/converse`. The connections use hyper directly, because tonic's `Channel` does not report whether a
//! request was sent.
//!
//! Invariant: the bytes on the wire are those that older nodes send and expect.

mod call;
mod client;
mod codec;
mod server;
mod service;
mod streaming;

pub(super) use client::{Connection, ConnectionSource};
pub(super) use server::serve;

use super::{MAX_CALLS, STREAM_WINDOW};

/// The maximum size of an HTTP/2 frame in bytes. Each frame costs a system call.
const FRAME_BYTES: u32 = STREAM_WINDOW / 2;

/// The flow control window of a connection. It covers the windows of all its calls, so slow readers cannot starve the
/// others.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// The maximum number of calls that are cancelled before the server has accepted them. Nodes cancel many calls whenever
/// a peer is briefly slow. By default, hyper treats that as an attack and closes the connection. Peers are trusted
/// cluster members, so this limit is effectively disabled. The limit on frames that arrive for cancelled calls is
/// disabled for the same reason.
const MAX_PENDING_RESETS: usize = MAX_CALLS as usize;
