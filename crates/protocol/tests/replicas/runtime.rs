//! A simulated runtime for a [`Driver`]. It sends the driver's requests and delivers the responses, one hop per step.
//!
//! Invariant: the runtime does exactly what the documentation of [`Driver`] requires, unless a bug is injected
//! ([`InjectedBug`]). It therefore has only its own uncommitted batches in memory.

use super::member::SentRequest;
use super::{GroupSimulation, InjectedBug, SITES, site};
use atoll_protocol::group::{Driver, Epoch, Index, MemberResponse, MemberRole, Progress, QuorumConfig, Request};

pub(crate) struct Runtime {
    pub(crate) driver: Driver,
    pub(crate) target_config: QuorumConfig,
    pub(crate) links: [Link; SITES],
    pub(crate) is_paused: bool,
    /// The index of the driver's first batch, once the runtime has read the adopted log and proposed that batch.
    first_batch: Option<Index>,
    /// True if the configuration is stored but the driver has not been notified yet.
    config_stored: bool,
}

/// The connection between a driver and a member.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) is_cut: bool,
    pub(crate) hop: Hop,
    /// The member's log at the time of its last `Seal` request.
    sealed_log: Vec<Epoch>,
    /// A checkpoint that has not been reported to the driver yet.
    checkpoint: Option<Index>,
    /// True if the member's divergence was reported to the driver.
    divergence_reported: bool,
}

#[derive(Default)]
pub(crate) enum Hop {
    #[default]
    Idle,
    RequestInFlight(SentRequest),
    ResponseInFlight(Request, MemberResponse),
}

impl Runtime {
    pub(crate) fn new(epoch: Epoch, stored: QuorumConfig, target_config: QuorumConfig) -> Runtime {
        let driver = Driver::new(epoch, stored, target_config.clone());
        Runtime {
            driver,
            target_config,
            links: Default::default(),
            is_paused: false,
            first_batch: None,
            config_stored: false,
        }
    }

    pub(crate) fn progress_matches(&self, member: usize, predicate: impl Fn(&Progress) -> bool) -> bool {
        self.driver.progress(site(member)).is_some_and(predicate)
    }

    /// Returns the commit index that the runtime reports to clients.
    pub(crate) fn committed(&self, bug: InjectedBug) -> Index {
        let config = self.driver.config();
        let matched = |member| self.driver.progress(member).filter(|p| p.votes()).map_or(0, |p| p.matched);
        match bug {
            InjectedBug::OlderEpochsCounted => config.quorum_index(matched),
            // This bug configures the driver to tolerate one failure too many. Count commits with the true number.
            InjectedBug::SealTooSmall => {
                let reached = QuorumConfig { failures: config.failures - 1, ..config.clone() }.quorum_index(matched);
                self.first_batch.filter(|first_batch| reached >= *first_batch).map_or(0, |_| reached)
            }
            _ => self.driver.committed(),
        }
    }
}

impl GroupSimulation {
    /// Advances the exchange between a driver and a member by one hop.
    pub(super) fn advance_exchange(&mut self, driver_index: usize, member: usize) -> Result<(), String> {
        let hop = match std::mem::take(&mut self.runtimes[driver_index].links[member].hop) {
            Hop::Idle => self.send(driver_index, member),
            Hop::RequestInFlight(sent) => self.deliver(driver_index, member, sent)?,
            Hop::ResponseInFlight(request, response) => {
                self.deliver_response(driver_index, member, &request, response)?;
                Hop::Idle
            }
        };
        self.runtimes[driver_index].links[member].hop = hop;
        Ok(())
    }

    fn send(&mut self, driver_index: usize, member: usize) -> Hop {
        let driver = &self.runtimes[driver_index].driver;
        let Some(mut request) = driver.next_request(site(member)) else { return Hop::Idle };
        let epoch = driver.epoch();
        let commit_bound = driver.commit_bound();
        let batches = match &mut request {
            Request::Append { first, last } => {
                let last = self.rng.between(*first, *last);
                let batches: Vec<Epoch> =
                    (*first..=last).map_while(|index| self.read_batch(driver_index, index)).collect();
                Some(batches).filter(|batches| !batches.is_empty())
            }
            Request::Rebuild(_) => self.donor_rows(driver_index),
            Request::Align { keep, .. } if self.faults.bug == InjectedBug::AlignedByIndex => {
                *keep = self.members[member].last().min(driver.last());
                Some(vec![])
            }
            _ => Some(vec![]),
        };
        match batches {
            Some(batches) => Hop::RequestInFlight(SentRequest { epoch, request, batches, commit_bound }),
            None => Hop::ResponseInFlight(request, MemberResponse::Failed),
        }
    }

