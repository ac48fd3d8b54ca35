//! Runs a schedule on the reference and on the subject, from the setup to the final rows.

mod lockstep;
mod serial;
mod sessions;

pub use lockstep::Stop;

use crate::differences::{self, Case, Difference};
use crate::history::{History, Layout, Mismatch, Outcome};
use crate::schedule::columns::fill;
use crate::schedule::schema::{DROP_TABLES, PRELUDE, Schema};
use crate::schedule::statement::{Ddl, Statement};
use crate::schedule::{SESSIONS, Schedule};
use atoll_e2e::server::Server;
use lockstep::Lockstep;
use sessions::Sessions;
use std::time::Duration;

const INTERNAL_ERROR: &str = "an internal error";

/// The result of comparing a schedule.
#[derive(Debug)]
pub struct Run {
    pub history: History,
    /// The documented differences that did not end the comparison.
    pub tolerated: Vec<&'static Difference>,
    /// `None` if the servers have agreed to the end.
    pub stop: Option<Stop>,
}

impl Run {
    pub fn failure(&self) -> Option<&Mismatch> {
        match &self.stop {
            Some(Stop::Failure(mismatch)) => Some(mismatch),
            _ => None,
        }
    }
}

/// The connections to both servers, which all schedules reuse.
pub struct Runner {
    layout: Layout,
    reference: Sessions,
    subject: Sessions,
    /// The schema that both servers have.
    installed: Option<Schema>,
    /// Set once a session of the subject cannot be used any more.
    is_broken: bool,
}

impl Runner {
    /// The reference must not detect deadlocks by itself.
    pub fn new(layout: Layout, reference: &dyn Server, subject_nodes: &[&dyn Server]) -> Runner {
        let mut reference = Sessions::connect(&[reference]);
        let mut subject = Sessions::connect(subject_nodes);
        for server in [&mut reference, &mut subject] {
            server.execute(&[PRELUDE.to_owned()]).expect("the role and the extensions should be created");
        }
        Runner { layout, reference, subject, installed: None, is_broken: false }
    }

    /// Returns true if no further schedule can run.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Compares a schedule. Where Atoll may restart statements, it can also agree with a reference that does so.
    ///
    /// An unexpected wait is a failure once it has lasted for `wait_timeout`.
    pub fn compare(&mut self, schedule: &Schedule, wait_timeout: Duration) -> Run {
        let run = self.run(schedule, &[], wait_timeout);
        if run.failure().is_none_or(|mismatch| mismatch.kind == INTERNAL_ERROR) {
            return run;
        }
        let history = &run.history;
        let cases = history.events.iter().map(|event| Case { layout: self.layout, schedule, history, event });
        let restartable: Vec<usize> = cases.filter(differences::may_restart).map(|case| case.event.step).collect();
        for subset in 1..1_u32 << restartable.len() {
            if self.is_broken {
                break;
            }
            let steps = restartable.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
            let steps: Vec<usize> = steps.map(|(_, step)| *step).collect();
            let mut other = self.run(schedule, &steps, wait_timeout);
            if other.failure().is_none() {
                other.tolerated.push(&differences::RESTART);
                return other;
            }
        }
        run
    }

    fn run(&mut self, schedule: &Schedule, restarted_steps: &[usize], wait_timeout: Duration) -> Run {
        let prepared = self.prepare(schedule);
        let mut lockstep = Lockstep {
            schedule,
            layout: self.layout,
            reference: &mut self.reference,
            subject: &mut self.subject,
            restarted_steps,
            wait_timeout,
            history: History::default(),
            tolerated: Vec::new(),
            has_raced: false,
        };
        let mut result = prepared.map_err(Stop::Failure).and_then(|()| lockstep.run());
        let Lockstep { history, tolerated, has_raced, .. } = lockstep;

        let rolled_back = self.reference.roll_back().and_then(|()| self.subject.roll_back());
        self.is_broken = rolled_back.is_err();
        if history.events.iter().any(|event| event.footprint.locks_whole_table) {
            self.installed = None;
        }
        result = result.and_then(|()| self.check_final_rows(schedule, &history, has_raced));
        if !matches!(result, Err(Stop::Failure(_))) {
            result = rolled_back.and_then(|()| self.verify(&schedule.schema)).map_err(Stop::Failure).and(result);
        }
        // The server also reports the internal errors and panics that no client sees.
        let defects = atoll_e2e::defects::take().expect("the file of defects should be readable");
        if !defects.is_empty() {
            result = Err(Mismatch::new(INTERNAL_ERROR, defects.join("\n")).into());
        }
        Run { history, tolerated, stop: result.err() }
    }

