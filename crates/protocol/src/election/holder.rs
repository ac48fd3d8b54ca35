//! The state machine for holding an exclusive role: acquires an epoch from a replicated register, maintains a lease,
//! and hands the role over gracefully.
//!
//! The register is one value in a replicated state machine, whose changes every node applies in the same order. It is
//! updated by compare-and-set ([`Register::compare_and_set`]): each proposal includes the value that it replaces. Each
//! epoch therefore has one holder, and only one of a concurrent renewal and takeover succeeds.
//!
//! # Leases
//!
//! A running holder renews its lease periodically. The lease lasts [`Options::lease`] on the holder's clock, measured
//! from the time when it *first proposed* the applied renewal. Another node may propose a takeover only after waiting
//! longer than that on its own clock, measured from the later time when it *applied* the last renewal. Each clock's
//! rate may be off by up to [`Options::skew`], and the extra wait covers both errors. In real time, the old lease has
//! therefore expired before a takeover is proposed, and the new lease starts after that (Gray, Cheriton, *Leases*, SOSP
//! 1989). Clocks must keep running while a process or machine is suspended.
//!
//! * A proposal may be applied arbitrarily late, or twice. The second application fails, because the expected value has
//!   changed.
//! * A renewal that is applied after its lease period has ended grants no lease. Neither does a handover from another
//!   node, because this node did not read its clock when that was proposed. The new holder must first propose its own
//!   renewal.
//! * A holder whose lease has expired restarts in a new epoch, even if no other node took over. This fences work that
//!   it authorized in the old epoch and that may still be in flight. The same applies if the work that it leads is
//!   interrupted. Work that does not depend on the lease can opt out with [`Input::KeepEpoch`].
//! * A holder is an *incarnation*, so a restarted node is no longer the holder. The new incarnation need not wait for
//!   the lease of the old one, which is known to have stopped.
//!
//! A lease alone is not sufficient, because a process may pause between reading the clock and acting. Every action of a
//! holder therefore carries its epoch, and a [`super::Fence`] rejects epochs older than the newest that it has seen. A
//! former holder that resumes cannot change a resource that has seen the new epoch, but can still change any other.
//! After [`Effect::Begin`], a holder must therefore get its epoch durably admitted at every resource that it will read
//! or change. After that, no former holder can change what it reads there.
//!
//! Invariants:
//! - Leases never overlap in real time, provided that clock rates are within the bound and the driver does not send
//!   [`Input::HolderStopped`] or [`Input::Followed`]. Test: `election::survives_all_faults`.
//! - Each epoch has one holder, regardless of clocks. Test: `election::survives_all_faults`.

use super::nomination::Nomination;
use crate::gid::Incarnation;
use crate::time::Time;
use atoll_model::{NodeId, costly_invariant, invariant, probes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The replicated value that identifies the current holder.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Register {
    /// The epoch number, starting at 1.
    pub epoch: u64,
    /// The node incarnation that holds the role.
    pub holder: Incarnation,
    /// The number of renewals in this epoch.
    pub renewal: u64,
    /// The incarnation that proposed this value. A node may receive a handover while it is proposing itself, and must
    /// distinguish the two values. It can measure a lease only from its own proposal, because only then does it know a
    /// time before any other node applied the value.
    pub proposed_by: Incarnation,
}

/// A proposed compare-and-set of the register.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Proposal {
    /// The value that the register must currently have.
    pub expected: Option<Register>,
    /// The new value.
    pub value: Register,
}

impl Register {
    /// Applies a proposal to a register. Returns true if the register had the expected value and was changed.
    pub fn compare_and_set(register: &mut Option<Register>, proposal: &Proposal) -> bool {
        let takes_effect = *register == proposal.expected;
        if takes_effect {
            *register = Some(proposal.value);
        }
        takes_effect
    }

    /// Returns true if this holder took over after the lease of `last` expired, rather than by a handover or by a
    /// restart of the same node.
    fn took_over_after_expiry(&self, last: Option<Register>) -> bool {
        let is_next_epoch = match last {
            None => self.epoch == 1,
            Some(last) => self.epoch == last.epoch + 1 && self.holder.node != last.holder.node,
        };
        // After a renewal, `proposed_by` no longer shows which node started the epoch.
        is_next_epoch && self.renewal == 0 && self.proposed_by == self.holder
    }

