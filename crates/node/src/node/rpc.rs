//! Handles requests from the other nodes of a term.

use super::Node;
use crate::background::cluster_coordinator::reload_catalog;
use crate::background::{replicas, splits};
use crate::cluster::term::wire::{self, StreamRequest};
use crate::cluster::term::{NodeRequest, RemoteReader, routing, term_ended};
use crate::shared::change_log;
use crate::shared::publish;
use crate::sites::hosts;
use crate::snapshots;
use atoll_macros::dyn_async;
use atoll_model::{Error, NodeId, Result};
use atoll_ports::cluster::{Maintenance as _, RebalanceRequest};
use atoll_ports::transport::{RpcHandler, RpcStream};
use bytes::Bytes;

#[dyn_async]
impl RpcHandler for Node {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let node = &self.context;
        let term = node.role.term.as_ref().ok_or_else(term_ended)?;
        let epoch = term.links().epoch();
        match wire::decode(epoch, &request)? {
            NodeRequest::CatalogDelta(delta, dropped) => {
                wire::encode(epoch, &publish::apply_received_delta(node, &delta, dropped).await?)
            }
            NodeRequest::DiscardSequenceRange(sequence) => {
                node.sequence_ranges.discard(sequence);
                wire::encode(epoch, &())
            }
            NodeRequest::Waiters(request) => wire::encode(epoch, &node.waiters.respond(from, request)),
            NodeRequest::Purged(purged) => {
                node.catalog.remove_completed_purges(&purged);
                wire::encode(epoch, &())
            }
            NodeRequest::UnappliedCommits(participants) => {
                term.mark_unapplied(Some(&participants));
                wire::encode(epoch, &())
            }
            NodeRequest::CheckConsistency { others, new, max_age } => {
                wire::encode(epoch, &node.coordinator.is_consistent_within(&others, &[new], max_age))
            }
            NodeRequest::CheckMutualConsistency { participants, max_age } => {
                wire::encode(epoch, &node.coordinator.is_consistent_within(&participants, &participants, max_age))
            }
            NodeRequest::OldestCatalog => {
                wire::encode(epoch, &node.active.oldest_catalog(node.catalog.current.load().version()))
            }
            NodeRequest::MarkStale(site) => wire::encode(epoch, &self.admin.wait_until_marked_stale(site).await?),
            NodeRequest::BackfillError(fragment, site) => {
                let failure = self
                    .splits
                    .abort_error(fragment)
                    .or_else(|| replicas::backfill_error(&self.replicas, (fragment, site)));
                wire::encode(epoch, &failure)
            }
            NodeRequest::Repair(repair) => wire::encode(epoch, &self.admin.repair(repair).await?),
            NodeRequest::InterruptLayoutChange(change) => {
                self.splits.interrupt(change);
                wire::encode(epoch, &())
            }
            NodeRequest::Notify(sender, number, notifications) => {
                node.notifications.receive(sender, number, &notifications);
                let can_be_omitted = node.notifications.can_be_omitted_by(sender, term);
                wire::encode(epoch, &can_be_omitted.then(|| node.coordinator.me()))
            }
            NodeRequest::Listening(member) => {
                node.notifications.record_audience(member, true);
                wire::encode(epoch, &())
            }
            NodeRequest::Monitor(request) => Box::pin(self.monitor.respond(epoch, request)).await,
            NodeRequest::Stamp => wire::encode(epoch, &node.commits.commit_stamp().await?),
            NodeRequest::Slots(request) => wire::encode(epoch, &Box::pin(self.slots.respond(request)).await?),
            NodeRequest::Superseded(by) => {
                node.fence.report(atoll_ports::cluster::FenceCheck::Superseded(by));
                wire::encode(epoch, &())
            }
            NodeRequest::DrainCommits => wire::encode(epoch, &change_log::drain_local(node).await?),
            NodeRequest::UncapturedWriters(log) => wire::encode(epoch, &change_log::has_uncaptured_writers(node, log)),
            NodeRequest::Hosts(request) => Box::pin(hosts::respond(&node.sites.hosts, epoch, request)).await,
            NodeRequest::Member(group, request) => {
                Box::pin(node.sites.hosts.respond_as_member(epoch, group, request)).await
            }
            NodeRequest::Moves => wire::encode(epoch, &self.views.local_moves()),
            NodeRequest::Rebalance { leaving: drained_node, remove, wait } => {
                wire::encode(epoch, &self.admin.rebalance(RebalanceRequest { drained_node, remove, wait }).await?)
            }
            NodeRequest::Transactions => wire::encode(epoch, &self.views.local_transactions()),
            NodeRequest::Waits => wire::encode(epoch, &node.deadlocks().local_waits()),
            NodeRequest::ClusterLocks => wire::encode(epoch, &node.deadlocks().local_cluster_locks()),
            NodeRequest::EndedTransactions => wire::encode(epoch, &node.coordinator.ended_transactions()),
            NodeRequest::CommitTimestamps => wire::encode(epoch, &node.coordinator.commit_timestamps()),
            NodeRequest::Resolve(name, commit) => wire::encode(epoch, &self.admin.resolve(&name, commit).await?),
            NodeRequest::NextValues(sequence, count) => {
                wire::encode(epoch, &self.sequences.serve_next(sequence, count).await?)
            }
            NodeRequest::SetSequence(sequence, value, called) => {
                wire::encode(epoch, &self.sequences.serve_set(sequence, value, called).await?)
            }
            NodeRequest::AcquireAdvisory(incarnation, lock) => {
                wire::encode(epoch, &self.advisory.try_acquire_for(incarnation, lock).await?)
            }
            NodeRequest::ReleaseAdvisory(incarnation, locks) => {
                wire::encode(epoch, &self.advisory.release_for(incarnation, &locks).await?)
            }
            NodeRequest::AdvisoryLocks(incarnation) => wire::encode(epoch, &self.advisory.locks_of(incarnation)),
            NodeRequest::Ping => wire::encode(epoch, &term.links().is_store_busy()),
            NodeRequest::ForCoordinator(request) => routing::respond(term, from, request).await,
            NodeRequest::ReloadCatalog => wire::encode(epoch, &reload_catalog(node).await?),
            NodeRequest::Loads(tables) => wire::encode(epoch, &node.meters.read(tables.as_deref())),
            NodeRequest::StopWriters(tables) => {
                node.writer_gate.close_for(tables);
                wire::encode(epoch, &())
            }
            NodeRequest::CpuCounters => wire::encode(epoch, &splits::cpu_counters(node)),
            NodeRequest::HoldSnapshot(oldest) => {
                node.snapshots.hold_for(from, oldest);
                wire::encode(epoch, &())
            }
            NodeRequest::ExportedSnapshot { transaction, number, known } => {
                wire::encode(epoch, &snapshots::export::respond(node, transaction, number, known)?)
            }
            NodeRequest::CloseReaderGate(gate) => wire::encode(epoch, &crate::transaction::close_gate(node, gate)?),
            NodeRequest::AwaitReaderGate(gate) => wire::encode(epoch, &node.reader_gates.poll(gate).await),
            NodeRequest::ReaderGates => wire::encode(epoch, &node.reader_gates.all()),
            NodeRequest::TransactionStatus(id) => wire::encode(epoch, &node.statuses.local_status(id)),
            NodeRequest::TransactionIds(recipient, request) => {
                Box::pin(crate::transaction::respond_about_ids(node, epoch, recipient, request)).await
            }
            NodeRequest::ResetLoads => {
                node.meters.reset();
                wire::encode(epoch, &())
            }
            NodeRequest::RetiredCatalog
            | NodeRequest::RetiredCatalogFormat
            | NodeRequest::RetiredDrainUntimedCommits
            | NodeRequest::RetiredGroups
            | NodeRequest::RetiredElect => {
                Err(Error::unsupported("message from a node of an earlier release is not supported"))
            }
            NodeRequest::SequencePosition(sequence) => {
                wire::encode(epoch, &self.sequences.serve_position(sequence).await?)
            }
        }
        .inspect_err(|error| tracing::debug!(node = %from, %error, "could not handle a request from another node"))
    }

    async fn handle_stream(&self, from: NodeId, request: Bytes, stream: RpcStream) -> Result<()> {
        let node = &self.context;
        let term = node.role.term.as_ref().ok_or_else(term_ended)?;
        let handler = async {
            match wire::decode(term.links().epoch(), &request)? {
                StreamRequest::Enter { writer } => Box::pin(self.cluster_coordinator.admit(from, writer, stream)).await,
                StreamRequest::Resume(resumption) => {
                    Box::pin(self.cluster_coordinator.resume(resumption, stream)).await
                }
                StreamRequest::Read(participants) => {
                    node.coordinator
                        .serve_remote_reader(participants, RemoteReader::new(term.links().epoch(), stream))
                        .await
                }
            }
        };
        tokio::select! {
            result = handler => result,
            () = term.ended() => Err(term_ended()),
        }
    }
}