    /// Returns true if the driver can read from the member.
    fn can_read(&self, driver_index: usize, member: usize) -> bool {
        let runtime = &self.runtimes[driver_index];
        let target = &self.members[member];
        !runtime.links[member].is_cut
            && !target.is_down
            && !target.needs_seal
            && target.promised == runtime.driver.epoch()
    }

    fn read_batch(&self, driver_index: usize, index: Index) -> Option<Epoch> {
        let Runtime { driver, first_batch, .. } = &self.runtimes[driver_index];
        if first_batch.is_some_and(|first_batch| index >= first_batch) && index > driver.committed() {
            return Some(driver.epoch());
        }
        let source = (0..SITES).find(|member| Some(site(*member)) == driver.source(index))?;
        let target = Some(&self.members[source])
            .filter(|target| target.trimmed < index && self.can_read(driver_index, source))?;
        let epoch = *target.log.get(index as usize - 1)?;
        driver.history()?.epoch_of(index).filter(|expected| *expected == epoch)
    }

    /// Returns the rows of the best member to copy from in a rebuild, if there is one.
    fn donor_rows(&self, driver_index: usize) -> Option<Vec<Epoch>> {
        let follows = |member: &usize| {
            self.runtimes[driver_index].progress_matches(*member, Progress::follows)
                && self.can_read(driver_index, *member)
        };
        let donors = (0..SITES).filter(follows).map(|member| &self.members[member]);
        let donor = donors.filter(|d| !d.diverged && d.role != MemberRole::Blank).max_by_key(|d| d.checkpoint)?;
        Some(donor.log[..donor.checkpoint as usize].to_vec())
    }

    fn deliver(&mut self, driver_index: usize, member: usize, sent: SentRequest) -> Result<Hop, String> {
        let request = sent.request.clone();
        if self.members[member].is_down || self.runtimes[driver_index].links[member].is_cut {
            return Ok(Hop::ResponseInFlight(request, MemberResponse::Failed));
        }
        if self.rng.chance(self.faults.loss) {
            self.members[member].delayed.push(sent);
            return Ok(Hop::ResponseInFlight(request, MemberResponse::Failed));
        }
        let is_sealed = self.members[member].promised == sent.epoch && !self.members[member].needs_seal;
        let is_rebuild = matches!(request, Request::Rebuild(_)) && is_sealed;
        if is_rebuild && self.rng.chance(3 * self.faults.loss) {
            self.members[member].clear(&sent);
            return Ok(Hop::ResponseInFlight(request, MemberResponse::Failed));
        }
        let response = self.execute_request(member, &sent)?;
        if matches!(response, MemberResponse::Sealed(_)) {
            self.runtimes[driver_index].links[member].sealed_log.clone_from(&self.members[member].log);
        }
        Ok(Hop::ResponseInFlight(
            request,
            if self.rng.chance(self.faults.loss) { MemberResponse::Failed } else { response },
        ))
    }

    fn deliver_response(
        &mut self,
        driver_index: usize,
        member: usize,
        request: &Request,
        response: MemberResponse,
    ) -> Result<(), String> {
        let epoch = self.runtimes[driver_index].driver.epoch();
        self.trace(|| format!("driver {epoch}, member {member}: {request:?}: {response:?}"));
        self.counts.record(request, &response);
        if *request == Request::Seal {
            self.report_checkpoint(driver_index, member);
        }
        if matches!((request, &response), (Request::Rebuild(_), MemberResponse::Done)) {
            self.runtimes[driver_index].links[member].divergence_reported = false;
        }
        self.update_driver(driver_index, |driver| driver.handle_response(site(member), request, response))
    }

    /// Passes an input to a driver and checks the resulting state.
    fn update_driver(&mut self, driver_index: usize, input: impl FnOnce(&mut Driver)) -> Result<(), String> {
        let runtime = &mut self.runtimes[driver_index];
        let had_adopted = runtime.driver.adopted_from().is_some();
        let was_rebuilding: [bool; SITES] =
            std::array::from_fn(|member| runtime.progress_matches(member, Progress::is_rebuilding));
        let was_voter: [bool; SITES] =
            std::array::from_fn(|member| runtime.progress_matches(member, |p| p.role == MemberRole::Voter));
        input(&mut runtime.driver);
        let epoch = runtime.driver.epoch();
        if !had_adopted && let Some(from) = runtime.driver.adopted_from() {
            self.oracle.record_adoption(epoch, runtime.links[from.0 as usize].sealed_log.clone())?;
            let is_voter = |member: usize| runtime.progress_matches(member, Progress::is_sealed_voter);
            self.counts.adopted_from_all += u64::from(!GroupSimulation::can_seal(runtime.driver.config(), is_voter));
        }
        self.oracle.record_commit(epoch, runtime.committed(self.faults.bug))?;
        let started_rebuilding =
            |member: usize| !was_rebuilding[member] && runtime.progress_matches(member, Progress::is_rebuilding);
        let is_voter =
            |member: usize| self.members[member].role == MemberRole::Voter && !self.members[member].is_unsure;
        let voter = (0..SITES).find(|member| is_voter(*member) && started_rebuilding(*member));
        // The response to an `Admit` may still be in flight.
        let is_admitting = |member: usize| !was_voter[member] && !matches!(runtime.links[member].hop, Hop::Idle);
        let has_outdated_role = voter.map(is_admitting);
        has_outdated_role.map_or(Ok(()), |has_outdated_role| self.check_voter_rebuild(driver_index, has_outdated_role))
    }

