//! Status reporting for replica groups.

use super::leader::LeaderStatus;
use crate::sites::groups::replication::driver::{Driver, DriverState, MemberState};
use crate::sites::groups::replication::setup::DriverSetup;
use atoll_model::{Error, Result, Site as Definition};
use atoll_ports::group::{GroupInfo, MemberInfo, Role};
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Interval at which a group that cannot start checks whether it has a new reason to log.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the status of a group for which only the definition is available. `cause` explains why.
pub(crate) fn unavailable_info(group: &Definition, cause: &Error) -> Option<GroupInfo> {
    let options = group.group()?;
    let commit_quorum = options.quorum.size(options.members.len());
    let member = |name: &String| MemberInfo {
        name: name.clone(),
        role: Role::Down,
        problem: Some("its state is unknown".to_owned()),
        stored: 0,
        applied: 0,
        lag: 0,
        latency: None,
        uptime: Duration::ZERO,
        crashes: 0,
    };
    Some(GroupInfo {
        site: group.id,
        name: group.name.clone(),
        problem: Some(error_text(cause)),
        leader: None,
        leader_since: None,
        elections: 0,
        epoch: 0,
        committed: 0,
        quorum: options.quorum.name().to_owned(),
        commit_quorum,
        seal_quorum: options.members.len() + 1 - commit_quorum,
        election: options.election.clone(),
        in_doubt: 0,
        members: options.members.iter().map(member).collect(),
    })
}

/// Returns a group's status, given its driver or the reason why it has none.
pub(crate) fn group_info(
    setup: &DriverSetup,
    driver: Result<&Driver, &Error>,
    leader_status: &LeaderStatus,
) -> Option<GroupInfo> {
    let driver = match driver {
        Ok(driver) => driver,
        Err(cause) => {
            return Some(GroupInfo { elections: leader_status.elections, ..unavailable_info(&setup.group, cause)? });
        }
    };
    let leader = leader_status.serving();
    Some(driver.with_state(|state| {
        let log = &state.log;
        let leader_id = leader.map(|leader| leader.handle.member.id());
        let problem = match leader {
            _ if !log.has_quorum() => Some(describe_missing_quorum(state)),
            None if driver.is_upgrading() => Some("it is switching to the node log".to_owned()),
            None => Some("a leader is being elected".to_owned()),
            Some(_) => None,
        };
        GroupInfo {
            site: setup.group.id,
            name: setup.group.name.clone(),
            problem,
            leader: leader.map(|leader| leader.handle.member.name.clone()),
            leader_since: leader.map(|leader| leader.serving_since),
            elections: leader_status.elections,
            epoch: driver.epoch,
            committed: log.committed(),
            quorum: setup.options.quorum.name().to_owned(),
            commit_quorum: log.config().commit_quorum(),
            seal_quorum: log.config().seal_quorum(),
            election: setup.options.election.clone(),
            in_doubt: state.in_doubt.len(),
            members: setup
                .ordered_members(state)
                .into_iter()
                .map(|member_state| member_info(state, member_state, leader_id == Some(member_state.member.id())))
                .collect(),
        }
    }))
}

fn member_info(state: &DriverState, member_state: &MemberState, is_leader: bool) -> MemberInfo {
    let progress = state.log.progress(member_state.member.id()).cloned().unwrap_or_default();
    // Report the leader as fully applied, because it commits entries locally before they are counted as applied.
    let applied = if is_leader { state.log.committed() } else { member_state.applied };
    MemberInfo {
        name: member_state.member.name.clone(),
        role: match () {
            () if is_leader => Role::Leader,
            () if progress.votes() => Role::Follower,
            () if progress.follows() => Role::Learner,
            () if progress.is_rebuilding() => Role::Rebuilding,
            () => Role::Down,
        },
        problem: match &member_state.problem {
            _ if progress.lacks_data() => Some("its data is lost or stale, and it must be rebuilt".to_owned()),
            // The error is that of an earlier attempt, or the reason for the rebuild.
            _ if progress.is_rebuilding() => member_state.damage.as_ref().map(error_text),
            _ if progress.is_unsure() => Some(format!("it {}, and must catch up", describe_unsure(&progress))),
            problem => problem.as_ref().or(member_state.damage.as_ref()).map(error_text),
        },
        stored: progress.matched,
        applied,
        lag: state.log.committed().saturating_sub(applied),
        latency: member_state.latency.filter(|_| progress.follows()),
        uptime: member_state.up_since.map_or(Duration::ZERO, |since| since.elapsed()),
        crashes: member_state.crashes,
    }
}

