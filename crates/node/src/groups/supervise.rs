//! Supervises a replica group's driver, which orders the group's log and elects its leader. Starts the driver, and
//! restarts it when it fails or the group's options change.
//!
//! The *roster* is the stored record of the group's members and quorum configuration. A member's *watermark* is the
//! last committed log position that it acknowledged.
//!
//! Invariant: no two drivers have the same epoch ([`super::epochs`]). Checked in `epochs::next`.
//! Test: `replaced_driver_is_fenced_on_postgres`.

use super::drain::{self, WriterPause};
use super::driver::{Driver, DriverState, MemberState, unavailable};
use super::epochs::Epochs;
use super::leader::LeaderSlot;
use super::member::Member;
use super::repair::{self, LossRecovery, Resumption};
use super::rollback::{RollbackDetector, Watermarks};
use super::{MemberSites, Roster, election, reconfigure, roster, switch};
use crate::term::Term;
use atoll_model::{Catalog, ClusterId, Error, GroupOptions, Result, Site as Definition, SiteEngine, SiteId};
use atoll_ports::cluster::Release;
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_protocol::election::nomination::Policy;
use atoll_protocol::group::{self, Epoch, QuorumConfig};
use atoll_protocol::{Backoff, Incarnation};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Backoff before restarting a failed driver.
const RESTART_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(100), max_delay: Duration::from_secs(2) };

/// The parts of the node that a driver uses.
#[derive(Clone)]
pub(crate) struct DriverContext {
    pub(crate) sites: Weak<dyn MemberSites>,
    pub(crate) home: Arc<dyn Site>,
    pub(crate) term: Option<Arc<Term>>,
    pub(crate) cluster: ClusterId,
    pub(crate) me: Incarnation,
    pub(crate) writer_pause: Arc<WriterPause>,
}

/// The immutable configuration of a driver.
pub(super) struct DriverSetup {
    pub(super) group: Arc<Definition>,
    pub(super) options: GroupOptions,
    pub(super) policy: Policy,
    /// The members, in the order of the definition.
    pub(super) members: Vec<SiteId>,
    pub(super) leader_slot: Arc<LeaderSlot>,
    catalog: Arc<Catalog>,
    pub(super) node: DriverContext,
}

impl DriverSetup {
    /// Builds the configuration for a group in `catalog`.
    pub(super) fn new(
        node: DriverContext,
        catalog: Arc<Catalog>,
        group: SiteId,
        leader_slot: Arc<LeaderSlot>,
    ) -> Option<DriverSetup> {
        let (members, group) = (catalog.storage_sites(group), catalog.sites.get(&group)?.clone());
        let options = group.group()?;
        Some(DriverSetup {
            policy: options.election.parse().ok()?,
            group,
            options,
            members,
            leader_slot,
            catalog,
            node,
        })
    }

    /// Returns true if a driver would behave the same with either configuration.
    pub(super) fn is_equivalent(&self, other: &DriverSetup) -> bool {
        self.group == other.group
            && self.members.iter().all(|id| self.catalog.sites.get(id) == other.catalog.sites.get(id))
    }

    /// Returns true if a running driver can change to `next`, because at most the members and the quorum differ.
    pub(super) fn can_change_to(&self, next: &DriverSetup) -> bool {
        let fixed = |setup: &DriverSetup| GroupOptions {
            members: vec![],
            default_for: None,
            quorum: next.options.quorum,
            ..setup.options.clone()
        };
        let mut kept = self.members.iter().filter(|id| next.members.contains(id));
        self.group.name == next.group.name
            && fixed(self) == fixed(next)
            && kept.all(|id| self.catalog.sites.get(id) == next.catalog.sites.get(id))
    }

    /// Opens dedicated connections to a member.
    pub(super) fn open_member(&self, member: SiteId, uses_node_log: bool) -> Result<Arc<Member>> {
        let missing_site = || unavailable(&self.group.name, format!("its member {member} is no longer a site"));
        let (definition, sites) = (
            self.catalog.sites.get(&member).ok_or_else(missing_site)?,
            self.node.sites.upgrade().ok_or_else(missing_site)?,
        );
        Member::open(self.node.cluster, &self.group, definition, uses_node_log, |definition| {
            sites.open_member(definition)
        })
    }