    fn prepare(&mut self, schedule: &Schedule) -> Result<(), Mismatch> {
        let schema = &schedule.schema;
        if self.installed.take().as_ref() != Some(schema) {
            for server in [&mut self.reference, &mut self.subject] {
                server.execute(&[DROP_TABLES.to_owned()])?;
                server.execute(&schema.definitions())?;
            }
        }
        self.installed = Some(schema.clone());
        self.reference.execute(&schema.load(&schedule.rows))?;
        // No result may depend on the order in which the rows are stored.
        let reversed: Vec<_> = schedule.rows.iter().rev().cloned().collect();
        self.subject.execute(&schema.load(&reversed))?;

        for position in (0..SESSIONS).filter(|position| schedule.uses(*position)) {
            let session = &schedule.sessions[position];
            self.reference.run(position, &session.role_sql())?;
            let sql = format!("RESET ALL; {}{}", session.settings_sql(), session.role_sql());
            if let error @ Outcome::Error { .. } = self.subject.run(position, &sql)? {
                return Err(Mismatch::new("the setup fails", format!("{sql}\n  {error}")));
            }
        }
        Ok(())
    }

    fn check_final_rows(&mut self, schedule: &Schedule, history: &History, has_raced: bool) -> Result<(), Stop> {
        let mut final_rows = Vec::new();
        for table in schedule.schema.table_names() {
            let sql = format!("SELECT * FROM {table}");
            match self.compare_query("the final rows", &sql) {
                Ok(rows) => final_rows.push((sql, rows)),
                Err(_) if has_raced => return Err(Stop::Undetermined),
                Err(mismatch) => return Err(mismatch.into()),
            }
        }
        for sql in index_queries(schedule, history) {
            self.compare_query("the rows of an index", &format!("SET LOCAL enable_seqscan = off; {sql}"))?;
        }
        if serial::applies(history) {
            serial::check(&mut self.reference, schedule, history, &final_rows)?;
        }
        Ok(())
    }

    fn compare_query(&mut self, context: &str, sql: &str) -> Result<Outcome, Mismatch> {
        let reference = self.reference.observe(sql);
        let subject = self.subject.observe(sql);
        if reference.sqlstate().is_some() || !reference.agrees_with(&subject) {
            return Err(Mismatch::between(context, sql, Some(&reference), Some(&subject)));
        }
        Ok(subject)
    }

    /// Lets Atoll check its replicas and indexes. This needs no reference, so it also follows an incomplete comparison.
    fn verify(&mut self, schema: &Schema) -> Result<(), Mismatch> {
        if self.layout == Layout::Postgres {
            return Ok(());
        }
        let tables: Vec<String> = schema.table_ids().map(|id| id.to_string()).collect();
        match self.subject.observe(&format!("VERIFY TABLE {}", tables.join(", "))) {
            Outcome::Success { rows, .. } if rows.len() == tables.len() => Ok(()),
            report => Err(Mismatch::new("VERIFY finds a problem", format!("{report:#?}"))),
        }
    }
}

/// Returns a query for each index of a table that the history may have changed.
fn index_queries(schedule: &Schedule, history: &History) -> Vec<String> {
    let mut queries = Vec::new();
    for id in schedule.schema.table_ids() {
        if !history.events.iter().any(|event| event.footprint.locked.contains(&id)) {
            continue;
        }
        let table = schedule.schema.table(id);
        let created = history.events.iter().filter_map(|event| match event.statement {
            Statement::Ddl(table, Ddl::CreateIndex(column, index)) if table == id => Some((column, index)),
            _ => None,
        });
        for (column, index) in table.indexes.iter().copied().chain(created) {
            let lookups = column.values.iter().enumerate().map(|(number, value)| {
                let condition = fill(index.condition, column.name, value);
                format!("SELECT {number}, id, {} FROM {id} WHERE {condition}", column.name)
            });
            queries.push(lookups.collect::<Vec<_>>().join(" UNION ALL "));
        }
        if table.lacks_primary_key {
            queries.push(format!("SELECT id, v FROM {id} WHERE id IN (1, 2, 3, 4, 5, 6)"));
        }
        if table.unique.is_some() {
            queries.push(format!("SELECT id, u FROM {id} WHERE u IN (1, 3, 4, 5, 6)"));
        }
    }
    queries
}
