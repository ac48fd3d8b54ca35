//! Ownership markers, and the rules for comparing a site's marker with the data directory's record. Performs no I/O.
//!
//! An *ownership marker* is a value stored on an external database site that identifies the server using the site, its
//! *owner*. The owner renews the marker periodically by increasing its counter.
//!
//! Invariant: a marker is stored in the durable [`MarkerRecord`] before it is sent to the site. After any crash, the
//! site therefore holds a recorded marker unless the site or the directory was replaced.

use serde::{Deserialize, Serialize};

/// Number of confirmed renewals that a site may lack without being considered restored. A promoted standby can lag
/// slightly.
const TOLERATED_LAG: u64 = 1;

/// The counter increment at startup and at a clean shutdown. It exceeds the tolerated lag, so a rollback across either
/// is detected.
const LARGE_STEP: u64 = 10;

/// Maximum number of unconfirmed markers in a record.
const MAX_PENDING: usize = 8;

/// The value that the owner of a site stores there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct OwnershipMarker {
    /// A random number that identifies the writer's incarnation.
    pub(super) holder: u64,
    /// The identity of the writer's data directory.
    pub(super) directory: u64,
    /// A counter that increases with every write.
    pub(super) count: u64,
    /// True if the writer has shut down cleanly.
    pub(super) released: bool,
}

/// The data directory's record of one site's marker.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct MarkerRecord {
    /// The last marker seen on the site.
    confirmed: Option<OwnershipMarker>,
    /// Markers sent since then, which may have been stored.
    pending: Vec<OwnershipMarker>,
}

/// The state of a site relative to the data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// The site holds a marker that the directory has recorded.
    Current,
    /// The site was used by an incarnation that the directory has no record of, so the directory is a copy or a backup.
    Ahead,
    /// The site's marker is missing or outdated, so the site was emptied or restored.
    Behind,
}

impl MarkerRecord {
    /// Returns the record of a site that is confirmed to hold `marker`.
    pub(super) fn with_confirmed(marker: OwnershipMarker) -> MarkerRecord {
        MarkerRecord { confirmed: Some(marker), pending: vec![] }
    }

    /// Returns the record to store before `next` replaces `site_marker` on the site.
    pub(super) fn with_pending(&self, site_marker: Option<OwnershipMarker>, next: OwnershipMarker) -> MarkerRecord {
        // Keep the pending markers while the site still holds the confirmed one, because a delayed compare-and-swap
        // from an earlier attempt can still succeed.
        let mut pending = if site_marker == self.confirmed { self.pending.clone() } else { vec![] };
        if !pending.contains(&next) {
            pending.push(next);
        }
        if pending.len() > MAX_PENDING {
            pending.remove(0);
        }
        MarkerRecord { confirmed: site_marker, pending }
    }

    pub(super) fn compare(&self, site_marker: Option<OwnershipMarker>) -> Comparison {
        match (site_marker, self.confirmed) {
            (None, None) => Comparison::Current,
            (None, Some(_)) => Comparison::Behind,
            (Some(site_marker), _) if self.pending.contains(&site_marker) => Comparison::Current,
            (Some(site_marker), Some(confirmed))
                if site_marker.count.saturating_add(TOLERATED_LAG) < confirmed.count =>
            {
                Comparison::Behind
            }
            (Some(site_marker), Some(confirmed))
                if site_marker.holder == confirmed.holder && site_marker.count <= confirmed.count =>
            {
                Comparison::Current
            }
            (Some(_), _) => Comparison::Ahead,
        }
    }

