//! Loads files at an object store site. The server reads them, because only it has the site's credentials.
//!
//! Invariant: each argument is one COPY, which loads all of its rows or none.

use std::path::Path;

use atoll_cli::client::{Client, ClientError, Event, QueryResult, Target, quote_ident, quote_literal};
use atoll_cli::term;
use atoll_model::ErrorKind;

use super::args::{Format, LoadArgs};
use super::error::LoadCommandError;
use super::interrupt::Interrupt;
use super::progress::counted;

/// The start of the name of a file at a site.
pub(super) const SCHEME: &str = "site://";

pub(super) async fn load(
    args: &LoadArgs,
    target: &Target,
    name: &str,
    interrupt: &Interrupt,
) -> Result<bool, LoadCommandError> {
    let format = args.format.unwrap_or_else(|| Format::of(Path::new(name)));
    let loading = async {
        let result = copy(args, target, name, format).await;
        // Only the server sees the names of the files in a folder.
        let is_parquet = matches!(&result, Err(CopyFailure::WrongFormat(_))) && args.format.is_none();
        if is_parquet { copy(args, target, name, Format::Parquet).await } else { result }
    };
    let result = tokio::select! {
        result = loading => result,
        () = interrupt.immediate.cancelled() => {
            Err(CopyFailure::Other("interrupted; either all rows were loaded, or none".to_owned()))
        }
    };
    match result {
        Ok(rows) => term::eprint_line(format_args!("{name}: {}", counted(rows, "row"))),
        Err(CopyFailure::Client(error)) => return Err(error.into()),
        Err(CopyFailure::WrongFormat(reason) | CopyFailure::Other(reason)) => {
            return Err(LoadCommandError::Message(format!("{name}: {reason}")));
        }
    }
    Ok(true)
}

enum CopyFailure {
    Client(ClientError),
    WrongFormat(String),
    Other(String),
}

/// Runs one COPY, and returns the number of rows.
async fn copy(args: &LoadArgs, target: &Target, name: &str, format: Format) -> Result<u64, CopyFailure> {
    let sql = statement(args, name, format).map_err(CopyFailure::Other)?;
    let mut client = target.connect().await.map_err(CopyFailure::Client)?;
    let result = run_with_warnings(&mut client, &sql, name).await;
    client.close().await;
    result.map_err(|error| match error {
        ClientError::Server(error) => {
            let reason = error.render(&sql).trim_end().to_owned();
            let is_wrong_format = error.code == ErrorKind::WrongObjectType.sqlstate();
            if is_wrong_format { CopyFailure::WrongFormat(reason) } else { CopyFailure::Other(reason) }
        }
        error => CopyFailure::Client(error),
    })
}

/// Runs a statement and prints its notices. Returns the number of rows.
async fn run_with_warnings(client: &mut Client, sql: &str, name: &str) -> Result<u64, ClientError> {
    client.send(sql).await?;
    let mut result = QueryResult::default();
    loop {
        match client.next().await? {
            Event::Notice(notice) => term::eprint_line(format_args!("{name}: warning: {}", notice.message)),
            Event::Complete(tag) => result.tag = tag,
            Event::Error(error) => return Err(error.into()),
            Event::Ready => return Ok(result.affected()),
            _ => {}
        }
    }
}

fn statement(args: &LoadArgs, name: &str, format: Format) -> Result<String, String> {
    let row_flags = [
        ("--ignore-extra", args.ignore_extra),
        ("--max-errors", args.max_errors > 0),
        ("--rejects", args.rejects.is_some()),
        ("--from-line", args.from_line > 1),
        ("--to-line", args.to_line.is_some()),
    ];
    args.reject_text_flags(&row_flags, "a file at a site")?;
    let format = match format {
        Format::Json => return Err("JSON cannot be loaded from a site; download the file first".to_owned()),
        // The flag renames the columns of a file, whereas COPY would select them by name.
        Format::Parquet if !args.columns.is_empty() => {
            return Err(
                "--columns cannot be used with a Parquet file at a site; use COPY with a column list".to_owned()
            );
        }
        Format::Parquet => "parquet",
        Format::Csv if args.no_header => "csv",
        Format::Csv if args.columns.is_empty() => "csv, HEADER match",
        Format::Csv => "csv, HEADER",
    };
    let mut options = vec![format!("FORMAT {format}")];
    options.extend(args.delimiter.map(|delimiter| format!("DELIMITER {}", quote_literal(&delimiter.to_string()))));
    options.extend((!args.null.is_empty()).then(|| format!("NULL {}", quote_literal(&args.null))));
    let columns: Vec<String> = args.columns.iter().map(String::as_str).map(quote_ident).collect();
    let columns = if columns.is_empty() { String::new() } else { format!(" ({})", columns.join(", ")) };
    let table = args.table.as_deref().unwrap_or_default();
    Ok(format!("COPY {table}{columns} FROM {} ({})", quote_literal(name), options.join(", ")))
}
