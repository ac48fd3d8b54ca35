//! Read and write quorums, session guarantees and convergence for leaderless tables.
//!
//! All of them reduce to one operation: making a replica catch up to a given clock. The replica then immediately pulls
//! the changes that background replication would have fetched a little later.
//!
//! Invariant: only serving replicas count towards a quorum, plus stand-ins if the table allows a sloppy quorum.

use super::layout::{Layout, Placed};
use super::transfer::not_whole;
use super::wire::{Question, Reach};
use super::{CopyId, Replicator, unavailable};
use atoll_model::leaderless::{Asked, Clock, Role, Standing};
use atoll_model::{Error, ErrorKind, Fragment, FragmentId, Result, SiteId};
use atoll_ports::leaderless::Achieved;
use atoll_protocol::leaderless::{Acks, Next, Place};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Time that a replica has to catch up to a required clock.
const PATIENCE: Duration = Duration::from_secs(5);

/// Delay before a replica retries a pull.
const PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of synchronization rounds before convergence fails. Several may be needed because a merge can itself
/// write, for example to record a lost update or undo an increment.
const ROUNDS: usize = 8;

impl Replicator {
    /// Returns true if the fragment is in the current catalog. A fragment created by an uncommitted transaction has no
    /// replication state.
    pub(crate) fn knows(&self, fragment: FragmentId) -> bool {
        self.layout.load().fragments.contains_key(&fragment)
    }

    /// Returns the replicas of a fragment that are believed to be usable. If any is local, returns only the first local
    /// one, so that this process's writes never conflict with each other.
    pub(crate) fn usable(&self, fragment: &Fragment) -> Vec<SiteId> {
        let layout = self.layout.load();
        let is_usable = |site: &SiteId| self.is_usable(&layout, (fragment.id, *site));
        let here =
            fragment.replicas.iter().copied().filter(|site| layout.has(*site) && layout.node_of(*site).is_none());
        let here: Vec<SiteId> = here.filter(is_usable).take(1).collect();
        if here.is_empty() { fragment.replicas.iter().copied().filter(is_usable).collect() } else { here }
    }

    /// Returns true unless a replica is known to be down or stale.
    fn is_usable(&self, layout: &Layout, copy: CopyId) -> bool {
        layout.is_up(copy.1) && self.known(layout, copy).is_none_or(|standing| standing.role != Role::Void)
    }

    /// Returns the last known progress of a replica, without contacting other nodes.
    pub(crate) fn last_known(&self, copy: CopyId) -> Option<Standing> {
        self.known(&self.layout.load(), copy)
    }

    /// Checks that a replica is not known to be stale.
    ///
    /// # Errors
    /// `SiteUnavailable` if it is.
    pub(crate) fn check_not_void(&self, copy: CopyId) -> Result<()> {
        let layout = self.layout.load();
        let is_void = self.known(&layout, copy).is_some_and(|standing| standing.role == Role::Void);
        layout
            .fragments
            .get(&copy.0)
            .filter(|_| is_void)
            .map_or(Ok(()), |placed| Err(not_whole(&layout, placed, copy.1)))
    }

    /// Returns true if all replicas of a fragment are known to cover `clock`. Also true for a fragment that was dropped
    /// or split, because its replicas had converged by then.
    pub(crate) fn is_everywhere(&self, fragment: FragmentId, clock: &Clock) -> bool {
        let layout = self.layout.load();
        let has = |site: &SiteId| self.known(&layout, (fragment, *site)).is_some_and(|s| s.clock.covers(clock));
        clock.is_empty()
            || layout.fragments.get(&fragment).is_none_or(|placed| placed.fragment().replicas.iter().all(has))
    }

    /// Signals that a transaction has written to a local replica.
    pub(crate) fn wrote(&self) {
        self.changed.send_replace(());
    }

