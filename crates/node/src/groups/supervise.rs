//! Keeps a driver at work for a group: begins one, and another one when that cannot go on or the definition has changed.
//!
//! The [`Rule`] by which a driver seals is among the node's own values. It is first stored when every member has an empty log; so a member without a log that
//! is found later has lost it.
//!
//! Invariants: an epoch is made of the node's run, which is durable and unique, and a count; the next driver reads the rule after the last one has stored it.

use super::driver::{Driver, Known, State, to_its_end, unavailable};
use super::leader::Seat;
use super::member::Member;
use super::{election, replicate};
use crate::persist;
use crate::sites::Sites;
use crate::term::Term;
use atoll_model::{Catalog, ClusterId, Error, GroupOptions, Result, Site as Definition, SiteEngine, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_protocol::Incarnation;
use atoll_protocol::election::nomination::Policy;
use atoll_protocol::group::{self, Epoch, Rule, Standing};
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Before a driver that could not go on is followed by another.
const PAUSE: Duration = Duration::from_millis(100);
/// Of the stored rule.
const FORMAT: u32 = 1;

/// The rule of a group that has begun.
pub(crate) fn stored_rule(home: &dyn Branch, group: SiteId) -> Result<Option<Rule>> {
    persist::read(home, "rule of a replica group", &persist::group(group), FORMAT)
}

/// What a driver has of its node.
#[derive(Clone)]
pub(super) struct Setting {
    pub(super) sites: Weak<Sites>,
    pub(super) home: Arc<dyn Site>,
    pub(super) term: Option<Arc<Term>>,
    pub(super) cluster: ClusterId,
    pub(super) me: Incarnation,
}

/// All that stays the same for a driver.
pub(super) struct Setup {
    pub(super) group: Arc<Definition>,
    pub(super) options: GroupOptions,
    pub(super) policy: Policy,
    /// As the definition lists them.
    pub(super) members: Vec<SiteId>,
    pub(super) seat: Arc<Seat>,
    catalog: Arc<Catalog>,
    node: Setting,
}

impl Setup {
    /// That of a group of the catalog.
    pub(super) fn new(node: Setting, catalog: Arc<Catalog>, group: SiteId, seat: Arc<Seat>) -> Option<Setup> {
        let (members, group) = (catalog.stored_at(group), catalog.sites.get(&group)?.clone());
        let options = group.group()?;
        Some(Setup { policy: options.election.parse().ok()?, group, options, members, seat, catalog, node })
    }

    /// Whether a driver would do the same by both.
    pub(super) fn is_like(&self, other: &Setup) -> bool {
        self.group == other.group
            && self.members.iter().all(|id| self.catalog.sites.get(id) == other.catalog.sites.get(id))
    }

    /// Connections of a driver's own to a member.
    pub(super) fn open(&self, member: SiteId) -> Result<Arc<Member>> {
        let gone = || unavailable(&self.group.name, format!("its member {member} is no site any more"));
        let (definition, sites) =
            (self.catalog.sites.get(&member).ok_or_else(gone)?, self.node.sites.upgrade().ok_or_else(gone)?);
        Member::open(self.node.cluster, &self.group, definition, |definition| sites.open_by(definition))
    }

    /// Whether a member is in this process, and so ends with the driver.
    pub(super) fn is_local(&self, member: SiteId) -> bool {
        let is_here = |site: &Arc<Definition>| site.node().is_none_or(|node| node == self.node.me.node);
        self.catalog.sites.get(&member).is_some_and(|site| site.engine == SiteEngine::Embedded && is_here(site))
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.node.term.is_some()
    }

    /// Makes sure that no other node drives the group yet.
    pub(super) fn check_lease(&self) -> Result<()> {
        self.node.term.as_ref().map_or(Ok(()), |term| term.check())
    }

    /// A driver's members, as the definition lists them, and then those that are leaving.
    pub(super) fn listed<'a>(&self, state: &'a State) -> Vec<&'a Known> {
        let mut known: Vec<&Known> = state.those(|_| true).collect();
        known.sort_by_key(|known| {
            self.members.iter().position(|member| *member == known.member.id()).unwrap_or(usize::MAX)
        });
        known
    }

    pub(super) fn rule(&self) -> Rule {
        Rule {
            members: self.members.iter().copied().collect(),
            failures: self.options.quorum.size(self.members.len()) - 1,
        }
    }

    async fn home(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.node.term {
            term.links().caught_up().await?;
        }
        self.node.home.begin(BranchOptions::default()).await
    }

    async fn store_rule(&self, rule: &Rule) -> Result<()> {
        let home = self.home().await?;
        persist::write(&*home, &persist::group(self.group.id), FORMAT, rule)?;
        home.commit().await.map(drop)
    }
}

/// What a group's site and its supervisor share.
pub(super) struct Supervised {
    /// The definition in force.
    pub(super) setup: watch::Sender<Option<Arc<Setup>>>,
    /// The driver, or why there is none.
    pub(super) driver: Mutex<Result<Arc<Driver>>>,
    /// Who is to lead next.
    pub(super) wanted: watch::Sender<Option<SiteId>>,
    pub(super) stopped: CancellationToken,
    /// Held while the rule is read or stored.
    pub(super) rule: Arc<tokio::sync::Mutex<()>>,
}