    /// Returns true if all nodes accept requests to their node logs.
    pub(super) fn supports_node_log(&self) -> bool {
        self.node.term.as_ref().is_none_or(|term| term.all_nodes_run(Release::V0_4))
            && self.node.sites.upgrade().is_some_and(|sites| sites.has_node_log())
    }

    /// Returns true if a member is in this process and therefore stops together with the driver.
    pub(super) fn is_local(&self, member: SiteId) -> bool {
        let is_on_this_node = |site: &Arc<Definition>| site.node().is_none_or(|node| node == self.node.me.node);
        self.catalog.sites.get(&member).is_some_and(|site| site.engine == SiteEngine::Embedded && is_on_this_node(site))
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.node.term.is_some()
    }

    /// Checks that this node has a lease, so that the group has not failed over. Waits briefly for a renewal.
    pub(super) async fn confirm_lease(&self) -> Result<()> {
        match &self.node.term {
            Some(term) if term.check_lease().is_err() => Box::pin(term.confirm_lease()).await,
            _ => Ok(()),
        }
    }

    /// Returns the driver's members in the order of the definition, followed by those that are leaving.
    pub(super) fn ordered_members<'a>(&self, state: &'a DriverState) -> Vec<&'a MemberState> {
        let mut members: Vec<&MemberState> = state.members_where(|_| true).collect();
        members.sort_by_key(|member_state| {
            self.members.iter().position(|member| *member == member_state.member.id()).unwrap_or(usize::MAX)
        });
        members
    }

    pub(super) fn quorum_config(&self) -> QuorumConfig {
        QuorumConfig {
            members: self.members.iter().copied().collect(),
            failures: self.options.quorum.size(self.members.len()) - 1,
        }
    }

    pub(super) async fn begin_home_branch(&self) -> Result<Arc<dyn Branch>> {
        if let Some(term) = &self.node.term {
            term.links().wait_until_caught_up().await?;
        }
        self.node.home.begin(BranchOptions::default()).await
    }
}

/// State shared by a group's site and its supervisor.
pub(super) struct SupervisedGroup {
    /// The current configuration.
    pub(super) setup: watch::Sender<Option<Arc<DriverSetup>>>,
    /// The driver, or the reason why there is none.
    pub(super) driver: Mutex<Result<Arc<Driver>>>,
    /// The member requested as the next leader.
    pub(super) requested_leader: Mutex<Option<SiteId>>,
    /// Shared while a branch begins, and held exclusively by a [`drain`].
    pub(super) gate: tokio::sync::RwLock<()>,
    pub(super) stopped: CancellationToken,
    /// Held while the roster is read or stored.
    pub(super) roster_lock: Arc<tokio::sync::Mutex<()>>,
    pub(super) epochs: Arc<Epochs>,
    /// The latest committed catalog. A [`DriverSetup`] holds the catalog in which the group's definition last changed.
    pub(super) latest_catalog: Mutex<Arc<Catalog>>,
    /// An operator's acceptance of data loss, which the next driver applies.
    pub(super) recovery: Mutex<Option<LossRecovery>>,
    /// The reason why the group must not serve although its members are reachable.
    pub(super) blocked: Mutex<Option<Error>>,
}

impl SupervisedGroup {
    pub(super) fn current_setup(&self) -> Option<Arc<DriverSetup>> {
        self.setup.borrow().clone()
    }

    pub(super) fn current_driver(&self) -> Result<Arc<Driver>> {
        self.driver.lock().clone()
    }

    pub(super) fn catalog(&self) -> Arc<Catalog> {
        self.latest_catalog.lock().clone()
    }

    pub(super) fn blocking_error(&self) -> Option<Error> {
        self.blocked.lock().clone()
    }

    /// Makes statements fail with `error`, and logs it once.
    pub(super) fn block(&self, error: Error) {
        let before = self.blocked.lock().replace(error.clone());
        if before.is_none_or(|before| before.message() != error.message()) {
            tracing::error!(%error, hint = error.hint_text(), "a replica group is stopped");
        }
    }

    pub(super) fn unblock(&self) {
        *self.blocked.lock() = None;
    }

