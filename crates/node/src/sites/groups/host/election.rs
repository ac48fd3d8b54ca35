//! Elects and installs the leader of a replica group.
//!
//! The group's driver, which orders the log, chooses the leader without a vote, because the choice does not affect the
//! log. The chosen member (the *nominee*) starts serving after two steps. First it applies a batch ordered after all
//! proposals of earlier leaders, which also proves that it is reachable. Then it replays the prepared transactions and
//! reacquires their locks. A nominee that is much slower to apply that batch than another member gives way to it.
//!
//! Invariants:
//! - At most one member is the leader at a time, and it has applied all committed entries. Checked in `run`.
//!   Test: `survives_crash_at_any_step_with_embedded_members`.
//! - An embedded group has a leader only with the node log, and in a cluster only with commit timestamps.
//!   Checked in `install_leader`.

use super::supervised::SupervisedGroup;
use super::{definitions, resolver, segments};
use crate::metadata::prepared_registry;
use crate::sites::groups::log::columns_version::ColumnsVersion;
use crate::sites::groups::replication::driver::{Driver, DriverState, LeaderState, MemberState};
use crate::sites::groups::replication::log_reader::read_adopted;
use crate::sites::groups::replication::member_handle::MemberHandle;
use crate::sites::groups::replication::tasks::apply::abort_leftover_prepared;
use crate::sites::groups::transactions::leader::{Leader, LeaderSlot};
use crate::sites::groups::transactions::status::describe_missing_quorum;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId, Table, clock, costly_invariant, invariant, probes};
use atoll_ports::group::{GroupElection, LogCommand};
use atoll_ports::task::delay_point;
use atoll_protocol::election::nomination::{Candidate, Nomination, NominationRequest, Policy, Position};
use atoll_protocol::group::Progress;
use atoll_protocol::membership::State as Liveness;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Delay before trying the next nominee after one has failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay after choosing a nominee whose session or driver is ending. Without it, the loop would never yield to the task
/// that records the failure.
const YIELD_DELAY: Duration = Duration::from_millis(1);
/// Time that the group waits for its nominee after another member has applied the whole log. The lag in batches does
/// not predict this time, because one small entry can commit gigabytes of parts.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Percentage by which another member must be faster for the `seer` policy to replace the leader.
const SEER_MARGIN_PERCENT: u32 = 20;

/// Elects a new leader whenever the group has none, for as long as the driver runs. `reconcile` is true if data loss
/// was accepted, in which case the members' tables are first changed to match the catalog.
pub(crate) async fn run(group: Arc<SupervisedGroup>, driver: Arc<Driver>, reconcile: bool) -> Result<()> {
    let setup = &driver.setup;
    let previous = recover_in_doubt(&driver).await?;
    delay_point("groups: after a log is adopted").await;
    // A member that is still joining cannot lead, and one that is leaving should not.
    let mut members = setup.members.clone();
    driver.with_state(|state| members.retain(|member| state.log.config().members.contains(member)));
    let local = members.iter().copied().find(|member| setup.is_local(*member) && setup.is_in_cluster());
    let mut preferred = local.or(previous.filter(|member| members.contains(member))).or(members.first().copied());
    // A new driver contacts all members concurrently, so the preferred member may not have responded yet. Wait briefly
    // for it.
    let has_responded = |state: &DriverState| {
        preferred.is_none_or(|member| {
            state
                .members
                .get(&member)
                .is_none_or(|member_state| member_state.last_probe_sent.is_some() || member_state.problem.is_some())
        })
    };
    let _ = timeout(setup.options.failure_timeout, driver.wait_until(|state| has_responded(state).then_some(()))).await;
    let mut failed = BTreeSet::new();
    let mut is_consistent = false;
    loop {
        preferred = group.requested_leader.lock().take().or(preferred);
        let nominee = driver.wait_until(|state| choose_nominee(&driver, state, preferred, &failed)).await;
        let ended = driver.stopped.child_token();
        let member = driver.update_state(|state| {
            let member_state = &state.members[&nominee];
            let member = (!member_state.session.is_cancelled()).then(|| member_state.member.clone())?;
            invariant!(state.leader().is_none(), "replica group {} has one leader at a time", driver.name());
            state.leader_state = Some(LeaderState { member: nominee, ended: ended.clone(), barrier: None });
            Some(member)
        });
        let Some(member) = member else {
            sleep(YIELD_DELAY).await;
            continue;
        };
        let mut guard =
            LeadershipGuard(MemberHandle::new(driver.clone(), member, ended), None, group.leader_slot.clone());
        let installed = tokio::select! {
            biased;
            installed = install_leader(&guard.0) => installed,
            successor = wait_until_overtaken(&driver, nominee) => {
                probes::rare("groups: a lagging nominee was abandoned");
                tracing::info!(group = driver.name(), member = guard.0.member.name, "abandoned a lagging nominee");
                failed.insert(nominee);
                preferred = Some(successor);
                continue;
            }
        };
        match installed {
            Ok(leader) => {
                let leader = guard.1.insert(Arc::new(leader)).clone();
                if !is_consistent {
                    let consistency_check = definitions::wait_until_consistent(&group, &leader, reconcile);
                    if guard.0.ended.run_until_cancelled(consistency_check).await.is_none() {
                        continue;
                    }
                    is_consistent = true;
                }
                tracing::info!(group = driver.name(), leader = guard.0.member.name, "elected a leader");
                group.leader_slot.install(leader.clone());
                (preferred, failed) = (Some(nominee), BTreeSet::new());
                tokio::select! {
                    () = guard.0.ended.cancelled() => {}
                    () = guard.0.abort_orphans() => {}
                    () = Box::pin(resolver::run(&group, &leader)) => {}
                    () = Box::pin(segments::run(&group, &leader)) => {}
                }
            }
            Err(error) => {
                probes::rare("groups: a nominee has failed");
                tracing::debug!(group = driver.name(), member = guard.0.member.name, %error, "could not install nominee as leader");
                failed.insert(nominee);
                sleep(if guard.0.ended.is_cancelled() { YIELD_DELAY } else { RETRY_DELAY }).await;
            }
        }
    }
}

