//! The server's end of a framed connection: starts a handler for each channel.
//!
//! The handlers of sites, replica groups and timestamps run on the runtime that received the request, because most of
//! their work takes less time than a handoff to another thread. All other handlers run on the worker runtime.
//!
//! Invariant: a handler is never cancelled. It runs to completion even if the client times out or is disconnected.

use super::driver::{Driver, Link};
use super::endpoint::Endpoint;
use super::multiplexer::{Event, Multiplexer, Role};
use crate::transport::run_stream_handler;
use crate::transport::sockets::Connection;
use crate::transport::tcp::Options;
use crate::transport::tcp::dispatch::Dispatcher;
use crate::transport::tcp::envelope::Envelope;
use crate::transport::tcp::identity::Identity;
use crate::transport::tcp::traffic::CallKind;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::task::{self, TaskScope};
use atoll_ports::transport::{RpcHandler, Service, check_message_size};
use bytes::Bytes;
use metrics::Counter;
use std::sync::Arc;
use tokio::sync::watch;

/// Serves a connection until it ends. Dropping this future closes it.
pub(in crate::transport::tcp) async fn serve(
    socket: Box<dyn Connection>,
    carries_data: bool,
    dispatcher: Dispatcher,
    options: &Options,
    mut stopping: watch::Receiver<bool>,
) {
    let name = format!("connection from {}", dispatcher.client_address);
    let link = Link::new(Role::Server, options.codec());
    let mut acceptor = Acceptor { link: link.clone(), dispatcher, identity: None, target: String::new() };
    let driver = Driver::new(link.clone(), socket, options, move |event| acceptor.handle(event));
    let tasks = options.event_loop.clone().filter(|_| carries_data).map(TaskScope::on).unwrap_or_default();
    let mut task = tasks.spawn(driver.run(name)).abort_on_drop();
    tokio::select! {
        _ = &mut task => return,
        _ = stopping.changed() => link.with(Multiplexer::drain),
    }
    let _ = task.await;
}

/// Accepts or rejects the channels that a client opens.
struct Acceptor {
    link: Arc<Link>,
    dispatcher: Dispatcher,
    identity: Option<Identity>,
    /// The address that the client has dialed.
    target: String,
}

impl Acceptor {
    fn handle(&mut self, event: Event) {
        match event {
            Event::Identity(text) => {
                self.identity = Identity::parse(&text);
                if let Some(identity) = &self.identity {
                    self.link.peer.get_or_init(|| format!("node {}", identity.node));
                }
            }
            Event::Target(address) => self.target = address,
            Event::Opened { id, service, call } => self.accept(Endpoint::new(self.link.clone(), id), service, call),
            Event::Misdirected => {}
        }
    }

    fn accept(&self, endpoint: Endpoint, service: Result<Service, String>, call: CallKind) {
        if self.dispatcher.is_misdirected(&self.target) {
            return endpoint.reject_as_misdirected();
        }
        let service = match service {
            Ok(service) => service,
            Err(name) => return endpoint.finish(Err(Error::unsupported(format!("service {name} is not supported")))),
        };
        let (from, handler) = match self.dispatcher.admit(self.identity.as_ref(), service, call) {
            Ok(admitted) => admitted,
            Err(error) => return endpoint.finish(Err(error)),
        };
        let workers = &self.dispatcher.node.workers;
        match (call, service) {
            (CallKind::Unary, Service::Timestamps) => {
                drop(task::spawn_unboxed(serve_call(endpoint, handler, from, service)))
            }
            (CallKind::Unary, _) => drop(workers.spawn_unboxed(serve_call(endpoint, handler, from, service))),
            (CallKind::Streaming, Service::Sites | Service::Groups) => {
                drop(task::spawn_unboxed(serve_stream(endpoint, handler, from)))
            }
            (CallKind::Streaming, _) => drop(workers.spawn_unboxed(serve_stream(endpoint, handler, from))),
        }
    }
}

/// Responds to a call. A panic drops the endpoint, so the client learns that the outcome is unknown.
async fn serve_call(endpoint: Endpoint, handler: Arc<dyn RpcHandler>, from: NodeId, service: Service) {
    let Some(request) = first_message(&endpoint).await else { return };
    let response = handler.handle_call(from, request).await;
    endpoint.finish(response.and_then(|response| check_message_size(service, &response).map(|()| response)));
}

async fn serve_stream(endpoint: Endpoint, handler: Arc<dyn RpcHandler>, from: NodeId) {
    let Some(opening) = first_message(&endpoint).await else { return };
    run_stream_handler(handler, from, opening, endpoint.into_stream(Counter::noop())).await;
}

/// Waits for a channel's first message, and responds with an error if there is none.
async fn first_message(endpoint: &Endpoint) -> Option<Bytes> {
    let error = match endpoint.receive().await {
        Ok(Envelope::Message(message)) => return Some(message),
        Ok(_) => Error::new(ErrorKind::ProtocolViolation, "request has no message"),
        Err(reason) => Error::new(ErrorKind::SiteUnavailable, format!("could not receive request: {reason}")),
    };
    endpoint.finish(Err(error));
    None
}