    fn is_later_than(&self, other: &Register) -> bool {
        (self.epoch, self.renewal) > (other.epoch, other.renewal)
    }
}

/// Timing parameters of the lease protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Lease duration. The lease is renewed after one third of it.
    pub lease: Duration,
    /// Maximum error of clock rates.
    pub skew: Skew,
    /// Interval at which an unapplied proposal is resent.
    pub retry: Duration,
    /// Maximum time for a successor to catch up.
    pub handover: Duration,
}

impl Default for Options {
    /// Uses a lease of 3 s and allows a clock rate error of 1%, which is more than 100 times the error of a quartz
    /// clock.
    fn default() -> Self {
        Options {
            lease: Duration::from_secs(3),
            skew: Skew(10_000),
            retry: Duration::from_millis(500),
            handover: Duration::from_secs(30),
        }
    }
}

/// Maximum error of clock rates, in parts per million.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Skew(u32);

/// The error for a clock skew that is too large for leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("clock skew of {0} ppm is too large for leases (maximum is {max} ppm)", max = Skew::MAX_PPM)]
pub struct SkewTooLarge(pub u32);

impl Skew {
    /// The largest accepted skew. At this value, other nodes wait for three times the lease duration.
    pub const MAX_PPM: u32 = 500_000;

    /// Creates a skew from parts per million.
    ///
    /// # Errors
    /// Fails if the value exceeds [`Skew::MAX_PPM`].
    pub fn new(ppm: u32) -> Result<Skew, SkewTooLarge> {
        if ppm <= Self::MAX_PPM { Ok(Skew(ppm)) } else { Err(SkewTooLarge(ppm)) }
    }

    /// Returns the skew in parts per million.
    pub fn ppm(self) -> u32 {
        self.0
    }
}

impl Options {
    /// Returns how long other nodes wait before a takeover: (1 + skew) / (1 − skew) times the lease, plus 2 ms because
    /// times are truncated to milliseconds.
    pub fn takeover_wait(&self) -> Duration {
        let skew = u64::from(self.skew.0);
        let lease = self.lease.as_millis() as u64;
        Duration::from_millis((lease * (1_000_000 + skew)).div_ceil(1_000_000 - skew) + 2)
    }
}

/// An event for the state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// This node applied a change of the register to the given value.
    Applied(Register),
    /// Like `Applied`, but the change reached this node the given duration ago. The change was proposed before that
    /// time.
    AppliedLate(Register, Duration),
    /// The response to [`Effect::Nominate`].
    Nominated {
        /// The ID of the request. Responses to earlier requests are ignored.
        request_id: u64,
        /// The nominated node, if any.
        nominee: Option<NodeId>,
        /// The delay after which this node should propose itself as the holder, or `None` if it should not.
        candidacy_delay: Option<Duration>,
    },
    /// Starts a graceful handover to the given successor. Ignored if this node is not the holder.
    HandOver(Incarnation),
    /// The successor has caught up.
    CaughtUp(Incarnation),
    /// The holder's work in the given epoch was interrupted and must restart in a new epoch. Ignored if this node does
    /// not hold that epoch.
    Interrupted(u64),
    /// The holder appears to have exited, so a takeover need not wait for its lease. Ignored if the register no longer
    /// has the given value. If the holder is running after all, the two leases overlap.
    HolderStopped(Register),
    /// The holder has just confirmed that it holds this epoch. This postpones a takeover as a renewal does.
    HolderConfirmed(u64),
    /// Nodes have asked this holder for confirmations. This gives a [kept epoch](Holder::kept_epoch) a lease without a
    /// renewal. A node that received no confirmation may still take over, and the two leases then overlap.
    Followed {
        /// The epoch that was confirmed.
        epoch: u64,
        /// The time since which a majority of the voters has asked.
        majority_since: Time,
        /// The time since which all nodes have asked. Only a renewal reaches a node that has stopped asking.
        all_since: Time,
    },
    /// Sets whether this node resumes its epoch after its lease has expired, provided that no other node has taken
    /// over. An epoch whose lease is expired when this is switched off is not resumed.
    KeepEpoch(bool),
}