/// Ends a member's leadership on drop.
struct LeadershipGuard(MemberHandle, Option<Arc<Leader>>, Arc<LeaderSlot>);

impl Drop for LeadershipGuard {
    fn drop(&mut self) {
        self.0.ended.cancel();
        if let Some(leader) = &self.1 {
            self.2.vacate(&self.0);
            leader.end();
        }
    }
}

/// Reads the in-doubt transactions and the outcomes from the log that the driver adopted, and returns the last leader.
pub(crate) async fn recover_in_doubt(driver: &Driver) -> Result<Option<SiteId>> {
    let adopted = |state: &DriverState| {
        let from = state.log.adopted_from()?;
        Some((state.members[&from].member.clone(), state.log.progress(from)?.trimmed, state.log.last()))
    };
    let (member, trimmed, last) = driver.wait_until(adopted).await;
    if last == trimmed {
        return Ok(None);
    }
    let header = read_adopted(driver, &member, last, last).await?[0].header()?;
    let mut next = header.resolved_through() + 1;
    while next <= last {
        for batch in read_adopted(driver, &member, next, last).await? {
            let entries = batch.entries()?;
            driver.update_state(|state| entries.iter().for_each(|entry| state.track_in_doubt(batch.index, entry)));
            next = batch.index + 1;
        }
    }
    Ok(header.leader)
}

/// Returns the next leader: the preferred member if it is eligible, or else the choice of the group's policy. Members
/// in `failed`, and after them damaged ones, are chosen only if there is no other candidate.
fn choose_nominee(
    driver: &Driver,
    state: &DriverState,
    preferred: Option<SiteId>,
    failed: &BTreeSet<SiteId>,
) -> Option<SiteId> {
    let probe_timeout = driver.setup.options.failure_timeout;
    let is_eligible = |member: &SiteId| {
        state.members_where(Progress::votes).any(|member_state| {
            member_state.member.id() == *member
                && member_state.is_healthy(probe_timeout)
                && state.lag(member_state) == 0
        })
    };
    let by_policy = |failed: &BTreeSet<SiteId>| nominate(driver, state, driver.setup.policy, None, failed).0;
    let damaged = state.members.iter().filter(|(_, member_state)| member_state.damage.is_some());
    let damaged: BTreeSet<SiteId> = damaged.map(|(member, _)| *member).collect();
    let avoided = failed | &damaged;
    let preferred = preferred.filter(|member| {
        is_eligible(member) && !avoided.contains(member) && driver.latest_setup().members.contains(member)
    });
    preferred.or_else(|| [avoided, damaged, BTreeSet::new()].iter().find_map(by_policy))
}

