//! Recovery of replicas that have lost data: rebuilds them from good replicas, or accepts the loss if none is left.
//!
//! Invariant: a stale replica serves again only once it has everything that the good replicas had when its rebuild
//! began. It may have acknowledged any of those writes, so read quorums rely on it for them.

use super::layout::{Layout, Local, Placed};
use super::wire::{Question, Reach};
use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Clock, Role, Standing};
use atoll_model::{FragmentId, Result, SiteId};
use atoll_protocol::leaderless::Place;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for one replica to collect the rows of the others.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Time to wait for the other replicas after a salvage. Their rebuild continues in the background.
const REBUILD_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Replicator {
    /// Marks a local or remote replica as stale.
    pub(crate) async fn invalidate(&self, copy: CopyId) -> Result<()> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(copy.1) {
            return self.ask(node, &Question::Invalidate(copy), REBUILD_WAIT).await;
        }
        let (placed, local) = layout.local(copy)?;
        let _work = local.work.lock().await;
        self.void(&placed.replica(local.site)).await?;
        self.changed.send_replace(());
        Ok(())
    }

    /// If every replica of a fragment is stale, makes them serve again with the union of their rows and returns true.
    /// Returns false and changes nothing if a good replica exists.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica cannot be reached, since it might be good.
    pub async fn accept_loss(&self, fragment: FragmentId) -> Result<bool> {
        let layout = self.layout.load_full();
        let Some(placed) = layout.fragments.get(&fragment) else { return Ok(false) };
        let mut copies = self.copies().await;
        copies.retain(|copy| copy.fragment == fragment && placed.place(copy.site) != Place::Outside);
        if copies.iter().any(|copy| copy.counts.is_some() && placed.place(copy.site).is_whole(copy.standing.role)) {
            return Ok(false);
        }
        if let Some(down) = copies.iter().find(|copy| copy.counts.is_none()) {
            let (name, site) = (&placed.fragment().name, layout.name_of(down.site));
            return Err(unavailable(format!("cannot accept the loss of fragment \"{name}\""))
                .detail(format!("Its replica at site \"{site}\" cannot be reached, and may have the data."))
                .hint("Start that node, or remove it with REMOVE NODE.")
                .table(&placed.table.name));
        }
        let stale: Vec<(SiteId, Standing)> = copies.into_iter().map(|copy| (copy.site, copy.standing)).collect();
        let Some(target) = most_recent(placed, &stale) else { return Ok(false) };
        if let Some((node, link)) = layout.node_of(target).zip(layout.link_to(target)) {
            let question = Question::Salvage((fragment, target), stale);
            tokio::select! {
                answer = self.ask::<()>(node, &question, SALVAGE_TIMEOUT) => answer?,
                () = link.fails() => {
                    return Err(unavailable(format!("site \"{}\" cannot be reached", layout.name_of(target))));
                }
            }
        } else {
            self.salvage((fragment, target), stale).await?;
        }
        let deadline = Instant::now() + REBUILD_WAIT;
        for site in &placed.fragment().replicas {
            while Instant::now() < deadline {
                if let Ok(standing) = self.standing_of((fragment, *site)).await {
                    self.hear(vec![((fragment, *site), standing)]);
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(true)
    }

    /// Merges the rows of the other stale replicas into a local one, which then becomes good in a single commit. The
    /// others are rebuilt from it as usual, so none is cleared before its rows are safe.
    pub(super) async fn salvage(&self, copy: CopyId, stale: Vec<(SiteId, Standing)>) -> Result<()> {
        let layout = self.layout.load_full();
        let (placed, local) = layout.local(copy)?;
        let _work = local.work.lock().await;
        let own = self.standing(placed, local)?;
        if own.role != Role::Void {
            return Ok(());
        }
        for (site, theirs) in stale {
            // Skip a replica below the floor. It has nothing new, and it has rows whose tombstones were purged here.
            if site != local.site && theirs.role == Role::Void && theirs.horizon.covers(&own.floor) {
                self.pull_stale(&layout, placed, local, site).await?;
            }
            // Replace the progress reported before that replica's restart, which would make this one stale again.
            self.hear(vec![((copy.0, site), theirs)]);
        }
        self.store.accept_loss(&placed.replica(local.site)).await?;
        self.changed.send_replace(());
        let (table, fragment) = (&placed.table.name, &placed.fragment().name);
        tracing::warn!(table, fragment, "data loss was accepted; the fragment serves the rows that its replicas had");
        Ok(())
    }

    /// Rebuilds a stale serving replica from `source`. The caller must hold its maintenance lock.
    pub(super) async fn rebuild(&self, layout: &Layout, placed: &Placed, local: &Local, source: SiteId) -> Result<()> {
        let (mut need, mut sources) = (Clock::default(), vec![]);
        for other in self.others(layout, placed, local.site) {
            if other.site != source && other.place == Place::Serving && other.whole().is_some() {
                need.join(&self.standing_of((placed.id(), other.site)).await?.clock);
                sources.push(other.site);
            }
        }
        let theirs = self.reach(Reach { copy: (placed.id(), source), need, sources, stands_in: false }).await?;
        let at = placed.replica(local.site);
        if self.store.can_resume(&at, &theirs)? {
            let since = Asked::Since(self.standing(placed, local)?.clock);
            self.pull(layout, placed, local, source, since).await?;
            self.store.trust(&at).await?;
        } else {
            self.pull(layout, placed, local, source, Asked::Everything).await?;
        }
        self.changed.send_replace(());
        Ok(())
    }

    /// Returns true if a replica may have rows from a split or merge that its clock does not cover yet.
    pub(super) fn may_have_base_rows(&self, placed: &Placed, local: &Local) -> bool {
        placed.table.splitting.generation > 0
            && !local.is_base_registered.load(Ordering::Relaxed)
            && self.standing(placed, local).is_ok_and(|own| placed.place(local.site).is_whole(own.role))
    }

    /// Adds rows from a split or merge to the replica's clock. The caller must hold its maintenance lock.
    pub(super) async fn register_base_rows(&self, placed: &Placed, local: &Local) -> Result<()> {
        if self.may_have_base_rows(placed, local) && self.store.register_base_rows(&placed.replica(local.site)).await? {
            local.is_base_registered.store(true, Ordering::Relaxed);
            self.changed.send_replace(());
        }
        Ok(())
    }
}

/// Returns the serving replica that has missed the fewest purged deletions and, among those, has the most writes.
fn most_recent(placed: &Placed, stale: &[(SiteId, Standing)]) -> Option<SiteId> {
    let rank = |own: &Standing| {
        let floors = stale.iter().filter(|(_, theirs)| own.horizon.covers(&theirs.floor)).count();
        (floors, own.clock.iter().map(|(_, position)| u128::from(position)).sum::<u128>())
    };
    let serving = stale.iter().filter(|(site, _)| placed.place(*site) == Place::Serving);
    serving.map(|(site, own)| (rank(own), *site)).max().map(|(_, site)| site)
}
