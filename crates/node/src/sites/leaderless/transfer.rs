//! Transfers of changes between two replicas of a leaderless table, in the same process or on different nodes.
//!
//! A *stale* replica has lost writes and does not serve. A *stand-in* is a site that stores writes for an unavailable
//! replica (hinted handoff).
//!
//! Transferred rows are visible before the transfer ends. A replica therefore also has a *horizon*, an upper bound on
//! the writes that it may contain. Its *floor* is the clock up to which it has collected garbage. It rejects a transfer
//! from a snapshot below that floor, so delayed messages and old stand-ins are harmless.
//!
//! Invariant: a replica sends nothing if it has lost commits that the receiver has seen, because its later writes would
//! hide the loss.

use super::Replicator;
use super::layout::{Layout, LeaderlessFragment, LeaderlessReplicaId, LocalReplica, unavailable};
use super::wire::{FirstResponse, TransferOpenRequest, decode, encode};
use atoll_model::leaderless::{ReplicaRole, TransferChunk, TransferHeader, TransferItemKind, TransferRequest};
use atoll_model::{Error, ErrorKind, Result, SiteId, probes};
use atoll_ports::leaderless::TransferChunks;
use atoll_ports::task::delay_point;
use atoll_ports::transport::{Incoming, Outgoing, RpcStream};
use atoll_protocol::leaderless::AllocationStatus;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for sending or receiving one chunk of a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

impl Replicator {
    /// Pulls changes from `source` into a local replica. The caller must hold the replica's maintenance lock.
    pub(super) async fn pull(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        source: SiteId,
        request: TransferRequest,
    ) -> Result<()> {
        let opening = TransferOpenRequest::Transfer((fragment_info.id(), source), request.clone());
        let outcome = match self.open_transfer(layout, source, opening).await {
            Ok(source) => self.receive(fragment_info, local, &request, source).await,
            Err(error) => Err(error),
        };
        outcome.inspect_err(|_| local.merged_chunks.store(0, Ordering::Relaxed))
    }

    /// Merges all rows of the stale replica on `site` into a stale local replica, which stays stale. The caller must
    /// hold the local replica's maintenance lock.
    pub(super) async fn pull_stale(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        site: SiteId,
    ) -> Result<()> {
        let replica = fragment_info.replica(local.site);
        let mut source =
            self.open_transfer(layout, site, TransferOpenRequest::StaleRows((fragment_info.id(), site))).await?;
        let (mut header, mut chunk) = decode::<FirstResponse>(&source.next().await?)?.ok_or_else(interrupted_error)?;
        // Use the source's horizon, the upper bound of all changes that it has, as its clock. This includes the rows
        // that the source received in an unfinished transfer.
        header.progress.clock = header.progress.horizon.clone();
        loop {
            // Clear the flag, because a final chunk would mark the replica complete before it has the rows of the
            // remaining replicas.
            let is_last = std::mem::take(&mut chunk.is_last);
            self.store.merge(&replica, &TransferRequest::Everything, &header, chunk).await?;
            if is_last {
                return Ok(());
            }
            chunk = decode::<TransferChunk>(&source.next().await?)?;
        }
    }

