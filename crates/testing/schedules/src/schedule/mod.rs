//! A schedule as data, and its SQL.

pub mod columns;
pub mod footprint;
pub mod schema;
mod sql;
pub mod statement;

use schema::{ROLE, Row, Schema, VIEW_SCHEMA};
use statement::Statement;

/// The number of connections to each server. A schedule uses two or more of them.
pub const SESSIONS: usize = 4;

/// Gives a connection the default role and settings.
pub const RESET_SESSION: &str = "RESET ROLE; RESET ALL";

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

/// How a statement is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Protocol {
    #[default]
    Simple,
    Extended,
    /// The extended protocol, with parameters in place of the integer constants.
    Parameters,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Simple, Protocol::Extended, Protocol::Parameters];

    /// Returns the comment that selects the protocol in a script.
    pub fn comment(self) -> &'static str {
        match self {
            Protocol::Simple => "-- uses the simple protocol",
            Protocol::Extended => "-- uses the extended protocol",
            Protocol::Parameters => "-- uses parameters",
        }
    }
}

/// How a session is set up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Session {
    /// True if the session has the role to which policies apply.
    pub is_restricted: bool,
    /// True if the name of a table refers to its view, where it has one.
    pub uses_views: bool,
    /// The protocol with which the subject gets the statements.
    pub protocol: Protocol,
    /// Assignments for `SET` that choose how the subject runs a statement. None of them may change a result.
    pub settings: Vec<String>,
}

impl Session {
    /// Returns the statements that give a connection the session's role and search path, if it has the default ones.
    pub fn context_sql(&self) -> String {
        let role = self.is_restricted.then(|| format!("SET ROLE {ROLE}; "));
        let search_path = self.uses_views.then(|| format!("SET search_path = {VIEW_SCHEMA}, public; "));
        role.into_iter().chain(search_path).collect()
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