    /// Returns the error for a group that needs an operator's decision. The hint is `remedy`, followed by the statement
    /// to run.
    pub(super) fn loss_error(&self, group: &Definition, cause: &str, remedy: &str) -> Error {
        let catalog = self.catalog();
        let mut fragments = catalog.tables.values().flat_map(|table| &table.fragments);
        let fragment = fragments.find(|fragment| fragment.replicas.contains(&group.id));
        unavailable(&group.name, cause).hint(match fragment {
            Some(fragment) => format!("{remedy} with ACCEPT DATA LOSS FOR FRAGMENT {}.", fragment.name),
            None => format!("The catalog has no table in this group. Use DROP SITE {} to remove it.", group.name),
        })
    }

    /// Returns the error for a group whose log is missing commits that `member` has.
    pub(super) fn conflict_error(&self, group: &Definition, member: SiteId) -> Error {
        let name = self.catalog().site_name(member);
        let cause = format!(
            "member \"{name}\" has committed transactions that the other members lost, and the group continued \
             without them"
        );
        let remedy = format!(
            "Back up the members. To keep the data of \"{name}\" instead of the newest data, empty the other members. \
Then continue"
        );
        self.loss_error(group, &cause, &remedy)
    }
}

/// Runs drivers until the group is stopped.
pub(super) async fn run(group: Arc<SupervisedGroup>, leader_slot: Arc<LeaderSlot>, generation: u32) {
    let mut setups = group.setup.subscribe();
    let drivers = async {
        let (mut watermarks, mut failures, mut last_cause) = (Watermarks::new(), 0_u32, String::new());
        loop {
            let Some(setup) = setups.borrow_and_update().clone() else { return };
            let (epoch, stop_token) = (group.epochs.next(generation), group.stopped.child_token());
            let _cancel_guard = stop_token.clone().drop_guard();
            let changed = async {
                wait_for_restart(&group, &setup, &mut setups).await;
                let _gate = drain::force(&group).await;
                stop_token.cancel();
            };
            let failure = tokio::select! {
                error = drive(&group, setup.clone(), epoch, stop_token.clone(), watermarks.clone()) => Some(error),
                () = changed => None,
                () = switch::run(&group, epoch) => None,
            };
            stop_token.cancel();
            if let Some(driver) = group.current_driver().ok().filter(|driver| driver.epoch == epoch) {
                watermarks = driver.update_watermarks();
                if driver.with_state(|state| state.log.committed() > 0) {
                    (failures, last_cause) = (0, String::new());
                }
            }
            let Some(error) = failure else { continue };
            // Failures are expected while all nodes shut down together.
            let is_leaving = |term: &Arc<Term>| term.watch_view().borrow().leaving.contains(&term.me());
            let is_stopping = group.stopped.is_cancelled() || setup.node.term.as_ref().is_some_and(is_leaving);
            if last_cause != error.message() && !is_stopping {
                tracing::warn!(group = setup.group.name, %error, "restarting the driver of a replica group");
                last_cause = error.message().to_owned();
            }
            *group.driver.lock() = Err(error);
            failures = failures.saturating_add(1);
            let _ = timeout(RESTART_BACKOFF.after(failures), setups.changed()).await;
        }
    };
    group.stopped.run_until_cancelled(drivers).await;
    *group.driver.lock() = Err(Error::new(atoll_model::ErrorKind::SiteUnavailable, "the replica group is stopped"));
    // A leader may have been installed just before the group was stopped.
    leader_slot.clear();
}

/// Waits for a change that the driver which started with `initial` cannot make while it runs.
async fn wait_for_restart(
    group: &SupervisedGroup,
    initial: &Arc<DriverSetup>,
    setups: &mut watch::Receiver<Option<Arc<DriverSetup>>>,
) {
    let mut current = initial.clone();
    while setups.changed().await.is_ok() {
        let next = setups.borrow_and_update().clone();
        let Some(next) = next.filter(|next| current.can_change_to(next) && group.recovery.lock().is_none()) else {
            return;
        };
        current = next;
    }
}

