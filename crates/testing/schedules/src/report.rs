//! Prints a failure as a script, and counts what a search has covered.

use crate::differences::Difference;
use crate::draw::features::Feature;
use crate::history::{Event, History, Outcome};
use crate::routes::{Route, RouteCounts};
use crate::run::{Run, Stop};
use crate::schedule::statement::{Condition, Isolation, Statement};
use crate::schedule::{Protocol, SESSIONS, Schedule};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Longer counts get a line each.
const MAX_INLINE_LENGTH: usize = 48;

const RECHECKS: &str = "schedules with a recheck";
const FORCED_RUNS: &str = "statements on the route that was forced";

/// Returns the statements of a run with their outcomes. Sessions are numbered from 1, like the nodes that they use.
pub fn script(schedule: &Schedule, run: &Run) -> String {
    let Run { history, variant, .. } = run;
    let setup = schedule.schema.definitions().into_iter().chain(schedule.schema.load(&schedule.rows));
    let mut lines: Vec<String> = setup.filter(|sql| !sql.starts_with("DELETE")).map(|sql| sql + ";").collect();
    for position in (0..SESSIONS).filter(|position| schedule.uses(*position)) {
        let session = &schedule.sessions[position];
        let mut setup = format!("{}{}", session.settings_sql(), session.context_sql());
        setup.extend((session.protocol != Protocol::Simple).then_some(session.protocol.comment()));
        lines.extend((!setup.is_empty()).then(|| format!("{}: {setup}", position + 1)));
    }
    lines.extend(variant.has_other_plans().then(|| format!("-- the reference has {:?}", variant.plans)));
    // A statement that has ended the comparison has no time of its own for that.
    let end_of = |event: &Event| event.finished_at.unwrap_or(history.events.len() - 1);
    for event in &history.events {
        let outcome = if end_of(event) > event.time { "waits".to_owned() } else { outcomes(event) };
        lines.push(format!("{}: {};  -- {outcome}", event.session + 1, event.statement));
        if variant.restarted_steps.contains(&event.step) {
            lines.push("   -- the reference restarts this statement".to_owned());
        }
        for resumed in history.events[..event.time].iter().filter(|earlier| end_of(earlier) == event.time) {
            lines.push(format!("   -- session {}: {}", resumed.session + 1, outcomes(resumed)));
        }
    }
    lines.join("\n")
}

fn outcomes(event: &Event) -> String {
    let describe = |outcome: &Option<Outcome>| outcome.as_ref().map_or("waits".to_owned(), ToString::to_string);
    match (&event.reference, &event.subject) {
        (None, None) => "waits".to_owned(),
        (Some(reference), Some(subject)) if reference.agrees_with(subject) => subject.to_string(),
        (reference, subject) => format!("reference: {}; subject: {}", describe(reference), describe(subject)),
    }
}

/// Counts by topic and name.
#[derive(Default)]
pub struct Statistics {
    schedules: u64,
    counts: BTreeMap<&'static str, BTreeMap<String, u64>>,
}

impl Statistics {
    fn count(&mut self, topic: &'static str, name: &str) {
        self.count_many(topic, name, 1);
    }

    fn count_many(&mut self, topic: &'static str, name: &str, number: u64) {
        *self.counts.entry(topic).or_default().entry(name.to_owned()).or_default() += number;
    }

    fn total(&self, topic: &str) -> u64 {
        self.counts.get(topic).map_or(0, |counts| counts.values().sum())
    }

    /// Returns the percentage of the schedules that had a wait and were compared to their end.
    pub fn useful_percentage(&self) -> u64 {
        let useful = self.counts.get("schedules").and_then(|counts| counts.get("complete, with a wait"));
        100 * useful.copied().unwrap_or(0) / self.schedules.max(1)
    }

    /// Returns the totals in one line.
    pub fn totals(&self) -> String {
        let totals =
            ["statements", "waits", "cut short", "failures"].map(|topic| format!("{} {topic}", self.total(topic)));
        format!("{} schedules, {}", self.schedules, totals.join(", "))
    }

