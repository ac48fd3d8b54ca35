//! A simulated runtime for a [`Driver`]. It sends the driver's requests and delivers the responses, one hop per step.
//!
//! Invariant: the runtime does exactly what the documentation of [`Driver`] requires, unless a bug is injected
//! ([`InjectedBug`]). It therefore has only its own uncommitted batches in memory.

use super::member::SentRequest;
use super::{GroupSimulation, InjectedBug, SITES, site};
use atoll_protocol::group::{Driver, Epoch, Index, MemberResponse, MemberRole, Progress, QuorumConfig, Request};

pub(crate) struct Runtime {
    pub(crate) driver: Driver,
    pub(crate) wanted: QuorumConfig,
    pub(crate) links: [Link; SITES],
    pub(crate) is_asleep: bool,
    /// The index of the driver's first batch, once the runtime has read the adopted log and proposed that batch.
    opening: Option<Index>,
    /// True if the configuration is stored but the driver has not been notified yet.
    has_stored: bool,
}

/// The connection between a driver and a member.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) is_cut: bool,
    pub(crate) hop: Hop,
    /// The member's log at the time of the last seal.
    sealed: Vec<Epoch>,
    /// A checkpoint that has not been reported to the driver yet.
    checkpoint: Option<Index>,
    /// True if the member's divergence was reported to the driver.
    divergence_reported: bool,
}

#[derive(Default)]
pub(crate) enum Hop {
    #[default]
    Idle,
    Out(SentRequest),
    Back(Request, MemberResponse),
}

impl Runtime {
    pub(crate) fn new(epoch: Epoch, stored: QuorumConfig, wanted: QuorumConfig) -> Runtime {
        let driver = Driver::new(epoch, stored, wanted.clone());
        Runtime { driver, wanted, links: Default::default(), is_asleep: false, opening: None, has_stored: false }
    }

    pub(crate) fn progress_matches(&self, member: usize, predicate: impl Fn(&Progress) -> bool) -> bool {
        self.driver.progress(site(member)).is_some_and(predicate)
    }

    /// Returns the commit index that the runtime reports to clients.
    pub(crate) fn committed(&self, bug: InjectedBug) -> Index {
        let rule = self.driver.config();
        let matched = |member| self.driver.progress(member).filter(|p| p.votes()).map_or(0, |p| p.matched);
        match bug {
            InjectedBug::OlderEpochsCounted => rule.quorum_index(matched),
            // The driver was configured with t + 1 instead of t.
            InjectedBug::SealTooSmall => {
                let reached = QuorumConfig { failures: rule.failures - 1, ..rule.clone() }.quorum_index(matched);
                self.opening.filter(|opening| reached >= *opening).map_or(0, |_| reached)
            }
            _ => self.driver.committed(),
        }
    }
}

impl GroupSimulation {
    /// Advances the exchange between a driver and a member by one hop.
    pub(super) fn advance_exchange(&mut self, at: usize, member: usize) -> Result<(), String> {
        let hop = match std::mem::take(&mut self.runtimes[at].links[member].hop) {
            Hop::Idle => self.send(at, member),
            Hop::Out(sent) => self.deliver(at, member, sent)?,
            Hop::Back(request, response) => {
                self.deliver_response(at, member, &request, response)?;
                Hop::Idle
            }
        };
        self.runtimes[at].links[member].hop = hop;
        Ok(())
    }

    fn send(&mut self, at: usize, member: usize) -> Hop {
        let driver = &self.runtimes[at].driver;
        let Some(mut request) = driver.next_request(site(member)) else { return Hop::Idle };
        let epoch = driver.epoch();
        let batches = match &mut request {
            Request::Append { first, last } => {
                let last = self.rng.between(*first, *last);
                let batches: Vec<Epoch> = (*first..=last).map_while(|index| self.batch(at, index)).collect();
                Some(batches).filter(|batches| !batches.is_empty())
            }
            Request::Rebuild(_) => self.rows(at),
            Request::Align { keep, .. } if self.faults.bug == InjectedBug::AlignedByIndex => {
                *keep = self.members[member].last().min(driver.last());
                Some(vec![])
            }
            _ => Some(vec![]),
        };
        match batches {
            Some(batches) => Hop::Out(SentRequest { epoch, request, batches }),
            None => Hop::Back(request, MemberResponse::Failed),
        }
    }