impl Input {
    /// Builds the input for node `me` from the nomination that was made for a request.
    pub fn nominated(request_id: u64, nomination: &Nomination, me: NodeId) -> Input {
        Input::Nominated { request_id, nominee: nomination.nominee(), candidacy_delay: nomination.candidacy_delay(me) }
    }
}

/// An action that the driver must execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Propose a compare-and-set of the register. The only response is [`Input::Applied`]. Losing the proposal is
    /// harmless.
    Propose(Proposal),
    /// Start acting as the holder, for as long as [`Holder::held_epoch`] returns the epoch. First call
    /// [`super::Fence::admit`] at every resource that will be read or changed.
    Begin {
        /// The epoch that all actions of the holder must carry.
        epoch: u64,
    },
    /// Stop acting as the holder: start no new work and cancel the work in progress.
    Stop {
        /// The epoch that has ended or was interrupted on this node.
        epoch: u64,
    },
    /// Nominate a node, because there is no holder.
    Nominate {
        /// The sequence number of this request.
        request_id: u64,
        /// Nodes that were already nominated for this vacancy and did not take over.
        excluded: BTreeSet<NodeId>,
    },
    /// Bring the successor up to date. Response: [`Input::CaughtUp`].
    CatchUp(Incarnation),
    /// Report that the successor did not catch up in time. This node remains the holder.
    HandOverFailed(Incarnation),
}

/// One node's state machine for acquiring and holding the role.
#[derive(Debug)]
pub struct Holder {
    options: Options,
    me: Incarnation,
    register: Option<Register>,
    /// The latest time at which the current register value can have reached this node.
    applied_at: Time,
    confirmed_at: Time,
    /// The time until which no node needs a renewal.
    followed_until: Time,
    /// The register value whose holder was reported to have exited.
    stopped: Option<Register>,
    /// The expiry of this node's lease.
    lease: Option<Time>,
    /// The end of the grace period, during which nodes authorized by earlier holders may still act.
    grace_until: Time,
    /// The epoch in which this node's lease expired or its work was interrupted. The node never resumes that epoch,
    /// because work authorized in it may still be in flight.
    abandoned_epoch: Option<u64>,
    keeps_epoch: bool,
    renew_at: Time,
    pending: Option<PendingProposal>,
    handover: HandoverState,
    vacancy: Vacancy,
    /// The number of nomination requests so far.
    nomination_requests: u64,
}

#[derive(Clone, Copy, Debug)]
struct PendingProposal {
    proposal: Proposal,
    first_sent_at: Time,
    retry_at: Time,
}

/// The state of a graceful handover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HandoverState {
    None,
    CatchingUp {
        successor: Incarnation,
        deadline: Time,
    },
    /// This node has stopped acting as the holder and will not resume in this epoch.
    Transferring {
        successor: Incarnation,
    },
}

/// The progress of filling a vacant role.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Vacancy {
    nominate_at: Option<Time>,
    propose_at: Option<Time>,
    nominee: Option<NodeId>,
    skipped: BTreeSet<NodeId>,
}

