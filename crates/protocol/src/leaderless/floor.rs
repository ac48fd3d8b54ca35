//! What a copy may forget.
//!
//! Its log is needed until all copies have it; a copy that is away for long gets all rows instead. A tombstone is needed until its deletion is *causally stable* (Baquero,
//! Almeida, Shoker, 2014): every copy has it, and this one has all that they had written before they did. Time alone never lets one go.
//!
//! Invariant: a tombstone that may go has been unchanged since a moment of which both were seen afterwards, in that order.

use super::{Other, Place};
use atoll_model::SiteId;
use atoll_model::leaderless::{Clock, Forget, Standing};

/// Microseconds for which the log is kept for a copy that does not ask for it: at least so many, and at most twice that.
const LOG_KEPT: u64 = 3600 * 1_000_000;

/// The state of one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Floor {
    moment: Option<Moment>,
    /// The last one that has become stable.
    stable: Option<Moment>,
    /// A time of the store, and how far the log was then.
    aged: Option<(u64, Clock)>,
}

/// A moment in the life of the copy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Moment {
    /// The time of its store.
    at: u64,
    /// It had nothing beyond.
    had: Clock,
    /// What the others had when all of them had that.
    theirs: Option<Clock>,
}

impl Floor {
    /// Looks at how far the copy at a site is, at the time `at` of its store, and at the others.
    pub fn step(&mut self, site: SiteId, own: &Standing, at: u64, others: &[Other]) -> Forget {
        let copies = || others.iter().filter(|other| other.place != Place::Outside);
        let clocks: Vec<Clock> =
            copies().map(|other| other.whole().map(|s| s.clock.clone()).unwrap_or_default()).collect();
        let mut log = clocks.iter().fold(own.clock.clone(), |all, clock| all.meet(clock));
        log.join(&self.aged.take_if(|(then, _)| *then + LOG_KEPT < at).map(|(_, clock)| clock).unwrap_or_default());
        self.aged.get_or_insert_with(|| (at, own.clock.clone()));

        // What a site that is gone for good had not finished sending will never be complete.
        let is_there = |origin: SiteId| origin == site || copies().any(|other| other.site == origin);
        let had = own
            .horizon
            .iter()
            .map(|(origin, end)| (origin, if is_there(origin) { end } else { own.clock.get(origin) }));
        let had: Clock = had.collect();
        // The end of a transfer may bring tombstones that the horizon has covered from its beginning.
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

    /// Some tombstones were left that could have gone, or the fragment has other copies now: what was waited for is waited for anew.
    pub fn begin_anew(&mut self) {
        (self.moment, self.stable) = (None, None);
    }

    /// The time of the store up to which all copies have what this one has; `None`: all of it.
    pub fn shared_until(&self) -> Option<u64> {
        match (&self.moment, &self.stable) {
            (None, Some(_)) => None,
            (_, stable) => Some(stable.as_ref().map_or(0, |stable| stable.at)),
        }
    }
}