/// Runs one driver, and returns why it ended. `watermarks` are those of the previous driver.
async fn drive(
    group: &Arc<SupervisedGroup>,
    setup: Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    watermarks: Watermarks,
) -> Error {
    let recovery = group.recovery.lock().take();
    let started = match recovery {
        None => start(group, &setup, epoch, stop_token, watermarks, None).await,
        Some(LossRecovery { resumption, result_sender }) => {
            let started = start_after_loss(group, &setup, epoch, stop_token, watermarks, resumption).await;
            let _ = result_sender.send(started.clone().map(drop));
            started
        }
    };
    match started {
        Ok((driver, roster)) => run_tasks(group, &driver, roster).await.err().unwrap_or_else(|| end_cause(&driver)),
        Err(error) => error,
    }
}

/// Records the acceptance of data loss in the roster, and creates a driver that continues the group.
async fn start_after_loss(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    mut watermarks: Watermarks,
    resumption: Resumption,
) -> Result<(Arc<Driver>, Roster)> {
    let survivor = match resumption {
        Resumption::IntactLog => None,
        Resumption::From(member) | Resumption::Alone(member) => Some(member),
    };
    let accept = move |roster: &mut Roster| {
        if let Resumption::Alone(member) = resumption {
            roster.former_members = roster.sites_to_retire(&[member]);
            roster.quorum_config = QuorumConfig { members: [member].into(), failures: 0 };
        }
        roster.reconcile = true;
        if survivor.is_some() {
            roster.watermarks.clear();
            (roster.conflict, roster.loss_accepted) = (None, epoch);
        }
    };
    roster::store(group, setup, accept).await?;
    let from = survivor.map(|member| setup.catalog.site_name(member));
    tracing::warn!(
        group = setup.group.name,
        from = from.as_deref(),
        "a replica group continues after data loss was accepted"
    );
    if survivor.is_some() {
        watermarks.clear();
    }
    let (driver, roster) = start(group, setup, epoch, stop_token, watermarks, survivor).await?;
    if let Some(survivor) = survivor {
        repair::promote(&driver, survivor).await?;
        driver.update_state(|state| state.log.recover_from(survivor));
    }
    setup.leader_slot.expect_leader();
    Ok((driver, roster))
}

/// Creates a driver. Fails if the roster records a member with commits that are missing from the log.
async fn start(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    watermarks: Watermarks,
    survivor: Option<SiteId>,
) -> Result<(Arc<Driver>, Roster)> {
    let roster = roster::load(group, setup, epoch).await?;
    if let Some(member) = roster.conflict {
        let error = group.conflict_error(&setup.group, member);
        group.block(error.clone());
        return Err(error);
    }
    group.unblock();
    let target_config = setup.quorum_config();
    let members = roster
        .quorum_config
        .members
        .union(&target_config.members)
        .map(|member| setup.open_member(*member, roster.uses_node_log))
        .collect::<Result<Vec<_>>>()?;
    let log = group::Driver::new(epoch, roster.quorum_config.clone(), target_config);
    let rollbacks = RollbackDetector::new(&roster, watermarks, survivor);
    let driver = Driver::new(setup.clone(), log, members, stop_token, group.epochs.clone(), rollbacks);
    *group.driver.lock() = Ok(driver.clone());
    Ok((driver, roster))
}

/// Explains why a driver ended although none of its tasks failed.
fn end_cause(driver: &Driver) -> Error {
    match driver.with_state(|state| state.fenced_by.clone()) {
        Some(member) => driver.unavailable(format!(
            "member \"{member}\" has promised a later epoch: another server drives the group, or the data directory \
             was restored"
        )),
        None => driver.unavailable("its log could not be read from the member that had it"),
    }
}

/// Runs a driver's tasks until it stops or one of them fails.
async fn run_tasks(group: &Arc<SupervisedGroup>, driver: &Arc<Driver>, roster: Roster) -> Result<()> {
    let Roster { former_members, watermarks, reconcile, .. } = roster;
    let mut tasks = JoinSet::new();
    tasks.spawn(reconfigure::run(group.clone(), driver.clone(), former_members));
    tasks.spawn(election::run(group.clone(), driver.clone(), reconcile));
    tasks.spawn(driver.clone().log_idle_outcomes());
    tasks.spawn(roster::persist_watermarks(group.clone(), driver.clone(), watermarks));
    let first_failure = async {
        while let Some(result) = tasks.join_next().await {
            result.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))?;
        }
        Ok(())
    };
    driver.stopped.run_until_cancelled(first_failure).await.unwrap_or(Ok(()))
}
