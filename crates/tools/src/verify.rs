//! `atoll verify`: runs VERIFY to check the data at the sites, and reports the result through the exit status.
//!
//! Invariant: the exit status is 0 only if the server checked everything requested and found no problem.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Args;

use crate::sql::{DEFAULT_URL, Format, Printer, Style, next_or_cancel};
use atoll_cli::client::{Client, ClientError, Column, Event, Target, quote_ident};
use atoll_cli::term;

/// The `kind` of a table's summary row, which is not a finding.
const SUMMARY: &str = "summary";

/// Arguments of `atoll verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// The tables to check [default: all]
    #[arg(value_name = "TABLE")]
    tables: Vec<String>,
    /// The server, as a URL or key=value pairs like in psql
    #[arg(long, env = "ATOLL_URL", default_value = DEFAULT_URL, hide_env_values = true)]
    url: String,
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
    /// Print nothing, and report the result only through the exit code
    #[arg(short, long)]
    quiet: bool,
}

/// The exit status of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VerifyExit {
    Clean,
    Findings,
    NoConnection,
    Rejected,
}

impl From<VerifyExit> for ExitCode {
    fn from(end: VerifyExit) -> Self {
        Self::from(match end {
            VerifyExit::Clean => 0,
            VerifyExit::Findings => 1,
            VerifyExit::NoConnection => 2,
            VerifyExit::Rejected => 3,
        })
    }
}

/// An error that interrupts the command.
#[derive(Debug, thiserror::Error)]
enum VerifyError {
    /// A connection error.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Standard output is closed.
    #[error("{0}")]
    Output(#[from] io::Error),
}

/// Runs the subcommand.
pub async fn run(args: VerifyArgs) -> ExitCode {
    // `atoll sql` and `atoll status` accept a URL in this position. The message omits it, because of its password.
    if args.tables.iter().any(|name| name.starts_with("postgres://") || name.starts_with("postgresql://")) {
        term::eprint_error("expected a table name but found a URL; use --url to choose the server");
        return VerifyExit::Rejected.into();
    }
    let client = match Target::parse(&args.url) {
        Err(error) => Err(error),
        Ok(target) => target.connect().await,
    };
    let outcome = match client {
        Err(error) => Err(VerifyError::Client(error)),
        Ok(mut client) => {
            let outcome = verify(&mut client, &args, &mut io::stdout().lock()).await;
            client.close().await;
            outcome
        }
    };
    match outcome {
        Ok(end) => end.into(),
        Err(VerifyError::Client(error)) => {
            term::eprint_error(error);
            VerifyExit::NoConnection.into()
        }
        Err(VerifyError::Output(error)) => {
            term::eprint_error(error);
            VerifyExit::Rejected.into()
        }
    }
}

fn statement(tables: &[String]) -> String {
    if tables.is_empty() {
        return "VERIFY ALL".into();
    }
    let names: Vec<String> = tables.iter().map(|name| quote_ident(name)).collect();
    format!("VERIFY TABLE {}", names.join(", "))
}

async fn verify(client: &mut Client, args: &VerifyArgs, out: &mut dyn Write) -> Result<VerifyExit, VerifyError> {
    let sql = statement(&args.tables);
    let style = Style { format: args.format, expanded: false, tuples_only: false, null: String::new() };
    let mut printer: Option<Printer<'_>> = None;
    let mut kind: Option<usize> = None;
    let mut findings = 0u64;
    let mut complete = false;
    let mut rejected = false;
    client.send(&sql).await?;
    loop {
        match next_or_cancel(client).await? {
            Event::Columns(columns) => {
                kind = position_of_kind(&columns);
                printer = if args.quiet { None } else { Some(Printer::begin(&style, columns, out)?) };
            }
            Event::Row(row) => {
                let is_summary = kind.and_then(|index| row.get(index)).is_some_and(|kind| kind == SUMMARY);
                findings += u64::from(!is_summary);
                if let Some(printer) = &mut printer {
                    printer.row(&row, out)?;
                }
            }
            Event::Complete(_) => {
                complete = true;
                if let Some(printer) = printer.take() {
                    printer.end(out)?;
                }
            }
            Event::Error(error) => {
                rejected = true;
                // Show the findings received before the error.
                if let Some(printer) = printer.take() {
                    printer.end(out)?;
                }
                out.flush()?;
                term::eprint_line(error.render(&sql).trim_end());
            }
            Event::Notice(notice) => term::eprint_line(notice.render(&sql).trim_end()),
            Event::Ready => break,
            Event::CopyIn | Event::CopyOut | Event::CopyData(_) | Event::CopyDone | Event::Empty => {}
        }
    }
    out.flush()?;
    Ok(match (rejected || !complete, findings) {
        (true, _) => VerifyExit::Rejected,
        (false, 0) => VerifyExit::Clean,
        (false, _) => VerifyExit::Findings,
    })
}

fn position_of_kind(columns: &[Column]) -> Option<usize> {
    columns.iter().position(|column| column.name == "kind")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted() {
        assert_eq!(statement(&[]), "VERIFY ALL");
        assert_eq!(statement(&["users".into(), "a\"b".into()]), "VERIFY TABLE users, \"a\"\"b\"");
    }
}