    /// Returns true if the site's previous owner may still be running, as seen from `directory`.
    ///
    /// A data directory is locked while in use, so an owner that ran in the same directory has stopped. In a cluster of
    /// several nodes (`is_replicated`), the election has fenced every owner in the record.
    pub(super) fn owner_may_run(
        &self,
        site_marker: Option<OwnershipMarker>,
        directory: u64,
        is_replicated: bool,
    ) -> bool {
        let is_other_directory = |marker: OwnershipMarker| marker.directory != directory;
        match self.compare(site_marker) {
            Comparison::Current => {
                site_marker.is_some_and(|marker| is_other_directory(marker) && !marker.released && !is_replicated)
            }
            Comparison::Ahead => site_marker.is_some_and(is_other_directory),
            Comparison::Behind => self.confirmed.is_some_and(is_other_directory),
        }
    }

    /// Returns the marker with which `holder` replaces `site_marker`.
    pub(super) fn next(
        &self,
        site_marker: Option<OwnershipMarker>,
        holder: u64,
        directory: u64,
        released: bool,
    ) -> OwnershipMarker {
        let highest = site_marker.into_iter().chain(self.confirmed).map(|marker| marker.count).max().unwrap_or(0);
        let is_renewal = !released && site_marker.is_some_and(|marker| marker.holder == holder);
        let step = if is_renewal && self.compare(site_marker) != Comparison::Behind { 1 } else { LARGE_STEP };
        OwnershipMarker { holder, directory, count: highest.saturating_add(step), released }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THIS_DIRECTORY: u64 = 1;
    const OTHER_DIRECTORY: u64 = 2;

    /// Returns the record and the site's marker after each of `count` writes by one holder.
    fn history(count: usize) -> Vec<(MarkerRecord, Option<OwnershipMarker>)> {
        let mut states = vec![(MarkerRecord::default(), None)];
        for step in 0..count {
            let (record, site_marker) = states[step].clone();
            let next = record.next(site_marker, 7, THIS_DIRECTORY, false);
            states.push((record.with_pending(site_marker, next), Some(next)));
        }
        states
    }

    #[test]
    fn site_is_current_after_crash_at_any_step() {
        for pair in history(5).windows(2) {
            let (_, before) = &pair[0];
            let (record, after) = &pair[1];
            for site_marker in [*before, *after] {
                assert_eq!(record.compare(site_marker), Comparison::Current);
                assert!(!record.owner_may_run(site_marker, THIS_DIRECTORY, false));
            }
        }
    }

    #[test]
    fn recognizes_delayed_write_of_previous_incarnation() {
        let states = history(3);
        let site_marker = states[2].1;
        let (record, delayed_marker) = &states[3];
        let restarted = record.with_pending(site_marker, record.next(site_marker, 8, THIS_DIRECTORY, false));
        assert_eq!(restarted.compare(*delayed_marker), Comparison::Current);
    }

    #[test]
    fn detects_restored_site_but_tolerates_lagging_standby() {
        let states = history(6);
        let record = &states[6].0;
        assert_eq!(record.compare(states[4].1), Comparison::Current);
        assert_eq!(record.compare(states[3].1), Comparison::Behind);
        assert_eq!(record.compare(None), Comparison::Behind);
        let stopped = MarkerRecord::with_confirmed(record.next(states[6].1, 7, THIS_DIRECTORY, true));
        assert_eq!(stopped.compare(states[6].1), Comparison::Behind);
    }

    #[test]
    fn copied_directory_waits_unless_original_released_site() {
        let states = history(6);
        let (record, site_marker) = &states[3];
        assert!(record.owner_may_run(*site_marker, OTHER_DIRECTORY, false));
        assert!(!record.owner_may_run(*site_marker, OTHER_DIRECTORY, true));
        assert_eq!(record.compare(states[4].1), Comparison::Ahead);
        assert!(record.owner_may_run(states[4].1, OTHER_DIRECTORY, true));
        assert!(record.owner_may_run(None, OTHER_DIRECTORY, true));
        let released = record.next(*site_marker, 7, THIS_DIRECTORY, true);
        assert!(!MarkerRecord::with_confirmed(released).owner_may_run(Some(released), OTHER_DIRECTORY, false));
    }
}
