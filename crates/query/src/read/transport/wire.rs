//! The messages of `Service::Exchange`. They are sent only between nodes that have the same plan format.
//!
//! A batch travels as its length followed by an Arrow IPC stream, divided into messages of bounded size. If the task's
//! work is counted, a report of it precedes each batch and the end. Between them, the task reports the rows it reads.
//!
//! Invariant: only a length of zero ends the rows. A stream that closes before it is an error.

use crate::explain::Tree;
use crate::read::map_error;
use crate::read::operator_profile::OperatorProfile;
use arrow::array::RecordBatch;
use arrow::buffer::MutableBuffer;
use arrow::ipc::reader::StreamDecoder;
use arrow::ipc::writer::StreamWriter;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::counters::Subject;
use atoll_ports::scheduler::RoleTerms;
use atoll_ports::transport::{Incoming, Outgoing};
use atoll_ports::work::{self, Position, WorkCounts};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The maximum size of a message with rows. The transport buffers a fixed number of messages for each stream.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum memory that is allocated for a batch before its bytes have arrived.
const MAX_RESERVED_BYTES: u64 = 4 << 20;
const LENGTH_BYTES: usize = size_of::<u64>();
/// Takes the place of the length in a message with [`WorkCounts`].
const REPORT_MARKER: [u8; LENGTH_BYTES] = [u8::MAX; LENGTH_BYTES];
/// Takes the place of the length in a message with a number of rows that have been read.
const ROWS_READ_MARKER: [u8; LENGTH_BYTES] = [u8::MAX - 1; LENGTH_BYTES];

/// Identifies the task of a stage on one node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(in crate::read) struct TaskId {
    pub query: u128,
    pub stage: usize,
}

/// The tasks that produce and consume the rows of a stage.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::read) struct Route {
    pub producers: Vec<NodeId>,
    pub consumers: Vec<NodeId>,
    pub hash_columns: Option<Vec<usize>>,
}

/// The first message of a stream. The only unary call is a [`TaskId`] whose rows the sender will not read.
#[derive(Serialize, Deserialize)]
pub(in crate::read) enum Request {
    /// Plans one task for each of the given stages, and keeps them until the stream ends. An empty message confirms
    /// it. Each further message has an optional `Naming`, and asks for the list of their [`TaskProfile`]s.
    Prepare {
        query: u128,
        database: Subject,
        routes: Vec<Route>,
        plans: Vec<(usize, Vec<u8>)>,
        counts_work: bool,
        role: Option<RoleTerms>,
        client_process_id: Option<i32>,
    },
    /// Asks for the sender's share of a task's rows.
    Read(TaskId),
}

/// The operators of a task, and what it has produced so far.
#[derive(Serialize, Deserialize)]
pub(in crate::read) struct TaskProfile {
    pub node: NodeId,
    pub stage: usize,
    pub operators: Vec<OperatorProfile>,
    /// The same operators in PostgreSQL's vocabulary. Empty unless the request has a `Naming`.
    pub tree: Tree,
    pub rows: usize,
    pub bytes: usize,
}

pub(in crate::read) fn encode(message: &impl Serialize) -> Result<Bytes> {
    postcard::to_vec(message).map(Bytes::from).map_err(invalid)
}

pub(in crate::read) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T> {
    postcard::from_bytes(message).map_err(invalid)
}

pub(in crate::read) fn invalid(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::ProtocolViolation, format!("invalid message in a distributed query: {cause}"))
}

pub(in crate::read) fn task_lost(node: NodeId) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("a task of the query on node {node} was lost"))
}

/// Receives a message that `node` must send.
pub(in crate::read) async fn receive(incoming: &mut Incoming, node: NodeId) -> Result<Bytes> {
    incoming.next().await.ok_or_else(|| task_lost(node))?
}

pub(in crate::read) async fn send_batch(outgoing: &Outgoing, batch: RecordBatch) -> Result<()> {
    let mut rest = encode_batch(batch).map_err(map_error)?;
    crate::metrics::record_exchange_bytes(rest.len());
    while !rest.is_empty() {
        outgoing.send(rest.split_to(rest.len().min(CHUNK_BYTES))).await?;
    }
    Ok(())
}

pub(in crate::read) async fn send_report(outgoing: &Outgoing, report: WorkCounts) -> Result<()> {
    outgoing.send(encode(&(REPORT_MARKER, report))?).await
}

pub(in crate::read) async fn send_rows_read(outgoing: &Outgoing, rows: u64) -> Result<()> {
    outgoing.send(encode(&(ROWS_READ_MARKER, rows))?).await
}

pub(in crate::read) async fn send_end(outgoing: &Outgoing) -> Result<()> {
    outgoing.send(Bytes::from_static(&[0; LENGTH_BYTES])).await
}

fn encode_batch(batch: RecordBatch) -> datafusion_common::Result<Bytes> {
    let mut writer = StreamWriter::try_new(vec![0_u8; LENGTH_BYTES], batch.schema_ref())?;
    writer.write(&batch)?;
    let mut bytes = writer.into_inner()?;
    let length = (bytes.len() - LENGTH_BYTES) as u64;
    bytes[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    Ok(bytes.into())
}

/// Returns the next batch from `node`, or `None` if its rows are complete. The task's work counts from `position`.
pub(in crate::read) async fn receive_batch(
    incoming: &mut Incoming,
    node: NodeId,
    position: Position,
) -> Result<Option<RecordBatch>> {
    let mut first = receive(incoming, node).await?;
    while let Some(rows) = first.strip_prefix(&ROWS_READ_MARKER) {
        work::receive_rows(decode(rows)?);
        first = receive(incoming, node).await?;
    }
    if let Some(report) = first.strip_prefix(&REPORT_MARKER) {
        position.receive(decode(report)?);
        first = receive(incoming, node).await?;
    }
    let (length, start) = first.split_first_chunk::<LENGTH_BYTES>().ok_or_else(|| invalid("missing length"))?;
    let length = u64::from_le_bytes(*length);
    if length == 0 {
        return Ok(None);
    }
    // The buffer is aligned, so the arrays can refer to it without a copy.
    let mut bytes = MutableBuffer::new(length.min(MAX_RESERVED_BYTES) as usize);
    bytes.extend_from_slice(start);
    while (bytes.len() as u64) < length {
        bytes.extend_from_slice(&receive(incoming, node).await?[..]);
    }
    let batch = StreamDecoder::new().decode(&mut bytes.into()).map_err(invalid)?;
    batch.map(Some).ok_or_else(|| invalid("missing batch"))
}
