//! A transfer from one copy to another, in this process or between two.
//!
//! Invariant: nothing is sent by a copy that has lost commits of which the receiver knows: what it has written since would hide that.

use super::layout::{Layout, Local, Placed};
use super::wire::{First, Opening, decode, encode};
use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Kind, Piece, Role};
use atoll_model::{Error, Result, SiteId};
use atoll_ports::transport::{Conversation, Incoming, Outgoing};
use atoll_protocol::leaderless::Place;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// How long a piece may take to come, or to be taken.
const PATIENCE: Duration = Duration::from_secs(30);

impl Replicator {
    /// Has a copy here get what it asks a site for. The caller has its [`Work`](super::layout::Work).
    pub(super) async fn pull(
        &self,
        layout: &Layout,
        placed: &Placed,
        local: &Local,
        source: SiteId,
        asked: Asked,
    ) -> Result<()> {
        let from = (placed.id(), source);
        let (Some(node), Some(link)) = (layout.node_of(source), layout.link_to(source)) else {
            let (here, there) = Conversation::pair();
            let (this, wanted) = (self.handle(), asked.clone());
            self.spawn(async move {
                if let Err(error) = this.send(from, &wanted, &there.outgoing).await {
                    // Unless the receiver has given up.
                    let _ = there.outgoing.fail(error).await;
                }
            });
            return self.receive(placed, local, &asked, Source { incoming: here.incoming, link: None }).await;
        };
        let opening = Opening::Transfer(from, asked.clone());
        let conversation = tokio::select! {
            begun = self.converse_with(node, &opening) => begun?,
            () = link.fails() => return Err(silent()),
        };
        self.receive(placed, local, &asked, Source { incoming: conversation.incoming, link: Some(link) }).await
    }

    async fn receive(&self, placed: &Placed, local: &Local, asked: &Asked, mut source: Source<'_>) -> Result<()> {
        let at = placed.replica(local.site);
        let stands_in = *asked == Asked::Log || self.standing(placed, local)?.role == Role::StandIn;
        let mut message = source.next().await?;
        let (head, mut piece) = match decode::<First>(&message)? {
            Some((head, piece)) if !(stands_in && head.is_whole) => (head, piece),
            None if !stands_in => return self.void(&at).await,
            _ => return Err(unavailable("a stand-in is too far behind to take more")),
        };
        if !matches!(asked, Asked::Since(_)) {
            self.store.clear(&at, &head.standing.clock).await?;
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

    /// Sends what a copy here is asked for.
    pub(super) async fn send(&self, from: CopyId, asked: &Asked, outgoing: &Outgoing) -> Result<()> {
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
            // Not for long: the copy may itself be waiting for the one that asks.
            if let Ok(_work) = timeout(Duration::from_secs(1), local.work.lock()).await
                && self.store.has_lost(&at, theirs)?
            {
                self.void(&at).await?;
                self.changed.send_replace(());
            }
            return Err(not_whole(&layout, placed, from.1));
        }
        let say = |message: Bytes| async { timeout(PATIENCE, outgoing.send(message)).await.map_err(|_| silent())? };
        let Some((head, mut pieces)) = self.store.send(&at, asked)? else { return say(encode(&First::None)?).await };
        let first = pieces.next().ok_or_else(|| Error::internal("a transfer without pieces"))??;
        say(encode(&Some((head, first)))?).await?;
        for piece in pieces {
            say(encode(&piece?)?).await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Where the pieces of a transfer come from.
struct Source<'a> {
    incoming: Incoming,
    link: Option<&'a super::links::Link>,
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
    unavailable("a transfer between two copies has broken off")
}

pub(super) fn not_whole(layout: &Layout, placed: &Placed, site: SiteId) -> Error {
    let (fragment, site) = (&placed.fragment().name, layout.name_of(site));
    unavailable(format!("the copy of fragment \"{fragment}\" at site \"{site}\" is being filled"))
}
