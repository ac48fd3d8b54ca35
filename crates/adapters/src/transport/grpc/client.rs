//! The client side. Each event loop has one connection to each address, opened on first use and reopened if it is lost.

use super::Options;
use super::call::{Call, answered};
use super::connection::{Connection, connect};
use super::conversation::{end, hear, reason, said, unheard};
use super::envelope::Envelope;
use super::identity::Own;
use crate::nearby::Nearby;
use atoll_macros::dyn_async;
use atoll_model::ClusterId;
use atoll_ports::transport::{Conversation, Failure, Service, Transport, bounded};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::{StreamExt, stream};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;
use tonic::body::Body;

/// The shortest request timeout whose expiry causes the node's connections to be replaced.
const PATIENCE: Duration = Duration::from_secs(1);

/// A node's gRPC client for reaching other nodes.
pub struct GrpcTransport(Arc<Ways>);

struct Ways {
    options: Options,
    own: Own,
    /// The connections of each event loop, by address.
    ways: Nearby<Mutex<HashMap<String, Way>>>,
    /// The tasks of all connections to each address, including connections that no longer accept new calls.
    tasks: Mutex<HashMap<String, Vec<AbortHandle>>>,
}

/// The state of a connection. A failed connection attempt is removed from the table.
enum Way {
    Open(Connection),
    Making(Shared<BoxFuture<'static, Result<Connection, Failure>>>),
}

impl GrpcTransport {
    /// Creates the client. Connections are opened on demand.
    pub fn new(options: Options) -> Self {
        GrpcTransport(Arc::new(Ways { own: options.own(), options, ways: Nearby::default(), tasks: Mutex::default() }))
    }

    /// Sets the node's cluster. Until then it may call only the service needed for joining, [`Service::Consensus`].
    pub fn belongs_to(&self, cluster: ClusterId) {
        self.0.own.belongs_to(cluster);
    }
}

impl fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcTransport").field("options", &self.0.options).finish_non_exhaustive()
    }
}

#[dyn_async]
impl Transport for GrpcTransport {
    async fn ask(&self, address: &str, service: Service, question: Bytes, within: Duration) -> Result<Bytes, Failure> {
        bounded(service, &question).map_err(Failure::Unreached)?;
        let deadline = Instant::now() + within;
        let late = || format!("no response within {within:?}");
        let connection = timeout_at(deadline, self.0.connection(address));
        let connection = connection.await.map_err(|_| Failure::unreached(address, late()))??;
        let question = stream::once(ready(Envelope::Message(question)));
        let codec = self.0.options.codec();
        let request = Call::Ask.request(&connection.authority, service, self.0.own.header(), codec, question);
        let answer = async {
            match self.0.send(address, connection, request).await?.message().await {
                Ok(Some(Envelope::Message(answer))) => Ok(answer),
                Ok(Some(Envelope::Error(error))) => Err(Failure::Answered(error)),
                Ok(Some(Envelope::End) | None) => Err(Failure::lost(address, "connection was closed")),
                Err(status) => Err(Failure::lost(address, unheard(&status, &format!("the node at {address}")))),
            }
        };
        timeout_at(deadline, answer).await.unwrap_or_else(|_| {
            if within >= PATIENCE {
                self.0.doubt(address);
            }
            Err(Failure::lost(address, late()))
        })
    }

