//! A statement on which the servers disagree, and the questions that the predicates ask about it.

use crate::history::{Event, History, Layout};
use crate::schedule::Schedule;
use crate::schedule::schema::{Table, TableId};
use crate::schedule::statement::{Statement, Wait};

pub struct Case<'a> {
    pub layout: Layout,
    pub schedule: &'a Schedule,
    pub history: &'a History,
    pub event: &'a Event,
}

impl Case<'_> {
    /// Returns the other transactions' statements that may have held a lock on its tables since it was sent.
    pub(super) fn concurrent(&self) -> impl Iterator<Item = &Event> {
        let others = self.history.others_since(self.event.transaction, self.event.time);
        others.filter(|other| !other.footprint.used.is_disjoint(&self.event.footprint.used))
    }

    /// Returns the concurrent statements that lock in the same tables.
    pub(super) fn rivals(&self) -> impl Iterator<Item = &Event> {
        self.concurrent().filter(|other| !other.footprint.locked.is_disjoint(&self.event.footprint.locked))
    }

    /// Returns true if the statement itself or a rival satisfies a condition.
    pub(super) fn involves(&self, condition: impl Fn(&Event) -> bool) -> bool {
        condition(self.event) || self.rivals().any(condition)
    }

    /// Returns true if the statement and a rival, in either order, satisfy a condition.
    pub(super) fn involves_pair(&self, condition: impl Fn(&Event, &Event) -> bool) -> bool {
        self.rivals().any(|other| condition(self.event, other) || condition(other, self.event))
    }

    /// Returns true if an input of the statement is a view.
    pub(super) fn is_view(&self, table: TableId) -> bool {
        let has_view = self.schedule.schema.tables.get(table.0).is_some_and(|table| table.view.is_some());
        has_view && self.schedule.sessions[self.event.session].uses_views
    }

    /// Returns true if only the subject can have found a row or a table locked.
    pub(super) fn meets_extra_lock(&self) -> bool {
        let event = self.event;
        match event.subject_error() {
            Some("55P03" | "40P01") => true,
            _ if event.reference.is_none() => false,
            _ => event.subject.is_none() || event.statement.lock().is_some_and(|lock| lock.wait == Wait::SkipLocked),
        }
    }

    /// Returns true if only the reference waits.
    pub(super) fn skips_wait(&self) -> bool {
        self.event.reference.is_none() && self.event.subject.is_some()
    }

    /// Returns the table that a statement changes.
    pub(super) fn target_of(&self, event: &Event) -> Option<&Table> {
        self.schedule.schema.tables.get(event.statement.target()?.0)
    }

    /// Returns the tables in which a statement may lock rows.
    pub(super) fn locked_tables(&self, event: &Event) -> impl Iterator<Item = &Table> {
        event.footprint.locked.iter().filter_map(|id| self.schedule.schema.tables.get(id.0))
    }

    /// Returns true if a statement may lock rows `FOR KEY SHARE`, also to check a foreign key.
    pub(super) fn locks_for_key_share(&self, event: &Event) -> bool {
        let mut tables = self.locked_tables(event);
        event.statement.lock().is_some_and(|lock| lock.strength == "KEY SHARE")
            || (!matches!(event.statement, Statement::Select(_)) && tables.any(|table| table.foreign_key.is_some()))
    }
}
