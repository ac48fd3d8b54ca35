//! A simulated node: runs the commit, recovery and snapshot state machines, and turns their effects into messages.

use super::site::Request;
use atoll_model::{ClusterId, Error, NodeId, ParticipantId, Result};
use atoll_protocol::commit::{self, Commit, Committed};
use atoll_protocol::recovery::{self, Recovery};
use atoll_protocol::snapshot::{self, ReaderId, SnapshotCoordinator};
use atoll_protocol::{Decision, Gid, Incarnation, Time, TransactionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xa);

/// An input to a node.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Commit(TransactionId, commit::Input),
    Recovery(recovery::Input),
    Snapshots(snapshot::Input),
    /// A site's snapshot for one attempt of a reader, or `None` if it could not be taken.
    SnapshotTaken(ReaderId, u32, ParticipantId, Option<BTreeSet<TransactionId>>),
}

/// An output of a node.
#[derive(Debug)]
pub(crate) enum Output {
    /// A request to a participant, with the context for routing its response or loss.
    Send(ParticipantId, Request, RequestContext),
    Responded(TransactionId, Result<Committed>),
    Read(ReaderId, ReadState),
    Failed(ReaderId, Error),
}

/// The context of a request, used to route its response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestContext {
    NoResponse,
    Commit(TransactionId),
    Log(TransactionId),
    List(u64),
    Branch(Gid),
    Snapshot(ReaderId, u32),
}

/// A read over several sites.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadState {
    pub(crate) sites: BTreeSet<ParticipantId>,
    /// The transactions that were acknowledged before the read started.
    pub(crate) acknowledged: BTreeSet<TransactionId>,
    pub(crate) attempt: u32,
    pub(crate) visible: BTreeMap<ParticipantId, BTreeSet<TransactionId>>,
}

/// One incarnation of a node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) me: Incarnation,
    /// The embedded participant, which holds the log.
    pub(crate) home: ParticipantId,
    pub(crate) commits: BTreeMap<TransactionId, (Commit, BTreeSet<ParticipantId>)>,
    pub(crate) readers: BTreeMap<ReaderId, ReadState>,
    pub(crate) recovery: Recovery,
    snapshots: SnapshotCoordinator,
    sequence: u64,
    events: VecDeque<Event>,
    out: Vec<Output>,
}

impl Node {
    pub(crate) fn start(
        now: Time,
        me: Incarnation,
        home: ParticipantId,
        sites: &[ParticipantId],
        log: Vec<Decision>,
    ) -> (Node, Vec<Output>) {
        let options = recovery::Options::new(CLUSTER, me);
        let (recovery, effects) = Recovery::begin(now, options, sites.iter().copied(), log);
        let snapshots = SnapshotCoordinator::new(snapshot::Options::default(), sites.iter().copied());
        let mut node = Node {
            me,
            home,
            commits: BTreeMap::new(),
            readers: BTreeMap::new(),
            recovery,
            snapshots,
            sequence: 0,
            events: VecDeque::new(),
            out: vec![],
        };
        node.recovery_effects(effects);
        let out = node.process_events(now);
        (node, out)
    }

    pub(crate) fn next_transaction(&mut self) -> TransactionId {
        self.sequence += 1;
        TransactionId { cluster: CLUSTER, coordinator: self.me, sequence: self.sequence }
    }

    pub(crate) fn commit(&mut self, now: Time, id: TransactionId, participants: &[commit::Participant]) -> Vec<Output> {
        match Commit::begin(now, id, participants, commit::Options::default()) {
            Ok((machine, effects)) => {
                let participant_ids = participants.iter().map(|participant| participant.id).collect();
                self.commits.insert(id, (machine, participant_ids));
                self.commit_effects(id, effects);
            }
            Err(error) => panic!("{id}: {error}"),
        }
        self.process_events(now)
    }