/// Evaluates an election policy. Returns the nominee and each member's score.
fn nominate(
    driver: &Driver,
    state: &DriverState,
    policy: Policy,
    incumbent: Option<SiteId>,
    failed: &BTreeSet<SiteId>,
) -> (Option<SiteId>, Vec<(String, String)>) {
    let members = driver.latest_setup().ordered_members(state);
    // Policies identify candidates by number, so use their positions in the list.
    let number = |member: &SiteId| {
        members
            .iter()
            .position(|member_state| member_state.member.id() == *member)
            .map(|position| NodeId(position as u16 + 1))
    };
    let max_applied = members.iter().map(|member_state| member_state.applied).max().unwrap_or(0);
    let candidate = |(member_state, number): (&&MemberState, u16)| {
        let votes = state.log.progress(member_state.member.id()).is_some_and(Progress::votes);
        Candidate {
            node: NodeId(number),
            state: if votes && member_state.is_healthy(driver.setup.options.failure_timeout) {
                Liveness::Alive
            } else {
                Liveness::Down
            },
            position: Position { epoch: 0, index: max_applied.saturating_sub(state.lag(member_state)) },
            uptime: member_state.up_since.map_or(Duration::ZERO, |since| since.elapsed()),
            crashes: member_state.crashes,
            round_trips: BTreeMap::new(),
            apply_time: member_state.latency.unwrap_or_default(),
            load: 0,
        }
    };
    let nomination = Nomination::of(&NominationRequest {
        policy,
        candidates: &members.iter().zip(1..).map(candidate).collect::<Vec<_>>(),
        incumbent: incumbent.as_ref().and_then(number),
        excluded: &failed.iter().filter_map(number).collect(),
        // The driver replicates the log whichever member leads, so the choice affects only the leader's own latency.
        quorum: 1,
        random_seed: rand::random(),
        timeouts: (Duration::from_millis(150), Duration::from_millis(300)),
        margin: SEER_MARGIN_PERCENT,
    });
    let scores = members
        .iter()
        .zip(&nomination.candidates)
        .map(|(member_state, scored)| (member_state.member.name.clone(), scored.score.to_string()));
    (nomination.nominee().map(|NodeId(number)| members[usize::from(number) - 1].member.id()), scores.collect())
}

/// Waits until the nominee is [`CATCH_UP_TIMEOUT`] behind a member that could serve now, and returns that member.
async fn wait_until_overtaken(driver: &Driver, nominee: SiteId) -> SiteId {
    let find_successor = |state: &DriverState| {
        let successor = state.members_where(Progress::votes).find(|other| {
            state.has_applied_barrier(other)
                && other.is_healthy(driver.setup.options.failure_timeout)
                && driver.latest_setup().members.contains(&other.member.id())
        })?;
        (!state.has_applied_barrier(&state.members[&nominee])).then(|| successor.member.id())
    };
    loop {
        driver.wait_until(find_successor).await;
        sleep(CATCH_UP_TIMEOUT).await;
        if let Some(successor) = driver.with_state(find_successor) {
            return successor;
        }
    }
}

