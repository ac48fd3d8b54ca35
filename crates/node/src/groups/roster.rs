//! A replica group's *roster*: its membership state, stored in the node's metadata. It holds the quorum configuration
//! that a new driver (the task that orders the group's log) uses when it takes over the members. It also lists the
//! former members that may still have the group's tables.
//!
//! The roster also holds the data that later drivers need to detect members that were restored from a backup
//! ([`super::rollback`]).
//!
//! The roster is first stored once every member has an empty log. A member that is later found without a log has
//! therefore lost it.
//!
//! Invariants:
//! - A driver accesses only the sites in the roster and in the group's definition.
//!   Test: `member_changes_on_postgresql`.
//! - A new driver reads the roster only after the previous driver has finished storing it, or its host is fenced.
//!   Test: `leadership_follows_the_first_member_without_failing_transactions`.

use super::driver::{Driver, DriverState, unavailable};
use super::handover::{Handover, Urgency};
use super::member::Member;
use super::rebuild;
use super::rollback::Watermarks;
use super::supervise::{DriverSetup, SupervisedGroup};
use crate::persist;
use atoll_model::{Error, Result, SiteId};
use atoll_ports::site::Branch;
use atoll_protocol::group::{Epoch, Index, MemberRole, QuorumConfig};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const FORMAT: u32 = 1;
/// Delay before retrying a failed roster write.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the watermarks (each member's last acknowledged commit position) are stored while the group commits.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(2);
/// The number of nodes for each of which a default group waits another [`WATERMARK_INTERVAL`].
const NODES_PER_INTERVAL: usize = 8;
/// Time that a shutdown or a forced handover waits for the watermarks to be stored.
pub(super) const FINAL_WATERMARK_TIMEOUT: Duration = Duration::from_millis(500);

/// The persistent membership state of a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Roster {
    #[serde(rename = "rule")]
    pub(crate) quorum_config: QuorumConfig,
    /// Former members whose tables have not been removed yet.
    #[serde(rename = "left")]
    pub(crate) former_members: BTreeSet<SiteId>,
    /// The last committed position that each member is known to have acknowledged.
    #[serde(default, skip_serializing_if = "Watermarks::is_empty")]
    pub(super) watermarks: Watermarks,
    /// A member that has committed transactions that are missing from the log. The group is stopped while this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) conflict: Option<SiteId>,
    /// The epoch in which data loss was last accepted, or 0. A member whose log ends in an earlier epoch is rebuilt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) loss_accepted: Epoch,
    /// True from the acceptance of data loss until the members' tables match the catalog.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) reconcile: bool,
    /// True if the members keep the log in their node logs. It never becomes false again.
    #[serde(default, rename = "node_log", skip_serializing_if = "is_default")]
    pub(crate) uses_node_log: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Roster {
    pub(super) fn new(quorum_config: QuorumConfig) -> Roster {
        let (former_members, watermarks) = (BTreeSet::new(), Watermarks::new());
        Roster {
            quorum_config,
            former_members,
            watermarks,
            conflict: None,
            loss_accepted: 0,
            reconcile: false,
            uses_node_log: false,
        }
    }

    /// Reads a group's roster. Returns `None` if the group has never started.
    pub(crate) fn read(home: &dyn Branch, group: SiteId) -> Result<Option<Roster>> {
        persist::read(home, "roster of a replica group", &persist::roster_key(group), FORMAT)
    }

    /// Decodes a stored roster.
    pub(crate) fn decode(stored: &[u8]) -> Result<Roster> {
        persist::decode("roster of a replica group", FORMAT, stored)
    }

    /// Returns true if a log that ends at this batch lacks one that is known to be committed.
    pub(crate) fn is_ahead_of(&self, epoch: Epoch, index: Index) -> bool {
        epoch < self.loss_accepted || self.watermarks.values().any(|known| (known.epoch, known.index) > (epoch, index))
    }

    /// Returns the sites that are not in `members` but may still have the group's tables.
    pub(crate) fn sites_to_retire(&self, members: &[SiteId]) -> BTreeSet<SiteId> {
        self.quorum_config.members.union(&self.former_members).copied().filter(|site| !members.contains(site)).collect()
    }
}

/// Returns the roster with which a driver starts. For a new group, first creates an empty log on each member.
pub(super) async fn load(group: &SupervisedGroup, setup: &Arc<DriverSetup>, epoch: Epoch) -> Result<Roster> {
    let stored = {
        let _guard = group.roster_lock.lock().await;
        Roster::read(&*setup.begin_home_branch().await?, setup.group.id)?
    };
    if let Some(stored) = stored {
        return Ok(stored);
    }
    let is_supported = setup.supports_node_log();
    let members = setup.members.iter().map(|id| setup.open_member(*id, is_supported)).collect::<Result<Vec<_>>>()?;
    let lengths = try_join_all(members.iter().map(|member| log_length(member))).await?;
    // Create the missing logs only if no member has batches. Batches without a roster mean that the data directory was
    // restored, and a member without a log has then lost it.
    let is_new = lengths.iter().flatten().all(|length| *length == 0);
    if is_new {
        let missing = members.iter().zip(&lengths).filter(|(_, length)| length.is_none());
        let creations: Vec<_> = missing.map(|(member, _)| create_log(member, epoch)).collect();
        try_join_all(creations).await?;
    }
    let uses_node_log = is_new && members.iter().all(|member| member.node_log.is_some());
    store(group, setup, move |roster| roster.uses_node_log |= uses_node_log).await
}