    pub(crate) fn read(&mut self, now: Time, id: ReaderId, read: ReadState) -> Vec<Output> {
        let sites = read.sites.iter().copied().collect();
        self.readers.insert(id, read);
        self.handle_event(now, Event::Snapshots(snapshot::Input::Read(id, sites)))
    }

    pub(crate) fn handle_event(&mut self, now: Time, event: Event) -> Vec<Output> {
        self.events.push_back(event);
        self.process_events(now)
    }

    pub(crate) fn tick(&mut self, now: Time) -> Vec<Output> {
        let commits = self.commits.keys().map(|id| Event::Commit(*id, commit::Input::Tick));
        self.events.extend(commits);
        self.events.push_back(Event::Recovery(recovery::Input::Tick));
        self.events.push_back(Event::Snapshots(snapshot::Input::Tick));
        self.process_events(now)
    }

    pub(crate) fn wake_at(&self) -> Option<Time> {
        let commits = self.commits.values().filter_map(|(commit, _)| commit.wake_at());
        commits.chain(self.recovery.wake_at()).chain(self.snapshots.wake_at()).min()
    }

    fn process_events(&mut self, now: Time) -> Vec<Output> {
        while let Some(event) = self.events.pop_front() {
            match event {
                Event::Commit(id, input) => {
                    if let Some((machine, _)) = self.commits.get_mut(&id) {
                        let effects = machine.step(now, input);
                        self.commit_effects(id, effects);
                    }
                }
                Event::Recovery(mut input) => {
                    if let recovery::Input::Listed { in_doubt, recorded, active, .. } = &mut input {
                        let listed =
                            in_doubt.iter().map(|gid| gid.transaction).chain(recorded.iter().map(|d| d.transaction));
                        *active = listed.filter(|id| self.commits.contains_key(id)).collect();
                    }
                    let effects = self.recovery.step(now, input);
                    self.recovery_effects(effects);
                }
                Event::Snapshots(input) => {
                    let effects = self.snapshots.step(now, input);
                    effects.into_iter().for_each(|effect| self.snapshot_effect(effect));
                }
                Event::SnapshotTaken(reader, attempt, p, visible) => self.on_snapshot(reader, attempt, p, visible),
            }
        }
        std::mem::take(&mut self.out)
    }

    fn commit_effects(&mut self, id: TransactionId, effects: Vec<commit::Effect>) {
        use commit::Effect;
        for effect in effects {
            let Some((machine, participant_ids)) = self.commits.get(&id) else { return };
            let gid = |p| machine.gid(p);
            let ledger = |decision: &Decision| decision.ledger.unwrap_or(self.home);
            let snapshots = |input| Event::Snapshots(input);
            let (to, request) = match effect {
                Effect::Release(p) => (p, Request::Disconnect(id)),
                Effect::End(p) => (p, Request::End(id)),
                Effect::Prepare(p) => (p, Request::Prepare(gid(p))),
                Effect::CommitOnePhase(p) => (p, Request::CommitOnePhase(id)),
                Effect::Commit(p) => (p, Request::Commit(gid(p))),
                Effect::Abort(p) => (p, Request::Abort(gid(p))),
                Effect::Log { decision, last_agent } => (
                    last_agent.unwrap_or_else(|| ledger(&decision)),
                    Request::Record { decision, with_branch: last_agent.is_some() },
                ),
                Effect::QueryLog(decision) => (ledger(&decision), Request::IsRecorded(id)),
                Effect::DeleteDecision(decision) => (ledger(&decision), Request::DeleteDecision(id)),
                Effect::Enter(participants) => {
                    self.events.push_back(snapshots(snapshot::Input::Enter(id, participants)));
                    continue;
                }
                Effect::Applied(p) => {
                    self.events.push_back(snapshots(snapshot::Input::Applied(id, p)));
                    continue;
                }
                Effect::Withdraw => {
                    self.events.push_back(snapshots(snapshot::Input::Withdraw(id)));
                    continue;
                }
                Effect::Respond(response) => {
                    if response.as_ref().is_ok_and(|committed| !committed.pending.is_empty()) {
                        self.events.push_back(snapshots(snapshot::Input::Overdue(id)));
                    }
                    self.out.push(Output::Responded(id, response));
                    continue;
                }
                Effect::Sweep(p) => {
                    self.events.push_back(Event::Recovery(recovery::Input::Sweep(p)));
                    continue;
                }
                // A real driver only logs this effect. In the simulation, a duplicated message can look like an
                // external resolution, so the effect is ignored.
                Effect::ResolvedExternally(_) => continue,
                Effect::Done => {
                    let hangups = participant_ids
                        .iter()
                        .map(|p| Output::Send(*p, Request::Disconnect(id), RequestContext::NoResponse));
                    self.out.extend(hangups);
                    self.commits.remove(&id);
                    continue;
                }
            };
            let is_log = matches!(request, Request::Record { .. } | Request::IsRecorded(_));
            self.out.push(Output::Send(
                to,
                request,
                if is_log { RequestContext::Log(id) } else { RequestContext::Commit(id) },
            ));
        }
    }

