//! Runs a schedule on the reference and on the subject, from the setup to the final rows.

mod lockstep;
mod parameters;
mod script;
mod serial;
mod sessions;
mod variants;

pub use lockstep::Stop;

use crate::differences::Difference;
use crate::history::{FinalRows, History, INTERNAL_ERROR, Layout, Mismatch, Outcome};
use crate::routes::Route;
use crate::schedule::columns::fill;
use crate::schedule::schema::{DROP_TABLES, PRELUDE, Schema};
use crate::schedule::statement::{Ddl, Statement};
use crate::schedule::{SESSIONS, Schedule};
use atoll_e2e::server::Server;
use lockstep::Lockstep;
use sessions::Sessions;
use std::collections::BTreeMap;
use std::time::Duration;
use variants::Variant;

/// How often the mismatch of one run may be explained by another run that has a new one.
const MAX_EXPLANATIONS: usize = 8;

/// A statement waits while the following steps run, which on a loaded machine can exceed Atoll's default.
const LONG_LOCK_TIMEOUT: &str = "SET lock_timeout = '10min'; ";

/// The result of comparing a schedule.
#[derive(Debug)]
pub struct Run {
    pub history: History,
    /// The documented differences that did not end the comparison.
    pub tolerated: Vec<&'static Difference>,
    /// `None` if the servers have agreed to the end.
    pub stop: Option<Stop>,
    pub variant: Variant,
    /// True if the run has failed only because the reference has behaved differently.
    is_disagreement: bool,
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
        // Then only a schedule's statements are counted for the other routes.
        let settings: Vec<String> = Route::Rows.settings().iter().map(|setting| format!("SET {setting}")).collect();
        subject.execute(&settings).expect("the observer should accept its settings");
        Runner { layout, reference, subject, installed: None, is_broken: false }
    }

    /// Returns true if no further schedule can run.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Finds out whether a failure has cost the subject one of its connections.
    pub fn check_connections(&mut self) {
        self.is_broken = self.is_broken || !self.subject.responds();
    }

    /// Compares a schedule, and then the variants that the documented differences permit.
    ///
    /// An unexpected wait is a failure once it has lasted for `wait_timeout`.
    pub fn compare(&mut self, schedule: &Schedule, wait_timeout: Duration) -> Run {
        self.compare_variants(schedule, wait_timeout, |_| Vec::new())
    }

    /// Like [`Runner::compare`], but the reference can also use other plans.
    pub fn compare_with_any_plans(&mut self, schedule: &Schedule, wait_timeout: Duration) -> Run {
        self.compare_variants(schedule, wait_timeout, Variant::with_other_plans)
    }

    /// Compares a fixed script.
    pub fn compare_script(&mut self, text: &str, wait_timeout: Duration) -> Result<(), Mismatch> {
        self.installed = None;
        let result = script::compare(text, &mut self.reference, &mut self.subject, wait_timeout);
        let rolled_back = self.roll_back();
        check_defects().and(result).and(rolled_back)
    }

    /// Returns the first run that has no disagreement, or one that no variant explains.
    fn compare_variants(
        &mut self,
        schedule: &Schedule,
        wait_timeout: Duration,
        further_variants: fn(&Variant) -> Vec<Variant>,
    ) -> Run {
        let mut run = self.run(schedule, &Variant::default(), wait_timeout);
        for _ in 0..MAX_EXPLANATIONS {
            if self.is_broken || !run.is_disagreement {
                break;
            }
            if let Some(variant) = run.variant.with_pauses(self.layout, schedule, &run.history) {
                run = self.run(schedule, &variant, wait_timeout);
                continue;
            }
            let mut variants = run.variant.with_other_restarts(self.layout, schedule, &run.history);
            variants.extend(further_variants(&run.variant));
            let Some(next) = self.find_explanation(schedule, &run.history, &variants, wait_timeout) else { break };
            run = next;
        }
        run
    }

    /// Returns the first variant's run that explains a disagreement. It can have another one, at a later statement or
    /// because the subject has chosen another plan. A run that fails in a worse way is returned too.
    ///
    /// A run that merely passes explains nothing. A bug that depends on timing would be forgiven for not recurring.
    fn find_explanation(
        &mut self,
        schedule: &Schedule,
        earlier: &History,
        variants: &[Variant],
        wait_timeout: Duration,
    ) -> Option<Run> {
        for variant in variants {
            if self.is_broken {
                break;
            }
            let run = self.run(schedule, variant, wait_timeout);
            let is_final = if run.failure().is_some() { !run.is_disagreement } else { run.history.repeats(earlier) };
            if is_final || run.history.explains(earlier) {
                return Some(run);
            }
        }
        None
    }

    fn run(&mut self, schedule: &Schedule, variant: &Variant, wait_timeout: Duration) -> Run {
        let prepared = self.prepare(schedule, variant);
        let is_prepared = prepared.is_ok();
        let mut lockstep = Lockstep {
            schedule,
            layout: self.layout,
            reference: &mut self.reference,
            subject: &mut self.subject,
            variant,
            wait_timeout,
            history: History::default(),
            tolerated: variant.differences().collect(),
            explained_waits: BTreeMap::new(),
            has_raced: false,
        };
        let mut result = prepared.map_err(Stop::Failure).and_then(|()| lockstep.run());
        let Lockstep { mut history, tolerated, has_raced, .. } = lockstep;

        let rolled_back = self.roll_back();
        if history.events.iter().any(|event| event.footprint.locks_whole_table) {
            self.installed = None;
        }
        result = result.and_then(|()| self.compare_final_rows(&schedule.schema, &mut history, has_raced));
        let mut is_disagreement = is_prepared && !self.subject.has_hung() && matches!(result, Err(Stop::Failure(_)));
        result = result.and_then(|()| self.check_indexes_and_order(schedule, &history).map_err(Stop::Failure));
        if !matches!(result, Err(Stop::Failure(_))) {
            result = rolled_back.and_then(|()| self.verify(&schedule.schema)).map_err(Stop::Failure).and(result);
        }
        if let Err(defect) = check_defects() {
            result = Err(defect.into());
            is_disagreement = false;
        }
        Run { history, tolerated, stop: result.err(), variant: variant.clone(), is_disagreement }
    }

    fn roll_back(&mut self) -> Result<(), Mismatch> {
        let result = self.reference.roll_back().and_then(|()| self.subject.roll_back());
        self.is_broken = result.is_err() || self.subject.has_hung();
        result
    }

    fn prepare(&mut self, schedule: &Schedule, variant: &Variant) -> Result<(), Mismatch> {
        let schema = &schedule.schema;
        if self.installed.take().as_ref() != Some(schema) {
            for server in [&mut self.reference, &mut self.subject] {
                server.execute(&[DROP_TABLES.to_owned()])?;
                server.execute(&schema.definitions())?;
            }
        }
        self.installed = Some(schema.clone());
        // No result may depend on the order in which the rows are stored.
        let reversed: Vec<_> = schedule.rows.iter().rev().cloned().collect();
        let reference_rows = if variant.plans.reverses_rows { &reversed } else { &schedule.rows };
        self.reference.execute(&schema.load(reference_rows))?;
        self.subject.execute(&schema.load(&reversed))?;

        for position in (0..SESSIONS).filter(|position| schedule.uses(*position)) {
            let session = &schedule.sessions[position];
            let context = session.context_sql();
            self.reference.set_up(position, &format!("{}{context}", variant.plans.settings))?;
            self.subject.set_up(position, &format!("{LONG_LOCK_TIMEOUT}{}{context}", session.settings_sql()))?;
        }
        Ok(())
    }

    fn compare_final_rows(&mut self, schema: &Schema, history: &mut History, has_raced: bool) -> Result<(), Stop> {
        let queries = schema.table_names().into_iter().map(|table| format!("SELECT * FROM {table}"));
        let read = |sql: String| FinalRows {
            reference: self.reference.observe(&sql),
            subject: self.subject.observe(&sql),
            sql,
        };
        history.final_rows = queries.map(read).collect();
        for FinalRows { sql, reference, subject } in &history.final_rows {
            let result = compare_rows("the final rows", sql, reference, subject);
            result.map_err(|mismatch| if has_raced { Stop::Undetermined } else { Stop::Failure(mismatch) })?;
        }
        Ok(())
    }

    fn check_indexes_and_order(&mut self, schedule: &Schedule, history: &History) -> Result<(), Mismatch> {
        for query in index_queries(schedule, history) {
            let sql = format!("SET LOCAL enable_seqscan = off; {query}");
            compare_rows("the rows of an index", &sql, &self.reference.observe(&sql), &self.subject.observe(&sql))?;
        }
        if serial::applies(history) {
            serial::check(&mut self.reference, schedule, history)?;
        }
        Ok(())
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

/// Compares the results of a query that must succeed.
fn compare_rows(context: &str, sql: &str, reference: &Outcome, subject: &Outcome) -> Result<(), Mismatch> {
    if reference.sqlstate().is_some() || !reference.agrees_with(subject) {
        return Err(Mismatch::between(context, sql, Some(reference), Some(subject)));
    }
    Ok(())
}

/// Fails if the subject has had an internal error or a panic, even one that no client has seen.
fn check_defects() -> Result<(), Mismatch> {
    let defects = atoll_e2e::defects::take().expect("the file of defects should be readable");
    if defects.is_empty() { Ok(()) } else { Err(Mismatch::new(INTERNAL_ERROR, defects.join("\n"))) }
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
