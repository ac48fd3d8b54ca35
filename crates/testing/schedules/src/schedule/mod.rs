//! A schedule as data, and its SQL.

pub mod columns;
pub mod footprint;
pub mod schema;
mod sql;
pub mod statement;

use atoll_e2e::wire::Protocol;
use schema::{ROLE, Row, Schema};
use statement::Statement;

/// The number of connections to each server. A schedule uses two or more of them.
pub const SESSIONS: usize = 4;

/// Everything that a seed determines.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub schema: Schema,
    pub rows: Vec<Row>,
    /// In a cluster, a session's position determines its node.
    pub sessions: [Session; SESSIONS],
    /// The intended order. The steps of a session that waits are postponed until it has its result.
    pub steps: Vec<Step>,
}

impl Schedule {
    /// Returns true if the session has a step.
    pub fn uses(&self, session: usize) -> bool {
        self.steps.iter().any(|step| step.session == session)
    }
}

/// How a session is set up.
#[derive(Clone, Debug, PartialEq)]
pub struct Session {
    /// True if the session has the role to which policies apply.
    pub is_restricted: bool,
    /// The protocol with which the subject gets the statements.
    pub protocol: Protocol,
    /// Assignments for `SET` that choose how the subject runs a statement. None of them may change a result.
    pub settings: Vec<String>,
}

impl Default for Session {
    fn default() -> Self {
        Session { is_restricted: false, protocol: Protocol::Simple, settings: Vec::new() }
    }
}

impl Session {
    /// Returns the statement that gives a connection the session's role.
    pub fn role_sql(&self) -> String {
        if self.is_restricted { format!("SET ROLE {ROLE}") } else { "RESET ROLE".to_owned() }
    }

    /// Returns true if a setting makes Atoll treat small statements like large ones.
    pub fn prefers_batch_executor(&self) -> bool {
        self.settings
            .iter()
            .any(|setting| ["atoll.small_plans = off", "atoll.distribute = on"].contains(&setting.as_str()))
    }

    /// Returns the statements that apply the settings.
    pub fn settings_sql(&self) -> String {
        self.settings.iter().map(|setting| format!("SET {setting}; ")).collect()
    }
}

/// A statement of a session.
#[derive(Clone, Debug)]
pub struct Step {
    pub session: usize,
    pub statement: Statement,
}
