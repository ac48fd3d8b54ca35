//! The side that asks: for each event loop a connection to each address, made when it is first needed, and again when it was lost.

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

/// Who waits for less than this learns nothing about the node that does not answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// The way of a node to others.
pub struct GrpcTransport(Arc<Ways>);

struct Ways {
    options: Options,
    own: Own,
    /// By address.
    ways: Nearby<Mutex<HashMap<String, Way>>>,
    /// The tasks of all connections to an address, also of those that are not begun anything on any more.
    tasks: Mutex<HashMap<String, Vec<AbortHandle>>>,
}

/// How far a connection is. One that could not be made is not in the table.
enum Way {
    Open(Connection),
    Making(Shared<BoxFuture<'static, Result<Connection, Failure>>>),
}

impl GrpcTransport {
    /// The way of the node that has these options. Nothing is connected before it is needed.
    pub fn new(options: Options) -> Self {
        GrpcTransport(Arc::new(Ways { own: options.own(), options, ways: Nearby::default(), tasks: Mutex::default() }))
    }

    /// From now on this node is of a cluster. Before, it may only ask for what joining takes, [`Service::Consensus`].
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
        let late = || format!("no answer within {within:?}");
        let connection = timeout_at(deadline, self.0.connection(address));
        let connection = connection.await.map_err(|_| Failure::unreached(address, late()))??;
        let question = stream::once(ready(Envelope::Message(question)));
        let codec = self.0.options.codec();
        let request = Call::Ask.request(&connection.authority, service, self.0.own.header(), codec, question);
        let answer = async {
            match self.0.send(address, connection, request).await?.message().await {
                Ok(Some(Envelope::Message(answer))) => Ok(answer),
                Ok(Some(Envelope::Error(error))) => Err(Failure::Answered(error)),
                Ok(Some(Envelope::End) | None) => Err(Failure::lost(address, "the connection has ended")),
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
            // Says nothing, but keeps the stream open while somebody listens here.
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
        // They are found to be closed by whoever wants them next.
        let tasks = self.0.tasks.lock().remove(address);
        tasks.into_iter().flatten().for_each(|task| task.abort());
    }
}

impl Ways {
    /// The connection to an address: the one that is there, or a new one, for which all who want it wait together.
    async fn connection(self: &Arc<Self>, address: &str) -> Result<Connection, Failure> {
        let making = {
            let ways = self.ways.get();
            let mut ways = ways.lock();
            match ways.get(address) {
                Some(Way::Open(connection)) if !connection.requests.is_closed() => return Ok(connection.clone()),
                Some(Way::Making(making)) if making.peek().is_none() => making.clone(),
                _ => {
                    // Nodes come and go, and so do their addresses.
                    ways.retain(|_, way| !matches!(way, Way::Open(connection) if connection.requests.is_closed()));
                    let making = self.clone().make(address.to_owned()).boxed().shared();
                    ways.insert(address.to_owned(), Way::Making(making.clone()));
                    making
                }
            }
        };
        making.await
    }

    /// The node does not answer. Whoever begins something from now on has new connections: those that there are may never bring anything again, on any event loop.
    fn doubt(&self, address: &str) {
        for ways in self.ways.all() {
            let mut ways = ways.lock();
            if matches!(ways.get(address), Some(Way::Open(_))) {
                ways.remove(address);
            }
        }
    }

    /// Makes a connection in a task of its own: those who wait may have less time than it takes, again and again.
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

    /// Sends a request, and waits for the beginning of its answers. A connection that turns out to be closed gives back what it has not sent, and
    /// another is made, once.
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
                    return Err(Failure::unreached(address, "the address leads to another node"));
                }
                Ok(response) => return Ok(answered(response)),
                Err(mut error) => match error.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(Failure::lost(address, reason(error.error()))),
                },
            }
            connection = self.connection(address).await?;
        }
        Err(Failure::unreached(address, "it closes its connections"))
    }
}