    fn recovery_effects(&mut self, effects: Vec<recovery::Effect>) {
        use recovery::Effect;
        for effect in effects {
            let (to, request, context) = match effect {
                Effect::List { participant, round } => (participant, Request::List, RequestContext::List(round)),
                Effect::QueryLedger(gid) => {
                    (gid.ledger.unwrap_or(self.home), Request::IsRecorded(gid.transaction), RequestContext::Branch(gid))
                }
                Effect::Commit(gid) => (gid.participant, Request::Commit(gid), RequestContext::Branch(gid)),
                Effect::Abort(gid) => (gid.participant, Request::Abort(gid), RequestContext::Branch(gid)),
                Effect::DeleteDecision(decision) => {
                    let to = decision.ledger.unwrap_or(self.home);
                    (to, Request::DeleteDecision(decision.transaction), RequestContext::NoResponse)
                }
                Effect::Resolved(p) => {
                    self.events.push_back(Event::Snapshots(snapshot::Input::Resolved(p)));
                    continue;
                }
            };
            self.out.push(Output::Send(to, request, context));
        }
    }

    fn snapshot_effect(&mut self, effect: snapshot::Effect) {
        use snapshot::Effect;
        match effect {
            Effect::Admit(id) => self.events.push_back(Event::Commit(id, commit::Input::Admitted)),
            Effect::Open { reader, attempt, .. } => {
                let Some(read) = self.readers.get_mut(&reader) else { return };
                read.attempt = attempt;
                read.visible.clear();
                let context = RequestContext::Snapshot(reader, attempt);
                self.out.extend(read.sites.iter().map(|p| Output::Send(*p, Request::Snapshot, context)));
            }
            Effect::Use(reader) => {
                self.out.extend(self.readers.remove(&reader).map(|read| Output::Read(reader, read)));
            }
            Effect::Fail(reader, error) => {
                self.readers.remove(&reader);
                self.out.push(Output::Failed(reader, error));
            }
        }
    }

    fn on_snapshot(
        &mut self,
        reader: ReaderId,
        attempt: u32,
        p: ParticipantId,
        visible: Option<BTreeSet<TransactionId>>,
    ) {
        let Some(read) = self.readers.get_mut(&reader).filter(|read| read.attempt == attempt) else { return };
        let input = match visible {
            Some(visible) => {
                read.visible.insert(p, visible);
                if read.visible.len() < read.sites.len() {
                    return;
                }
                snapshot::Input::Opened(reader)
            }
            None => {
                self.readers.remove(&reader);
                snapshot::Input::Leave(reader)
            }
        };
        self.events.push_back(Event::Snapshots(input));
    }
}

pub(crate) fn incarnation(node: usize, number: u32) -> Incarnation {
    Incarnation { node: NodeId(u16::try_from(node).unwrap_or(u16::MAX)), number }
}