impl Holder {
    /// Creates the state machine from the last register value that this node applied.
    pub fn begin(now: Time, options: Options, me: Incarnation, register: Option<Register>) -> Holder {
        Holder {
            options,
            me,
            register,
            applied_at: now,
            confirmed_at: Time::default(),
            followed_until: Time::default(),
            stopped: None,
            lease: None,
            grace_until: if register.is_some() { now + options.takeover_wait() } else { now },
            abandoned_epoch: None,
            keeps_epoch: false,
            renew_at: now,
            pending: None,
            handover: HandoverState::None,
            vacancy: Vacancy::default(),
            nomination_requests: 0,
        }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        self.stop_if_lease_expired(now, &mut out);
        match input {
            Input::Tick => {}
            Input::Applied(register) => self.on_applied(now, Duration::ZERO, register, &mut out),
            Input::AppliedLate(register, age) => self.on_applied(now, age, register, &mut out),
            Input::Nominated { request_id, nominee, candidacy_delay } => {
                self.on_nominated(now, request_id, nominee, candidacy_delay);
            }
            Input::HandOver(successor) => {
                if self.held_epoch(now).is_some() && successor != self.me && self.handover == HandoverState::None {
                    self.handover = HandoverState::CatchingUp { successor, deadline: now + self.options.handover };
                    out.push(Effect::CatchUp(successor));
                }
            }
            Input::CaughtUp(successor) => self.on_caught_up(now, successor, &mut out),
            Input::HolderStopped(register) => self.stopped = Some(register),
            Input::HolderConfirmed(epoch) => self.on_confirmed(now, epoch),
            Input::Followed { epoch, majority_since, all_since } => {
                if self.kept_epoch(now) == Some(epoch) {
                    self.extend_lease(now, epoch, majority_since + self.options.lease, &mut out);
                    self.followed_until = all_since + self.options.lease / 2;
                }
            }
            Input::KeepEpoch(keeps_epoch) => {
                if self.keeps_epoch && !keeps_epoch && self.lease.is_none() {
                    self.abandon_epoch(&mut out);
                }
                self.keeps_epoch = keeps_epoch;
            }
            Input::Interrupted(epoch) => {
                if self.held_epoch(now) == Some(epoch) {
                    self.abandon_epoch(&mut out);
                    self.renew_at = now;
                }
            }
        }
        self.tick(now, &mut out);
        out
    }

    /// Returns the epoch if this node currently holds a valid lease. Call this before each action as the holder.
    pub fn held_epoch(&self, now: Time) -> Option<u64> {
        let register = self.register.filter(|register| register.holder == self.me)?;
        self.lease.filter(|expiry| now < *expiry).map(|_| register.epoch)
    }

    /// Like [`Holder::held_epoch`], but also returns an epoch without a lease that [`Input::KeepEpoch`] lets this node
    /// resume.
    pub fn kept_epoch(&self, now: Time) -> Option<u64> {
        let epoch = self.register.filter(|register| register.holder == self.me)?.epoch;
        let is_given_up =
            self.abandoned_epoch == Some(epoch) || matches!(self.handover, HandoverState::Transferring { .. });
        self.held_epoch(now).or((self.keeps_epoch && !is_given_up).then_some(epoch))
    }

    /// Returns the time at which the lease expires unless it is renewed.
    pub fn lease(&self) -> Option<Time> {
        self.lease
    }

    /// Returns the time until which nodes may still act in earlier epochs, under sub-leases granted by earlier holders.
    ///
    /// There is no grace period if the previous lease expired before another node took over. There is one after a
    /// handover, a restart in a new epoch, or a restart of the holder's node.
    pub fn grace_until(&self) -> Time {
        self.grace_until
    }

    /// Returns the last register value that this node applied.
    pub fn register(&self) -> Option<&Register> {
        self.register.as_ref()
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let handover = match self.handover {
            HandoverState::CatchingUp { deadline, .. } => Some(deadline),
            HandoverState::None | HandoverState::Transferring { .. } => None,
        };
        let next = match &self.pending {
            Some(pending) => Some(pending.retry_at),
            None if self.is_registered_holder() => Some(self.renewal_due()),
            None => self.vacancy.propose_at.or(self.vacancy.nominate_at).or(Some(self.vacant_at())),
        };
        [self.lease, handover, next].into_iter().flatten().min()
    }

    /// Returns the time of the last [`Input::HolderConfirmed`].
    pub fn confirmed_at(&self) -> Time {
        self.confirmed_at
    }

    /// The first renewal of an epoch is never postponed, because it shows that the takeover is over.
    fn renewal_due(&self) -> Time {
        let may_postpone = self.lease.is_some() && self.register.is_some_and(|register| register.renewal > 0);
        if may_postpone { self.renew_at.max(self.followed_until) } else { self.renew_at }
    }

    fn is_registered_holder(&self) -> bool {
        self.register.is_some_and(|register| register.holder == self.me)
    }

    /// Returns the earliest time at which this node may propose a takeover, if it is not the holder and no renewal
    /// arrives.
    pub fn vacant_at(&self) -> Time {
        match &self.register {
            register if *register == self.stopped => self.applied_at,
            Some(Register { holder, .. }) if holder.node != self.me.node || holder.number >= self.me.number => {
                self.applied_at.max(self.confirmed_at) + self.options.takeover_wait()
            }
            // There has been no holder, or the holder was an earlier incarnation of this node.
            _ => self.applied_at,
        }
    }

