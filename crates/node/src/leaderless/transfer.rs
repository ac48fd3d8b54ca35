//! Transfers of changes between two replicas, in the same process or on different nodes.
//!
//! Invariant: a replica sends nothing if it has lost commits that the receiver has seen, because its later writes would
//! hide the loss.

use super::layout::{Layout, Local, Placed};
use super::wire::{First, Opening, decode, encode};
use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Head, Kind, Piece, Role};
use atoll_model::{Error, Result, SiteId};
use atoll_ports::leaderless::Pieces;
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::leaderless::Place;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for sending or receiving one piece of a transfer.
const PATIENCE: Duration = Duration::from_secs(30);

impl Replicator {
    /// Pulls changes from `source` into a local replica. The caller must hold the replica's maintenance lock.
    pub(super) async fn pull(
        &self,
        layout: &Layout,
        placed: &Placed,
        local: &Local,
        source: SiteId,
        asked: Asked,
    ) -> Result<()> {
        let source = self.open(layout, source, Opening::Transfer((placed.id(), source), asked.clone())).await?;
        self.receive(placed, local, &asked, source).await
    }

    /// Merges all rows of a stale replica into a stale local one, which stays stale. The caller must hold its
    /// maintenance lock.
    pub(super) async fn pull_stale(&self, layout: &Layout, placed: &Placed, local: &Local, site: SiteId) -> Result<()> {
        let at = placed.replica(local.site);
        let mut source = self.open(layout, site, Opening::StaleRows((placed.id(), site))).await?;
        let (mut head, mut piece) = decode::<First>(&source.next().await?)?.ok_or_else(silent)?;
        // The rows of an unfinished transfer count too.
        head.standing.clock = head.standing.horizon.clone();
        loop {
            // A final piece would mark the replica complete before it has the rows of the remaining replicas.
            let is_last = std::mem::take(&mut piece.is_last);
            self.store.merge(&at, &Asked::Everything, &head, piece).await?;
            if is_last {
                return Ok(());
            }
            piece = decode::<Piece>(&source.next().await?)?;
        }
    }

