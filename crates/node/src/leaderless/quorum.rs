//! What transactions ask of the copies: quorums, sessions, and that all are the same.
//!
//! Each of these is one thing: a copy is to have what a clock covers. It asks for that at once, where it would have done so a little later by itself.
//!
//! Invariant: only copies that serve count towards a quorum, and stand-ins where the table says so.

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

/// How long a copy may take to get what is waited for.
const PATIENCE: Duration = Duration::from_secs(5);

/// Before a copy asks again.
const PAUSE: Duration = Duration::from_millis(20);

/// How often copies are brought up to each other before it is given up that they become the same. A merge may write: a lost update, an increment that is taken back.
const ROUNDS: usize = 8;

impl Replicator {
    /// Whether a fragment is in the catalog that is in force. Of one that its own transaction has made there is nothing to know or ask.
    pub(crate) fn knows(&self, fragment: FragmentId) -> bool {
        self.layout.load().fragments.contains_key(&fragment)
    }

    /// The copies of a fragment that can be used, as far as is known. If there are such here, the first of them alone: so this process has no conflicts with itself.
    pub(crate) fn usable(&self, fragment: &Fragment) -> Vec<SiteId> {
        let layout = self.layout.load();
        let is_usable = |site: &SiteId| self.is_usable(&layout, (fragment.id, *site));
        let here =
            fragment.replicas.iter().copied().filter(|site| layout.has(*site) && layout.node_of(*site).is_none());
        let here: Vec<SiteId> = here.filter(is_usable).take(1).collect();
        if here.is_empty() { fragment.replicas.iter().copied().filter(is_usable).collect() } else { here }
    }

    /// Whether a replica is neither down nor stale, as far as is known.
    fn is_usable(&self, layout: &Layout, copy: CopyId) -> bool {
        layout.is_up(copy.1) && self.known(layout, copy).is_none_or(|standing| standing.role != Role::Void)
    }

    /// How far a copy is, as far as that is known without asking.
    pub(crate) fn last_known(&self, copy: CopyId) -> Option<Standing> {
        self.known(&self.layout.load(), copy)
    }

    /// # Errors
    /// `SiteUnavailable`: the copy is known to be void.
    pub(crate) fn check_not_void(&self, copy: CopyId) -> Result<()> {
        let layout = self.layout.load();
        let is_void = self.known(&layout, copy).is_some_and(|standing| standing.role == Role::Void);
        layout
            .fragments
            .get(&copy.0)
            .filter(|_| is_void)
            .map_or(Ok(()), |placed| Err(not_whole(&layout, placed, copy.1)))
    }

    /// Whether all copies of a fragment are known to have something. When a fragment was dropped or split, they had everything.
    pub(crate) fn is_everywhere(&self, fragment: FragmentId, clock: &Clock) -> bool {
        let layout = self.layout.load();
        let has = |site: &SiteId| self.known(&layout, (fragment, *site)).is_some_and(|s| s.clock.covers(clock));
        clock.is_empty()
            || layout.fragments.get(&fragment).is_none_or(|placed| placed.fragment().replicas.iter().all(has))
    }

    /// A transaction has written at a copy here.
    pub(crate) fn wrote(&self) {
        self.changed.send_replace(());
    }

    /// How far a copy is now.
    ///
    /// # Errors
    /// `SiteUnavailable`, also if it is not whole.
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

    /// Has a copy get all that a read quorum has, and what a session has seen. `None`: there was nothing to demand.
    ///
    /// # Errors
    /// `SiteUnavailable`.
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
                return Err(too_few(placed, "read_quorum", quorum).detail(format!("No answer from {silent}.")));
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

    /// Makes sure that enough copies can be reached for a write at one of them.
    ///
    /// # Errors
    /// `SiteUnavailable`.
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
        Err(error.detail(format!("Nothing is written. Down: {down}.")))
    }

    fn acks(&self, layout: &Layout, placed: &Placed, origin: SiteId) -> Acks {
        let copies = placed.fragment().replicas.iter().filter(|site| **site != origin);
        let copies: Vec<_> = copies.map(|site| (*site, self.is_usable(layout, (placed.id(), *site)))).collect();
        let is_spare = |site: &SiteId| {
            // One that fails together with a copy stands in for nothing.
            let shares_node =
                |copy: SiteId| copy == *site || (self.peers.is_some() && layout.node_of(copy) == layout.node_of(*site));
            placed.options.sloppy_quorum && layout.is_up(*site) && !placed.fragment().copies().any(shares_node)
        };
        let mut spare: Vec<SiteId> = layout.sites().filter(is_spare).collect();
        // The same one for a fragment each time, and not the same for all.
        let turn = placed.id().0 as usize % spare.len().max(1);
        spare.rotate_left(turn);
        Acks::new(placed.options.write_quorum as usize, origin, &copies, spare)
    }

    /// Waits until a write quorum has what a copy has of a clock.
    ///
    /// # Errors
    /// `StatementCompletionUnknown`.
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
            .detail(format!("Written at {written}; {silent} has not answered, and will follow."))
            .hint("It is not undone. With atoll.request_id it can be tried again without counting twice.")
            .indeterminate())
    }

    /// Has all copies of a fragment, which nobody writes meanwhile, be the same.
    ///
    /// # Errors
    /// `SiteUnavailable`.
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
        Err(unavailable("the copies of a leaderless table keep changing"))
    }

    /// Waits until a copy has what is needed.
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
        // In a task of its own: a transfer goes on when nobody waits for it any more.
        let getting = tokio::spawn(async move { this.get(reach).await });
        let cause = match timeout(PATIENCE, getting).await {
            Ok(Ok(Ok(standing))) => return Ok(standing),
            Ok(Ok(Err(error))) => error.message().to_owned(),
            Ok(Err(panic)) => return Err(Error::internal(panic.to_string())),
            Err(_) => "it takes too long".to_owned(),
        };
        let (fragment, site) = (&placed.fragment().name, layout.name_of(site));
        Err(unavailable(format!("the copy of fragment \"{fragment}\" at site \"{site}\" cannot catch up: {cause}"))
            .hint("atoll.leaderless_copies shows how far each copy is. RESET atoll.session_clock does without what the session has seen."))
    }

    fn has_reached(&self, layout: &Layout, reach: &Reach) -> Result<Option<Standing>> {
        let (placed, local) = layout.local(reach.copy)?;
        let (standing, place) = (self.standing(placed, local)?, placed.place(local.site));
        let counts = if reach.stands_in { standing.role == Role::StandIn } else { place.is_whole(standing.role) };
        Ok((counts && standing.clock.covers(&reach.need)).then_some(standing))
    }

    /// Asks the sources in turn, and then whoever is heard to have more.
    async fn get(&self, reach: Reach) -> Result<Standing> {
        let deadline = Instant::now() + PATIENCE - Duration::from_millis(100);
        let mut failure = unavailable("no copy that can be reached has what it lacks");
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
            // Not behind all who have come meanwhile.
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

    /// What a copy does to get what is needed, from a source if there is one.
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
    unavailable(format!("too few copies of fragment \"{fragment}\" can be reached for {option} = {quorum}"))
        .hint(format!("ALTER TABLE … SET ({option} = …) lowers it, where a majority of the nodes is."))
        .table(table)
}
