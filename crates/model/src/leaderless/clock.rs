//! Version vectors and dots (the individual events that a vector covers).

use crate::SiteId;
use serde::{Deserialize, Serialize};

/// Identifies one write to a row by its time and site. A write's stamp is greater than those of all writes that it has
/// seen, so dots are totally ordered in a way that is consistent with causality.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// Approximate microseconds since the Unix epoch.
    pub stamp: u64,
    /// The replica that accepted the write.
    pub site: SiteId,
}

impl Dot {
    /// The dot of initial data that all replicas have. Every clock covers it.
    pub const ZERO: Dot = Dot { stamp: 0, site: SiteId(0) };
}

/// A version vector: one number per site, defaulting to 0. In a row's version, the numbers are the `stamp` values of
/// dots. In a replica's state, they are *positions* (commit timestamps).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Clock(Vec<(SiteId, u64)>);

impl Clock {
    /// A pseudo-site. A replica's clock treats it as the origin of the rows that a split or merge loaded into the
    /// fragment. No real site has this ID.
    pub const BASE: SiteId = SiteId(0);

    /// Returns the entry for `site`.
    pub fn get(&self, site: SiteId) -> u64 {
        self.0.iter().find(|(entry_site, _)| *entry_site == site).map_or(0, |(_, number)| *number)
    }

    /// Raises the entry for `site` to at least `number`.
    pub fn raise(&mut self, site: SiteId, number: u64) {
        match self.0.binary_search_by_key(&site, |(entry_site, _)| *entry_site) {
            Ok(position) => self.0[position].1 = self.0[position].1.max(number),
            Err(position) if number > 0 => self.0.insert(position, (site, number)),
            Err(_) => {}
        }
    }

    /// Sets each entry to the maximum of both clocks.
    pub fn join(&mut self, other: &Clock) {
        other.iter().for_each(|(site, number)| self.raise(site, number));
    }

    /// Returns the entry-wise minimum of both clocks.
    #[must_use]
    pub fn meet(&self, other: &Clock) -> Clock {
        self.iter().map(|(site, number)| (site, number.min(other.get(site)))).collect()
    }

    /// Returns true if every entry is at least as high as in `other`.
    pub fn covers(&self, other: &Clock) -> bool {
        other.iter().all(|(site, number)| self.get(site) >= number)
    }

    /// Returns true if the clock has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the entries in site order.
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