    async fn converse(&self, address: &str, service: Service, opening: Bytes) -> Result<Conversation, Failure> {
        bounded(service, &opening).map_err(Failure::Unreached)?;
        let connection = self.0.connection(address).await?;
        let (here, carrier) = Conversation::pair();
        let (listening, deaf) = oneshot::channel::<()>();
        let (speaking, over) = oneshot::channel::<()>();
        let envelopes = stream::once(ready(Envelope::Message(opening)))
            .chain(said(carrier.incoming))
            // This yields nothing, but keeps the HTTP/2 stream open while the local side is receiving.
            .chain(stream::once(deaf).filter_map(|_| ready(None)))
            .take_until(over);
        let codec = self.0.options.codec();
        let request = Call::Converse.request(&connection.authority, service, self.0.own.header(), codec, envelopes);
        let (ways, address, to) = (self.0.clone(), address.to_owned(), carrier.outgoing);
        tokio::spawn(async move {
            let heard = match ways.send(&address, connection, request).await {
                Ok(mut answers) => hear(&mut answers, &format!("the node at {address}"), &to).await.map(|()| answers),
                Err(failure) => Err(failure.error()),
            };
            match heard {
                Ok(answers) => {
                    drop((to, listening));
                    end(answers).await;
                    drop(speaking);
                }
                Err(error) => {
                    drop(speaking);
                    let _ = to.fail(error).await;
                }
            }
        });
        Ok(here)
    }

    fn give_up(&self, address: &str) {
        // The next caller finds the connections closed and replaces them.
        let tasks = self.0.tasks.lock().remove(address);
        tasks.into_iter().flatten().for_each(|task| task.abort());
    }
}

impl Ways {
    /// Returns the connection to an address, opening it if necessary. Concurrent callers share one attempt.
    async fn connection(self: &Arc<Self>, address: &str) -> Result<Connection, Failure> {
        let making = {
            let ways = self.ways.get();
            let mut ways = ways.lock();
            match ways.get(address) {
                Some(Way::Open(connection)) if !connection.requests.is_closed() => return Ok(connection.clone()),
                Some(Way::Making(making)) if making.peek().is_none() => making.clone(),
                _ => {
                    // Remove closed connections, because addresses change as nodes join and leave.
                    ways.retain(|_, way| !matches!(way, Way::Open(connection) if connection.requests.is_closed()));
                    let making = self.clone().make(address.to_owned()).boxed().shared();
                    ways.insert(address.to_owned(), Way::Making(making.clone()));
                    making
                }
            }
        };
        making.await
    }

    /// Stops using the existing connections to an unresponsive node, on all event loops, because they may be dead.
    /// Later calls open new ones.
    fn doubt(&self, address: &str) {
        for ways in self.ways.all() {
            let mut ways = ways.lock();
            if matches!(ways.get(address), Some(Way::Open(_))) {
                ways.remove(address);
            }
        }
    }

    /// Connects in a separate task, so that the attempt can complete even if every caller times out first.
    async fn make(self: Arc<Self>, address: String) -> Result<Connection, Failure> {
        let to = address.clone();
        let making = tokio::spawn(async move {
            let made = connect(&address, &self.options).await;
            if let Ok(connection) = &made {
                let mut tasks = self.tasks.lock();
                tasks.retain(|_, tasks| {
                    tasks.retain(|task| !task.is_finished());
                    !tasks.is_empty()
                });
                tasks.entry(address.clone()).or_default().push(connection.task.clone());
            }
            let ways = self.ways.get();
            let mut ways = ways.lock();
            match &made {
                Ok(connection) => drop(ways.insert(address, Way::Open(connection.clone()))),
                Err(_) => drop(ways.remove(&address)),
            }
            made
        });
        making.await.unwrap_or_else(|panic| Err(Failure::unreached(&to, panic)))
    }

    /// Sends a request and waits for the response headers. If the connection was closed before the request was sent,
    /// retries once on a new one.
    async fn send(
        self: &Arc<Self>,
        address: &str,
        mut connection: Connection,
        mut request: Request<Body>,
    ) -> Result<Streaming<Envelope>, Failure> {
        for _ in 0..2 {
            match connection.requests.try_send_request(request).await {
                Ok(response) if response.status() == StatusCode::MISDIRECTED_REQUEST => {
                    // The next connection resolves the name again.
                    self.doubt(address);
                    return Err(Failure::unreached(address, "the address belongs to another node"));
                }
                Ok(response) => return Ok(answered(response)),
                Err(mut error) => match error.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(Failure::lost(address, reason(error.error()))),
                },
            }
            connection = self.connection(address).await?;
        }
        Err(Failure::unreached(address, "the node keeps closing its connections"))
    }
}
