//! Loads files at an object store site. The server reads them, because only it has the site's credentials.
//!
//! Invariant: each argument is one COPY, which loads all of its rows or none.

use std::path::Path;

use atoll_cli::client::{ClientError, Target, quote_ident, quote_literal};
use atoll_cli::term;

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
    let failed = |reason: String| LoadCommandError::Message(format!("{name}: {reason}"));
    let sql = statement(args, name).map_err(failed)?;
    let mut client = target.connect().await?;
    let result = tokio::select! {
        result = client.query(&sql) => result,
        () = interrupt.immediate.cancelled() => {
            return Err(failed("interrupted; either all rows were loaded, or none".to_owned()));
        }
    };
    let rows = match result {
        Err(ClientError::Server(error)) => return Err(failed(error.render(&sql).trim_end().to_owned())),
        result => result?.affected(),
    };
    client.close().await;
    term::eprint_line(format_args!("{name}: {}", counted(rows, "row")));
    Ok(true)
}

fn statement(args: &LoadArgs, name: &str) -> Result<String, String> {
    let row_flags = [
        ("--ignore-extra", args.ignore_extra),
        ("--max-errors", args.max_errors > 0),
        ("--rejects", args.rejects.is_some()),
        ("--from-line", args.from_line > 1),
        ("--to-line", args.to_line.is_some()),
    ];
    args.reject_text_flags(&row_flags, "a file at a site")?;
    let format = match args.format.unwrap_or_else(|| Format::of(Path::new(name))) {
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