    /// Starts a transfer from a local or remote site.
    async fn open_transfer<'a>(
        &self,
        layout: &'a Layout,
        site: SiteId,
        opening: TransferOpenRequest,
    ) -> Result<TransferStream<'a>> {
        let (Some(node), Some(link)) = (layout.node_of(site), layout.link_to(site)) else {
            let (receiver, sender) = RpcStream::pair();
            let this = self.to_arc();
            self.tasks.spawn(async move {
                if let Err(error) = this.serve_transfer(opening, &sender.outgoing).await {
                    // This fails only if the receiver has disconnected.
                    let _ = sender.outgoing.fail(error).await;
                }
            });
            return Ok(TransferStream { site, incoming: receiver.incoming, link: None, _outgoing: receiver.outgoing });
        };
        let stream = tokio::select! {
            opened = self.open_stream(node, &opening) => opened?,
            () = link.wait_for_failure() => return Err(interrupted_error()),
        };
        Ok(TransferStream { site, incoming: stream.incoming, link: Some(link), _outgoing: stream.outgoing })
    }

    async fn receive(
        &self,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        request: &TransferRequest,
        mut source: TransferStream<'_>,
    ) -> Result<()> {
        let replica = fragment_info.replica(local.site);
        let is_stand_in =
            *request == TransferRequest::Log || self.local_progress(fragment_info, local)?.role == ReplicaRole::StandIn;
        let is_serving = fragment_info.allocation_status(local.site) == AllocationStatus::Serving;
        let mut message = self.next_message(&mut source).await?;
        let (header, mut chunk) = match decode::<FirstResponse>(&message)? {
            Some((header, chunk)) if !(is_stand_in && header.is_full) => (header, chunk),
            None if !is_stand_in && is_serving => return self.mark_void(&replica).await,
            None if !is_stand_in => {
                // Tombstones are purged without waiting for a stale replica, so it can return too far behind.
                probes::rare("leaderless: a joining replica has missed purged deletions");
                return self.store.mark_invalid(&replica).await;
            }
            _ => {
                return Err(unavailable(
                    "the stand-in for an unavailable replica is too far behind to accept more changes",
                ));
            }
        };
        if !matches!(request, TransferRequest::Since(_)) {
            self.store.clear(&replica, &header.progress.clock).await?;
            probes::rare("leaderless: a replica is cleared for a transfer");
        } else if is_serving
            && !is_stand_in
            && header.progress.role != ReplicaRole::StandIn
            && self.store.has_lost(&replica, &header.progress.clock)?
        {
            // A quorum request can start this transfer before the local replica's data loss is detected. Completing the
            // transfer would hide the loss.
            return self.mark_void(&replica).await;
        }
        loop {
            let rows = chunk.items.iter().filter(|item| item.kind == TransferItemKind::Row).count() as u64;
            local.received_rows.fetch_add(rows, Ordering::Relaxed);
            local.received_bytes.fetch_add(message.len() as u64, Ordering::Relaxed);
            let is_last = chunk.is_last;
            delay_point("leaderless: before a chunk is merged").await;
            self.store.merge(&replica, request, &header, chunk).await?;
            if is_last {
                return Ok(());
            }
            // No commit waits for a copy of all rows, which can take hours.
            local.merged_chunks.fetch_add(u64::from(!header.is_full), Ordering::Relaxed);
            message = self.next_message(&mut source).await?;
            chunk = decode::<TransferChunk>(&message)?;
        }
    }

    /// Reports a damaged source as unavailable, so that `StoreDamaged` from a pull is always about the receiver.
    async fn next_message(&self, source: &mut TransferStream<'_>) -> Result<Bytes> {
        let message = source.next().await;
        message.map_err(|error| {
            self.damaged.record_source_error(source.site, &error);
            if error.kind() == ErrorKind::StoreDamaged { unavailable(error.message().to_owned()) } else { error }
        })
    }

    /// Sends the transfer that another replica has opened.
    pub(super) async fn serve_transfer(&self, opening: TransferOpenRequest, outgoing: &Outgoing) -> Result<()> {
        match opening {
            TransferOpenRequest::Transfer(from, request) => self.send(from, &request, outgoing).await,
            TransferOpenRequest::StaleRows(from) => {
                let replica = self.layout.load_full().local(from)?.0.replica(from.1);
                let (header, chunks) = self.store.send_stale(&replica)?;
                send_chunks(header, chunks, outgoing).await
            }
        }
    }

    /// Sends the requested changes from a local replica.
    async fn send(&self, from: LeaderlessReplicaId, request: &TransferRequest, outgoing: &Outgoing) -> Result<()> {
        let layout = self.layout.load_full();
        let (fragment_info, local) = layout.local(from)?;
        let replica = fragment_info.replica(from.1);
        let status = fragment_info.allocation_status(from.1);
        let role = self.local_progress(fragment_info, local)?.role;
        if role != ReplicaRole::StandIn && !status.is_complete(role) {
            return Err(incomplete_replica_error(&layout, fragment_info, from.1));
        }
        if let TransferRequest::Since(remote_clock) = request
            && status == AllocationStatus::Serving
            && self.store.has_lost(&replica, remote_clock)?
        {
            // Wait only briefly for the maintenance lock, because its holder may itself be waiting for the requester.
            if let Ok(_guard) = timeout(Duration::from_secs(1), local.maintenance.lock()).await
                && self.store.has_lost(&replica, remote_clock)?
            {
                self.mark_void(&replica).await?;
                self.changed.send_replace(());
            }
            return Err(incomplete_replica_error(&layout, fragment_info, from.1));
        }
        let transfer = self.store.send(&replica, request)?;
        match transfer {
            Some((header, chunks)) => send_chunks(header, chunks, outgoing).await,
            None => send_message(encode(&FirstResponse::None)?, outgoing).await,
        }
    }
}

async fn send_chunks(header: TransferHeader, mut chunks: TransferChunks, outgoing: &Outgoing) -> Result<()> {
    let first = chunks.next().ok_or_else(|| Error::internal("transfer has no chunks"))??;
    send_message(encode(&Some((header, first)))?, outgoing).await?;
    for chunk in chunks {
        send_message(encode(&chunk?)?, outgoing).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn send_message(message: Bytes, outgoing: &Outgoing) -> Result<()> {
    timeout(TRANSFER_TIMEOUT, outgoing.send(message)).await.map_err(|_| interrupted_error())?
}

/// The receiving end of a transfer.
struct TransferStream<'a> {
    site: SiteId,
    incoming: Incoming,
    link: Option<&'a super::layout::PeerLink>,
    /// Keeps the stream open in both directions.
    _outgoing: Outgoing,
}

impl TransferStream<'_> {
    async fn next(&mut self) -> Result<Bytes> {
        let link = self.link;
        let failure = async {
            match link {
                Some(link) => link.wait_for_failure().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            message = timeout(TRANSFER_TIMEOUT, self.incoming.next()) => message.ok().flatten().ok_or_else(interrupted_error)?,
            () = failure => Err(interrupted_error()),
        }
    }
}

fn interrupted_error() -> Error {
    unavailable("a transfer between two replicas was interrupted")
}

pub(super) fn incomplete_replica_error(layout: &Layout, fragment_info: &LeaderlessFragment, site: SiteId) -> Error {
    let fragment = &fragment_info.fragment().name;
    let site = layout.name_of(site);
    unavailable(format!("the replica of fragment \"{fragment}\" on site \"{site}\" is being backfilled"))
        .detail("It is new or has lost data, and serves when it has caught up with the other replicas.")
        .hint("Start all nodes that hold the fragment. If no valid replica is left, see ACCEPT DATA LOSS.")
        .table(&fragment_info.table.name)
}
