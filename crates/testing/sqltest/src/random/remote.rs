//! Runs the generated programs on PostgreSQL and on a running Atoll server.
//!
//! Invariant: a statement is compared only while both servers have the same rows and transaction status. A program
//! ends as soon as that is in doubt, and the next one starts with new tables.

use super::{DROP_TABLES, is_lasting, program, script};
use crate::pair::Pair;
use crate::reference::{Reference, SET_TIMEOUT};
use crate::report::{Report, Verdict};
use atoll_e2e::diff::Statement;
use atoll_e2e::wire::{Client, Error};
use std::net::SocketAddr;
use std::ops::Range;

/// A running Atoll server that accepts the user `atoll` without a password.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The address of its SQL listener.
    pub address: SocketAddr,
    /// SET statements for its sessions, or an empty string. PostgreSQL does not run them.
    pub settings: &'a str,
    /// The text that is appended to each CREATE TABLE on this server, or an empty string.
    pub table_options: &'a str,
}

/// Runs one program for each seed, and reports every difference. Drops the server's tables `t0`, `t1` and `t2`.
///
/// A connection that is lost during a program counts as a difference. If reconnecting fails too, the run ends with the
/// findings so far.
///
/// # Errors
/// If the first connection fails, or the server rejects the settings.
pub fn run_on_server(reference: &Reference, target: Target<'_>, seeds: Range<u64>) -> Result<Report, Error> {
    let mut pair = connect(reference, target)?;
    let mut report = Report::default();
    for seed in seeds {
        let Err(error) = run_program(&mut pair, target, seed, &mut report) else { continue };
        report.record(&format!("seed {seed}, stopped"), Verdict::Different(format!("-- {error}")));
        // Closing the old sessions releases their locks on the tables.
        drop(pair);
        pair = match connect(reference, target) {
            Ok(reconnected) => reconnected,
            Err(error) => {
                let note = format!("-- The remaining programs were not run: {error}");
                report.record(&format!("seed {seed}, stopped"), Verdict::Different(note));
                break;
            }
        };
    }
    Ok(report)
}

fn connect(reference: &Reference, target: Target<'_>) -> Result<Pair, Error> {
    let mut client = Client::connect(target.address, "atoll", "atoll")?;
    client.query(SET_TIMEOUT)?;
    client.query(target.settings)?;
    let mut pair = Pair::with_client(reference, client)?;
    pair.run_everywhere(DROP_TABLES)?;
    Ok(pair)
}

fn run_program(pair: &mut Pair, target: Target<'_>, seed: u64, report: &mut Report) -> Result<(), Error> {
    let statements = statements(seed, target.table_options);
    // An example continues the program's previous one, so the tables are printed only once.
    let mut printed = 0;
    for (index, statement) in statements.iter().enumerate() {
        let mut verdict = pair.compare(statement)?;
        let rows_may_differ = verdict != Verdict::Same && is_lasting(statement);
        if let Verdict::Different(example) = &mut verdict {
            let reset = if printed == 0 { format!("{DROP_TABLES};\n") } else { String::new() };
            *example = format!("{reset}{}\n{example}", script(&statements[printed..index])).trim_start().to_owned();
            printed = index + 1;
        }
        // The report sorts its subjects as text.
        report.record(&format!("seed {seed}, statement {index:03}"), verdict);
        if rows_may_differ || !pair.has_same_transaction_status() {
            report.skipped += statements.len() - index - 1;
            break;
        }
    }
    pair.run_everywhere("ROLLBACK")?;
    pair.run_everywhere(DROP_TABLES)
}

fn statements(seed: u64, table_options: &str) -> Vec<Statement> {
    let mut statements = program(seed).statements;
    for statement in statements.iter_mut().filter(|statement| statement.sql.starts_with("CREATE TABLE")) {
        statement.atoll_statements = Some(vec![format!("{} {table_options}", statement.sql)]);
    }
    statements
}
