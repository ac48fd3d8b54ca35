//! Background maintenance of local replicas: pulls missing changes, and purges log entries and tombstones that all
//! replicas have seen.
//!
//! Invariant: a replica runs one maintenance step at a time, and a blocked replica does not block the others.

use super::Replicator;
use super::layout::{Layout, Local, Placed, Work};
use super::links::GATHER;
use atoll_model::leaderless::{Asked, Role};
use atoll_model::{ErrorKind, Result};
use atoll_ports::site::Replica;
use atoll_protocol::leaderless::{Next, Place, next};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

/// Maximum number of replicas maintained concurrently, not counting catch-up on behalf of transactions.
const AT_ONCE: usize = 32;

/// Interval between a replica's garbage collection checks, and the delay after a failure.
const LOOK: Duration = Duration::from_millis(500);

/// Interval between removals of expired records.
const EXPIRY: Duration = Duration::from_secs(600);

/// Schedules replica maintenance whenever something has changed.
pub(super) async fn run(replicator: Weak<Replicator>, mut changed: watch::Receiver<()>, mut news: watch::Receiver<()>) {
    let places = Arc::new(Semaphore::new(AT_ONCE));
    loop {
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        for (id, local) in &layout.locals {
            let (Some(placed), Ok(mut work)) = (layout.fragments.get(&id.0), local.work.clone().try_lock_owned())
            else {
                continue;
            };
            let is_due = |last: Option<Instant>| last.is_none_or(|at| at.elapsed() >= LOOK);
            let looks = is_due(work.looked) && placed.place(id.1) != Place::Outside;
            if !is_due(work.failed) || !(looks || replicator.next(&layout, placed, local).is_ok_and(|n| n.is_some())) {
                continue;
            }
            let Ok(place) = places.clone().acquire_owned().await else { return };
            let (this, id) = (replicator.clone(), *id);
            replicator.spawn(async move {
                let (_place, layout) = (place, this.layout.load_full());
                let Ok((placed, local)) = layout.local(id) else { return };
                let outcome = this.work(&layout, placed, local, &mut work, looks).await;
                work.failed = outcome.is_err().then(Instant::now);
                tell_of(&placed.replica(id.1), outcome);
            });
        }
        drop(replicator);
        sleep(GATHER / 5).await;
        tokio::select! {
            // Other local sites replicate from the one that has changed.
            _ = changed.changed() => sleep(GATHER).await,
            _ = news.changed() => {}
            () = sleep(LOOK) => {}
        }
    }
}

/// Logs the failure of a background step, which will be retried.
pub(super) fn tell_of(at: &Replica, outcome: Result<()>) {
    use ErrorKind::{AdminShutdown, Deadlock, LockTimeout, SerializationFailure, SiteUnavailable};
    let Err(error) = outcome else { return };
    let (table, fragment) = (&at.table.name, at.fragment);
    if matches!(error.kind(), SiteUnavailable | SerializationFailure | LockTimeout | Deadlock | AdminShutdown) {
        tracing::debug!(table, %fragment, %error, "replication of a leaderless table is delayed");
    } else {
        tracing::warn!(table, %fragment, %error, "could not replicate a leaderless table");
    }
}

/// Periodically removes expired request records and lost updates.
pub(super) async fn expire(replicator: Weak<Replicator>) {
    loop {
        sleep(EXPIRY).await;
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        let mut tables: Vec<_> = layout.fragments.values().map(|placed| placed.table.id).collect();
        tables.sort_unstable();
        tables.dedup();
        for site in layout.sites().filter(|site| layout.node_of(*site).is_none()) {
            let mut shared = HashMap::new();
            for (fragment, placed) in layout.fragments.iter().filter(|(_, placed)| placed.place(site) != Place::Outside)
            {
                let Ok((_, local)) = layout.local((placed.id(), site)) else { continue };
                shared.extend(local.work.lock().await.floor.shared_until().map(|until| (*fragment, until)));
            }
            if let Err(error) = replicator.store.expire(site, &tables, &shared).await {
                tracing::warn!(%error, "could not remove expired records of leaderless tables");
            }
        }
    }
}

impl Replicator {
    pub(super) fn next(&self, layout: &Layout, placed: &Placed, local: &Local) -> Result<Option<Next>> {
        // Read the other replicas first, so that none can appear to have more of this site's writes than the site
        // itself.
        let mut others = self.others(layout, placed, local.site);
        let own = self.standing(placed, local)?;
        if own.role == Role::Void {
            // The topology does not restrict a rebuild.
            others.iter_mut().for_each(|other| other.is_followed = layout.is_up(other.site));
        }
        Ok(next(local.site, placed.place(local.site), &own, &others))
    }

    async fn work(&self, layout: &Layout, placed: &Placed, local: &Local, work: &mut Work, looks: bool) -> Result<()> {
        self.register_base_rows(placed, local).await?;
        // Collect garbage even if this fails, because a replica that cannot pull from a peer must still bound its log.
        let followed = match self.next(layout, placed, local)? {
            Some(Next::Ask(source, Asked::Everything)) if placed.place(local.site) == Place::Serving => {
                self.rebuild(layout, placed, local, source).await
            }
            Some(next) => self.carry_out(layout, placed, local, next).await,
            None => Ok(()),
        };
        if looks {
            work.looked = Some(Instant::now());
            self.forget(layout, placed, local, work).await?;
        }
        followed
    }

    /// Performs a replication action. The caller must hold the replica's maintenance lock.
    pub(super) async fn carry_out(&self, layout: &Layout, placed: &Placed, local: &Local, next: Next) -> Result<()> {
        let at = placed.replica(local.site);
        let outcome = match next {
            Next::Ask(source, asked) => self.pull(layout, placed, local, source, asked).await,
            Next::Void => self.void(&at).await,
            Next::Discard => self.store.discard(&at).await,
        };
        self.changed.send_replace(());
        outcome
    }

    pub(super) async fn void(&self, at: &Replica) -> Result<()> {
        let (table, fragment) = (&at.table.name, at.fragment);
        tracing::warn!(table, %fragment, "a replica has lost writes that others have, possibly after a restore; rebuilding it");
        self.store.void(at).await
    }

    async fn forget(&self, layout: &Layout, placed: &Placed, local: &Local, work: &mut Work) -> Result<()> {
        let (own, at) = self.timed_standing(placed, local)?;
        let copies: Vec<_> = placed.fragment().written().collect();
        let is_whole = placed.place(local.site).is_whole(own.role);
        if !is_whole || copies != work.copies {
            work.floor.begin_anew();
            work.copies = copies;
        }
        if !is_whole {
            return Ok(());
        }
        let (replica, others) = (placed.replica(local.site), self.others(layout, placed, local.site));
        // Only the log shows that a replica has lost commits once it has written again, so check before trimming it.
        for other in &others {
            if let Some(theirs) = other.whole()
                && placed.place(local.site) == Place::Serving
                && theirs.clock.get(local.site) > own.logged_since.get(local.site)
                && self.store.has_lost(&replica, &theirs.clock)?
            {
                self.void(&replica).await?;
                self.changed.send_replace(());
                return Ok(());
            }
        }
        let forget = work.floor.step(local.site, &own, at, &others);
        if forget.deletions.is_none() && own.logged_since.covers(&forget.log) {
            return Ok(());
        }
        let outcome = self.store.forget(&replica, &forget).await;
        if !matches!(outcome, Ok(true)) {
            work.floor.begin_anew();
        }
        outcome.map(drop)
    }
}
