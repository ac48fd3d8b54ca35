//! A node's side of the lease: claims and renews it, issues timestamps, and gives it back.
//!
//! Every request gets one response. It waits while the first promises or a higher ceiling are on their way, so that
//! obtaining the lease delays it no longer than a session would.
//!
//! Invariant: every issued value is within M unexpired promises, and none is issued after the release.
//! Test: `issues_only_within_a_quorum_of_unexpired_promises`.

use super::demand::Demand;
use super::{Claim, LeaseId, MAX_DURATION, Promise, Release};
use crate::gid::Incarnation;
use crate::time::Time;
use crate::timestamp::{Reply, Request, ServerCount, ServerId, SessionId};
use atoll_model::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The duration of a promise, to which two round trips are added. If the holder fails, the other nodes wait this long,
/// as they would for a silent server.
const MIN_DURATION: Duration = Duration::from_millis(200);

/// The number of claims within the duration of one promise.
const CLAIMS_PER_DURATION: u32 = 3;

/// The same for a long promise. The first ones can have a low ceiling, for which requests then wait.
const CLAIMS_PER_LONG_DURATION: u32 = 5;

/// The time between a release and the next claim with [`Tenure::Always`]. A client that has recalled the lease needs it
/// to complete its session.
const RECLAIM_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of waiting requests. Further ones are declined.
const MAX_WAITING: usize = 4096;

/// The condition under which a node holds the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tenure {
    /// While it makes nearly all requests.
    OnDemand,
    /// Regardless of which node makes the requests.
    Always,
    /// Another node should have it.
    Never,
}

/// An event for the holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Input {
    /// A server offers the lease.
    Offer(ServerId),
    /// A server has answered a claim, with a promise or a rejection.
    Answer(ServerId, Claim, Option<Promise>),
    /// A client on any node requests values. The holder follows its own wall clock instead of [`Request::above`].
    Request(Request),
    /// The condition for holding the lease is now this one.
    SetTenure(Tenure),
    /// The node is shutting down, so it gives the lease back and claims no other.
    Stop,
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the claim to all servers. Responses: `Answer` or none.
    Claim(Claim),
    /// Send the release to all servers.
    Release(Release),
    /// Respond to a request. The values are final, without a reply from any other node.
    Issue(Reply),
    /// Tell the client to ask the servers.
    Decline(SessionId),
    /// Count a lease that a majority has granted.
    Obtained,
}

/// The state machine of a node that may hold the lease.
#[derive(Debug)]
pub struct Holder {
    me: Incarnation,
    servers: ServerCount,
    /// At least every value issued so far.
    clock: u64,
    leases_claimed: u64,
    /// The time of each server's last offer.
    offers: BTreeMap<ServerId, Time>,
    lease: Option<Lease>,
    is_stopped: bool,
    tenure: Tenure,
    /// The earliest time for a claim without offers.
    reclaim_at: Time,
    /// The longest promise that the servers make.
    max_duration: Duration,
}

/// A lease from its first claim until its release.
#[derive(Debug)]
struct Lease {
    id: LeaseId,
    /// The longest promise of each server, with its expiry.
    promises: BTreeMap<ServerId, (Promise, Time)>,
    /// The time at which fewer than M promises remain, or at which the first claim has failed.
    expires_at: Time,
    is_obtained: bool,
    next_claim_at: Time,
    /// The time that M servers have recently needed to answer.
    round_trip: Duration,
    demand: Demand,
    /// The requests that wait, with their times of arrival.
    waiting: VecDeque<(Request, Time)>,
}

impl Holder {
    /// Creates the holder for one incarnation of a node.
    pub fn new(me: Incarnation, servers: ServerCount) -> Holder {
        Holder {
            me,
            servers,
            clock: 0,
            leases_claimed: 0,
            offers: BTreeMap::new(),
            lease: None,
            is_stopped: false,
            tenure: Tenure::OnDemand,
            reclaim_at: Time::default(),
            max_duration: MAX_DURATION,
        }
    }

    /// Uses servers with this [`max_lease`](crate::timestamp::server::Options::max_lease).
    #[must_use]
    pub fn with_max_duration(self, max_duration: Duration) -> Holder {
        Holder { max_duration, ..self }
    }

    /// Returns true if the node has the lease or is claiming it. Otherwise it declines all requests.
    pub fn is_active(&self) -> bool {
        self.lease.is_some()
    }

