//! Sends Raft messages over the transport between nodes.
//!
//! Openraft abandons an append after one heartbeat interval and resends it. An append that takes longer, because it is
//! large or the follower's disk is slow, would therefore never complete. While it is in flight, the follower would also
//! get no other sign that the leader is alive. An append with entries therefore keeps running until it gets a response,
//! heartbeats are sent alongside it, and its retries wait for the same response.

use super::entry::{LogId, Types};
use super::message::{Appended, Installed, Question, Voted};
use crate::wire;
use atoll_ports::transport::{Failure, Service, Transport};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Vote};
use serde::de::DeserializeOwned;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Timeout for an append with entries.
const ARRIVES: Duration = Duration::from_secs(30);

/// The factory for connections to other replicas.
pub(super) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    /// Delay before an unreachable node is contacted again.
    pub(super) pause: Duration,
}

/// The connection to one replica.
pub(super) struct Link {
    way: Way,
    target: u64,
    /// An append that Raft abandoned before its response arrived.
    under_way: Option<UnderWay>,
}

#[derive(Clone)]
struct Way {
    transport: Arc<dyn Transport>,
    address: String,
    pause: Duration,
}

struct UnderWay {
    append: Append,
    answer: JoinHandle<Result<Appended, Unreachable>>,
}

/// The identity of an append: the leader's vote, the preceding entry and the last entry.
type Append = (Vote<u64>, Option<LogId>, Option<LogId>);

type Failed<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        let way = Way { transport: self.transport.clone(), address: node.addr.clone(), pause: self.pause };
        Link { way, target, under_way: None }
    }
}

impl Way {
    async fn ask<T: DeserializeOwned>(&self, question: &Question, within: Duration) -> Result<T, Unreachable> {
        let answered = async {
            let question = wire::encode(question).map_err(Failure::Answered)?;
            let answer = self.transport.ask(&self.address, Service::Consensus, question, within).await?;
            wire::decode(&answer).map_err(Failure::Answered)
        };
        answered.await.map_err(|failure| Unreachable::new(&failure))
    }

    async fn append(self, rpc: AppendEntriesRequest<Types>) -> Result<Appended, Unreachable> {
        let heartbeat = Question::Append(AppendEntriesRequest { entries: vec![], ..rpc.clone() });
        let append = Question::Append(rpc);
        let mut answer = pin!(self.ask(&append, ARRIVES));
        loop {
            tokio::select! {
                answer = &mut answer => return answer,
                () = sleep(self.pause) => {
                    // The response to the heartbeat is not needed.
                    let _ = self.ask::<Appended>(&heartbeat, self.pause).await;
                }
            }
        }
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<Appended, Failed> {
        let Some(last) = rpc.entries.last() else {
            return Ok(self.way.ask(&Question::Append(rpc), option.hard_ttl()).await?);
        };
        let append = (rpc.vote, rpc.prev_log_id, Some(last.log_id));
        let under_way = self.under_way.take().filter(|under_way| under_way.append == append);
        let begin = || UnderWay { append, answer: tokio::spawn(self.way.clone().append(rpc)) };
        // Store the append in `self`, because this call may be cancelled at any time.
        let under_way = self.under_way.insert(under_way.unwrap_or_else(begin));
        let answer = (&mut under_way.answer).await;
        self.under_way = None;
        Ok(answer.unwrap_or_else(|panic| Err(Unreachable::new(&panic)))?)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<Voted, Failed> {
        Ok(self.way.ask(&Question::Vote(rpc), option.hard_ttl()).await?)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failed<InstallSnapshotError>> {
        let installed: Installed = self.way.ask(&Question::Install(rpc), option.hard_ttl()).await?;
        installed.map_err(|mismatch| {
            let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
            RPCError::RemoteError(RemoteError::new(self.target, error))
        })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.way.pause))
    }
}
