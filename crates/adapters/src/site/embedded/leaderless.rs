//! The embedded sites' copies of leaderless tables, for whoever has them follow each other.
//!
//! Invariant: nothing here is done in an epoch's name, so it goes on whoever coordinates, and while nobody does.

use super::EmbeddedEngine;
use async_trait::async_trait;
use atoll_model::leaderless::{Asked, Clock, Forget, Head, Piece, Standing};
use atoll_model::{FragmentId, RelationId, Result, SiteId};
use atoll_ports::leaderless::{LeaderlessStore, Losses, Pieces};
use atoll_ports::site::Replica;
use atoll_storage::rows::LeaderlessCopy;
use std::collections::HashMap;

impl EmbeddedEngine {
    pub(super) fn copy(&self, at: &Replica) -> Result<LeaderlessCopy> {
        let (space, codec) = (self.space(at.site)?, self.codec(&at.table)?);
        Ok(LeaderlessCopy { store: self.store.clone(), space, codec, site: at.site, fragment: at.fragment.0 })
    }
}

#[async_trait]
impl LeaderlessStore for EmbeddedEngine {
    fn unchanged_since(&self, at: &Replica) -> Result<u64> {
        Ok(self.store.fragment_version(&*self.space(at.site)?, at.fragment.0))
    }

    fn standing(&self, at: &Replica) -> Result<(Standing, u64)> {
        self.copy(at)?.standing()
    }

    fn has_lost(&self, at: &Replica, theirs: &Clock) -> Result<bool> {
        self.copy(at)?.has_lost(theirs)
    }

    fn send(&self, at: &Replica, asked: &Asked) -> Result<Option<(Head, Pieces)>> {
        Ok(self.copy(at)?.send(asked)?.map(|(head, transfer)| (head, Box::new(transfer) as Pieces)))
    }

    async fn merge(&self, at: &Replica, asked: &Asked, head: &Head, piece: Piece) -> Result<()> {
        self.copy(at)?.merge(asked, head, piece).await
    }

    async fn forget(&self, at: &Replica, forget: &Forget) -> Result<bool> {
        self.copy(at)?.forget(forget).await
    }

    async fn void(&self, at: &Replica) -> Result<()> {
        self.copy(at)?.void().await
    }

    async fn clear(&self, at: &Replica, source: &Clock) -> Result<()> {
        self.copy(at)?.clear(source).await
    }

    async fn discard(&self, at: &Replica) -> Result<()> {
        self.copy(at)?.discard().await
    }

    fn tombstones(&self, at: &Replica) -> Result<u64> {
        self.copy(at)?.tombstones()
    }

    fn losses(&self, at: &Replica) -> Result<Losses> {
        Ok(Box::new(self.copy(at)?.losses()))
    }

    async fn expire(&self, site: SiteId, tables: &[RelationId], shared: &HashMap<FragmentId, u64>) -> Result<()> {
        let (exists, shared) = (|table| tables.contains(&table), |fragment| shared.get(&fragment).copied());
        LeaderlessCopy::expire(&self.store, &self.space(site)?, &exists, &shared).await
    }
}
