//! Elects and installs a group's leader.
//!
//! The driver decides alone, because the choice of leader does not affect the log. A nominee starts serving after two
//! steps. First it applies a batch ordered after all proposals of earlier leaders, which also proves that it is
//! reachable. Then it replays the prepared transactions and reacquires their locks.
//!
//! Invariant: at most one member is the leader at a time, and it has applied all committed entries.

use super::apply::abort_left;
use super::definitions;
use super::driver::{Driver, Known, Office, State};
use super::leader::{Leader, Place};
use super::replay::{Copies, Replay};
use super::supervise::Supervised;
use crate::time::wall_clock;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::group::GroupElection;
use atoll_ports::site::BranchOptions;
use atoll_protocol::election::nomination::{Candidate, Nomination, Policy, Position, Question};
use atoll_protocol::group::Progress;
use atoll_protocol::membership::State as Liveness;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Delay before trying the next nominee after one has failed.
const PAUSE: Duration = Duration::from_millis(50);
/// Delay after a nominee whose session or driver is ending. Without it, the loop would never yield to the task that
/// records that end.
const SHORT_PAUSE: Duration = Duration::from_millis(1);
/// Time that open transactions have to finish during a leadership transfer.
const DRAIN: Duration = Duration::from_millis(500);
/// Percentage by which another member must be faster for the `seer` policy to replace the leader.
const MARGIN: u32 = 20;

/// Elects a new leader whenever the group has none, for as long as the driver runs. `reconcile` is true if data loss
/// was accepted, in which case the members' tables are first changed to match the catalog.
pub(super) async fn run(group: Arc<Supervised>, driver: Arc<Driver>, reconcile: bool) -> Result<()> {
    let setup = &driver.setup;
    let before = recover(&driver).await?;
    let local = setup.members.iter().copied().find(|member| setup.is_local(*member) && setup.is_in_cluster());
    let mut favourite = local.or(before).or(setup.members.first().copied());
    // Members are sealed concurrently, so give the preferred member a moment to respond.
    let is_there = |state: &State| {
        favourite
            .is_none_or(|member| state.members.get(&member).is_none_or(|k| k.heard.is_some() || k.problem.is_some()))
    };
    let _ = timeout(setup.options.patience, driver.until(|state| is_there(state).then_some(()))).await;
    let (mut passed, mut wanted, mut is_consistent) = (BTreeSet::new(), group.wanted.subscribe(), false);
    loop {
        let nominee = driver.until(|state| nominee(&driver, state, favourite, &passed)).await;
        let over = driver.over.child_token();
        let member = driver.change(|state| {
            let known = &state.members[&nominee];
            let member = (!known.session.is_cancelled()).then(|| known.member.clone())?;
            state.office = Some(Office { member: nominee, over: over.clone() });
            Some(member)
        });
        let Some(member) = member else {
            sleep(SHORT_PAUSE).await;
            continue;
        };
        let mut tenure = Tenure(Place::new(driver.clone(), member, over), None);
        match take_office(&tenure.0).await {
            Ok(leader) => {
                let leader = tenure.1.insert(Arc::new(leader)).clone();
                if !is_consistent {
                    let checked = definitions::wait_until_consistent(&group, &leader, reconcile);
                    if tenure.0.over.run_until_cancelled(checked).await.is_none() {
                        continue;
                    }
                    is_consistent = true;
                }
                tracing::info!(group = driver.name(), leader = tenure.0.member.name, "elected a leader");
                setup.seat.take(leader);
                (favourite, passed) = (Some(nominee), BTreeSet::new());
                tokio::select! {
                    () = tenure.0.over.cancelled() => {}
                    () = tenure.0.abort_orphans() => {}
                    Ok(()) = wanted.changed() => {
                        favourite = *wanted.borrow_and_update();
                        drain(&tenure.0).await;
                    }
                }
            }
            Err(error) => {
                tracing::debug!(group = driver.name(), member = tenure.0.member.name, %error, "could not install nominee as leader");
                passed.insert(nominee);
                sleep(if tenure.0.over.is_cancelled() { SHORT_PAUSE } else { PAUSE }).await;
            }
        }
    }
}

/// Ends a member's leadership on drop.
struct Tenure(Place, Option<Arc<Leader>>);

impl Drop for Tenure {
    fn drop(&mut self) {
        self.0.over.cancel();
        if let Some(leader) = &self.1 {
            self.0.driver.setup.seat.vacate(&self.0);
            leader.end();
        }
    }
}

/// Stops new transactions on a leader and waits briefly for the open ones to finish.
pub(super) async fn drain(place: &Place) {
    place.driver.setup.seat.vacate(place);
    let began = Instant::now();
    while place.branches() > 0 && began.elapsed() < DRAIN && !place.over.is_cancelled() {
        sleep(Duration::from_millis(2)).await;
    }
}

/// Reads the in-doubt transactions from the adopted log, and returns the last leader.
async fn recover(driver: &Driver) -> Result<Option<SiteId>> {
    let adopted = |state: &State| {
        let from = state.log.adopted_from()?;
        Some((state.members[&from].member.clone(), state.log.progress(from)?.trimmed, state.log.last()))
    };
    let (member, trimmed, last) = driver.until(adopted).await;
    if last == trimmed {
        return Ok(None);
    }
    let header = member.store.batches(last, last).await?[0].header()?;
    let mut next = header.checkpoint + 1;
    while next <= last {
        for batch in member.store.batches(next, last).await? {
            let entries = batch.entries()?;
            driver.change(|state| entries.iter().for_each(|entry| state.note(batch.index, entry)));
            next = batch.index + 1;
        }
    }
    Ok(header.leader)
}