    pub(super) fn propose(&mut self, driver_index: usize) -> Result<(), String> {
        let runtime = &self.runtimes[driver_index];
        let Some(from) = runtime.driver.adopted_from().map(|from| from.0 as usize) else { return Ok(()) };
        if runtime.first_batch.is_none()
            && !(self.can_read(driver_index, from) && self.members[from].last() >= runtime.driver.last())
        {
            return self.probe(driver_index, from);
        }
        let runtime = &mut self.runtimes[driver_index];
        if let Some(index) = runtime.driver.propose() {
            runtime.first_batch.get_or_insert(index);
            self.oracle.record_proposal(runtime.driver.epoch(), index)?;
        }
        Ok(())
    }

    /// Reports an idle member to the driver if it is unreachable.
    fn probe(&mut self, driver_index: usize, member: usize) -> Result<(), String> {
        let runtime = &self.runtimes[driver_index];
        let is_idle =
            matches!(runtime.links[member].hop, Hop::Idle) && runtime.driver.next_request(site(member)).is_none();
        if is_idle && !self.can_read(driver_index, member) {
            self.deliver_response(driver_index, member, &Request::Seal, MemberResponse::Failed)
        } else {
            Ok(())
        }
    }

    /// Makes a member apply some of the committed batches.
    pub(super) fn apply(&mut self, driver_index: usize, member: usize) -> Result<(), String> {
        self.report_checkpoint(driver_index, member);
        let runtime = &self.runtimes[driver_index];
        let Some(progress) = runtime.driver.progress(site(member)).filter(|p| p.follows()) else { return Ok(()) };
        let through = runtime.committed(self.faults.bug).min(progress.matched);
        if !self.can_read(driver_index, member) {
            return self.probe(driver_index, member);
        }
        let target = &mut self.members[member];
        if target.diverged {
            return self.report_divergence(driver_index, member);
        }
        if target.checkpoint < through.min(target.last()) {
            target.checkpoint = self.rng.between(target.checkpoint + 1, through.min(target.last()));
            self.runtimes[driver_index].links[member].checkpoint = Some(target.checkpoint);
        }
        self.oracle.check(member, &self.members[member])
    }

    fn report_checkpoint(&mut self, driver_index: usize, member: usize) {
        let runtime = &mut self.runtimes[driver_index];
        if let Some(checkpoint) = runtime.links[member].checkpoint.take() {
            runtime.driver.record_checkpoint(site(member), checkpoint);
        }
    }

    fn report_divergence(&mut self, driver_index: usize, member: usize) -> Result<(), String> {
        let runtime = &mut self.runtimes[driver_index];
        let can_rebuild = (0..SITES).all(|other| !runtime.progress_matches(other, Progress::is_rebuilding))
            && (0..SITES).any(|other| other != member && runtime.progress_matches(other, Progress::votes));
        if !can_rebuild || std::mem::replace(&mut runtime.links[member].divergence_reported, true) {
            return Ok(());
        }
        self.counts.diverged += 1;
        self.update_driver(driver_index, |driver| driver.mark_diverged(site(member)))
    }

    /// Advances a configuration change by one step.
    pub(super) fn advance_config_change(&mut self, driver_index: usize) -> Result<(), String> {
        let runtime = &mut self.runtimes[driver_index];
        if std::mem::take(&mut runtime.config_stored) {
            return self.update_driver(driver_index, Driver::mark_config_stored);
        }
        if runtime.driver.needs_batch() {
            return self.propose(driver_index);
        }
        let config = match self.faults.bug {
            InjectedBug::NoJointPhase => (runtime.driver.committed() > 0).then_some(&runtime.target_config),
            _ => runtime.driver.config_to_store(),
        };
        if let Some(config) = config.filter(|_| runtime.driver.epoch() == self.epoch) {
            self.stored_config = config.clone();
            runtime.config_stored = true;
            self.counts.config_changes += 1;
            self.trace(|| "configuration stored".into());
        }
        Ok(())
    }
}
