//! Reduces a failing schedule, by removing one part at a time for as long as it fails in the same way.
//!
//! Invariant: a simplification keeps the result of each statement independent of its plan. It may leave a statement
//! that refers to a missing part, which then fails on both servers.

use crate::schedule::columns::HOT;
use crate::schedule::footprint::Footprint;
use crate::schedule::schema::{Table, TableId};
use crate::schedule::statement::{
    Change, Input, Insert, Isolation, Join, Lock, Merge, Nesting, NewRows, Select, Statement, Targets, Wait,
};
use crate::schedule::{Protocol, SESSIONS, Schedule, Session};

/// Returns the smallest schedule found for which `fails` returns true.
pub fn reduce(mut schedule: Schedule, mut fails: impl FnMut(&Schedule) -> bool) -> Schedule {
    // Changes of the schema come late, because they cost the most.
    let passes = [fewer_transactions, fewer_steps, simpler_sessions, simpler_statements, fewer_rows, simpler_schema];
    loop {
        let mut has_shrunk = false;
        for pass in passes {
            let mut position = 0;
            while let Some(candidate) = pass(&schedule).into_iter().nth(position) {
                if fails(&candidate) {
                    schedule = candidate;
                    has_shrunk = true;
                } else {
                    position += 1;
                }
            }
        }
        if !has_shrunk {
            return schedule;
        }
    }
}

/// Collects changed copies of a value.
struct Variants<'a, T> {
    original: &'a T,
    found: Vec<T>,
}

impl<'a, T: Clone> Variants<'a, T> {
    fn of(original: &'a T) -> Self {
        Variants { original, found: Vec::new() }
    }

    fn add_if(&mut self, is_simpler: bool, change: impl FnOnce(&mut T)) {
        if is_simpler {
            let mut copy = self.original.clone();
            change(&mut copy);
            self.found.push(copy);
        }
    }

    /// Adds a copy for each of the simpler forms of a part.
    fn add_each<P>(&mut self, parts: impl IntoIterator<Item = P>, replace: impl Fn(&mut T, P)) {
        for part in parts {
            self.add_if(true, |copy| replace(copy, part));
        }
    }
}

/// Returns the lists that lack one element and keep at least `min_length`.
fn shorter<T: Clone>(list: &[T], min_length: usize) -> Vec<Vec<T>> {
    let removable = if list.len() > min_length { list.len() } else { 0 };
    (0..removable).map(|position| [&list[..position], &list[position + 1..]].concat()).collect()
}

fn fewer_transactions(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    for (start, first) in schedule.steps.iter().enumerate().rev() {
        variants.add_if(matches!(first.statement, Statement::Begin(_)), |copy| {
            let mut has_ended = false;
            let mut later = copy.steps.split_off(start);
            later.retain(|step| {
                let is_kept = has_ended || step.session != first.session;
                has_ended |= !is_kept && matches!(step.statement, Statement::Commit | Statement::Rollback);
                is_kept
            });
            copy.steps.extend(later);
        });
    }
    variants.found
}

fn fewer_steps(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    variants.add_each(shorter(&schedule.steps, 0).into_iter().rev(), |copy, steps| copy.steps = steps);
    variants.found
}

fn simpler_sessions(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    for position in (0..SESSIONS).filter(|position| schedule.uses(*position)) {
        let session = &schedule.sessions[position];
        variants.add_if(*session != Session::default(), |copy| copy.sessions[position] = Session::default());
        variants.add_if(session.uses_views, |copy| copy.sessions[position].uses_views = false);
        variants.add_if(session.is_restricted, |copy| copy.sessions[position].is_restricted = false);
        variants
            .add_if(session.protocol != Protocol::Simple, |copy| copy.sessions[position].protocol = Protocol::Simple);
        variants.add_each(shorter(&session.settings, 0), |copy, settings| copy.sessions[position].settings = settings);
    }
    variants.found
}

