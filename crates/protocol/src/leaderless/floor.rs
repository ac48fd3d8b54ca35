//! Determines what a replica may garbage-collect.
//!
//! The log is needed until all replicas have it. A replica that is unavailable for too long receives a full transfer
//! instead. A tombstone is needed until its deletion is *causally stable* (Baquero, Almeida, Shoker, 2014): every
//! replica has the deletion, and this replica has everything that the others wrote before they received it. Elapsed
//! time alone never allows purging a tombstone.
//!
//! Invariant: a purgeable tombstone is unchanged since a checkpoint for which both conditions were later observed, in
//! that order.

use super::{Other, Place};
use atoll_model::SiteId;
use atoll_model::leaderless::{Clock, Forget, Standing};

/// Minimum time, in microseconds, for which the log is retained for a replica that does not fetch it. The maximum is
/// twice as long.
const LOG_KEPT: u64 = 3600 * 1_000_000;

/// The garbage collection state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Floor {
    moment: Option<Moment>,
    /// The last checkpoint that became stable.
    stable: Option<Moment>,
    /// A store timestamp and the replica's clock at that time, used to expire the log.
    aged: Option<(u64, Clock)>,
}

/// The state of the replica at one point in time, tracked until it is causally stable.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Moment {
    /// The store timestamp.
    at: u64,
    /// An upper bound on the changes that the replica had at that time.
    had: Clock,
    /// The combined clock of the other replicas when all of them first covered `local_clock`.
    theirs: Option<Clock>,
}

impl Floor {
    /// Returns what the replica at `site` may garbage-collect, given its state at store timestamp `at` and the states
    /// of its peers.
    pub fn step(&mut self, site: SiteId, own: &Standing, at: u64, others: &[Other]) -> Forget {
        let copies = || others.iter().filter(|other| other.place != Place::Outside);
        let clocks: Vec<Clock> =
            copies().map(|other| other.whole().map(|s| s.clock.clone()).unwrap_or_default()).collect();
        let mut log = clocks.iter().fold(own.clock.clone(), |all, clock| all.meet(clock));
        log.join(&self.aged.take_if(|(then, _)| *then + LOG_KEPT < at).map(|(_, clock)| clock).unwrap_or_default());
        self.aged.get_or_insert_with(|| (at, own.clock.clone()));

        // An incomplete transfer from a permanently removed site will never complete, so do not wait for it.
        let is_there = |origin: SiteId| origin == site || copies().any(|other| other.site == origin);
        let had = own
            .horizon
            .iter()
            .map(|(origin, end)| (origin, if is_there(origin) { end } else { own.clock.get(origin) }));
        let had: Clock = had.collect();
        // The end of a transfer may deliver tombstones that the horizon has covered since the transfer started.
        if self.moment.is_none()
            && self.stable.as_ref().is_none_or(|stable| stable.had != had || stable.at <= own.merged_at)
        {
            self.moment = Some(Moment { at, had, theirs: None });
        }
        let Some(moment) = &mut self.moment else { return Forget { log, deletions: None } };
        if moment.theirs.is_none() && clocks.iter().all(|clock| clock.covers(&moment.had)) {
            moment.theirs = Some(clocks.iter().flat_map(Clock::iter).chain(moment.had.iter()).collect());
        }
        let is_stable = |moment: &mut Moment| moment.theirs.as_ref().is_some_and(|theirs| own.clock.covers(theirs));
        let Some(stable) = self.moment.take_if(is_stable) else { return Forget { log, deletions: None } };
        let deletions = Some((stable.at, stable.had.clone()));
        self.stable = Some(stable);
        Forget { log, deletions }
    }

    /// Restarts stability tracking. Call this if purgeable tombstones were left behind or the fragment's replica set
    /// has changed.
    pub fn begin_anew(&mut self) {
        (self.moment, self.stable) = (None, None);
    }

    /// Returns the store timestamp up to which all replicas have this replica's changes, or `None` if they have all of
    /// them.
    pub fn shared_until(&self) -> Option<u64> {
        match (&self.moment, &self.stable) {
            (None, Some(_)) => None,
            (_, stable) => Some(stable.as_ref().map_or(0, |stable| stable.at)),
        }
    }
}