    /// Returns true if the node has a valid lease.
    pub fn has_lease(&self, now: Time) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.is_obtained && now < lease.expires_at)
    }

    /// Processes one input and returns the resulting effects. The driver must read `now` after the input has arrived.
    /// Timestamps exceed `wall_time`, but their order does not depend on it.
    pub fn step(&mut self, now: Time, wall_time: Timestamp, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        self.clock = self.clock.max(self.servers.clock_at(wall_time));
        match input {
            Input::Offer(server) => self.on_offer(now, server),
            Input::Answer(server, claim, promise) => self.on_answer(now, server, claim, promise, &mut out),
            Input::Request(request) => self.enqueue(now, request, &mut out),
            Input::Stop => self.is_stopped = true,
            Input::SetTenure(tenure) => self.tenure = tenure,
            Input::Tick => {}
        }
        if self.next_lease_at().is_some_and(|due| due <= now) {
            self.begin_lease(now);
        }
        let Some(lease) = &mut self.lease else { return out };
        while let Some((request, _)) = lease.waiting.front().copied()
            && let Some(reply) = lease.issue(now, &mut self.clock, request, self.servers.quorum())
        {
            lease.waiting.pop_front();
            out.push(Effect::Issue(reply));
        }
        if self.is_stopped || !lease.is_useful(now, self.tenure, self.max_duration) {
            self.release(now, &mut out);
        } else if lease.next_claim_at <= now {
            let (duration, claims) = if self.max_duration > MAX_DURATION {
                (self.max_duration, CLAIMS_PER_LONG_DURATION)
            } else {
                (MAX_DURATION.min(MIN_DURATION + 2 * lease.round_trip), CLAIMS_PER_DURATION)
            };
            let end = Timestamp(wall_time.0.saturating_add(duration.as_micros() as u64));
            let ceiling = self.servers.clock_at(end);
            lease.next_claim_at = now + duration / claims;
            out.push(Effect::Claim(Claim { lease: lease.id, sent_at: now.0, duration, clock: self.clock, ceiling }));
        }
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        self.lease.as_ref().map(|lease| lease.next_claim_at.min(lease.expires_at)).or_else(|| self.next_lease_at())
    }

    /// Returns the time at which the node claims a lease without offers. A single server grants none.
    fn next_lease_at(&self) -> Option<Time> {
        let is_wanted = self.tenure == Tenure::Always && !self.is_stopped && self.servers.number() > 1;
        (is_wanted && self.lease.is_none()).then_some(self.reclaim_at)
    }

    fn on_offer(&mut self, now: Time, server: ServerId) {
        if self.lease.is_some() || self.is_stopped || self.tenure != Tenure::OnDemand {
            return;
        }
        self.offers.insert(server, now);
        self.offers.retain(|_, offered_at| now.since(*offered_at) < MAX_DURATION);
        if self.offers.len() >= self.servers.quorum() {
            self.begin_lease(now);
        }
    }

    fn begin_lease(&mut self, now: Time) {
        self.offers.clear();
        self.leases_claimed += 1;
        self.lease = Some(Lease {
            id: LeaseId { holder: self.me, number: self.leases_claimed },
            promises: BTreeMap::new(),
            expires_at: now + self.max_duration,
            is_obtained: false,
            next_claim_at: now,
            round_trip: (MAX_DURATION - MIN_DURATION) / 2,
            demand: Demand::led_by(now, self.me.node),
            waiting: VecDeque::new(),
        });
    }

    fn on_answer(
        &mut self,
        now: Time,
        server: ServerId,
        claim: Claim,
        promise: Option<Promise>,
        out: &mut Vec<Effect>,
    ) {
        let Some(lease) = self.lease.as_mut().filter(|lease| lease.id == claim.lease) else { return };
        // A single server can report a client that waits for the end of the lease.
        let Some(promise) = promise else { return self.release(now, out) };
        let sent_at = Time(claim.sent_at);
        let expires_at = sent_at + claim.duration;
        if lease.promises.get(&server).is_none_or(|(_, known)| *known < expires_at) {
            lease.promises.insert(server, (promise, expires_at));
        }
        let supporters = lease.promises.values().filter(|(_, other)| *other >= expires_at).count();
        if supporters < self.servers.quorum() || (lease.is_obtained && expires_at <= lease.expires_at) {
            return;
        }
        if !lease.is_obtained {
            out.push(Effect::Obtained);
        }
        lease.is_obtained = true;
        lease.expires_at = expires_at;
        lease.round_trip = now.since(sent_at).max(lease.round_trip / 2);
    }

    fn enqueue(&mut self, now: Time, request: Request, out: &mut Vec<Effect>) {
        match &mut self.lease {
            Some(lease) if lease.waiting.len() < MAX_WAITING => {
                lease.demand.record(now, request.session.client.node);
                lease.waiting.push_back((request, now));
            }
            _ => out.push(Effect::Decline(request.session)),
        }
    }

    fn release(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some(lease) = self.lease.take() else { return };
        self.reclaim_at = now + RECLAIM_DELAY;
        out.push(Effect::Release(Release { lease: lease.id, clock: self.clock }));
        out.extend(lease.waiting.iter().map(|(request, _)| Effect::Decline(request.session)));
    }
}