/// Returns the next leader: the preferred member if it is eligible, or else the choice of the group's policy. Members
/// that have already failed come last.
fn nominee(driver: &Driver, state: &State, favourite: Option<SiteId>, passed: &BTreeSet<SiteId>) -> Option<SiteId> {
    let patience = driver.setup.options.patience;
    let is_fit = |member: &SiteId| {
        state.those(Progress::votes).any(|k| k.member.id() == *member && k.is_well(patience) && state.lag(k) == 0)
    };
    let by_policy = |passed: &BTreeSet<SiteId>| nominate(driver, state, driver.setup.policy, None, passed).0;
    let favourite =
        favourite.filter(|member| is_fit(member) && !passed.contains(member) && driver.setup.members.contains(member));
    favourite.or_else(|| by_policy(passed)).or_else(|| by_policy(&BTreeSet::new()))
}

/// Evaluates an election policy. Returns the nominee and each member's score.
fn nominate(
    driver: &Driver,
    state: &State,
    policy: Policy,
    sitting: Option<SiteId>,
    passed: &BTreeSet<SiteId>,
) -> (Option<SiteId>, Vec<(String, String)>) {
    let known = driver.setup.listed(state);
    // Policies identify candidates by number, so use their positions in the list.
    let number = |member: &SiteId| known.iter().position(|k| k.member.id() == *member).map(|at| NodeId(at as u16 + 1));
    let furthest = known.iter().map(|known| known.applied).max().unwrap_or(0);
    let candidate = |(known, number): (&&Known, u16)| {
        let votes = state.log.progress(known.member.id()).is_some_and(Progress::votes);
        Candidate {
            node: NodeId(number),
            state: if votes && known.is_well(driver.setup.options.patience) { Liveness::Alive } else { Liveness::Down },
            position: Position { epoch: 0, index: furthest.saturating_sub(state.lag(known)) },
            uptime: known.up_since.map_or(Duration::ZERO, |since| since.elapsed()),
            crashes: known.crashes,
            round_trips: BTreeMap::new(),
            apply: known.latency.unwrap_or_default(),
            load: 0,
        }
    };
    let nomination = Nomination::of(&Question {
        policy,
        candidates: &known.iter().zip(1..).map(candidate).collect::<Vec<_>>(),
        sitting: sitting.as_ref().and_then(number),
        without: &passed.iter().filter_map(number).collect(),
        // The driver replicates the log whichever member leads, so the choice affects only the leader's own latency.
        quorum: 1,
        random: rand::random(),
        timeouts: (Duration::from_millis(150), Duration::from_millis(300)),
        margin: MARGIN,
    });
    let scores =
        known.iter().zip(&nomination.candidates).map(|(k, scored)| (k.member.name.clone(), scored.score.to_string()));
    (nomination.nominee().map(|NodeId(number)| known[usize::from(number) - 1].member.id()), scores.collect())
}

async fn take_office(place: &Place) -> Result<Leader> {
    let Place { driver, member, .. } = place;
    let opening = place.ask(driver.barrier()).await?;
    place.ask(abort_left(driver, member)).await?;
    place.ask(driver.applied(member.id(), opening)).await?;
    let in_doubt = driver.look(|state| state.in_doubt.clone());
    let inherited = in_doubt.keys().cloned().collect();
    let leader = Leader {
        place: place.clone(),
        since: wall_clock(),
        in_flight: Arc::default(),
        prepared: Default::default(),
        inherited,
    };
    for (name, (_, work)) in in_doubt {
        let options = BranchOptions::default();
        let branch = place.begin(options).await?;
        let again = async {
            let mut copies = Copies::read(member, &*member.store.read().await?).await?;
            let mut replay = Replay::new(member, &*branch, &mut copies);
            replay.ops(&work.ops).await?;
            replay.flush().await?;
            replay.locks(&work.locks).await
        };
        place.ask(again).await?;
        let staged = leader.stage(branch, work, options).await?;
        leader.prepared.lock().insert(name, Arc::new(Some(staged).into()));
    }
    Ok(leader)
}

/// Runs an election and transfers leadership to the winner.
pub(super) async fn elect(
    leader: &Leader,
    policy: Option<&str>,
    wanted: &watch::Sender<Option<SiteId>>,
) -> Result<GroupElection> {
    let Place { driver, member, over, .. } = &leader.place;
    let unknown = |error| Error::new(ErrorKind::InvalidParameterValue, format!("{error}"));
    let policy = policy.map(str::parse::<Policy>).transpose().map_err(unknown)?.unwrap_or(driver.setup.policy);
    // The `raft` policy would always keep the current leader, but the caller has asked for an election.
    let sitting = (policy != Policy::Raft).then(|| member.id());
    let (nominee, candidates) = driver.look(|state| nominate(driver, state, policy, sitting, &BTreeSet::new()));
    let has_quorum = driver.look(|state| state.log.has_quorum());
    let nominee =
        nominee.filter(|_| has_quorum).ok_or_else(|| driver.unavailable(driver.look(super::status::too_few)))?;
    if nominee != member.id() {
        wanted.send_replace(Some(nominee));
        over.cancelled().await;
    }
    let now = driver.setup.seat.leader().await.ok_or_else(|| driver.unavailable("no leader was elected"))?;
    let (before, leader) = (Some(member.name.clone()), now.place.member.name.clone());
    Ok(GroupElection { policy: policy.to_string(), before, leader, candidates })
}