fn fewer_rows(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    for (position, row) in schedule.rows.iter().enumerate() {
        let is_referenced = schedule.rows.iter().any(|child| {
            let key = schedule.schema.table(child.table).foreign_key.as_ref();
            child.parent == Some(row.id) && key.is_some_and(|key| key.parent == row.table)
        });
        variants.add_if(!is_referenced, |copy| drop(copy.rows.remove(position)));
    }
    variants.found
}

fn simpler_schema(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    let schema = &schedule.schema;
    let last = TableId(schema.tables.len() - 1);
    let is_used = schedule.steps.iter().any(|step| Footprint::of(&step.statement, schema).used.contains(&last));
    variants.add_if(last.0 > 0 && !is_used, |copy| {
        copy.schema.tables.pop();
        copy.rows.retain(|row| row.table != last);
    });
    for (position, table) in schema.tables.iter().enumerate() {
        variants.add_each(simpler_tables(table), |copy, table| copy.schema.tables[position] = table);
    }
    for &column in &schema.columns {
        variants.add_if(column != &HOT, |copy| {
            copy.schema.columns.retain(|other| *other != column);
            copy.schema.tables.iter_mut().for_each(|table| table.indexes.retain(|(other, _)| *other != column));
            let inserted = copy.steps.iter_mut().filter_map(|step| match &mut step.statement {
                Statement::Insert(Insert { rows: NewRows::Values(rows), .. }) => Some(rows),
                _ => None,
            });
            for row in inserted.flatten().chain(&mut copy.rows) {
                row.values.retain(|(other, _)| *other != column);
            }
        });
    }
    variants.found
}

fn simpler_tables(table: &Table) -> Vec<Table> {
    let mut variants = Variants::of(table);
    variants.add_if(*table != Table::default(), |copy| *copy = Table::default());
    variants.add_if(table.lacks_primary_key, |copy| copy.lacks_primary_key = false);
    variants.add_if(table.has_generated_column, |copy| copy.has_generated_column = false);
    variants.add_if(table.check.is_some(), |copy| copy.check = None);
    variants.add_if(table.unique.is_some(), |copy| copy.unique = None);
    variants.add_if(table.foreign_key.is_some(), |copy| copy.foreign_key = None);
    variants.add_if(table.view.is_some(), |copy| copy.view = None);
    variants.add_if(!table.policies.is_empty(), |copy| copy.policies.clear());
    variants.add_each(shorter(&table.indexes, 0), |copy, indexes| copy.indexes = indexes);
    variants.add_each(shorter(&table.triggers, 0), |copy, triggers| copy.triggers = triggers);
    variants.found
}

fn simpler_statements(schedule: &Schedule) -> Vec<Schedule> {
    let mut variants = Variants::of(schedule);
    for (position, step) in schedule.steps.iter().enumerate() {
        let statements: Vec<Statement> = match &step.statement {
            Statement::Begin(Isolation::Serializable) => vec![Statement::Begin(Isolation::RepeatableRead)],
            Statement::Begin(Isolation::RepeatableRead) => vec![Statement::Begin(Isolation::ReadCommitted)],
            Statement::Select(select) => simpler_queries(select).into_iter().map(Statement::Select).collect(),
            Statement::Change(change) => simpler_changes(change).into_iter().map(Statement::Change).collect(),
            Statement::Insert(insert) => simpler_inserts(insert).into_iter().map(Statement::Insert).collect(),
            Statement::Merge(merge) => simpler_merges(merge).into_iter().map(Statement::Merge).collect(),
            _ => Vec::new(),
        };
        variants.add_each(statements, |copy, statement| copy.steps[position].statement = statement);
    }
    variants.found
}

fn simpler_joins(join: &Join) -> Vec<Join> {
    let mut variants = Variants::of(join);
    variants.add_if(join.is_outer, |copy| copy.is_outer = false);
    match &join.form {
        Input::Values(rows) => variants.add_each(shorter(rows, 1), |copy, rows| copy.form = Input::Values(rows)),
        form => variants.add_if(*form != Input::Table, |copy| copy.form = Input::Table),
    }
    variants.found
}

