//! Compares a fixed script, which has the form in which a failed schedule is printed.
//!
//! `tests/searches.md` describes that form. No difference is accepted, so a script must not contain a race or a
//! deadlock.

use super::sessions::{Expectation, Request, Sessions};
use crate::history::Mismatch;
use crate::schedule::schema::DROP_TABLES;
use crate::schedule::{Protocol, SESSIONS};
use std::time::Duration;

/// The tables that a script may create.
const TABLES: [&str; 4] = ["a", "b", "c", "log"];

/// A line that belongs to a session.
struct Line<'a> {
    session: usize,
    sql: &'a str,
    /// Includes the dashes.
    comment: &'a str,
}

/// Returns the SQL that prepares the tables, and the lines of the sessions.
fn parse(text: &str) -> (String, Vec<Line<'_>>) {
    let mut setup = String::new();
    let mut lines = Vec::new();
    for line in text.lines() {
        let (code, comment) = line.split_at(line.find("--").unwrap_or(line.len()));
        let session = (0..SESSIONS).find(|session| code.starts_with(&format!("{}:", session + 1)));
        match session {
            Some(session) => {
                lines.push(Line { session, sql: code[2..].trim().trim_end_matches(';'), comment: comment.trim() });
            }
            None => setup.extend([code, "\n"]),
        }
    }
    (setup, lines)
}

/// Runs a script on both servers. It can leave transactions open.
pub fn compare(
    text: &str,
    reference: &mut Sessions,
    subject: &mut Sessions,
    wait_timeout: Duration,
) -> Result<(), Mismatch> {
    let (setup, lines) = parse(text);
    for server in [&mut *reference, &mut *subject] {
        server.execute(&[DROP_TABLES.to_owned()])?;
        server.execute(std::slice::from_ref(&setup))?;
        (0..SESSIONS).try_for_each(|session| server.set_up(session, ""))?;
    }
    let mut protocols = [Protocol::Simple; SESSIONS];
    let mut latest_sql = [""; SESSIONS];
    for Line { session, sql, comment } in lines {
        if reference.running().contains(&session) {
            return Err(Mismatch::new("the script is wrong", format!("the session of {sql} still waits")));
        }
        let is_ordered = sql.starts_with("SELECT") && sql.contains("ORDER BY");
        reference.send(session, Request { is_ordered, ..Request::simple(sql) });
        subject.send(session, Request { sql: sql.to_owned(), protocol: protocols[session], is_ordered });
        latest_sql[session] = sql;
        if let Some(protocol) = Protocol::ALL.into_iter().find(|protocol| protocol.comment() == comment) {
            protocols[session] = protocol;
        }

        reference.wait(&Expectation::any_wait())?;
        subject.wait(&Expectation { waiters: reference.running(), wait_timeout, resolves_deadlocks: true })?;
        let waits = reference.running().contains(&session);
        if waits != (comment == "-- waits") {
            let behavior = if waits { "waits" } else { "does not wait" };
            return Err(Mismatch::new("the script is wrong", format!("in PostgreSQL, {sql} {behavior}")));
        }
        compare_outcomes(reference, subject, &latest_sql)?;
    }
    if !reference.running().is_empty() {
        return Err(Mismatch::new("the script is wrong", "a statement waits at its end".to_owned()));
    }
    compare_final_rows(reference, subject)
}

fn compare_outcomes(reference: &mut Sessions, subject: &mut Sessions, latest_sql: &[&str]) -> Result<(), Mismatch> {
    for (session, sql) in latest_sql.iter().enumerate() {
        match (reference.take_outcome(session), subject.take_outcome(session)) {
            (None, None) => {}
            // Both servers would agree on a syntax error or an unknown name.
            (Some(expected), _)
                if expected.sqlstate().is_some_and(|code| code.starts_with("42") && code != "42501") =>
            {
                return Err(Mismatch::new("the script is wrong", format!("{sql}\n  {expected}")));
            }
            (Some(expected), Some(found)) if expected.agrees_with(&found) => {}
            (expected, found) => return Err(Mismatch::between("a statement", sql, expected.as_ref(), found.as_ref())),
        }
    }
    Ok(())
}

fn compare_final_rows(reference: &mut Sessions, subject: &mut Sessions) -> Result<(), Mismatch> {
    reference.roll_back()?;
    subject.roll_back()?;
    for table in TABLES {
        let sql = format!("SELECT * FROM {table}");
        let expected = reference.observe(&sql);
        let found = subject.observe(&sql);
        if !expected.agrees_with(&found) {
            return Err(Mismatch::between("the final rows", &sql, Some(&expected), Some(&found)));
        }
    }
    Ok(())
}