    /// Returns the current progress of a replica, contacting its node if necessary.
    ///
    /// # Errors
    /// `SiteUnavailable` if the replica is unreachable or incomplete.
    pub(crate) async fn standing_of(&self, copy: CopyId) -> Result<Standing> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(copy.1) {
            return self.ask(node, &Question::Standing(copy), PATIENCE).await;
        }
        let (placed, local) = layout.local(copy)?;
        if self.may_have_base_rows(placed, local)
            && let Ok(_work) = timeout(Duration::from_secs(1), local.work.lock()).await
        {
            self.register_base_rows(placed, local).await?;
        }
        let standing = self.standing(placed, local)?;
        if placed.place(copy.1).is_whole(standing.role) {
            Ok(standing)
        } else {
            Err(not_whole(&layout, placed, copy.1))
        }
    }

    /// Makes a replica catch up with a read quorum and with `seen`, the session's clock. Returns `None` if nothing was
    /// required.
    ///
    /// # Errors
    /// `SiteUnavailable` if there is no read quorum or the replica cannot catch up.
    pub(crate) async fn catch_up(&self, copy: CopyId, seen: Clock) -> Result<Option<Standing>> {
        let layout = self.layout.load_full();
        let Some(placed) = layout.fragments.get(&copy.0) else { return Ok(None) };
        self.check_not_void(copy)?;
        let (mut need, mut sources, quorum) = (seen, vec![], placed.options.read_quorum as usize);
        let others = placed.fragment().replicas.iter().copied().filter(|site| *site != copy.1 && quorum > 1);
        let ask = |site| async move { (site, self.standing_of((copy.0, site)).await) };
        let mut asked: FuturesUnordered<_> = others.clone().filter(|site| layout.is_up(*site)).map(ask).collect();
        while sources.len() + 1 < quorum {
            let Some((site, answer)) = asked.next().await else {
                let silent = layout.names(others.filter(|site| !sources.contains(site)));
                return Err(too_few(placed, "read_quorum", quorum).detail(format!("No response from {silent}.")));
            };
            if let Ok(standing) = answer {
                need.join(&standing.clock);
                sources.push(site);
            }
        }
        if need.is_empty() {
            return Ok(None);
        }
        self.reach(Reach { copy, need, sources, stands_in: false }).await.map(Some)
    }

    /// Checks that enough replicas are reachable for a write on `replica` to reach its quorum.
    ///
    /// # Errors
    /// `SiteUnavailable` if too few are reachable.
    pub(crate) fn check_write_quorum(&self, copy: CopyId) -> Result<()> {
        let layout = self.layout.load();
        let Some(placed) = layout.fragments.get(&copy.0).filter(|placed| placed.options.write_quorum > 1) else {
            return Ok(());
        };
        let acks = self.acks(&layout, placed, copy.1);
        if acks.can_be_met() {
            return Ok(());
        }
        let down = layout.names(acks.missing().filter(|site| !acks.asked().contains(&(*site, false))));
        let error = too_few(placed, "write_quorum", placed.options.write_quorum as usize);
        Err(error.detail(format!("Nothing was written. Unavailable sites: {down}.")))
    }

    fn acks(&self, layout: &Layout, placed: &Placed, origin: SiteId) -> Acks {
        let copies = placed.fragment().replicas.iter().filter(|site| **site != origin);
        let copies: Vec<_> = copies.map(|site| (*site, self.is_usable(layout, (placed.id(), *site)))).collect();
        let is_spare = |site: &SiteId| {
            // A site on the same node as a replica would fail together with it, so it is no use as a stand-in.
            let shares_node =
                |copy: SiteId| copy == *site || (self.peers.is_some() && layout.node_of(copy) == layout.node_of(*site));
            placed.options.sloppy_quorum && layout.is_up(*site) && !placed.fragment().copies().any(shares_node)
        };
        let mut spare: Vec<SiteId> = layout.sites().filter(is_spare).collect();
        // Choose the same stand-in for a fragment every time, but spread different fragments over the sites.
        let turn = placed.id().0 as usize % spare.len().max(1);
        spare.rotate_left(turn);
        Acks::new(placed.options.write_quorum as usize, origin, &copies, spare)
    }

    /// Waits until a write quorum has the changes of the origin replica up to clock `need`.
    ///
    /// # Errors
    /// `StatementCompletionUnknown` if the quorum is not reached in time.
    pub(crate) async fn spread(&self, (fragment, origin): CopyId, need: Clock) -> Result<Achieved> {
        let layout = self.layout.load_full();
        let Some(placed) = layout.fragments.get(&fragment).filter(|placed| placed.options.write_quorum > 1) else {
            return Ok(Achieved { natural: 1, hinted: 0 });
        };
        let mut acks = self.acks(&layout, placed, origin);
        let ask = |(site, stands_in): (SiteId, bool)| {
            let reach = Reach { copy: (fragment, site), need: need.clone(), sources: vec![origin], stands_in };
            async move { (site, self.reach(reach).await.is_ok()) }
        };
        let mut asked: FuturesUnordered<_> = acks.asked().iter().copied().map(ask).collect();
        let deadline = Instant::now() + PATIENCE;
        while !acks.is_met()
            && acks.can_be_met()
            && let Ok(Some((site, has_it))) = timeout_at(deadline, asked.next()).await
        {
            asked.extend(acks.answered(site, has_it).map(|site| ask((site, true))));
        }
        let (natural, hinted) = acks.achieved();
        if acks.is_met() {
            return Ok(Achieved { natural: natural.len() as u32, hinted: hinted.len() as u32 });
        }
        let (written, silent) = (layout.names(natural.iter().chain(hinted).copied()), layout.names(acks.missing()));
        let message =
            format!("a write to table \"{}\" is committed, but has not reached its quorum", placed.table.name);
        Err(Error::new(ErrorKind::StatementCompletionUnknown, message)
            .detail(format!(
                "The write is stored on {written}. There was no response from {silent}, which will catch up later."
            ))
            .hint("The write is not rolled back. With atoll.request_id, it can be retried without being applied twice.")
            .indeterminate())
    }

    /// Synchronizes the given replicas of a fragment until they are equal. The caller must block writers.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica is unreachable or the replicas do not converge.
    pub async fn settle(&self, fragment: FragmentId, sites: &[SiteId]) -> Result<()> {
        for _ in 0..ROUNDS {
            let standings = try_join_all(sites.iter().map(|site| self.standing_of((fragment, *site)))).await?;
            let need: Clock = standings.iter().flat_map(|standing| standing.clock.iter()).collect();
            let behind = sites.iter().zip(&standings).filter(|(_, standing)| !standing.clock.covers(&need));
            let reach = |(site, own): (&SiteId, &Standing)| {
                let ahead = sites.iter().zip(&standings).filter(|(_, theirs)| !own.clock.covers(&theirs.clock));
                let sources = ahead.map(|(site, _)| *site).collect();
                self.reach(Reach { copy: (fragment, *site), need: need.clone(), sources, stands_in: false })
            };
            if try_join_all(behind.map(reach)).await?.is_empty() {
                return Ok(());
            }
        }
        Err(unavailable("the replicas of a leaderless table did not converge"))
    }

    /// Waits until a replica covers the requested clock.
    pub(super) async fn reach(&self, reach: Reach) -> Result<Standing> {
        let layout = self.layout.load_full();
        if let Some((node, link)) = layout.node_of(reach.copy.1).zip(layout.link_to(reach.copy.1)) {
            let (site, question) = (reach.copy.1, Question::Reach(reach));
            return tokio::select! {
                answer = self.ask(node, &question, PATIENCE + Duration::from_secs(1)) => answer,
                () = link.fails() => Err(unavailable(format!("site \"{}\" cannot be reached", layout.name_of(site)))),
            };
        }
        if let Some(standing) = self.has_reached(&layout, &reach)? {
            return Ok(standing);
        }
        let (placed, site) = (layout.local(reach.copy)?.0, reach.copy.1);
        let this = self.handle();
        // Use a separate task, so that the transfer continues if the caller stops waiting.
        let getting = tokio::spawn(async move { this.get(reach).await });
        let cause = match timeout(PATIENCE, getting).await {
            Ok(Ok(Ok(standing))) => return Ok(standing),
            Ok(Ok(Err(error))) => error.message().to_owned(),
            Ok(Err(panic)) => return Err(Error::internal(panic.to_string())),
            Err(_) => "timed out".to_owned(),
        };
        let (fragment, site) = (&placed.fragment().name, layout.name_of(site));
        Err(unavailable(format!(
            "the replica of fragment \"{fragment}\" on site \"{site}\" could not catch up: {cause}"
        ))
        .hint(
            "atoll.leaderless_copies shows the progress of each replica. Use RESET atoll.session_clock to read without \
the session guarantees.",
        ))
    }

    fn has_reached(&self, layout: &Layout, reach: &Reach) -> Result<Option<Standing>> {
        let (placed, local) = layout.local(reach.copy)?;
        let (standing, place) = (self.standing(placed, local)?, placed.place(local.site));
        let counts = if reach.stands_in { standing.role == Role::StandIn } else { place.is_whole(standing.role) };
        Ok((counts && standing.clock.covers(&reach.need)).then_some(standing))
    }

    /// Pulls from each requested source in turn, and then from any replica known to be ahead.
    async fn get(&self, reach: Reach) -> Result<Standing> {
        let deadline = Instant::now() + PATIENCE - Duration::from_millis(100);
        let mut failure = unavailable("no reachable replica has the missing changes");
        for attempt in 0.. {
            let layout = self.layout.load_full();
            let (placed, local) = layout.local(reach.copy)?;
            let Ok(work) = timeout_at(deadline, local.work.lock()).await else { break };
            self.register_base_rows(placed, local).await?;
            if let Some(standing) = self.has_reached(&layout, &reach)? {
                return Ok(standing);
            }
            let source = reach.sources.get(attempt % (reach.sources.len() + 1)).copied();
            if let Some(next) = self.towards(&layout, placed, &reach, source)? {
                failure = self.carry_out(&layout, placed, local, next).await.err().unwrap_or(failure);
            }
            drop(work);
            // Check now, rather than queue for the lock behind callers that have arrived in the meantime.
            if let Some(standing) = self.has_reached(&layout, &reach)? {
                return Ok(standing);
            }
            if Instant::now() >= deadline {
                break;
            }
            if source.is_none() {
                sleep(PAUSE).await;
            }
        }
        Err(failure)
    }

    /// Returns the next action by which a replica catches up, preferring `source` if it is given.
    fn towards(&self, layout: &Layout, placed: &Placed, reach: &Reach, source: Option<SiteId>) -> Result<Option<Next>> {
        let (site, own) = (reach.copy.1, self.standing(placed, layout.local(reach.copy)?.1)?);
        let since = |source| Next::Ask(source, Asked::Since(own.clock.clone()));
        match (placed.place(site), own.role) {
            (Place::Outside, Role::StandIn) if reach.stands_in => Ok(source.map(since)),
            (Place::Outside, Role::Untouched | Role::Void) if reach.stands_in => {
                Ok(source.map(|s| Next::Ask(s, Asked::Log)))
            }
            (place, role) if !reach.stands_in && place.is_whole(role) => {
                let mut others = self.others(layout, placed, site);
                others.iter_mut().for_each(|other| other.is_followed = layout.is_up(other.site));
                let own = self.standing(placed, layout.local(reach.copy)?.1)?;
                Ok(source.map(since).or_else(|| atoll_protocol::leaderless::next(site, place, &own, &others)))
            }
            _ => Err(not_whole(layout, placed, site)),
        }
    }
}

fn too_few(placed: &Placed, option: &str, quorum: usize) -> Error {
    let (fragment, table) = (&placed.fragment().name, &placed.table.name);
    unavailable(format!("too few replicas of fragment \"{fragment}\" are reachable for {option} = {quorum}"))
        .hint(format!("To lower the quorum, run ALTER TABLE … SET ({option} = …) on a node that reaches a majority."))
        .table(table)
}