async fn install_leader(handle: &MemberHandle) -> Result<Leader> {
    let MemberHandle { driver, member, .. } = handle;
    invariant!(!driver.is_upgrading(), "replica group {} has the node log before it serves", driver.name());
    let has_timestamps = driver.setup.node.term.as_ref().is_none_or(|term| term.uses_timestamps());
    invariant!(has_timestamps, "the cluster has commit timestamps before replica group {} serves", driver.name());
    delay_point("groups: after a nomination").await;
    let barrier_index = handle.call(driver.barrier()).await?;
    driver.update_state(|state| {
        if let Some(leadership) = &mut state.leader_state {
            leadership.barrier = Some(barrier_index);
        }
    });
    handle.call(abort_leftover_prepared(driver, member)).await?;
    handle.call(driver.wait_for_apply(member.id(), barrier_index)).await?;
    delay_point("groups: after a nominee has applied its barrier").await;
    let mut leader = Leader {
        handle: handle.clone(),
        serving_since: clock::now(),
        in_flight: Arc::default(),
        prepared: Default::default(),
        inherited: vec![],
        clock: Arc::default(),
        first_timestamp: Default::default(),
        gate: Default::default(),
        defined: Default::default(),
        serializable: Default::default(),
        backlog_writers: Default::default(),
    };
    let mut in_doubt = vec![];
    for (name, (_, work)) in driver.with_state(|state| state.in_doubt.clone()) {
        if !Box::pin(leader.try_resolve_large(&name, &work)).await? {
            in_doubt.push((name, work));
        }
    }
    if let Some(log) = &member.node_log {
        if !driver.latest_setup().is_local(member.id()) {
            // Another node could restart and lose applied entries before the driver notices.
            handle.call(log.execute(driver.epoch, LogCommand::Apply { committed: barrier_index, sync: true })).await?;
        }
        for (fragment, table) in handle.call(member.log().definitions()).await? {
            // The comparison with the catalog reports a damaged definition.
            let version = Table::from_json(&table).map(|table| ColumnsVersion::of(&table));
            leader.defined.get_mut().insert(fragment, version.unwrap_or_default());
        }
    }
    for (name, work) in in_doubt {
        // A held branch has no read set, and only its client resolves it.
        if !prepared_registry::is_held(&name) {
            leader.inherited.push(name.clone());
        }
        leader.inherit(name, work).await?;
        delay_point("groups: after a prepare is inherited").await;
    }
    costly_invariant!(is_caught_up(&leader) || handle.ended.is_cancelled(), "a new leader has the whole log");
    Ok(leader)
}

/// Returns true if a new leader has applied the entries of earlier leaders, and holds their prepared transactions.
fn is_caught_up(leader: &Leader) -> bool {
    let MemberHandle { driver, member, .. } = &leader.handle;
    let prepared = leader.prepared.lock();
    driver.with_state(|state| {
        let has_prepares = state.in_doubt.keys().all(|name| prepared.contains_key(name));
        has_prepares && state.has_applied_barrier(&state.members[&member.id()])
    })
}

/// Evaluates a requested election. The policy `member:NAME` excludes all other members.
pub(crate) fn evaluate(leader: &Leader, policy: Option<&str>) -> Result<(SiteId, GroupElection)> {
    let MemberHandle { driver, member, .. } = &leader.handle;
    let chosen = policy.and_then(|policy| policy.strip_prefix("member:"));
    let policy = policy.filter(|_| chosen.is_none());
    let excluded = chosen.map(|name| other_members(driver, name)).transpose()?.unwrap_or_default();
    let invalid_policy = |error| Error::new(ErrorKind::InvalidParameterValue, format!("{error}"));
    let policy = policy.map(str::parse::<Policy>).transpose().map_err(invalid_policy)?.unwrap_or(driver.setup.policy);
    // The `raft` policy would always keep the current leader, so ignore the incumbent when an election is requested
    // explicitly.
    let incumbent = (policy != Policy::Raft && chosen.is_none()).then(|| member.id());
    let (nominee, candidates) = driver.with_state(|state| nominate(driver, state, policy, incumbent, &excluded));
    if let Some(name) = chosen.filter(|_| nominee.is_none_or(|nominee| excluded.contains(&nominee))) {
        return Err(cannot_lead(name));
    }
    let has_quorum = driver.with_state(|state| state.log.has_quorum());
    let nominee =
        nominee.filter(|_| has_quorum).ok_or_else(|| driver.unavailable(driver.with_state(describe_missing_quorum)))?;
    let leader = driver.with_state(|state| state.members[&nominee].member.name.clone());
    let (policy, candidates) =
        chosen.map_or((policy.to_string(), candidates), |name| (format!("member:{name}"), vec![]));
    Ok((nominee, GroupElection { policy, previous_leader: Some(member.name.clone()), leader, candidates }))
}

/// Returns the members except the one with this name, which must exist.
fn other_members(driver: &Driver, name: &str) -> Result<BTreeSet<SiteId>> {
    driver.with_state(|state| {
        let others = state.members.iter().filter(|(_, other)| other.member.name != name);
        let others: BTreeSet<SiteId> = others.map(|(id, _)| *id).collect();
        if others.len() == state.members.len() {
            let message = format!("site \"{name}\" is not a member of replica group \"{}\"", driver.name());
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
        Ok(others)
    })
}

pub(crate) fn cannot_lead(member: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("member \"{member}\" cannot become the leader"))
        .detail("It is down or has not caught up.")
}