    fn on_applied(&mut self, now: Time, age: Duration, register: Register, out: &mut Vec<Effect>) {
        if self.register.is_some_and(|current| !register.is_later_than(&current)) {
            return;
        }
        let own_proposal = self.pending.take().filter(|pending| pending.proposal.value == register);
        let previous = self.register.replace(register);
        self.applied_at = now.before(age);
        self.vacancy = Vacancy::default();
        let same_epoch = previous.is_some_and(|previous| previous.epoch == register.epoch);
        if !same_epoch {
            self.stop(previous, out);
            self.handover = HandoverState::None;
            let grace_period =
                if register.took_over_after_expiry(previous) { Duration::ZERO } else { self.options.takeover_wait() };
            self.grace_until = self.applied_at + grace_period;
        }
        if register.holder != self.me {
            return;
        }
        if let HandoverState::Transferring { successor } = self.handover {
            return self.propose_handover(now, successor, out);
        }
        self.renew_at = now;
        let Some(own_proposal) = own_proposal.filter(|_| self.abandoned_epoch != Some(register.epoch)) else { return };
        let expiry = own_proposal.first_sent_at + self.options.lease;
        if now < expiry {
            self.renew_at = own_proposal.first_sent_at + self.options.lease / 3;
        }
        self.extend_lease(now, register.epoch, expiry, out);
    }

    fn extend_lease(&mut self, now: Time, epoch: u64, expiry: Time, out: &mut Vec<Effect>) {
        if now < expiry {
            if self.lease.is_none() {
                out.push(Effect::Begin { epoch });
            }
            invariant!(self.abandoned_epoch != Some(epoch), "abandoned epoch {epoch} is not resumed");
            costly_invariant!(self.is_registered_holder(), "only the holder of epoch {epoch} has a lease");
            self.lease = self.lease.max(Some(expiry));
        }
    }

    fn on_confirmed(&mut self, now: Time, epoch: u64) {
        if self.register.is_some_and(|register| register.epoch == epoch) {
            self.confirmed_at = now;
            if !self.is_registered_holder() {
                (self.stopped, self.pending, self.vacancy) = (None, None, Vacancy::default());
            }
        }
    }

    fn on_nominated(&mut self, now: Time, request_id: u64, nominee: Option<NodeId>, candidacy_delay: Option<Duration>) {
        // Ignore a late response: the vacancy was filled or a newer request was sent.
        if self.vacancy.nominate_at.is_none() || request_id != self.nomination_requests {
            return;
        }
        if nominee.is_none() {
            self.vacancy.skipped.clear();
        }
        self.vacancy.nominee = nominee;
        self.vacancy.propose_at = candidacy_delay.map(|after| now + after);
    }

    fn on_caught_up(&mut self, now: Time, successor: Incarnation, out: &mut Vec<Effect>) {
        if matches!(self.handover, HandoverState::CatchingUp { successor: expected, .. } if expected == successor) {
            self.stop(self.register, out);
            self.handover = HandoverState::Transferring { successor };
            self.propose_handover(now, successor, out);
        }
    }

    fn propose_handover(&mut self, now: Time, successor: Incarnation, out: &mut Vec<Effect>) {
        if let Some(register) = self.register {
            let epoch = register.epoch + 1;
            self.propose(now, Register { epoch, holder: successor, renewal: 0, proposed_by: self.me }, out);
        }
    }

    fn propose(&mut self, now: Time, value: Register, out: &mut Vec<Effect>) {
        let is_later = self.register.is_none_or(|register| value.is_later_than(&register));
        invariant!(is_later, "the register only advances, from {:?} to {value:?}", self.register);
        let proposal = Proposal { expected: self.register, value };
        self.pending = Some(PendingProposal { proposal, first_sent_at: now, retry_at: now + self.options.retry });
        out.push(Effect::Propose(proposal));
    }

    fn stop(&mut self, register: Option<Register>, out: &mut Vec<Effect>) {
        if let (Some(_), Some(Register { epoch, .. })) = (self.lease.take(), register) {
            out.push(Effect::Stop { epoch });
        }
    }

