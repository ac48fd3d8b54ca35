//! Keeps a driver at work for a group: begins one, and another one when that cannot go on or the definition has changed.
//!
//! Invariant: no two drivers have the same epoch, which is made of the node's run, durable and unique, and a count.

use super::driver::{Driver, Known, State, unavailable};
use super::leader::Seat;
use super::member::Member;
use super::roster::{self, Roster};
use super::{election, replicate};
use crate::sites::Sites;
use crate::term::Term;
use atoll_model::{Catalog, ClusterId, Error, GroupOptions, Result, Site as Definition, SiteEngine, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_protocol::Incarnation;
use atoll_protocol::election::nomination::Policy;
use atoll_protocol::group::{self, Epoch, Rule};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Before a driver that could not go on is followed by another.
const PAUSE: Duration = Duration::from_millis(100);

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

    pub(super) async fn home(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.node.term {
            term.links().caught_up().await?;
        }
        self.node.home.begin(BranchOptions::default()).await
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
    /// Held while the roster is read or stored.
    pub(super) roster: Arc<tokio::sync::Mutex<()>>,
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
    let Roster { rule: stored, left } = roster::load(group, &setup, epoch).await?;
    let wanted = setup.rule();
    let members =
        stored.members.union(&wanted.members).map(|member| setup.open(*member)).collect::<Result<Vec<_>>>()?;
    let ids: Vec<SiteId> = members.iter().map(|member| member.id()).collect();
    let driver = Driver::new(setup, group::Driver::new(epoch, stored, wanted), members, over.clone());
    *group.driver.lock() = Ok(driver.clone());
    let mut tasks = JoinSet::new();
    for id in left.into_iter().filter(|id| !ids.contains(id)) {
        tasks.spawn(roster::dismiss(group.clone(), driver.clone(), id));
    }
    for id in ids {
        let (group, driver) = (group.clone(), driver.clone());
        tasks.spawn(async move {
            replicate::run(driver.clone(), id).await;
            roster::dismiss(group, driver, id).await
        });
    }
    tasks.spawn(election::run(driver.clone(), group.wanted.subscribe()));
    tasks.spawn(roster::change_rule(group.clone(), driver));
    let first_failure = async {
        while let Some(ended) = tasks.join_next().await {
            ended.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))?;
        }
        Ok(())
    };
    over.run_until_cancelled(first_failure).await.unwrap_or(Ok(()))
}
