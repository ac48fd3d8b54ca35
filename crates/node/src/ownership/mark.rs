//! Ownership markers, and the rules for comparing a site's marker with the data directory's record. Performs no I/O.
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
    pub(super) fn confirming(mark: OwnershipMarker) -> MarkerRecord {
        MarkerRecord { confirmed: Some(mark), pending: vec![] }
    }

    /// Returns the record to store before `next` replaces `site_marker` on the site.
    pub(super) fn announcing(&self, found: Option<OwnershipMarker>, next: OwnershipMarker) -> MarkerRecord {
        // An earlier attempt can still succeed as long as the site holds the marker that it expects.
        let mut pending = if found == self.confirmed { self.pending.clone() } else { vec![] };
        if !pending.contains(&next) {
            pending.push(next);
        }
        if pending.len() > MAX_PENDING {
            pending.remove(0);
        }
        MarkerRecord { confirmed: found, pending }
    }

    pub(super) fn compare(&self, found: Option<OwnershipMarker>) -> Comparison {
        match (found, self.confirmed) {
            (None, None) => Comparison::Current,
            (None, Some(_)) => Comparison::Behind,
            (Some(found), _) if self.pending.contains(&found) => Comparison::Current,
            (Some(found), Some(known)) if found.count.saturating_add(TOLERATED_LAG) < known.count => Comparison::Behind,
            (Some(found), Some(known)) if found.holder == known.holder && found.count <= known.count => {
                Comparison::Current
            }
            (Some(_), _) => Comparison::Ahead,
        }
    }

    /// Returns true if the site's previous owner may still be running, as seen from `directory`.
    ///
    /// A data directory is locked while in use, so an owner that ran in the same directory has stopped. In a cluster of
    /// several nodes (`is_replicated`), the election has fenced every owner in the record.
    pub(super) fn owner_may_run(&self, found: Option<OwnershipMarker>, directory: u64, is_replicated: bool) -> bool {
        let is_elsewhere = |mark: OwnershipMarker| mark.directory != directory;
        match self.compare(found) {
            Comparison::Current => found.is_some_and(|mark| is_elsewhere(mark) && !mark.released && !is_replicated),
            Comparison::Ahead => found.is_some_and(is_elsewhere),
            Comparison::Behind => self.confirmed.is_some_and(is_elsewhere),
        }
    }

    /// Returns the marker with which `holder` replaces `site_marker`.
    pub(super) fn next(
        &self,
        found: Option<OwnershipMarker>,
        holder: u64,
        directory: u64,
        released: bool,
    ) -> OwnershipMarker {
        let highest = found.into_iter().chain(self.confirmed).map(|mark| mark.count).max().unwrap_or(0);
        let renews = !released && found.is_some_and(|mark| mark.holder == holder);
        let step = if renews && self.compare(found) != Comparison::Behind { 1 } else { LARGE_STEP };
        OwnershipMarker { holder, directory, count: highest.saturating_add(step), released }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: u64 = 1;
    const ELSEWHERE: u64 = 2;

    /// Returns the record and the site's marker after each of `count` writes by one holder.
    fn history(count: usize) -> Vec<(MarkerRecord, Option<OwnershipMarker>)> {
        let mut states = vec![(MarkerRecord::default(), None)];
        for at in 0..count {
            let (record, found) = states[at].clone();
            let next = record.next(found, 7, HERE, false);
            states.push((record.announcing(found, next), Some(next)));
        }
        states
    }

    #[test]
    fn a_crash_at_any_step_leaves_the_site_current() {
        for pair in history(5).windows(2) {
            let ((_, before), (record, after)) = (&pair[0], &pair[1]);
            for found in [*before, *after] {
                assert_eq!(record.compare(found), Comparison::Current);
                assert!(!record.owner_may_run(found, HERE, false));
            }
        }
    }

    #[test]
    fn a_late_write_of_the_previous_run_is_recognized() {
        let states = history(3);
        let (found, (record, late)) = (states[2].1, &states[3]);
        let restarted = record.announcing(found, record.next(found, 8, HERE, false));
        assert_eq!(restarted.compare(*late), Comparison::Current);
    }

    #[test]
    fn a_restored_site_is_behind_and_a_lagging_standby_is_not() {
        let states = history(6);
        let record = &states[6].0;
        assert_eq!(record.compare(states[4].1), Comparison::Current);
        assert_eq!(record.compare(states[3].1), Comparison::Behind);
        assert_eq!(record.compare(None), Comparison::Behind);
        let stopped = MarkerRecord::confirming(record.next(states[6].1, 7, HERE, true));
        assert_eq!(stopped.compare(states[6].1), Comparison::Behind);
    }

    #[test]
    fn a_copy_waits_unless_the_original_has_released_the_site() {
        let states = history(6);
        let (record, found) = &states[3];
        assert!(record.owner_may_run(*found, ELSEWHERE, false));
        assert!(!record.owner_may_run(*found, ELSEWHERE, true));
        assert_eq!(record.compare(states[4].1), Comparison::Ahead);
        assert!(record.owner_may_run(states[4].1, ELSEWHERE, true));
        assert!(record.owner_may_run(None, ELSEWHERE, true));
        let released = record.next(*found, 7, HERE, true);
        assert!(!MarkerRecord::confirming(released).owner_may_run(Some(released), ELSEWHERE, false));
    }
}