fn describe_unsure(progress: &Progress) -> &'static str {
    if progress.role.last_lost() > 0 { "has lost the end of its log" } else { "may have lost the end of its log" }
}

/// Logs why a group waits for members that have lost data, until it has adopted a log.
pub(crate) async fn log_data_loss(driver: Arc<Driver>) -> Result<()> {
    let mut logged = None;
    while timeout(WAIT_REPORT_INTERVAL, driver.wait_until(|state| state.log.adopted_from())).await.is_err() {
        let cause = driver.with_state(describe_data_loss);
        if cause.is_some() && cause != logged {
            tracing::warn!(group = driver.name(), cause = cause.as_deref(), "a replica group waits for its members");
            logged = cause;
        }
    }
    Ok(())
}

/// Describes the members of a group that cannot start because some of them have lost data, or may have. Returns `None`
/// for any other group.
pub(crate) fn describe_data_loss(state: &DriverState) -> Option<String> {
    let quorum_config = state.log.config();
    let progress = || quorum_config.members.iter().filter_map(|member| state.log.progress(*member));
    let has_lost_data = progress().any(Progress::lacks_data);
    if state.log.adopted_from().is_some() || !(has_lost_data || progress().any(Progress::is_unsure)) {
        return None;
    }
    let describe = |member_state: &MemberState| {
        let condition = match state.log.progress(member_state.member.id()) {
            Some(progress) if progress.has_interrupted_rebuild() => "was being rebuilt",
            Some(progress) if progress.lacks_data() => "has lost data",
            Some(progress) if progress.is_sealed_voter() => "has its data",
            Some(progress) if progress.is_unsure() => describe_unsure(progress),
            _ => "does not respond",
        };
        format!("member \"{}\" {condition}", member_state.member.name)
    };
    let members: Vec<String> =
        quorum_config.members.iter().filter_map(|id| state.members.get(id)).map(describe).collect();
    let all_respond = progress().all(|member| member.is_sealed_voter() || member.is_unsure() || member.lacks_data());
    let all_may_suffice = progress().all(|member| !member.lacks_data() || member.has_interrupted_rebuild());
    let outlook = match (all_respond, all_may_suffice) {
        (true, _) => ", and waiting does not help, because all members respond and each may lack a commit",
        (false, true) => ", or all of its members",
        (false, false) => "",
    };
    let quorum = quorum_config.seal_quorum();
    Some(format!("it needs {quorum} members with intact data to open{outlook}; {}", members.join(", ")))
}

/// Describes why the group has no quorum.
pub(crate) fn describe_missing_quorum(state: &DriverState) -> String {
    if let Some(cause) = describe_data_loss(state) {
        return cause;
    }
    let quorum_config = state.log.config();
    let missing = state.members_where(|progress: &Progress| !progress.votes());
    if state.log.adopted_from().is_none() {
        let unresponsive = missing
            .filter(|member_state| member_state.problem.is_some())
            .map(|member_state| member_state.member.name.as_str());
        let unresponsive = unresponsive.map(|name| format!("; {name} does not respond")).collect::<String>();
        return format!(
            "it needs {} reachable members with intact data to open{unresponsive}",
            quorum_config.seal_quorum()
        );
    }
    let missing: Vec<&str> = missing.map(|member_state| member_state.member.name.as_str()).collect();
    format!(
        "a commit requires {} of its {} members, and these are unavailable: {}",
        quorum_config.commit_quorum(),
        quorum_config.members.len(),
        missing.join(", ")
    )
}

fn error_text(error: &Error) -> String {
    match error.hint_text().filter(|_| error.kind() != atoll_model::ErrorKind::SiteUnavailable) {
        Some(hint) => format!("{}. {hint}", error.message()),
        None => error.message().to_owned(),
    }
}