    /// Returns true if a statement has taken a route in a schedule that forced it.
    pub fn has_forced(&self, route: Route) -> bool {
        self.counts.get(FORCED_RUNS).is_some_and(|counts| counts.contains_key(route.name()))
    }

    /// Counts the routes that the statements of a schedule have taken.
    pub fn add_routes(&mut self, forced: Option<Route>, taken: &RouteCounts) {
        self.count("schedules that force a route", forced.map_or("none", Route::name));
        for (route, count) in taken {
            self.count_many("statements by route", route.name(), *count);
            if forced == Some(*route) {
                self.count_many(FORCED_RUNS, route.name(), *count);
            }
        }
    }

    pub fn add(&mut self, features: &[Feature], run: &Run) {
        let history = &run.history;
        let waits: Vec<&Event> = history.events.iter().filter(|event| event.has_waited()).collect();
        self.schedules += 1;
        let rechecks = waits.iter().filter(|waiter| has_rechecked(history, waiter));
        let shapes: BTreeSet<&str> = rechecks.flat_map(|waiter| shapes_of(&waiter.statement)).collect();
        shapes.iter().for_each(|shape| self.count(RECHECKS, shape));
        if run.variant.has_other_plans() {
            self.count("tolerated", "other plans of the reference");
        }
        match &run.stop {
            None if waits.is_empty() => self.count("schedules", "complete, without a wait"),
            None => self.count("schedules", "complete, with a wait"),
            Some(Stop::Undetermined) => self.count("cut short", "a race among waiters"),
            Some(Stop::Documented(difference)) => self.count("cut short", &citation(difference)),
            Some(Stop::Failure(mismatch)) => self.count("failures", &mismatch.kind),
        }
        let tolerated: BTreeSet<String> = run.tolerated.iter().copied().map(citation).collect();
        tolerated.iter().for_each(|citation| self.count("tolerated", citation));
        features.iter().for_each(|feature| self.count("features", &format!("{feature:?}")));
        waits.iter().for_each(|waiter| self.count("waits", waiter.statement.command()));
        for event in &history.events {
            self.count("statements", event.statement.command());
            event.subject_error().iter().for_each(|sqlstate| self.count("errors", sqlstate));
        }
    }
}

fn citation(difference: &Difference) -> String {
    format!("\"{}\" ({})", difference.quote, difference.page)
}

/// Returns true if a statement has continued after a wait, during which a change of its table was committed.
fn has_rechecked(history: &History, waiter: &Event) -> bool {
    let is_awaited_change = |other: &Event| {
        other.statement.target().is_some_and(|table| waiter.footprint.locked.contains(&table))
            && other.reference_count() != Some(0)
            && history.has_committed(other.transaction)
            && history.end_of(other.transaction) <= waiter.finished_at
    };
    waiter.isolation == Isolation::ReadCommitted
        && waiter.reference_count().is_some()
        && history.others_since(waiter.transaction, waiter.time).any(is_awaited_change)
}

/// Returns the names of the parts of a statement that make a recheck hard.
fn shapes_of(statement: &Statement) -> impl Iterator<Item = &'static str> + use<> {
    let joins = statement.joins();
    let shapes = [
        (true, "in all"),
        (!joins.is_empty(), "under a join"),
        (joins.iter().any(|join| !join.matches_one_row), "under a join with several matches"),
        (joins.iter().any(|join| join.is_outer), "under an outer join"),
        (statement.filter().iter().any(|condition| matches!(condition, Condition::Subquery(..))), "with a subquery"),
        (statement.has_with_clause(), "with WITH"),
    ];
    shapes.into_iter().filter_map(|(is_present, name)| is_present.then_some(name))
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "totals: {}", self.totals())?;
        for (topic, counts) in &self.counts {
            let counts: Vec<String> = counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
            let separator = if counts.iter().any(|count| count.len() > MAX_INLINE_LENGTH) { "\n  " } else { "; " };
            writeln!(f, "{topic}:{}{}", separator.trim_start_matches(';'), counts.join(separator))?;
        }
        Ok(())
    }
}