/// Returns the index of a member's last batch, or `None` if it has no log.
async fn log_length(member: &Member) -> Result<Option<Index>> {
    if !member.log().exists().await.map_err(|error| member.annotate_error(&error))? {
        return Ok(None);
    }
    member
        .log()
        .inspect()
        .await
        .map(|inspection| Some(inspection.log.last))
        .map_err(|error| member.annotate_error(&error))
}

async fn create_log(member: &Member, epoch: Epoch) -> Result<()> {
    member.log().create(epoch, MemberRole::Voter).await.map_err(|error| member.annotate_error(&error))
}

/// Stores the watermarks periodically. If a member turns out to have commits that are missing from the log, records
/// that conflict in the roster and ends the driver.
pub(super) async fn persist_watermarks(
    group: Arc<SupervisedGroup>,
    driver: Arc<Driver>,
    mut stored: Watermarks,
) -> Result<()> {
    loop {
        let interval = watermark_interval(&driver.setup);
        if let Ok(member) = timeout(interval, driver.wait_for_roster_change(|state| state.conflict)).await {
            store(&group, &driver.setup, move |roster| roster.conflict = Some(member)).await?;
            return Err(group.conflict_error(&driver.setup.group, member));
        }
        let watermarks = driver.update_watermarks();
        if watermarks != stored {
            stored.clone_from(&watermarks);
            store(&group, &driver.setup, move |roster| roster.watermarks.clone_from(&watermarks)).await?;
        }
    }
}

/// Returns the interval between writes of the watermarks. Each node has a default group, and each write goes to all
/// nodes, so a fixed interval would make this traffic quadratic.
fn watermark_interval(setup: &DriverSetup) -> Duration {
    let term = setup.node.term.as_ref().filter(|_| setup.options.default_for.is_some());
    let nodes = term.map_or(1, |term| term.other_members().len() + 1);
    WATERMARK_INTERVAL * u32::try_from(nodes.div_ceil(NODES_PER_INTERVAL)).unwrap_or(u32::MAX)
}

/// Stores the watermarks before the group stops on this node. Returns false if that takes too long, in which case the
/// previous ones may remain.
pub(super) async fn persist_final_watermarks(group: &SupervisedGroup, limit: Duration) -> bool {
    let Ok(driver) = group.current_driver() else { return true };
    let watermarks = driver.update_watermarks();
    let stored = store(group, &driver.setup, move |roster| roster.watermarks.clone_from(&watermarks));
    timeout(limit, stored).await.is_ok()
}

/// Completes a pending change of the quorum configuration.
pub(super) async fn change_quorum_config(group: Arc<SupervisedGroup>, driver: Arc<Driver>) -> Result<()> {
    let pending_config = |state: &DriverState| match state.log.config_to_store() {
        Some(quorum_config) => Some(Some(quorum_config.clone())),
        None => (state.log.needs_batch() && state.log.committed() > 0).then_some(None),
    };
    let quorum_config = loop {
        match driver.wait_for_roster_change(pending_config).await {
            Some(quorum_config) => break quorum_config,
            None => driver.barrier().await?,
        };
    };
    let remaining = quorum_config.members.clone();
    let change = move |roster: &mut Roster| {
        let members: Vec<SiteId> = quorum_config.members.iter().copied().collect();
        roster.former_members = roster.sites_to_retire(&members);
        roster.quorum_config = quorum_config.clone();
    };
    store(&group, &driver.setup, change).await?;
    if let Some(state) = Handover(&group).leadership().filter(|state| !remaining.contains(&state.leader))
        && let Some((successor, _)) = state.candidates.first()
    {
        Handover(&group).transfer(*successor, Urgency::Forced).await;
    }
    driver.update_state(|state| state.log.mark_config_stored());
    tracing::info!(group = driver.name(), "the members and quorum of a replica group now match its definition");
    Ok(())
}

/// Removes the tables of a former member if it is reachable, and deletes it from the roster.
pub(super) async fn retire_member(group: Arc<SupervisedGroup>, driver: Arc<Driver>, id: SiteId) -> Result<()> {
    // The former member's site may have been dropped.
    if let Ok(member) = driver.open_member(id) {
        rebuild::retire(&driver, &member).await;
    }
    store(&group, &driver.setup, move |roster| roster.former_members.retain(|site| *site != id)).await.map(drop)
}

/// Updates the roster, creating it with the definition's quorum configuration if necessary. Retries until the write
/// succeeds or the group is stopped.
pub(super) async fn store(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    change: impl Fn(&mut Roster) + Send + Sync + 'static,
) -> Result<Roster> {
    let (guard, stopped, setup) = (group.roster_lock.clone().lock_owned().await, group.stopped.clone(), setup.clone());
    // In its own task, the write outlives its caller, and releases the lock even if the caller is not polled.
    tokio::spawn(async move {
        let _guard = guard;
        // Once the group has stopped here, the roster may belong to the next host.
        while !stopped.is_cancelled() {
            match store_once(&setup, &change).await {
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                stored => return stored,
            }
        }
        Err(unavailable(&setup.group.name, "it has stopped on this node"))
    })
    .await
    .unwrap_or_else(|panic| Err(Error::internal(panic.to_string()).indeterminate()))
}

async fn store_once(setup: &DriverSetup, change: &(impl Fn(&mut Roster) + Sync)) -> Result<Roster> {
    let (home, group) = (setup.begin_home_branch().await?, setup.group.id);
    let mut roster = Roster::read(&*home, group)?.unwrap_or_else(|| Roster::new(setup.quorum_config()));
    change(&mut roster);
    persist::write(&*home, &persist::roster_key(group), FORMAT, &roster)?;
    home.commit().await.map(|_| roster)
}