    /// Stops acting as the holder if the lease has expired. Runs before any input is processed.
    fn stop_if_lease_expired(&mut self, now: Time, out: &mut Vec<Effect>) {
        match self.lease.filter(|expiry| *expiry <= now) {
            Some(_) if self.keeps_epoch => self.stop(self.register, out),
            Some(_) => self.abandon_epoch(out),
            None => {}
        }
    }

    fn abandon_epoch(&mut self, out: &mut Vec<Effect>) {
        probes::rare("election: a holder has abandoned its epoch");
        self.abandoned_epoch = self.register.map(|register| register.epoch);
        self.stop(self.register, out);
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        if let HandoverState::CatchingUp { successor, deadline } = self.handover
            && deadline <= now
        {
            self.handover = HandoverState::None;
            out.push(Effect::HandOverFailed(successor));
        }
        if let Some(pending) = &mut self.pending {
            if pending.retry_at <= now {
                pending.retry_at = now + self.options.retry;
                out.push(Effect::Propose(pending.proposal));
            }
        } else if let Some(register) = self.register.filter(|register| register.holder == self.me) {
            if self.renewal_due() <= now {
                let (epoch, renewal) = match self.abandoned_epoch == Some(register.epoch) {
                    true => (register.epoch + 1, 0),
                    false => (register.epoch, register.renewal + 1),
                };
                self.propose(now, Register { epoch, renewal, proposed_by: self.me, ..register }, out);
            }
        } else if self.vacant_at() <= now {
            self.fill_vacancy(now, out);
        }
    }

