//! Version vectors, and the single events that they cover.

use crate::SiteId;
use serde::{Deserialize, Serialize};

/// One write to a row: when and where. A write's stamp is above those of all that it saw, so the order of dots agrees with causality, and has no ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// Microseconds since 1970, where the clocks allow it.
    pub stamp: u64,
    /// The copy that was written.
    pub site: SiteId,
}

impl Dot {
    /// Of what all copies had from the beginning. Every clock covers it.
    pub const ZERO: Dot = Dot { stamp: 0, site: SiteId(0) };
}

/// A number for each site; 0 for those that it does not name. In a row's version the numbers are stamps, of a copy they are *positions*: timestamps of commits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Clock(Vec<(SiteId, u64)>);

impl Clock {
    /// The origin, in a replica's clock, of the rows with which a split or a merge filled the fragment. No site has
    /// this id.
    pub const BASE: SiteId = SiteId(0);

    /// The number of a site.
    pub fn get(&self, site: SiteId) -> u64 {
        self.0.iter().find(|(known, _)| *known == site).map_or(0, |(_, number)| *number)
    }

    /// Raises the number of a site, unless it is higher.
    pub fn raise(&mut self, site: SiteId, number: u64) {
        match self.0.binary_search_by_key(&site, |(known, _)| *known) {
            Ok(at) => self.0[at].1 = self.0[at].1.max(number),
            Err(at) if number > 0 => self.0.insert(at, (site, number)),
            Err(_) => {}
        }
    }

    /// Raises all numbers to those of another clock.
    pub fn join(&mut self, other: &Clock) {
        other.iter().for_each(|(site, number)| self.raise(site, number));
    }

    /// What both have.
    #[must_use]
    pub fn meet(&self, other: &Clock) -> Clock {
        self.iter().map(|(site, number)| (site, number.min(other.get(site)))).collect()
    }

    /// Whether no number of the other one is higher.
    pub fn covers(&self, other: &Clock) -> bool {
        other.iter().all(|(site, number)| self.get(site) >= number)
    }

    /// Whether it names no site.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sites and their numbers, in the sites' order.
    pub fn iter(&self) -> impl Iterator<Item = (SiteId, u64)> + Clone {
        self.0.iter().copied()
    }
}

impl FromIterator<(SiteId, u64)> for Clock {
    fn from_iter<I: IntoIterator<Item = (SiteId, u64)>>(numbers: I) -> Clock {
        let mut clock = Clock::default();
        numbers.into_iter().for_each(|(site, number)| clock.raise(site, number));
        clock
    }
}
