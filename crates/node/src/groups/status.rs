//! Status reporting for replica groups.

use super::driver::{Driver, Known, State};
use super::leader::Occupancy;
use super::supervise::Setup;
use atoll_model::{Error, Site as Definition};
use atoll_ports::group::{GroupInfo, MemberInfo, Role};
use atoll_protocol::group::Progress;
use std::time::Duration;

/// Returns the status of a group for which only the definition is available. `cause` explains why.
pub(crate) fn unknown(group: &Definition, why: &Error) -> Option<GroupInfo> {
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
        problem: Some(in_words(why)),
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
pub(super) fn of(setup: &Setup, driver: Result<&Driver, &Error>, seat: &Occupancy) -> Option<GroupInfo> {
    let driver = match driver {
        Ok(driver) => driver,
        Err(why) => return Some(GroupInfo { elections: seat.elections, ..unknown(&setup.group, why)? }),
    };
    let leader = seat.serving();
    Some(driver.look(|state| {
        let (log, leads) = (&state.log, leader.map(|leader| leader.place.member.id()));
        let problem = match leader {
            _ if !log.has_quorum() => Some(too_few(state)),
            None => Some("a leader is being elected".to_owned()),
            Some(_) => None,
        };
        GroupInfo {
            site: setup.group.id,
            name: setup.group.name.clone(),
            problem,
            leader: leader.map(|leader| leader.place.member.name.clone()),
            leader_since: leader.map(|leader| leader.since),
            elections: seat.elections,
            epoch: driver.epoch,
            committed: log.committed(),
            quorum: setup.options.quorum.name().to_owned(),
            commit_quorum: log.rule().commit_quorum(),
            seal_quorum: log.rule().seal_quorum(),
            election: setup.options.election.clone(),
            in_doubt: state.in_doubt.len(),
            members: setup
                .listed(state)
                .into_iter()
                .map(|known| member(state, known, leads == Some(known.member.id())))
                .collect(),
        }
    }))
}

fn member(state: &State, known: &Known, leads: bool) -> MemberInfo {
    let progress = state.log.progress(known.member.id()).cloned().unwrap_or_default();
    // The leader commits entries locally before they are counted as applied.
    let applied = if leads { state.log.committed() } else { known.applied };
    MemberInfo {
        name: known.member.name.clone(),
        role: match () {
            () if leads => Role::Leader,
            () if progress.votes() => Role::Follower,
            () if progress.follows() => Role::Learner,
            () if progress.is_rebuilding() => Role::Rebuilding,
            () => Role::Down,
        },
        problem: match &known.problem {
            _ if progress.lacks_data() => Some("its data is lost or stale, and it must be rebuilt".to_owned()),
            problem => problem.as_ref().map(in_words),
        },
        stored: progress.matched,
        applied,
        lag: state.log.committed().saturating_sub(applied),
        latency: known.latency.filter(|_| progress.follows()),
        uptime: known.up_since.map_or(Duration::ZERO, |since| since.elapsed()),
        crashes: known.crashes,
    }
}

/// Describes the members of a group that cannot open because some of them have lost data. Returns `None` for any other
/// group.
pub(super) fn too_few_with_data(state: &State) -> Option<String> {
    let rule = state.log.rule();
    if state.log.adopted_from().is_some() || !rule.members.iter().any(|member| state.lacks_data(*member)) {
        return None;
    }
    let describe = |known: &Known| {
        let condition = match state.log.progress(known.member.id()) {
            Some(progress) if progress.lacks_data() => "has lost data",
            Some(progress) if progress.is_sealed_voter() => "has its data",
            _ => "does not respond",
        };
        format!("member \"{}\" {condition}", known.member.name)
    };
    let members: Vec<String> = rule.members.iter().filter_map(|id| state.members.get(id)).map(describe).collect();
    Some(format!("it needs {} members with intact data to open; {}", rule.seal_quorum(), members.join(", ")))
}

/// Describes why the group has no quorum.
pub(super) fn too_few(state: &State) -> String {
    if let Some(cause) = too_few_with_data(state) {
        return cause;
    }
    let (rule, missing) = (state.log.rule(), state.those(|progress: &Progress| !progress.votes()));
    if state.log.adopted_from().is_none() {
        let silent = missing.filter(|known| known.problem.is_some()).map(|known| known.member.name.as_str());
        let silent = silent.map(|name| format!("; {name} does not respond")).collect::<String>();
        return format!("it needs {} reachable members with intact data to open{silent}", rule.seal_quorum());
    }
    let missing: Vec<&str> = missing.map(|known| known.member.name.as_str()).collect();
    format!(
        "a commit requires {} of its {} members, and these are unavailable: {}",
        rule.commit_quorum(),
        rule.members.len(),
        missing.join(", ")
    )
}

fn in_words(error: &Error) -> String {
    match error.hint_text().filter(|_| error.kind() != atoll_model::ErrorKind::SiteUnavailable) {
        Some(hint) => format!("{}. {hint}", error.message()),
        None => error.message().to_owned(),
    }
}