    /// Returns true if the driver can read from the member.
    fn can_read(&self, at: usize, member: usize) -> bool {
        let (runtime, target) = (&self.runtimes[at], &self.members[member]);
        !runtime.links[member].is_cut && !target.is_down && target.promised == runtime.driver.epoch()
    }

    fn batch(&self, at: usize, index: Index) -> Option<Epoch> {
        let Runtime { driver, opening, .. } = &self.runtimes[at];
        if opening.is_some_and(|opening| index >= opening) && index > driver.committed() {
            return Some(driver.epoch());
        }
        let source = (0..SITES).find(|member| Some(site(*member)) == driver.source(index))?;
        let target =
            Some(&self.members[source]).filter(|target| target.trimmed < index && self.can_read(at, source))?;
        let epoch = *target.log.get(index as usize - 1)?;
        driver.history()?.epoch_of(index).filter(|expected| *expected == epoch)
    }

    /// Returns the rows of the best donor, if there is one.
    fn rows(&self, at: usize) -> Option<Vec<Epoch>> {
        let follows = |member: &usize| {
            self.runtimes[at].progress_matches(*member, Progress::follows) && self.can_read(at, *member)
        };
        let donors = (0..SITES).filter(follows).map(|member| &self.members[member]);
        let donor = donors.filter(|d| !d.diverged && d.role != MemberRole::Blank).max_by_key(|d| d.checkpoint)?;
        Some(donor.log[..donor.checkpoint as usize].to_vec())
    }

    fn deliver(&mut self, at: usize, member: usize, sent: SentRequest) -> Result<Hop, String> {
        let request = sent.request.clone();
        if self.members[member].is_down || self.runtimes[at].links[member].is_cut {
            return Ok(Hop::Back(request, MemberResponse::Failed));
        }
        if self.rng.chance(self.faults.loss) {
            self.members[member].delayed.push(sent);
            return Ok(Hop::Back(request, MemberResponse::Failed));
        }
        let is_rebuild = matches!(request, Request::Rebuild(_)) && self.members[member].promised == sent.epoch;
        if is_rebuild && self.rng.chance(3 * self.faults.loss) {
            self.members[member].clear();
            return Ok(Hop::Back(request, MemberResponse::Failed));
        }
        let response = self.execute_request(member, &sent)?;
        if matches!(response, MemberResponse::Sealed(_)) {
            self.runtimes[at].links[member].sealed.clone_from(&self.members[member].log);
        }
        Ok(Hop::Back(request, if self.rng.chance(self.faults.loss) { MemberResponse::Failed } else { response }))
    }

    fn deliver_response(
        &mut self,
        at: usize,
        member: usize,
        request: &Request,
        response: MemberResponse,
    ) -> Result<(), String> {
        let epoch = self.runtimes[at].driver.epoch();
        self.trace(|| format!("driver {epoch}, member {member}: {request:?}: {response:?}"));
        self.counts.record(request, &response);
        if *request == Request::Seal {
            self.report(at, member);
        }
        if matches!((request, &response), (Request::Rebuild(_), MemberResponse::Done)) {
            self.runtimes[at].links[member].divergence_reported = false;
        }
        self.update_driver(at, |driver| driver.handle_response(site(member), request, response))
    }

    /// Passes an input to a driver and checks the resulting state.
    fn update_driver(&mut self, at: usize, input: impl FnOnce(&mut Driver)) -> Result<(), String> {
        let runtime = &mut self.runtimes[at];
        let had_adopted = runtime.driver.adopted_from().is_some();
        let was_rebuilding: [bool; SITES] =
            std::array::from_fn(|member| runtime.progress_matches(member, Progress::is_rebuilding));
        let was_voter: [bool; SITES] =
            std::array::from_fn(|member| runtime.progress_matches(member, |p| p.role == MemberRole::Voter));
        input(&mut runtime.driver);
        let epoch = runtime.driver.epoch();
        if !had_adopted && let Some(from) = runtime.driver.adopted_from() {
            self.record.adopted(epoch, runtime.links[from.0 as usize].sealed.clone())?;
        }
        self.record.record_commit(epoch, runtime.committed(self.faults.bug))?;
        let is_given_up =
            |member: usize| !was_rebuilding[member] && runtime.progress_matches(member, Progress::is_rebuilding);
        let voter = (0..SITES).find(|member| self.members[*member].role == MemberRole::Voter && is_given_up(*member));
        // The response to an `Admit` may still be in flight.
        let is_admitting = |member: usize| !was_voter[member] && !matches!(runtime.links[member].hop, Hop::Idle);
        voter.map(is_admitting).map_or(Ok(()), |is_unaware| self.check_voter_rebuild(at, is_unaware))
    }

