//! Transfers of changes between two replicas, in the same process or on different nodes.
//!
//! Invariant: a replica sends nothing if it has lost commits that the receiver has seen, because its later writes would
//! hide the loss.

use super::layout::{Layout, LeaderlessFragment, LocalReplica};
use super::wire::{FirstMessage, Opening, decode, encode};
use super::{LeaderlessReplicaId, Replicator, unavailable};
use atoll_model::leaderless::{ReplicaRole, TransferChunk, TransferHeader, TransferItemKind, TransferRequest};
use atoll_model::{Error, Result, SiteId};
use atoll_ports::leaderless::TransferChunks;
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
        let source =
            self.open(layout, source, Opening::Transfer((fragment_info.id(), source), request.clone())).await?;
        self.receive(fragment_info, local, &request, source).await
    }

    /// Merges all rows of a stale replica into a stale local one, which stays stale. The caller must hold its
    /// maintenance lock.
    pub(super) async fn pull_stale(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        site: SiteId,
    ) -> Result<()> {
        let at = fragment_info.replica(local.site);
        let mut source = self.open(layout, site, Opening::StaleRows((fragment_info.id(), site))).await?;
        let (mut head, mut piece) = decode::<FirstMessage>(&source.next().await?)?.ok_or_else(interrupted_error)?;
        // Use the horizon, so that the rows of an unfinished transfer are included.
        head.standing.clock = head.standing.horizon.clone();
        loop {
            // Clear the flag, because a final chunk would mark the replica complete before it has the rows of the
            // remaining replicas.
            let is_last = std::mem::take(&mut piece.is_last);
            self.store.merge(&at, &TransferRequest::Everything, &head, piece).await?;
            if is_last {
                return Ok(());
            }
            piece = decode::<TransferChunk>(&source.next().await?)?;
        }
    }

    /// Starts a transfer from a local or remote site.
    async fn open<'a>(&self, layout: &'a Layout, site: SiteId, opening: Opening) -> Result<TransferStream<'a>> {
        let (Some(node), Some(link)) = (layout.node_of(site), layout.link_to(site)) else {
            let (receiver, sender) = RpcStream::pair();
            let this = self.handle();
            self.spawn(async move {
                if let Err(error) = this.serve(opening, &sender.outgoing).await {
                    // This fails only if the receiver has disconnected.
                    let _ = sender.outgoing.fail(error).await;
                }
            });
            return Ok(TransferStream { incoming: receiver.incoming, link: None, _outgoing: receiver.outgoing });
        };
        let stream = tokio::select! {
            begun = self.open_stream(node, &opening) => begun?,
            () = link.wait_for_failure() => return Err(interrupted_error()),
        };
        Ok(TransferStream { incoming: stream.incoming, link: Some(link), _outgoing: stream.outgoing })
    }

    async fn receive(
        &self,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        request: &TransferRequest,
        mut source: TransferStream<'_>,
    ) -> Result<()> {
        let at = fragment_info.replica(local.site);
        let stands_in =
            *request == TransferRequest::Log || self.local_progress(fragment_info, local)?.role == ReplicaRole::StandIn;
        let mut message = source.next().await?;
        let (head, mut piece) = match decode::<FirstMessage>(&message)? {
            Some((head, piece)) if !(stands_in && head.is_whole) => (head, piece),
            None if !stands_in => return self.mark_void(&at).await,
            _ => return Err(unavailable("a stand-in is too far behind to accept more changes")),
        };
        if !matches!(request, TransferRequest::Since(_)) {
            self.store.clear(&at, &head.standing.clock).await?;
        } else if fragment_info.place(local.site) == AllocationStatus::Serving
            && !stands_in
            && head.standing.role != ReplicaRole::StandIn
            && self.store.has_lost(&at, &head.standing.clock)?
        {
            // A quorum request can start this transfer before the local replica's data loss is detected. Completing the
            // transfer would hide the loss.
            return self.mark_void(&at).await;
        }
        loop {
            let rows = piece.items.iter().filter(|item| item.kind == TransferItemKind::Row).count() as u64;
            local.received_rows.fetch_add(rows, Ordering::Relaxed);
            local.received_bytes.fetch_add(message.len() as u64, Ordering::Relaxed);
            let is_last = piece.is_last;
            self.store.merge(&at, request, &head, piece).await?;
            if is_last {
                return Ok(());
            }
            message = source.next().await?;
            piece = decode::<TransferChunk>(&message)?;
        }
    }

    /// Sends the transfer that another replica has opened.
    pub(super) async fn serve(&self, opening: Opening, outgoing: &Outgoing) -> Result<()> {
        match opening {
            Opening::Transfer(from, request) => self.send(from, &request, outgoing).await,
            Opening::StaleRows(from) => {
                let at = self.layout.load_full().local(from)?.0.replica(from.1);
                let (head, pieces) = self.store.send_stale(&at)?;
                send_pieces(head, pieces, outgoing).await
            }
        }
    }

    /// Sends the requested changes from a local replica.
    async fn send(&self, from: LeaderlessReplicaId, request: &TransferRequest, outgoing: &Outgoing) -> Result<()> {
        let layout = self.layout.load_full();
        let (fragment_info, local) = layout.local(from)?;
        let (at, place, role) = (
            fragment_info.replica(from.1),
            fragment_info.place(from.1),
            self.local_progress(fragment_info, local)?.role,
        );
        if role != ReplicaRole::StandIn && !place.is_complete(role) {
            return Err(incomplete_replica_error(&layout, fragment_info, from.1));
        }
        if let TransferRequest::Since(remote_clock) = request
            && place == AllocationStatus::Serving
            && self.store.has_lost(&at, remote_clock)?
        {
            // Wait only briefly, because this replica may itself be waiting for the requester.
            if let Ok(_guard) = timeout(Duration::from_secs(1), local.maintenance.lock()).await
                && self.store.has_lost(&at, remote_clock)?
            {
                self.mark_void(&at).await?;
                self.changed.send_replace(());
            }
            return Err(incomplete_replica_error(&layout, fragment_info, from.1));
        }
        let transfer = self.store.send(&at, request)?;
        match transfer {
            Some((head, pieces)) => send_pieces(head, pieces, outgoing).await,
            None => send_message(encode(&FirstMessage::None)?, outgoing).await,
        }
    }
}

async fn send_pieces(head: TransferHeader, mut pieces: TransferChunks, outgoing: &Outgoing) -> Result<()> {
    let first = pieces.next().ok_or_else(|| Error::internal("transfer has no chunks"))??;
    send_message(encode(&Some((head, first)))?, outgoing).await?;
    for piece in pieces {
        send_message(encode(&piece?)?, outgoing).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn send_message(message: Bytes, outgoing: &Outgoing) -> Result<()> {
    timeout(TRANSFER_TIMEOUT, outgoing.send(message)).await.map_err(|_| interrupted_error())?
}

/// The receiving end of a transfer.
struct TransferStream<'a> {
    incoming: Incoming,
    link: Option<&'a super::links::Link>,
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
    let (fragment, site) = (&fragment_info.fragment().name, layout.name_of(site));
    unavailable(format!("the replica of fragment \"{fragment}\" on site \"{site}\" is being backfilled"))
        .detail("It is new or has lost data, and serves when it has caught up with the other replicas.")
        .hint("Start all nodes that hold the fragment. If no valid replica is left, see ACCEPT DATA LOSS.")
        .table(&fragment_info.table.name)
}
