//! The server side: dispatches the requests of a connection to the node's handlers.
//!
//! Site handlers run on the thread that received the request, because most of their work takes less time than a handoff
//! to another thread. All other handlers run on the workers.
//!
//! Invariant: a handler is never cancelled. It runs to completion even if the client gives up or is disconnected.

use super::call::{Call, asked, response};
use super::conversation::{end, hear, said, unheard};
use super::envelope::{Codec, Envelope};
use super::identity::{self, Identity, Own};
use super::severing::Whose;
use super::tls::Peer;
use crate::transport::hold;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::{Answerers, Conversation, Outgoing, Service, bounded};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tonic::Streaming;
use tonic::body::Body;

/// Returns true if another member of the cluster advertises the address.
type IsPeerAddress = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// Dispatches the requests of other nodes to handlers.
pub(super) struct Answering {
    pub own: Own,
    pub answerers: Answerers,
    pub codec: Codec,
    /// The runtime for handlers that may take longer.
    pub workers: Handle,
    pub is_peer_address: OnceLock<IsPeerAddress>,
}

impl Answering {
    /// Handles a request. Errors are returned as responses too.
    pub async fn respond(&self, request: Request<Incoming>, peer: &Peer, whose: &Whose) -> Response<Body> {
        if self.is_misdirected(&request) {
            let error = Error::new(ErrorKind::SiteUnavailable, "request was sent to the wrong node");
            let mut rejection = response(self.codec, one(Envelope::Error(error)));
            *rejection.status_mut() = StatusCode::MISDIRECTED_REQUEST;
            return rejection;
        }
        self.answer(request, peer, whose)
            .await
            .unwrap_or_else(|error| response(self.codec, one(Envelope::Error(error))))
    }

    /// True if the request was sent to another member's address.
    fn is_misdirected(&self, request: &Request<Incoming>) -> bool {
        let (Some(to), Some(is_peer_address)) = (request.uri().authority(), self.is_peer_address.get()) else {
            return false;
        };
        !self.own.advertises(to.as_str()) && is_peer_address(to.as_str())
    }

    async fn answer(&self, request: Request<Incoming>, peer: &Peer, whose: &Whose) -> Result<Response<Body>> {
        let (from, service, call) = self.admit(&request, peer)?;
        whose.get_or_init(|| from);
        let answerer = self.answerers.of(service)?.clone();
        let mut asked = asked(request.into_body());
        let opening = match asked.message().await {
            Ok(Some(Envelope::Message(opening))) => opening,
            Ok(_) => return Err(Error::new(ErrorKind::ProtocolViolation, "request has no message")),
            Err(status) => {
                let why = unheard(&status, &format!("node {from}"));
                return Err(Error::new(ErrorKind::SiteUnavailable, format!("could not receive request: {why}")));
            }
        };
        match call {
            Call::Ask => {
                let answering = async move { answerer.answer(from, opening).await };
                let answer = match service {
                    Service::Sites | Service::Groups => ToItsEnd::new(answering).await?,
                    _ => self.workers.spawn(answering).await.unwrap_or_else(|panic| Err(panicked(&panic)))?,
                };
                bounded(service, &answer)?;
                Ok(response(self.codec, one(Envelope::Message(answer))))
            }
            Call::Converse => {
                let (there, carrier) = Conversation::pair();
                let back = there.outgoing.clone();
                let holding = hold(answerer, from, opening, there);
                let holding = match service {
                    Service::Sites => holding.boxed(),
                    _ => self.workers.spawn(holding).map(drop).boxed(),
                };
                Ok(response(self.codec, converse(holding, from, asked, back, carrier)))
            }
        }
    }

    /// Authenticates and authorizes a request. Returns its sender, service and kind of call.
    fn admit(&self, request: &Request<Incoming>, peer: &Peer) -> Result<(NodeId, Service, Call)> {
        let from =
            request.headers().get(identity::HEADER).and_then(Identity::read).ok_or_else(|| {
                Error::new(ErrorKind::ProtocolViolation, "request does not identify the sending node")
            })?;
        peer.is(from.node)?;
        let path = request.uri().path();
        let (service, call) =
            Call::of(path).ok_or_else(|| Error::unsupported(format!("request path {path} is not supported")))?;
        self.own.admits(&from, service)?;
        Ok((from.node, service, call))
    }
}

fn panicked(panic: &JoinError) -> Error {
    Error::internal(format!("request handler panicked: {panic}"))
}

fn one(envelope: Envelope) -> impl Stream<Item = Envelope> + Send {
    stream::once(ready(envelope))
}

/// Runs a stream handler. Its messages form the response for as long as the client is receiving.
fn converse(
    holding: BoxFuture<'static, ()>,
    from: NodeId,
    mut asked: Streaming<Envelope>,
    back: Outgoing,
    Conversation { outgoing: to, incoming }: Conversation,
) -> Held {
    let (mut listening, deaf) = oneshot::channel::<()>();
    let hearing = async move {
        match hear(&mut asked, &format!("node {from}"), &to).await {
            Ok(()) => {
                drop((to, back));
                end(asked).await;
            }
            Err(error) => {
                // The client may still be able to receive the error.
                let _ = tokio::join!(to.fail(error.clone()), back.fail(error));
                listening.closed().await;
            }
        }
        drop(listening);
    };
    let held = ToItsEnd::new(async move {
        // Poll in this order, so that the handler processes a received message immediately.
        tokio::join!(biased; hearing, holding);
    });
    Held { held: Some(held), said: said(incoming).take_until(deaf).boxed() }
}

/// The response of a streaming call. Polling it also drives the handler, so a request and its response need no
/// additional task or thread wakeup.
struct Held {
    held: Option<ToItsEnd<()>>,
    said: BoxStream<'static, Envelope>,
}

impl Stream for Held {
    type Item = Envelope;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Envelope>> {
        if self.held.as_mut().is_some_and(|held| held.poll_unpin(cx).is_ready()) {
            self.held = None;
        }
        self.said.poll_next_unpin(cx)
    }
}

/// A future that continues in its own task if it is dropped before completion.
struct ToItsEnd<T: Send + 'static>(Option<Pin<Box<dyn Future<Output = T> + Send>>>);

impl<T: Send + 'static> ToItsEnd<T> {
    fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        ToItsEnd(Some(Box::pin(work)))
    }
}

impl<T: Send + 'static> Future for ToItsEnd<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Take the future out while polling it, so that it is not spawned after a panic.
        let mut work = self.0.take().expect("the future is not polled after completion");
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            self.0 = Some(work);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for ToItsEnd<T> {
    fn drop(&mut self) {
        // Without a runtime the process is exiting.
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work);
        }
    }
}
