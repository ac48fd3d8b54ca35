//! Ownership marks, and the rules that compare a site's mark with what the data directory remembers. No I/O.
//!
//! Invariant: a mark is in the durable [`Record`] before it is sent to the site. After any crash, the site therefore
//! holds a recorded mark unless the site or the directory was replaced.

use serde::{Deserialize, Serialize};

/// How many confirmed renewals a site may lack without counting as restored: a promoted standby can lag slightly.
const TOLERATED_LAG: u64 = 1;

/// The step at a start and at an orderly stop. It exceeds the tolerance, so a rollback across either is detected.
const LARGE_STEP: u64 = 10;

/// The number of unconfirmed marks that a record keeps.
const MAX_PENDING: usize = 8;

/// The value that the owner of a site stores there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Mark {
    /// A random number that identifies the writer's run.
    pub(super) holder: u64,
    /// The identity of the writer's data directory.
    pub(super) directory: u64,
    /// Grows with every write.
    pub(super) count: u64,
    /// True if the writer has stopped in order.
    pub(super) released: bool,
}

/// What the data directory remembers about the mark of one site.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The last mark that was seen at the site.
    confirmed: Option<Mark>,
    /// Marks that were sent since then and may have arrived.
    pending: Vec<Mark>,
}

/// The state of a site relative to the data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// The site holds a mark that the directory remembers.
    Current,
    /// The site was used by a run that the directory does not know: the directory is a copy or a backup.
    Ahead,
    /// The site has lost marks: it was emptied or restored.
    Behind,
}

impl Record {
    /// The record of a site that is known to hold `mark`.
    pub(super) fn confirming(mark: Mark) -> Record {
        Record { confirmed: Some(mark), pending: vec![] }
    }

    /// The record to store before `next` replaces `found` at the site.
    pub(super) fn announcing(&self, found: Option<Mark>, next: Mark) -> Record {
        // An earlier attempt can still arrive as long as the site holds the mark that it expects.
        let mut pending = if found == self.confirmed { self.pending.clone() } else { vec![] };
        if !pending.contains(&next) {
            pending.push(next);
        }
        if pending.len() > MAX_PENDING {
            pending.remove(0);
        }
        Record { confirmed: found, pending }
    }

    pub(super) fn compare(&self, found: Option<Mark>) -> Comparison {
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

    /// True if the site's previous owner may still be running, as seen from `directory`. A data directory is locked
    /// while it is in use, so an owner that ran in the same directory has ended. In a cluster of several nodes
    /// (`is_replicated`), the election has fenced every owner that the record knows.
    pub(super) fn owner_may_run(&self, found: Option<Mark>, directory: u64, is_replicated: bool) -> bool {
        let is_elsewhere = |mark: Mark| mark.directory != directory;
        match self.compare(found) {
            Comparison::Current => found.is_some_and(|mark| is_elsewhere(mark) && !mark.released && !is_replicated),
            Comparison::Ahead => found.is_some_and(is_elsewhere),
            Comparison::Behind => self.confirmed.is_some_and(is_elsewhere),
        }
    }

    /// The mark with which `holder` replaces `found`.
    pub(super) fn next(&self, found: Option<Mark>, holder: u64, directory: u64, released: bool) -> Mark {
        let highest = found.into_iter().chain(self.confirmed).map(|mark| mark.count).max().unwrap_or(0);
        let renews = !released && found.is_some_and(|mark| mark.holder == holder);
        let step = if renews && self.compare(found) != Comparison::Behind { 1 } else { LARGE_STEP };
        Mark { holder, directory, count: highest.saturating_add(step), released }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: u64 = 1;
    const ELSEWHERE: u64 = 2;

    /// The record and the site's mark after each of `count` writes by one holder.
    fn history(count: usize) -> Vec<(Record, Option<Mark>)> {
        let mut states = vec![(Record::default(), None)];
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
        let stopped = Record::confirming(record.next(states[6].1, 7, HERE, true));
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
        assert!(!Record::confirming(released).owner_may_run(Some(released), ELSEWHERE, false));
    }
}
