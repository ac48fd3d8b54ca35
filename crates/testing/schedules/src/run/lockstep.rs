//! Runs the steps of a schedule on both servers, and compares them after each step.
//!
//! PostgreSQL leaves some outcomes undetermined. They are handled as follows:
//!
//! | Undetermined | Handling |
//! |---|---|
//! | The rows that a waiting statement has locked so far | A step that depends on them is skipped |
//! | Whether such a statement fails before or after its wait | It must fail on both servers in the end |
//! | Whether its transaction has thus released its locks | A wait for those locks ends the comparison |
//! | The victim of a deadlock | The reference cancels the statement that the subject has chosen |
//! | Failures in `SERIALIZABLE` | The reference runs in `REPEATABLE READ`, and fails where the subject may and does |
//! | The order in which several waiters continue | A mismatch that it can explain ends the comparison |
//! | Any other effect of a plan | The subject may agree with the reference in [another run](super::variants) |

use super::sessions::{Expectation, Request, Sessions};
use super::variants::Variant;
use crate::differences::{self, Case, Difference};
use crate::history::{Event, History, Layout, Mismatch, Outcome};
use crate::schedule::footprint::Footprint;
use crate::schedule::statement::{Isolation, Statement};
use crate::schedule::{SESSIONS, Schedule, Step};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an unexpected wait must last before it is compared with the documented differences.
const SHORT_WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// The time that a variant gives the subject to finish its rollbacks.
const ROLLBACK_PAUSE: Duration = Duration::from_millis(500);

/// Why a comparison has ended early.
#[derive(Debug)]
pub enum Stop {
    /// The servers differ in an outcome that PostgreSQL leaves open.
    Undetermined,
    Documented(&'static Difference),
    Failure(Mismatch),
}

impl From<Mismatch> for Stop {
    fn from(mismatch: Mismatch) -> Stop {
        Stop::Failure(mismatch)
    }
}

pub struct Lockstep<'a> {
    pub schedule: &'a Schedule,
    pub layout: Layout,
    pub reference: &'a mut Sessions,
    pub subject: &'a mut Sessions,
    pub variant: &'a Variant,
    /// How long an unexpected wait must last to be a failure.
    pub wait_timeout: Duration,
    pub history: History,
    /// The differences after which the comparison has continued.
    pub tolerated: Vec<&'static Difference>,
    /// The differences that explain why a statement has waited on one server after it failed on the other, by its time.
    pub explained_waits: BTreeMap<usize, &'static Difference>,
    /// True after a race whose winner the responses do not reveal.
    pub has_raced: bool,
}