    pub(super) fn propose(&mut self, at: usize) -> Result<(), String> {
        let runtime = &self.runtimes[at];
        let Some(from) = runtime.driver.adopted_from().map(|from| from.0 as usize) else { return Ok(()) };
        if runtime.opening.is_none() && !(self.can_read(at, from) && self.members[from].last() >= runtime.driver.last())
        {
            return self.probe(at, from);
        }
        let runtime = &mut self.runtimes[at];
        if let Some(index) = runtime.driver.propose() {
            runtime.opening.get_or_insert(index);
            self.record.proposed(runtime.driver.epoch(), index)?;
        }
        Ok(())
    }

    /// Reports an idle member to the driver if it is unreachable.
    fn probe(&mut self, at: usize, member: usize) -> Result<(), String> {
        let runtime = &self.runtimes[at];
        let is_idle =
            matches!(runtime.links[member].hop, Hop::Idle) && runtime.driver.next_request(site(member)).is_none();
        if is_idle && !self.can_read(at, member) {
            self.deliver_response(at, member, &Request::Seal, MemberResponse::Failed)
        } else {
            Ok(())
        }
    }

    /// Makes a member apply some of the committed batches.
    pub(super) fn apply(&mut self, at: usize, member: usize) -> Result<(), String> {
        self.report(at, member);
        let runtime = &self.runtimes[at];
        let Some(progress) = runtime.driver.progress(site(member)).filter(|p| p.follows()) else { return Ok(()) };
        let through = runtime.committed(self.faults.bug).min(progress.matched);
        if !self.can_read(at, member) {
            return self.probe(at, member);
        }
        let target = &mut self.members[member];
        if target.diverged {
            return self.report_divergence(at, member);
        }
        if target.checkpoint < through.min(target.last()) {
            target.checkpoint = self.rng.between(target.checkpoint + 1, through.min(target.last()));
            self.runtimes[at].links[member].checkpoint = Some(target.checkpoint);
        }
        self.record.check(member, &self.members[member])
    }

    fn report(&mut self, at: usize, member: usize) {
        let runtime = &mut self.runtimes[at];
        if let Some(checkpoint) = runtime.links[member].checkpoint.take() {
            runtime.driver.record_checkpoint(site(member), checkpoint);
        }
    }

    fn report_divergence(&mut self, at: usize, member: usize) -> Result<(), String> {
        let runtime = &mut self.runtimes[at];
        let is_calm = (0..SITES).all(|other| !runtime.progress_matches(other, Progress::is_rebuilding))
            && (0..SITES).any(|other| other != member && runtime.progress_matches(other, Progress::votes));
        if !is_calm || std::mem::replace(&mut runtime.links[member].divergence_reported, true) {
            return Ok(());
        }
        self.counts.diverged += 1;
        self.update_driver(at, |driver| driver.mark_diverged(site(member)))
    }

    /// Advances a configuration change by one step.
    pub(super) fn advance_config_change(&mut self, at: usize) -> Result<(), String> {
        let runtime = &mut self.runtimes[at];
        if std::mem::take(&mut runtime.has_stored) {
            return self.update_driver(at, Driver::mark_config_stored);
        }
        if runtime.driver.wants_batch() {
            return self.propose(at);
        }
        let rule = match self.faults.bug {
            InjectedBug::NoJointPhase => Some(&runtime.wanted).filter(|_| runtime.driver.committed() > 0),
            _ => runtime.driver.config_to_store(),
        };
        if let Some(rule) = rule.filter(|_| runtime.driver.epoch() == self.epoch) {
            self.stored = rule.clone();
            runtime.has_stored = true;
            self.counts.config_changes += 1;
            self.trace(|| "configuration stored".into());
        }
        Ok(())
    }
}
