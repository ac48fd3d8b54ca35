//! Loads and stores a replica group's [roster](crate::sites::groups::replication::roster) for its driver.
//!
//! Invariants:
//! - A driver accesses only the sites in the roster and in the group's definition.
//!   Test: `member_changes_on_postgresql`.
//! - A new driver reads the roster only after the previous driver has finished storing it, or its host is fenced.
//!   Test: `leadership_follows_the_first_member_without_failing_transactions`.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::Result;
use atoll_ports::join::try_join_all;
use atoll_ports::task;
use atoll_protocol::group::{Epoch, Index, MemberRole};
use tokio::time::timeout;

use super::supervised::SupervisedGroup;
use crate::metadata::persist;
use crate::sites::groups::errors::unavailable;
use crate::sites::groups::replication::driver::Driver;
use crate::sites::groups::replication::member::Member;
use crate::sites::groups::replication::roster::{FORMAT, Roster, Watermarks};
use crate::sites::groups::replication::setup::DriverSetup;

/// Delay before retrying a failed roster write.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often the watermarks (each member's last acknowledged commit position) are stored while the group commits.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(2);

/// The number of nodes for each of which a default group waits another [`WATERMARK_INTERVAL`].
const NODES_PER_INTERVAL: usize = 8;

/// Time that a shutdown or a forced handover waits for the watermarks to be stored.
pub(crate) const FINAL_WATERMARK_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the roster with which a driver starts. For a new group, first creates an empty log on each member.
pub(crate) async fn load(group: &SupervisedGroup, setup: &Arc<DriverSetup>, epoch: Epoch) -> Result<Roster> {
    let stored = {
        let _guard = group.roster_lock.lock().await;
        Roster::read(&*setup.begin_home_branch().await?, setup.group.id)?
    };
    if let Some(stored) = stored {
        return Ok(stored);
    }
    let members = setup.members.iter().map(|id| setup.open_member(*id)).collect::<Result<Vec<_>>>()?;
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
pub(crate) async fn persist_watermarks(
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
pub(crate) async fn persist_final_watermarks(group: &SupervisedGroup, limit: Duration) -> bool {
    let Ok(driver) = group.current_driver() else { return true };
    let watermarks = driver.update_watermarks();
    let stored = store(group, &driver.setup, move |roster| roster.watermarks.clone_from(&watermarks));
    timeout(limit, stored).await.is_ok()
}

/// Updates the roster, creating it with the definition's quorum configuration if necessary. Retries until the write
/// succeeds or the group is stopped.
pub(crate) async fn store(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    change: impl Fn(&mut Roster) + Send + Sync + 'static,
) -> Result<Roster> {
    let guard = group.roster_lock.clone().lock_owned().await;
    let stopped = group.stopped.clone();
    let setup = setup.clone();
    // In its own task, the write outlives its caller, and releases the lock even if the caller is not polled.
    task::spawn(async move {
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
    .write_result()
    .await
}

async fn store_once(setup: &DriverSetup, change: &(impl Fn(&mut Roster) + Sync)) -> Result<Roster> {
    let home = setup.begin_home_branch().await?;
    let group = setup.group.id;
    let mut roster = Roster::read(&*home, group)?.unwrap_or_else(|| Roster::new(setup.quorum_config()));
    change(&mut roster);
    persist::write(&*home, &persist::roster_key(group), FORMAT, &roster)?;
    home.commit().await.map(|_| roster)
}
