//! Delivers requests to the active coordinator.
//!
//! Invariant: a request that a coordinator may have executed is sent again only if it is repeatable.

use super::lease::RETRY_DELAY;
use super::wire::{self, NodeRequest, term_ended};
use super::{ElectedCoordinator, RPC_TIMEOUT, Term};
use atoll_model::ErrorKind::{CoordinatorChanged, SiteUnavailable};
use atoll_model::{Error, NodeId, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Default timeout for a request to the coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The response to [`NodeRequest::ForCoordinator`]. It is `None` if the request was not executed.
type Response = Option<Result<Vec<u8>>>;

/// Sends a request to the coordinator, and returns the encoded response.
fn call_coordinator<'a>(term: &'a Term, request: &'a NodeRequest, limit: Duration) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        if !request.is_repeatable() {
            // Wait for a failover that is in progress, since a failed attempt is final.
            call_coordinator(term, &NodeRequest::Ping, limit).await?;
        }
        tokio::select! {
            biased;
            () = term.ended() => Err(term_ended()),
            response = call_active(term, request, limit) => response,
            () = sleep(limit) => Err(Error::new(SiteUnavailable, "the cluster coordinator did not respond in time")),
        }
    })
}

async fn call_active(term: &Term, request: &NodeRequest, limit: Duration) -> Result<Bytes> {
    let epoch = term.links.epoch();
    let is_repeatable = request.is_repeatable();
    let wrapped = NodeRequest::ForCoordinator(wire::encode_request(epoch, request)?.to_vec());
    let message = wire::encode_request(epoch, &wrapped)?;
    loop {
        let coordinator = term.links.coordinator();
        let response = tokio::select! {
            biased;
            response = send(term, coordinator.node, message.clone(), limit) => response,
            () = wait_until_unavailable(term, coordinator, is_repeatable) => Err(term_ended()),
        };
        match response.and_then(|response| wire::decode::<Response>(epoch, &response)) {
            Ok(Some(Err(error))) if is_repeatable && error.kind() == CoordinatorChanged => {}
            Ok(Some(result)) => return result.map(Bytes::from),
            Err(error) if !error.kind().is_outage() => return Err(error),
            Err(error) if !is_repeatable => return Err(term_ended().detail(error.message())),
            Ok(None) | Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Resolves when it is pointless to wait for a coordinator's response.
async fn wait_until_unavailable(term: &Term, coordinator: ElectedCoordinator, is_repeatable: bool) {
    term.links.wait_until_replaced(coordinator.epoch).await;
    if !is_repeatable {
        term.wait_for_view(|view| view.members.iter().all(|member| member.node != coordinator.node)).await;
    }
}

async fn send(term: &Term, node: NodeId, message: Bytes, limit: Duration) -> Result<Bytes> {
    if node == term.me.node {
        return term.local_handler()?.handle_call(node, message).await;
    }
    term.links.call(node, message, limit).await
}

/// Handles [`NodeRequest::ForCoordinator`]. A node that is taking over waits briefly until it is active.
pub(crate) async fn respond(term: &Term, from: NodeId, request: Vec<u8>) -> Result<Bytes> {
    let coordinator = term.links.coordinator();
    let mut response: Response = None;
    if coordinator.node == term.me.node
        && matches!(timeout(RPC_TIMEOUT, term.role.wait_until_active(coordinator.epoch)).await, Ok(Some(_)))
    {
        response = Some(term.local_handler()?.handle_call(from, request.into()).await.map(|bytes| bytes.to_vec()));
    }
    wire::encode(term.links.epoch(), &response)
}

impl Term {
    /// Sends a request to the active coordinator, which may be this node, and returns its response.
    ///
    /// # Errors
    /// As for [`Term::call`]. `CoordinatorChanged` if the term has ended, or if the coordinator failed during a
    /// request that cannot be repeated.
    pub(crate) async fn call_coordinator<T: DeserializeOwned>(&self, request: &NodeRequest) -> Result<T> {
        self.call_coordinator_with_timeout(request, COORDINATOR_TIMEOUT).await
    }

    /// Like [`Term::call_coordinator`], with the given timeout.
    pub(crate) async fn call_coordinator_with_timeout<T: DeserializeOwned>(
        &self,
        request: &NodeRequest,
        timeout: Duration,
    ) -> Result<T> {
        wire::decode(self.links.epoch(), &call_coordinator(self, request, timeout).await?)
    }
}
