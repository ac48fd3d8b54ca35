//! Carries the reports of [`atoll_protocol::reset`] from a damaged node to one that can answer them.
//!
//! The damaged node only makes calls, so it needs neither its store nor a listener.
//!
//! Invariant: a verdict other than `Outdated` is returned only after its ledger is committed.

mod identity;

pub use identity::NodeIdentity;

use crate::consensus::Consensus;
use crate::marks::Roster;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, clock};
use atoll_ports::transport::{RpcError, RpcHandler, Service, Transport};
use atoll_protocol::reset::{Evidence, Report, Situation, Verdict};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for an answer, which waits for every replica group of the node.
const RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of times that a report is sent while its version is outdated.
const MAX_ATTEMPTS: usize = 3;

#[derive(Serialize, Deserialize)]
struct Answer {
    verdict: Verdict,
    /// The version for the node's next report.
    version: u64,
}

/// The running cluster, as the node that answers a report sees it.
#[dyn_async]
pub trait Examiner: Send + Sync {
    /// Finds out what the cluster has without `node`.
    ///
    /// # Errors
    /// Fails if this node is not in a term.
    async fn examine(&self, node: NodeId) -> Result<Evidence>;

    /// Makes sure that the cluster cannot come to depend on a replica of `node` again.
    ///
    /// # Errors
    /// Fails if it depends on one.
    async fn retire(&self, node: NodeId) -> Result<()>;
}

/// Answers reports. It must be registered as the handler of [`Service::Resets`].
pub struct ReportHandler {
    /// This node's replica of the cluster's state.
    pub consensus: Arc<Consensus>,
    /// The source of evidence.
    pub examiner: Arc<dyn Examiner>,
}

#[dyn_async]
impl RpcHandler for ReportHandler {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let report: Report = wire::decode(&request)?;
        let mut change = self.consensus.begin_ledger_change().await?;
        if self.consensus.address(from).is_none() {
            let message = format!("node {from} is not a member of the cluster");
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
        let needs_evidence = report.situation != Situation::Found && report.version == change.ledger.version_of(from);
        let evidence = if needs_evidence { self.examiner.examine(from).await? } else { Evidence::default() };
        let verdict = change.ledger.handle(from, &report, &evidence, clock::now());
        if report.situation == Situation::Stopped && verdict == Verdict::Accepted {
            self.examiner.retire(from).await?;
        }
        let answer = if self.consensus.commit_ledger_change(&change).await? {
            Answer { verdict, version: change.ledger.version_of(from) }
        } else {
            Answer { verdict: Verdict::Outdated, version: self.consensus.resets().version_of(from) }
        };
        wire::encode(&answer)
    }
}

/// Sends the reports of a damaged node.
pub struct Reporter {
    me: NodeId,
    transport: Arc<dyn Transport>,
    error: String,
    version: u64,
}

impl Reporter {
    /// Creates the reporter for `damage` in the store of node `me`.
    pub fn new(me: NodeId, transport: Arc<dyn Transport>, damage: &Error) -> Reporter {
        Reporter { me, transport, error: damage.message().to_owned(), version: 0 }
    }

    /// Sends a report to each voter in turn, until one answers. This node comes last, and only if it is running.
    ///
    /// # Errors
    /// The last error of a voter that has responded, or else `SiteUnavailable`.
    pub async fn send(&mut self, roster: &Roster, situation: Situation) -> Result<Verdict> {
        let mut voters: Vec<NodeId> = roster.voters.iter().copied().filter(|voter| *voter != self.me).collect();
        voters.extend((situation != Situation::Stopped).then_some(self.me));
        let mut failure = Error::new(ErrorKind::SiteUnavailable, "no other node of the cluster responds");
        for voter in voters {
            let Some(address) = roster.addresses.get(&voter) else { continue };
            match self.call(address, situation).await {
                Ok(verdict) => return Ok(verdict),
                Err(RpcError::Remote(error)) => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn call(&mut self, address: &str, situation: Situation) -> Result<Verdict, RpcError> {
        for _ in 0..MAX_ATTEMPTS {
            let report = Report { error: self.error.clone(), situation, version: self.version };
            let request = wire::encode(&report).map_err(RpcError::Unreachable)?;
            let response = self.transport.call(address, Service::Resets, request, RPC_TIMEOUT).await?;
            let answer: Answer = wire::decode(&response).map_err(RpcError::NoResponse)?;
            self.version = answer.version;
            if answer.verdict != Verdict::Outdated {
                return Ok(answer.verdict);
            }
        }
        Ok(Verdict::Outdated)
    }
}