    fn fill_vacancy(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.vacancy.propose_at.is_some_and(|propose_at| propose_at <= now) {
            let epoch = self.register.map_or(1, |register| register.epoch + 1);
            self.propose(now, Register { epoch, holder: self.me, renewal: 0, proposed_by: self.me }, out);
        } else if self.vacancy.propose_at.is_none()
            && self.vacancy.nominate_at.is_none_or(|nominate_at| nominate_at <= now)
        {
            // The previous nominee did not take over in time.
            let nominee = self.vacancy.nominee.take();
            self.vacancy.skipped.extend(nominee.filter(|nominee| *nominee != self.me.node));
            self.vacancy.nominate_at = Some(now + self.options.lease);
            self.nomination_requests += 1;
            out.push(Effect::Nominate { request_id: self.nomination_requests, excluded: self.vacancy.skipped.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_takeover_after_expiry_has_no_grace_period() {
        let incarnation = |node, number| Incarnation { node: NodeId(node), number };
        let old = incarnation(1, 1);
        let restarted = incarnation(1, 2);
        let new = incarnation(2, 1);
        let last = Register { epoch: 4, holder: old, renewal: 7, proposed_by: old };
        let takeover = Register { epoch: 5, holder: new, renewal: 0, proposed_by: new };
        let wait = Options::default().takeover_wait();
        let now = Time(0) + wait * 2;
        for (register, grace_period) in [
            (takeover, Duration::ZERO),
            (Register { proposed_by: old, ..takeover }, wait),
            (Register { holder: restarted, proposed_by: restarted, ..takeover }, wait),
            (Register { renewal: 1, ..takeover }, wait),
            (Register { epoch: 6, ..takeover }, wait),
        ] {
            let mut observer = Holder::begin(Time(0), Options::default(), incarnation(3, 1), Some(last));
            observer.step(now, Input::Applied(register));
            assert_eq!(observer.grace_until(), now + grace_period, "{register:?}");
        }
    }

    /// A wait measured on the fastest allowed clock ends after a lease measured on the slowest allowed clock.
    #[test]
    fn takeover_wait_exceeds_lease_for_every_accepted_skew() {
        for ppm in [0, 100, 10_000, 200_000, Skew::MAX_PPM] {
            let options = Options { skew: Skew(ppm), ..Options::default() };
            let wait = options.takeover_wait().as_secs_f64();
            let lease = options.lease.as_secs_f64();
            let skew = f64::from(ppm) / 1e6;
            assert!(wait / (1.0 + skew) > lease / (1.0 - skew), "{ppm}");
        }
    }

    #[test]
    fn stopped_holder_is_replaced_early_unless_it_renews() {
        let [holder, me] = [1, 2].map(|node| Incarnation { node: NodeId(node), number: 1 });
        let register = Register { epoch: 1, holder, renewal: 0, proposed_by: holder };
        let mut machine = Holder::begin(Time(0), Options::default(), me, Some(register));
        assert_eq!(machine.step(Time(10), Input::Tick), []);
        assert!(matches!(machine.step(Time(20), Input::HolderStopped(register))[..], [Effect::Nominate { .. }]));
        assert_eq!(machine.step(Time(30), Input::Applied(Register { renewal: 1, ..register })), []);
        assert_eq!(machine.step(Time(40), Input::HolderStopped(register)), []);
    }

    #[test]
    fn expired_epoch_is_resumed_only_while_it_is_kept() {
        let apply_proposals = |machine: &mut Holder, now| {
            machine.step(now, Input::Tick);
            while let Some(pending) = machine.pending {
                machine.step(now, Input::Applied(pending.proposal.value));
            }
            machine.held_epoch(now)
        };
        for (before_expiry, after_expiry, epoch) in [(true, true, 1), (true, false, 2), (false, true, 2)] {
            let me = Incarnation { node: NodeId(1), number: 1 };
            let register = Register { epoch: 1, holder: me, renewal: 0, proposed_by: me };
            let mut machine = Holder::begin(Time(0), Options::default(), me, Some(register));
            assert_eq!(apply_proposals(&mut machine, Time(0)), Some(1));
            machine.step(Time(0), Input::KeepEpoch(before_expiry));
            machine.step(Time(9000), Input::Tick);
            machine.step(Time(9000), Input::KeepEpoch(after_expiry));
            assert_eq!(apply_proposals(&mut machine, Time(9000)), Some(epoch));
        }
    }

    #[test]
    fn confirmations_replace_renewals_while_all_nodes_ask() {
        let [me, other] = [1, 2].map(|node| Incarnation { node: NodeId(node), number: 1 });
        let register = Register { epoch: 1, holder: me, renewal: 0, proposed_by: me };
        let [mut holder, mut follower] =
            [me, other].map(|node| Holder::begin(Time(0), Options::default(), node, Some(register)));
        holder.step(Time(0), Input::Tick);
        holder.step(Time(0), Input::Applied(Register { renewal: 1, ..register }));
        let followed = |majority_since, all_since| Input::Followed { epoch: 1, majority_since, all_since };
        for now in (1..=9).map(|second| Time(second * 1000)) {
            assert_eq!(holder.step(now, followed(now, now)), []);
            assert_eq!(follower.step(now, Input::HolderConfirmed(1)), []);
        }
        assert!(matches!(holder.step(Time(11_000), followed(Time(11_000), Time(9000)))[..], [Effect::Propose(_)]));
        assert_eq!(holder.held_epoch(Time(13_999)), Some(1));
        holder.step(Time(14_000), followed(Time(14_000), Time(14_000)));
        assert_eq!(holder.held_epoch(Time(14_000)), None);
        assert!(matches!(follower.step(Time(14_000), Input::HolderConfirmed(2))[..], [Effect::Nominate { .. }]));
    }

    #[test]
    fn majority_revives_only_a_kept_epoch_without_a_renewal() {
        let me = Incarnation { node: NodeId(1), number: 1 };
        let register = Register { epoch: 1, holder: me, renewal: 0, proposed_by: me };
        let now = Time(9000);
        for (is_kept, majority_since, epoch) in [(true, now, Some(1)), (true, Time(0), None), (false, now, None)] {
            let mut holder = Holder::begin(Time(0), Options::default(), me, Some(register));
            holder.step(Time(0), Input::KeepEpoch(is_kept));
            holder.step(Time(0), Input::Applied(Register { renewal: 1, ..register }));
            assert_eq!(holder.held_epoch(Time(0)), Some(1));
            holder.step(now, Input::Followed { epoch: 1, majority_since, all_since: majority_since });
            assert_eq!(holder.held_epoch(now), epoch);
        }
    }

    #[test]
    fn rejects_excessive_skew() {
        assert_eq!(Skew::new(Skew::MAX_PPM).map(Skew::ppm), Ok(500_000));
        assert_eq!(Skew::new(500_001), Err(SkewTooLarge(500_001)));
    }
}