    /// Starts a transfer from a local or remote site.
    async fn open<'a>(&self, layout: &'a Layout, site: SiteId, opening: Opening) -> Result<Source<'a>> {
        let (Some(node), Some(link)) = (layout.node_of(site), layout.link_to(site)) else {
            let (here, there) = Conversation::pair();
            let this = self.handle();
            self.spawn(async move {
                if let Err(error) = this.serve(opening, &there.outgoing).await {
                    // This fails only if the receiver has disconnected.
                    let _ = there.outgoing.fail(error).await;
                }
            });
            return Ok(Source { incoming: here.incoming, link: None, _outgoing: here.outgoing });
        };
        let conversation = tokio::select! {
            begun = self.converse_with(node, &opening) => begun?,
            () = link.fails() => return Err(silent()),
        };
        Ok(Source { incoming: conversation.incoming, link: Some(link), _outgoing: conversation.outgoing })
    }

    async fn receive(&self, placed: &Placed, local: &Local, asked: &Asked, mut source: Source<'_>) -> Result<()> {
        let at = placed.replica(local.site);
        let stands_in = *asked == Asked::Log || self.standing(placed, local)?.role == Role::StandIn;
        let mut message = source.next().await?;
        let (head, mut piece) = match decode::<First>(&message)? {
            Some((head, piece)) if !(stands_in && head.is_whole) => (head, piece),
            None if !stands_in => return self.void(&at).await,
            _ => return Err(unavailable("a stand-in is too far behind to accept more changes")),
        };
        if !matches!(asked, Asked::Since(_)) {
            self.store.clear(&at, &head.standing.clock).await?;
        } else if placed.place(local.site) == Place::Serving
            && !stands_in
            && head.standing.role != Role::StandIn
            && self.store.has_lost(&at, &head.standing.clock)?
        {
            // A quorum request can start this transfer before the loss is detected. Completing it would hide the loss.
            return self.void(&at).await;
        }
        loop {
            let rows = piece.items.iter().filter(|item| item.kind == Kind::Row).count() as u64;
            local.received_rows.fetch_add(rows, Ordering::Relaxed);
            local.received_bytes.fetch_add(message.len() as u64, Ordering::Relaxed);
            let is_last = piece.is_last;
            self.store.merge(&at, asked, &head, piece).await?;
            if is_last {
                return Ok(());
            }
            message = source.next().await?;
            piece = decode::<Piece>(&message)?;
        }
    }

    /// Sends the transfer that another replica has opened.
    pub(super) async fn serve(&self, opening: Opening, outgoing: &Outgoing) -> Result<()> {
        match opening {
            Opening::Transfer(from, asked) => self.send(from, &asked, outgoing).await,
            Opening::StaleRows(from) => {
                let at = self.layout.load_full().local(from)?.0.replica(from.1);
                let (head, pieces) = self.store.send_stale(&at)?;
                send_pieces(head, pieces, outgoing).await
            }
        }
    }

    /// Sends the requested changes from a local replica.
    async fn send(&self, from: CopyId, asked: &Asked, outgoing: &Outgoing) -> Result<()> {
        let layout = self.layout.load_full();
        let (placed, local) = layout.local(from)?;
        let (at, place, role) = (placed.replica(from.1), placed.place(from.1), self.standing(placed, local)?.role);
        if role != Role::StandIn && !place.is_whole(role) {
            return Err(not_whole(&layout, placed, from.1));
        }
        if let Asked::Since(theirs) = asked
            && place == Place::Serving
            && self.store.has_lost(&at, theirs)?
        {
            // Wait only briefly, because this replica may itself be waiting for the requester.
            if let Ok(_work) = timeout(Duration::from_secs(1), local.work.lock()).await
                && self.store.has_lost(&at, theirs)?
            {
                self.void(&at).await?;
                self.changed.send_replace(());
            }
            return Err(not_whole(&layout, placed, from.1));
        }
        let transfer = self.store.send(&at, asked)?;
        match transfer {
            Some((head, pieces)) => send_pieces(head, pieces, outgoing).await,
            None => send_message(encode(&First::None)?, outgoing).await,
        }
    }
}

async fn send_pieces(head: Head, mut pieces: Pieces, outgoing: &Outgoing) -> Result<()> {
    let first = pieces.next().ok_or_else(|| Error::internal("transfer has no pieces"))??;
    send_message(encode(&Some((head, first)))?, outgoing).await?;
    for piece in pieces {
        send_message(encode(&piece?)?, outgoing).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn send_message(message: Bytes, outgoing: &Outgoing) -> Result<()> {
    timeout(PATIENCE, outgoing.send(message)).await.map_err(|_| silent())?
}

/// The receiving end of a transfer.
struct Source<'a> {
    incoming: Incoming,
    link: Option<&'a super::links::Link>,
    /// Keeps the stream open in both directions.
    _outgoing: Outgoing,
}

impl Source<'_> {
    async fn next(&mut self) -> Result<Bytes> {
        let link = self.link;
        let fails = async {
            match link {
                Some(link) => link.fails().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            message = timeout(PATIENCE, self.incoming.next()) => message.ok().flatten().ok_or_else(silent)?,
            () = fails => Err(silent()),
        }
    }
}

fn silent() -> Error {
    unavailable("a transfer between two replicas was interrupted")
}

pub(super) fn not_whole(layout: &Layout, placed: &Placed, site: SiteId) -> Error {
    let (fragment, site) = (&placed.fragment().name, layout.name_of(site));
    unavailable(format!("the replica of fragment \"{fragment}\" on site \"{site}\" is being backfilled"))
        .detail("It is new or has lost data, and serves when it has caught up with the other replicas.")
        .hint("Start all nodes that hold the fragment. If no good replica is left, see ACCEPT DATA LOSS.")
        .table(&placed.table.name)
}