fn simpler_queries(select: &Select) -> Vec<Select> {
    let mut variants = Variants::of(select);
    variants.add_if(select.nesting != Nesting::TopLevel, |copy| copy.nesting = Nesting::TopLevel);
    variants.add_each(shorter(&select.filter, 0), |copy, filter| copy.filter = filter);
    variants.add_each(shorter(&select.joins, 0), |copy, joins| copy.joins = joins);
    for (position, join) in select.joins.iter().enumerate() {
        variants.add_each(simpler_joins(join), |copy, join| copy.joins[position] = join);
    }
    variants.add_if(select.limit.is_some(), |copy| copy.limit = None);
    variants.add_if(select.lock.is_some(), |copy| copy.lock = None);
    if let Some(lock) = &select.lock {
        variants.add_if(lock.wait != Wait::Block, |copy| copy.lock = Some(Lock { wait: Wait::Block, ..*lock }));
        variants.add_if(lock.covers_joins, |copy| copy.lock = Some(Lock { covers_joins: false, ..*lock }));
    }
    variants.found
}

fn simpler_changes(change: &Change) -> Vec<Change> {
    let mut variants = Variants::of(change);
    variants.add_if(change.nesting != Nesting::TopLevel, |copy| copy.nesting = Nesting::TopLevel);
    variants.add_if(change.returns_rows, |copy| copy.returns_rows = false);
    variants.add_each(shorter(&change.assignments, 1), |copy, assignments| copy.assignments = assignments);
    let targets: Vec<Targets> = match &change.targets {
        Targets::Matching(source, filter) => {
            let filters = shorter(filter, 0).into_iter().map(|filter| Targets::Matching(source.clone(), filter));
            let sources = source.iter().flat_map(|source| simpler_joins(source).into_iter().map(Some).chain([None]));
            sources.map(|source| Targets::Matching(source, filter.clone())).chain(filters).collect()
        }
        Targets::LockedBySubquery(select) => {
            let simpler = simpler_queries(select).into_iter().map(Targets::LockedBySubquery);
            [Targets::Matching(None, select.filter.clone())].into_iter().chain(simpler).collect()
        }
        Targets::LockedByWith(select) => {
            let simpler = simpler_queries(select).into_iter().map(Targets::LockedByWith);
            [Targets::LockedBySubquery(select.clone())].into_iter().chain(simpler).collect()
        }
    };
    variants.add_each(targets, |copy, targets| copy.targets = targets);
    variants.found
}

fn simpler_inserts(insert: &Insert) -> Vec<Insert> {
    let mut variants = Variants::of(insert);
    variants.add_if(insert.returns_rows, |copy| copy.returns_rows = false);
    match &insert.rows {
        NewRows::Values(rows) => variants.add_each(shorter(rows, 1), |copy, rows| copy.rows = NewRows::Values(rows)),
        NewRows::Query(select) => {
            variants.add_each(simpler_queries(select), |copy, select| copy.rows = NewRows::Query(select));
        }
    }
    if let Some(conflict) = &insert.on_conflict {
        let mut conflicts = Variants::of(conflict);
        conflicts.add_each(shorter(&conflict.filter, 0), |copy, filter| copy.filter = filter);
        conflicts.add_each(shorter(&conflict.assignments, 0), |copy, assignments| copy.assignments = assignments);
        let conflicts = conflicts.found.into_iter().map(Some).chain([None]);
        variants.add_each(conflicts, |copy, conflict| copy.on_conflict = conflict);
    }
    variants.found
}

fn simpler_merges(merge: &Merge) -> Vec<Merge> {
    let mut variants = Variants::of(merge);
    variants.add_each(shorter(&merge.clauses, 1), |copy, clauses| copy.clauses = clauses);
    variants.add_each(simpler_joins(&merge.source), |copy, source| copy.source = source);
    variants.found
}