impl Lease {
    /// Returns false if the lease should be given back. One that has expired is not renewed, because a holder that
    /// receives no answers would block the servers for as long as it tried.
    fn is_useful(&self, now: Time, tenure: Tenure, max_duration: Duration) -> bool {
        let is_stalled = self.waiting.front().is_some_and(|(_, arrived_at)| now.since(*arrived_at) >= max_duration);
        let is_wanted = match tenure {
            Tenure::OnDemand => self.demand.leader(now) == Some(self.id.holder.node),
            Tenure::Always => true,
            Tenure::Never => false,
        };
        now < self.expires_at && !is_stalled && is_wanted
    }

    /// Advances the clock by the requested values, if a quorum of the promises covers them.
    fn issue(&self, now: Time, clock: &mut u64, request: Request, quorum: usize) -> Option<Reply> {
        let unexpired = self.promises.iter().filter(|(_, (_, expires_at))| now < *expires_at);
        let mut promises: Vec<(ServerId, Promise)> =
            unexpired.map(|(server, (promise, _))| (*server, *promise)).collect();
        promises.sort_unstable_by_key(|(_, promise)| promise.floor);
        // A restarted server is seconds ahead. The clock follows it only if the others are too few.
        *clock = promises.get(quorum - 1)?.1.floor.max(*clock);
        let last = clock.checked_add(u64::from(request.count.get()))?;
        promises.retain(|(_, promise)| promise.floor <= *clock && last <= promise.ceiling);
        let (server, _) = *promises.get(quorum - 1)?;
        *clock = last;
        Some(Reply { session: request.session, server, clock: last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use std::num::NonZeroU16;

    #[test]
    fn issues_only_within_a_quorum_of_unexpired_promises() {
        let me = Incarnation { node: NodeId(1), number: 1 };
        let mut holder = Holder::new(me, ServerCount::new(3).expect("three servers should be valid"));
        let mut step = |now, input| holder.step(Time(now), Timestamp(0), input);
        let session = SessionId { client: me, number: 1 };
        let request = Input::Request(Request { session, above: 0, count: NonZeroU16::MIN });
        let issued = |server, clock| Effect::Issue(Reply { session, server: ServerId(server), clock });
        assert_eq!(step(0, request), [Effect::Decline(session)]);
        assert!(step(0, Input::Offer(ServerId(0))).is_empty());
        let [Effect::Claim(claim)] = step(0, Input::Offer(ServerId(1)))[..] else { panic!("expected a claim") };
        let answer = |server, floor, ceiling| Input::Answer(ServerId(server), claim, Some(Promise { floor, ceiling }));

        assert!(step(1, request).is_empty());
        assert!(step(2, answer(0, 10, 30)).is_empty());
        assert_eq!(step(3, answer(1, 20, 21)), [Effect::Obtained, issued(1, 21)]);
        assert!(step(4, request).is_empty(), "only one promise covers the next value");
        assert_eq!(step(5, answer(2, 15, 30)), [issued(2, 22)]);
        let release = Effect::Release(Release { lease: claim.lease, clock: 22 });
        assert_eq!(step(500, request), [release, Effect::Decline(session)]);
        assert!(step(501, answer(0, 10, 30)).is_empty());
    }

    #[test]
    fn tenure_overrides_the_share_of_requests() {
        let me = Incarnation { node: NodeId(1), number: 1 };
        let holder = Holder::new(me, ServerCount::new(3).expect("three servers should be valid"));
        let mut holder = holder.with_max_duration(super::super::LONG_DURATION);
        let mut step = |now, input| holder.step(Time(now), Timestamp(0), input);
        let [Effect::Claim(claim)] = step(0, Input::SetTenure(Tenure::Always))[..] else { panic!("expected a claim") };
        assert_eq!(claim.duration, Duration::from_millis(1500));
        for server in [0, 1] {
            step(1, Input::Answer(ServerId(server), claim, Some(Promise { floor: 0, ceiling: 1000 })));
        }
        for number in 1..100 {
            let session = SessionId { client: Incarnation { node: NodeId(2), number: 1 }, number };
            let effects = step(2, Input::Request(Request { session, above: 0, count: NonZeroU16::MIN }));
            assert!(matches!(effects[..], [Effect::Issue(_)]), "{effects:?}");
        }
        assert!(matches!(step(3, Input::Answer(ServerId(2), claim, None))[..], [Effect::Release(_)]));
        assert!(step(1002, Input::Tick).is_empty(), "the client that has recalled the lease needs time");
        assert!(matches!(step(1003, Input::Tick)[..], [Effect::Claim(_)]));
        assert!(matches!(step(1004, Input::SetTenure(Tenure::Never))[..], [Effect::Release(_)]));
        assert!([0, 1, 2].into_iter().all(|server| step(5000, Input::Offer(ServerId(server))).is_empty()));
    }
}
