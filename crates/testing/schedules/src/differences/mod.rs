//! The documented differences from PostgreSQL that schedules meet. Any other difference is a failure.
//!
//! Each entry quotes the manual, and has a predicate that is as narrow as the history allows.

use crate::history::{Event, History, Layout};
use crate::schedule::Schedule;
use crate::schedule::statement::{Change, Condition, Input, Isolation, Nesting, Statement, Targets};

const DIFFERENCES_PAGE: &str = "docs/reference/differences.md";
const RARE_DIFFERENCES_PAGE: &str = "tests/slt/README.md";

#[derive(Debug)]
pub struct Difference {
    pub name: &'static str,
    /// The page that documents it, relative to the repository.
    pub page: &'static str,
    /// Words from that page.
    pub quote: &'static str,
    pub effect: Effect,
    applies: fn(&Case<'_>) -> bool,
}

/// What a difference means for the rest of the comparison.
#[derive(Debug, PartialEq)]
pub enum Effect {
    /// The servers still have the same state.
    Continues,
    Ends,
}

/// A statement on which the servers disagree.
pub struct Case<'a> {
    pub layout: Layout,
    pub schedule: &'a Schedule,
    pub history: &'a History,
    pub time: usize,
    pub event: &'a Event,
}

impl Case<'_> {
    /// Returns the statements of the transactions that were open when this one was sent, or have begun since.
    fn concurrent(&self) -> impl Iterator<Item = &Event> {
        self.history.others_since(self.event.transaction, self.time)
    }
}

/// This difference excuses no mismatch. The subject must instead agree with a reference that restarts the statement.
pub static RESTART: Difference = Difference {
    name: "a statement restarts after a wait",
    page: DIFFERENCES_PAGE,
    quote: "these changes instead start again on a new snapshot",
    effect: Effect::Continues,
    applies: restarts,
};

static DIFFERENCES: &[Difference] = &[Difference {
    name: "another of several errors",
    page: RARE_DIFFERENCES_PAGE,
    quote: "A statement with several errors can report another one of them",
    effect: Effect::Continues,
    applies: reports_another_error,
}];

/// Returns the difference that explains a mismatch.
pub fn find(case: &Case<'_>) -> Option<&'static Difference> {
    DIFFERENCES.iter().find(|difference| (difference.applies)(case))
}

/// Returns true if [`RESTART`] applies.
pub fn may_restart(case: &Case<'_>) -> bool {
    case.layout != Layout::Postgres && (RESTART.applies)(case)
}

fn restarts(case: &Case<'_>) -> bool {
    let Case { event, history, time, .. } = case;
    if event.isolation != Isolation::ReadCommitted || !history.has_waited(*time) {
        return false;
    }
    let may_remove_row = |other: &Event| {
        let changes_key = match &other.statement {
            Statement::Change(Change { assignments, .. }) => {
                assignments.is_empty() || assignments.iter().any(|assignment| assignment.column == "id")
            }
            Statement::Insert(insert) => {
                let mut assignments = insert.on_conflict.iter().flat_map(|conflict| &conflict.assignments);
                assignments.any(|assignment| assignment.column == "id")
            }
            Statement::Merge(merge) => merge.clauses.iter().any(|clause| clause.ends_with("DELETE")),
            _ => false,
        };
        changes_key && !other.footprint.locked.is_disjoint(&event.footprint.locked)
    };
    let restarts_after_any_change = match &event.statement {
        Statement::Merge(_) => true,
        Statement::Change(Change { targets: Targets::Matching(None, filter), assignments, nesting, .. }) => {
            *nesting != Nesting::TopLevel
                || filter.iter().any(|condition| matches!(condition, Condition::Subquery(..)))
                || assignments.iter().any(|assignment| assignment.reads.is_some())
        }
        Statement::Change(_) => true,
        Statement::Select(select) => {
            select.joins.iter().any(|join| join.form == Input::Lateral || (join.is_outer && join.form != Input::Table))
        }
        _ => false,
    };
    restarts_after_any_change || case.concurrent().any(may_remove_row)
}

fn reports_another_error(case: &Case<'_>) -> bool {
    let is_about_row = |sqlstate: &str| {
        let is_conflict = match sqlstate {
            "40001" => case.event.isolation != Isolation::ReadCommitted,
            "55P03" => case.event.statement.lock().is_some(),
            _ => false,
        };
        is_conflict || ["21", "22", "23"].contains(&&sqlstate[..2]) || ["42501", "P0001"].contains(&sqlstate)
    };
    case.event.reference_error().is_some_and(is_about_row) && case.event.subject_error().is_some_and(is_about_row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_documents_each_difference() {
        for Difference { name, page, quote, .. } in DIFFERENCES.iter().chain([&RESTART]) {
            let text = std::fs::read_to_string(atoll_e2e::repository().join(page)).expect("the page should exist");
            let words: Vec<&str> = text.split_whitespace().collect();
            assert!(words.join(" ").contains(quote), "{page} does not document \"{name}\"");
        }
    }
}
