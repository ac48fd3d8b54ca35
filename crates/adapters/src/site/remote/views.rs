//! The client side of a request to share views.
//!
//! Invariant: the request stays pending as long as its tokens are in use. The node is therefore probed, and cancelling
//! the request or closing the stream ends the tokens.

use super::RemoteNode;
use super::branch_stream::BranchStream;
use super::definitions::is_unknown_definition;
use super::wire::{self, BranchStatus, Definition, ReplicaRef, Request};
use atoll_model::{Error, ParticipantId, Result};
use atoll_ports::exchange::{BranchViews, ViewToken};
use atoll_ports::site::Replica;
use futures::FutureExt as _;
use std::borrow::Cow;
use std::sync::Arc;

/// Implements [`EmbeddedReads::share_views`](atoll_ports::site::EmbeddedReads::share_views) on a branch's stream.
pub(super) async fn share(
    node: &RemoteNode,
    stream: &Arc<BranchStream>,
    replicas: &[Replica],
    plan_format: &str,
) -> Result<Option<BranchViews>> {
    match send(node, stream, replicas, plan_format).await {
        Err(error) if is_unknown_definition(&error) => send(node, stream, replicas, plan_format).await,
        outcome => outcome,
    }
}

async fn send(
    node: &RemoteNode,
    stream: &Arc<BranchStream>,
    replicas: &[Replica],
    plan_format: &str,
) -> Result<Option<BranchViews>> {
    let mut tables = vec![];
    let mut references = vec![];
    for fragments in replicas.chunk_by(|a, b| Arc::ptr_eq(&a.table, &b.table)) {
        // Only the first reference to a table needs its definition.
        let numbered = node.peer.definition_numbers.get_or_assign(&fragments[0].table);
        let first = numbered.replica_ref(&fragments[0], &node.peer);
        let table = first.table;
        references.push(first);
        for Replica { site, fragment, .. } in &fragments[1..] {
            references.push(ReplicaRef { site: *site, fragment: *fragment, table, definition: Definition::None });
        }
        tables.push(numbered);
    }
    let number = stream.enqueue_request(Request::ShareViews(references, Cow::Borrowed(plan_format)))?;
    let request = OpenRequest { stream: stream.clone(), number };
    let outcome = request.next_response().await;
    tables.iter().for_each(|table| node.update_definition_state(table, &outcome));
    Ok(outcome?.map(|(holder, tokens)| BranchViews { holder, tokens, guard: request.failure().boxed() }))
}

/// A request that is cancelled when it is dropped.
struct OpenRequest {
    stream: Arc<BranchStream>,
    number: u64,
}

impl OpenRequest {
    async fn next_response(&self) -> Result<Option<(ParticipantId, Vec<ViewToken>)>> {
        let response = self.stream.next_response(self.number).await?;
        let (_, outcome): (BranchStatus, _) = wire::read(&mut &response[..])?;
        outcome
    }

    /// Waits until the tokens are lost.
    async fn failure(self) -> Error {
        self.next_response().await.err().unwrap_or_else(|| wire::malformed_message(&"views were shared twice"))
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.stream.release_request(self.number, false);
    }
}
