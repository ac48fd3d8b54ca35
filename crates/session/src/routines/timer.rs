//! Measures calls for `track_functions`.
//!
//! Invariant: a microsecond counts once in a function's total time, also in a recursion, and in the self time of only
//! one function.

use crate::statement::StatementContext;
use atoll_model::{Routine, RoutineBody};
use atoll_ports::counters::{Event, Subject};
use atoll_query::system::functions::routines as built_in;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// A running call. As in PostgreSQL, it counts only if it succeeds.
pub(super) struct CallTimer {
    subject: Subject,
    started_at: Instant,
    /// The function's total time before the call.
    total_before: u64,
    /// The self time of all the session's functions before the call.
    tracked_before: u64,
}

impl CallTimer {
    /// Returns `None` unless the session tracks the routine.
    pub(super) fn start(cx: &StatementContext, routine: &Routine) -> Option<CallTimer> {
        let is_procedural = matches!(routine.body, RoutineBody::PlPgSql(_));
        if !cx.settings().tracks_functions(is_procedural) || built_in::definition(routine.id.0).is_some() {
            return None;
        }
        let subject = Subject::Function(routine.id);
        let tracked_before = cx.view.session.tracked_micros.load(Ordering::Relaxed);
        Some(CallTimer { subject, started_at: Instant::now(), total_before: total_time(cx, subject), tracked_before })
    }

    pub(super) fn finish(self, cx: &StatementContext) {
        let elapsed = self.started_at.elapsed().as_micros() as u64;
        let tracked = cx.view.session.tracked_micros.swap(self.tracked_before + elapsed, Ordering::Relaxed);
        let recursive = total_time(cx, self.subject).saturating_sub(self.total_before);
        let counts = [
            (Event::Call, 1),
            (Event::TotalTime, elapsed.saturating_sub(recursive)),
            (Event::SelfTime, elapsed.saturating_sub(tracked.saturating_sub(self.tracked_before))),
        ];
        cx.txn.counters().add(self.subject, &counts);
    }
}

fn total_time(cx: &StatementContext, subject: Subject) -> u64 {
    cx.txn.counters().get(subject).map_or(0, |counts| counts.get(Event::TotalTime))
}
