//! Decides which jobs are due. It does no I/O. All times are whole seconds, in microseconds since 1970.
//!
//! Invariant: a job waits for at most one run, however many of its times have passed.

use atoll_model::datetime::TimeZone;
use atoll_model::datetime::calendar::{MINUTE, SECOND};
use atoll_query::cron::{Minute, Schedule};
use std::collections::BTreeMap;

/// A time that has passed without a scheduler, as in a failover, is still due for this long.
const CATCH_UP_MINUTES: i64 = 5;

/// An active job.
pub(super) struct Job {
    pub(super) schedule: Schedule,
    /// The time up to which no run is due.
    pub(super) claimed: i64,
}

#[derive(Default)]
pub(super) struct Agenda {
    /// The time of the last call of [`Agenda::advance`].
    seen: Option<i64>,
    /// The jobs that are due.
    waiting: BTreeMap<i64, Waiting>,
}

struct Waiting {
    since: i64,
    /// The latest time at which the job was due.
    due: i64,
}

impl Agenda {
    pub(super) fn has_seen(&self, now: i64) -> bool {
        self.seen == Some(now)
    }

    /// Returns the time after which a job that appears now is due. It may have existed since the last round.
    pub(super) fn start_of_new_jobs(&self, now: i64) -> i64 {
        if self.seen == Some(now - SECOND) { now - SECOND } else { now }
    }

    /// Notes the jobs that have become due since the last call.
    pub(super) fn advance(&mut self, jobs: &BTreeMap<i64, Job>, now: i64, zone: &TimeZone) {
        let seen = self.seen.replace(now);
        let starts = (0..CATCH_UP_MINUTES).map(|age| now - now.rem_euclid(MINUTE) - age * MINUTE);
        let new_starts = starts.take_while(|start| seen.is_none_or(|seen| *start > seen));
        let minutes: Vec<(i64, Minute)> = new_starts.map(|start| (start, Minute::at(start, zone))).collect();
        self.waiting.retain(|id, waiting| jobs.get(id).is_some_and(|job| waiting.due > job.claimed));
        for (id, job) in jobs {
            let due = match job.schedule {
                Schedule::Every(seconds) => (now >= job.claimed + seconds * SECOND).then_some(now),
                Schedule::AtStart => seen.is_none().then_some(now),
                Schedule::Calendar(fields) => minutes.iter().find(|own| fields.is_due(own.1)).map(|own| own.0),
            };
            if let Some(due) = due.filter(|due| *due > job.claimed) {
                self.waiting.entry(*id).or_insert(Waiting { since: due, due }).due = due;
            }
        }
    }

    /// Returns the jobs that are due, with their times. Those that have waited longest come first.
    pub(super) fn waiting(&self) -> Vec<(i64, i64)> {
        let mut all: Vec<(&i64, &Waiting)> = self.waiting.iter().collect();
        all.sort_by_key(|(_, waiting)| waiting.since);
        all.into_iter().map(|(id, waiting)| (*id, waiting.due)).collect()
    }

    /// Records that a job's time has been claimed.
    pub(super) fn remove(&mut self, job: i64) {
        self.waiting.remove(&job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advance(agenda: &mut Agenda, schedule: &str, claimed: i64, now: i64) -> Vec<(i64, i64)> {
        let schedule = Schedule::parse(schedule).expect("the schedule is valid");
        agenda.advance(&BTreeMap::from([(1, Job { schedule, claimed })]), now, &TimeZone::default());
        agenda.waiting()
    }

    #[test]
    fn a_new_scheduler_catches_up_with_a_recent_time_that_is_not_claimed() {
        let due = 10 * MINUTE;
        assert_eq!(advance(&mut Agenda::default(), "10 0 * * *", 0, due + 2 * MINUTE), [(1, due)]);
        assert!(advance(&mut Agenda::default(), "10 0 * * *", due, due + 2 * MINUTE).is_empty());
        assert!(advance(&mut Agenda::default(), "10 0 * * *", 0, due + 6 * MINUTE).is_empty());
    }

    #[test]
    fn a_job_waits_for_one_run_until_its_schedule_changes() {
        let mut agenda = Agenda::default();
        assert_eq!(advance(&mut agenda, "1,2 * * * *", 0, MINUTE), [(1, MINUTE)]);
        assert_eq!(advance(&mut agenda, "1,2 * * * *", 0, 2 * MINUTE), [(1, 2 * MINUTE)]);
        assert_eq!(advance(&mut agenda, "1,2 * * * *", 0, 30 * MINUTE), [(1, 2 * MINUTE)]);
        assert!(advance(&mut agenda, "@yearly", 30 * MINUTE, 31 * MINUTE).is_empty());
    }
}