impl Lockstep<'_> {
    /// Runs all steps, and then commits the open transactions.
    pub fn run(&mut self) -> Result<(), Stop> {
        let commits = (0..SESSIONS).map(|session| Step { session, statement: Statement::Commit });
        let mut queue: Vec<(usize, Step)> = self.schedule.steps.iter().cloned().chain(commits).enumerate().collect();
        while let Some(next) = queue.iter().position(|(_, step)| self.unfinished().all(|e| e.session != step.session)) {
            let (position, step) = queue.remove(next);
            let footprint = Footprint::of(&step.statement, &self.schedule.schema);
            if self.admits(&step, &footprint) {
                self.execute(position, step, footprint)?;
            }
        }
        Ok(())
    }

    fn unfinished(&self) -> impl Iterator<Item = &Event> {
        self.history.events.iter().filter(|event| event.finished_at.is_none())
    }

    fn case(&self, time: usize) -> Case<'_> {
        Case { layout: self.layout, schedule: self.schedule, history: &self.history, event: &self.history.events[time] }
    }

    /// Returns false if a step must be skipped.
    fn admits(&mut self, step: &Step, footprint: &Footprint) -> bool {
        let is_undetermined = self.unfinished().any(|waiter| {
            // Where the waiter has failed, its transaction has released its locks.
            let locks_differ = waiter.is_half_finished() && !footprint.locked.is_empty();
            locks_differ || footprint.depends_on_progress_of(&waiter.footprint)
        });
        let is_in_block = self.reference.is_in_block(step.session);
        match step.statement {
            Statement::Begin(_) => !is_in_block,
            Statement::Commit | Statement::Rollback => {
                // A commit cannot be skipped, even if it runs deferred checks.
                self.has_raced |= is_in_block && is_undetermined;
                is_in_block
            }
            _ => !is_undetermined,
        }
    }

    fn execute(
        &mut self,
        position: usize,
        Step { session, statement }: Step,
        footprint: Footprint,
    ) -> Result<(), Stop> {
        let earlier_waiters = self.unfinished().count();
        let now = self.history.events.len();
        let previous = self.history.events.iter().rfind(|event| event.session == session);
        let (transaction, isolation) = match (&statement, previous) {
            (Statement::Begin(isolation), _) => (now, *isolation),
            (_, Some(previous)) if self.reference.is_in_block(session) => (previous.transaction, previous.isolation),
            _ => (now, Isolation::ReadCommitted),
        };
        self.history.events.push(Event {
            time: now,
            step: position,
            session,
            statement,
            footprint,
            transaction,
            isolation,
            reference: None,
            subject: None,
            has_waited_on_reference: false,
            finished_at: None,
        });
        self.send(now)?;
        match self.wait().and_then(|()| self.compare()) {
            Err(Stop::Failure(_)) if self.is_explained_by_race(earlier_waiters) => Err(Stop::Undetermined),
            result => result,
        }
    }

    fn is_explained_by_race(&self, earlier_waiters: usize) -> bool {
        let has_internal_error = self.history.events.iter().any(|event| event.subject_error() == Some("XX000"));
        let is_stuck = self.subject.has_hung();
        (self.has_raced || earlier_waiters > 1) && !has_internal_error && !is_stuck
    }

    fn send(&mut self, now: usize) -> Result<(), Stop> {
        let Event { step, session, statement, isolation, .. } = self.history.events[now].clone();
        let sql = statement.to_string();
        let is_ordered = statement.is_ordered();
        let protocol = self.schedule.sessions[session].protocol;
        if self.variant.awaits_rollbacks && differences::LATE_RELEASE.applies_to(&self.case(now)) {
            std::thread::sleep(ROLLBACK_PAUSE);
        }
        self.subject.send(session, Request { sql: sql.clone(), protocol, is_ordered });
        let reference_sql = match statement {
            Statement::Begin(Isolation::Serializable) => Statement::Begin(Isolation::RepeatableRead).to_string(),
            Statement::Commit if isolation == Isolation::Serializable => {
                self.wait_for_subject((0..SESSIONS).collect(), SHORT_WAIT_TIMEOUT)?;
                if self.is_serialization_failure(now) { "ROLLBACK".to_owned() } else { sql }
            }
            _ if self.variant.restarted_steps.contains(&step) => restarting(&sql),
            _ => sql,
        };
        self.reference.send(session, Request { is_ordered, ..Request::simple(&reference_sql) });
        Ok(())
    }

    /// Waits until neither server can make progress, and lets the reference follow the subject's legal choices.
    fn wait(&mut self) -> Result<(), Stop> {
        loop {
            let deadlocked = self.reference.wait(&Expectation::any_wait())?;
            self.record_outcomes();
            self.note_races();
            self.wait_for_subject(self.expected_waiters(), SHORT_WAIT_TIMEOUT)?;
            if !deadlocked.is_empty() {
                self.follow_deadlock_victim(&deadlocked)?;
            } else if !self.follow_serialization_failure()? {
                return Ok(());
            }
        }
    }

    /// Returns the sessions whose waits on the subject need no confirmation. After a rollback, a statement can appear
    /// to wait for the lock that has been released, while it is on its way to the next one.
    fn expected_waiters(&self) -> BTreeSet<usize> {
        let rolls_back =
            self.history.events.last().is_some_and(|last| last.rolls_back() || last.reference_error().is_some());
        if rolls_back { BTreeSet::new() } else { self.reference.running() }
    }

    fn wait_for_subject(&mut self, waiters: BTreeSet<usize>, wait_timeout: Duration) -> Result<(), Stop> {
        self.subject.wait(&Expectation { waiters, wait_timeout, resolves_deadlocks: true })?;
        self.record_outcomes();
        Ok(())
    }

    fn record_outcomes(&mut self) {
        for event in self.history.events.iter_mut().filter(|event| event.finished_at.is_none()) {
            event.reference = event.reference.take().or_else(|| self.reference.take_outcome(event.session));
            event.subject = event.subject.take().or_else(|| self.subject.take_outcome(event.session));
            event.has_waited_on_reference |= self.reference.running().contains(&event.session);
        }
    }

    /// If each of several waiters needs one lock and then keeps it, the responses show who has won. Otherwise they
    /// might not.
    fn note_races(&mut self) {
        let running = self.reference.running();
        let hides_winner = |event: &Event| {
            running.contains(&event.session)
                && (event.footprint.locks_in_any_order || !self.history.is_block(event.transaction))
        };
        let is_race = running.len() > 1 && self.unfinished().any(hides_winner);
        self.has_raced |= is_race;
    }

    fn follow_deadlock_victim(&mut self, deadlocked: &BTreeSet<usize>) -> Result<(), Stop> {
        let is_victim = |event: &Event| {
            event.reference.is_none() && deadlocked.contains(&event.session) && event.subject_error() == Some("40P01")
        };
        if !self.history.events.iter().any(is_victim) {
            self.compare()?;
            // A statement of the subject may still be on its way to the lock that closes the cycle.
            self.wait_for_subject(BTreeSet::new(), self.wait_timeout)?;
        }
        let Some(time) = self.history.events.iter().position(is_victim) else {
            return Err(Mismatch::new("only the reference has a deadlock", format!("sessions {deadlocked:?}")).into());
        };
        let victim = &mut self.history.events[time];
        self.reference.cancel(victim.session)?;
        victim.reference = victim.subject.clone();
        Ok(())
    }

    /// Fails a statement that has finished on the reference, if the subject has rightly failed it. Returns false if
    /// there is none.
    fn follow_serialization_failure(&mut self) -> Result<bool, Stop> {
        let must_follow = |time: &usize| {
            let event = &self.history.events[*time];
            event.reference.is_some()
                && event.reference_error() != Some("40001")
                && self.is_serialization_failure(*time)
        };
        let Some(time) = (0..self.history.events.len()).find(must_follow) else { return Ok(false) };
        let event = &mut self.history.events[time];
        match event.reference.replace(Outcome::error("40001", "as on the subject")) {
            // The commit had to wait, so the reference could not know its outcome in advance.
            Some(Outcome::Success { tag, .. }) if tag == "COMMIT" => return Err(Stop::Undetermined),
            _ if matches!(event.statement, Statement::Commit) => {}
            _ => drop(self.reference.run(event.session, "SELECT 1 / 0")?),
        }
        Ok(true)
    }

    /// Returns true if a statement has failed on the subject, and `SERIALIZABLE` allows that.
    fn is_serialization_failure(&self, time: usize) -> bool {
        let event = &self.history.events[time];
        if event.isolation != Isolation::Serializable || event.subject_error() != Some("40001") {
            return false;
        }
        // Atoll promises more than PostgreSQL: only a transaction that writes can fail, and only if it has read a table
        // that a committed one has changed.
        let own = || self.history.transaction(event.transaction);
        let invalidates_read = |other: &Event| {
            self.history.has_committed(other.transaction)
                && other.writes_or_locks()
                && own().any(|read| !read.footprint.used.is_disjoint(&other.footprint.locked))
        };
        let mut others = self.history.others_since(event.transaction, event.transaction);
        self.layout == Layout::Postgres || (own().any(Event::writes_or_locks) && others.any(invalidates_read))
    }

    /// Compares the state of each unfinished statement on the two servers.
    fn compare(&mut self) -> Result<(), Stop> {
        let now = self.history.events.len() - 1;
        // The latest statement comes first, because a mismatch there explains those of the waiters.
        for time in (0..=now).rev() {
            if self.history.events[time].finished_at.is_some() {
                continue;
            }
            if self.history.events[time].subject.is_none() && matches!(self.judge(time), Err(Stop::Failure(_))) {
                self.wait_for_subject(self.reference.running(), self.wait_timeout)?;
                if self.follow_serialization_failure()? {
                    self.wait()?;
                    return self.compare();
                }
            }
            let difference = self.judge(time)?;
            // The locks that explain such a wait are gone when the statement ends, perhaps with another outcome.
            if self.history.events[time].is_half_finished() {
                let explanation = differences::find(&self.case(time)).filter(|found| !found.is_harmless);
                self.explained_waits.extend(explanation.map(|found| (time, found)));
            }
            let event = &mut self.history.events[time];
            if event.reference.is_some() && event.subject.is_some() {
                event.finished_at = Some(now);
            }
            self.tolerated.extend(difference);
        }
        Ok(())
    }

    /// Decides whether the comparison can continue after a statement. Returns the difference that it tolerates.
    fn judge(&self, time: usize) -> Result<Option<&'static Difference>, Stop> {
        let event = &self.history.events[time];
        let is_internal_error = event.subject_error() == Some("XX000");
        let is_legal = match (&event.reference, &event.subject) {
            (None, None) => true,
            (Some(reference), Some(subject)) => reference.agrees_with(subject),
            (Some(early), None) | (None, Some(early)) => {
                let may_fail_early = event.footprint.locks_in_any_order || self.is_serialization_failure(time);
                may_fail_early && early.sqlstate().is_some_and(|sqlstate| sqlstate != "40P01")
            }
        };
        if is_legal && !is_internal_error {
            return Ok(None);
        }
        let difference = differences::find(&self.case(time)).or_else(|| self.explained_waits.get(&time).copied());
        match difference.filter(|_| !is_internal_error) {
            Some(difference) if difference.is_harmless => Ok(Some(difference)),
            Some(difference) => Err(Stop::Documented(difference)),
            None if !is_internal_error && self.waits_for_late_failure(event) => Err(Stop::Undetermined),
            None => Err(Stop::Failure(Mismatch::between(
                event.statement.command(),
                &event.statement.to_string(),
                event.reference.as_ref(),
                event.subject.as_ref(),
            ))),
        }
    }

    /// Returns true if a statement waits on only one server, where another transaction that may have its locks has yet
    /// to fail.
    fn waits_for_late_failure(&self, waiter: &Event) -> bool {
        let shares_locks = |own: &Event| !own.footprint.locked.is_disjoint(&waiter.footprint.locked);
        let fails_late = |holder: &Event| {
            let early_error = if waiter.subject.is_none() { holder.reference_error() } else { holder.subject_error() };
            holder.time != waiter.time
                && holder.is_half_finished()
                && early_error.is_some()
                && self.history.transaction(holder.transaction).any(shares_locks)
        };
        waiter.is_half_finished() && self.unfinished().any(fails_late)
    }
}

/// Returns SQL with which PostgreSQL waits for the locks of a statement, and then runs it on a new snapshot.
fn restarting(sql: &str) -> String {
    let attempt = format!("BEGIN EXECUTE $sql${sql}$sql$; RAISE 'undo'; EXCEPTION WHEN OTHERS THEN END; ");
    // Each attempt can find a row that yet another session has locked.
    format!("DO $$ BEGIN {} END $$; {sql}", attempt.repeat(SESSIONS - 1))
}