/// Runs drivers until the group is stopped.
pub(super) async fn run(group: Arc<Supervised>, seat: Arc<Seat>) {
    let mut setups = group.setup.subscribe();
    let drivers = async {
        for count in 1..=u32::MAX {
            let Some(setup) = setups.borrow_and_update().clone() else { return };
            let (epoch, over) =
                (Epoch::from(setup.node.me.run) << 32 | Epoch::from(count), group.stopped.child_token());
            let _ends = over.clone().drop_guard();
            let changed = async {
                let _ = setups.changed().await;
                if let Some(leader) = seat.now().serving() {
                    election::drain(&leader.place).await;
                }
            };
            let ended = tokio::select! {
                ended = drive(&group, setup.clone(), epoch, over.clone()) => ended,
                () = changed => continue,
            };
            let error = ended.err().unwrap_or_else(|| unavailable(&setup.group.name, "its driver begins anew"));
            let before = std::mem::replace(&mut *group.driver.lock(), Err(error.clone()));
            if before.err().is_none_or(|before| before.kind() != error.kind()) && !group.stopped.is_cancelled() {
                tracing::warn!(group = setup.group.name, %error, "the driver of a replica group begins anew");
            }
            over.cancel();
            sleep(PAUSE).await;
        }
    };
    group.stopped.run_until_cancelled(drivers).await;
    *group.driver.lock() = Err(Error::new(atoll_model::ErrorKind::SiteUnavailable, "the replica group is stopped"));
    // A leader may have taken it at the last moment.
    seat.clear();
}

/// Runs one driver until it is over.
async fn drive(group: &Arc<Supervised>, setup: Arc<Setup>, epoch: Epoch, over: CancellationToken) -> Result<()> {
    let stored = {
        let _rule = group.rule.lock().await;
        stored_rule(&*setup.home().await?, setup.group.id)?
    };
    let stored = match stored {
        Some(stored) => stored,
        None => form(group, &setup, epoch).await?,
    };
    let wanted = setup.rule();
    let members =
        stored.members.union(&wanted.members).map(|member| setup.open(*member)).collect::<Result<Vec<_>>>()?;
    let ids: Vec<SiteId> = members.iter().map(|member| member.id()).collect();
    let driver = Driver::new(setup, group::Driver::new(epoch, stored, wanted), members, over.clone());
    *group.driver.lock() = Ok(driver.clone());
    let mut tasks = JoinSet::new();
    for id in ids {
        let driver = driver.clone();
        tasks.spawn(async move {
            replicate::run(driver, id).await;
            Ok(())
        });
    }
    tasks.spawn(election::run(driver.clone(), group.wanted.subscribe()));
    tasks.spawn(change_rule(group.clone(), driver));
    let first_failure = async {
        while let Some(ended) = tasks.join_next().await {
            ended.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))?;
        }
        Ok(())
    };
    over.run_until_cancelled(first_failure).await.unwrap_or(Ok(()))
}

/// Gives every member of a new group an empty log.
async fn form(group: &Arc<Supervised>, setup: &Arc<Setup>, epoch: Epoch) -> Result<Rule> {
    let begin = async |id: &SiteId| {
        let member = setup.open(*id)?;
        let begun = async {
            if !member.store.exists().await? {
                member.store.create(epoch, Standing::Voter).await?.commit().await?;
            }
            Ok(())
        };
        begun.await.map_err(|error| member.blame(&error))
    };
    try_join_all(setup.members.iter().map(begin)).await?;
    store(group, setup, setup.rule()).await?;
    Ok(setup.rule())
}

/// Sees a change of the rule through.
async fn change_rule(group: Arc<Supervised>, driver: Arc<Driver>) -> Result<()> {
    loop {
        let due = |state: &State| match state.log.rule_to_store() {
            Some(rule) => Some(Some(rule.clone())),
            None => (state.log.wants_batch() && state.log.committed() > 0).then_some(None),
        };
        let Some(rule) = driver.until(due).await else {
            driver.barrier().await?;
            continue;
        };
        store(&group, &driver.setup, rule).await?;
        driver.change(|state| state.log.rule_stored());
        tracing::info!(group = driver.name(), "the members and the quorum of a replica group are as it is defined");
        return Ok(());
    }
}

/// Stores a rule. That goes on until it is certain, or the group is stopped.
async fn store(group: &Arc<Supervised>, setup: &Arc<Setup>, rule: Rule) -> Result<()> {
    let (turn, stopped, setup) = (group.rule.clone().lock_owned().await, group.stopped.clone(), setup.clone());
    to_its_end(async move {
        let _turn = turn;
        loop {
            match setup.store_rule(&rule).await {
                Err(_) if !stopped.is_cancelled() => sleep(PAUSE).await,
                stored => return stored,
            }
        }
    })
    .await
}
