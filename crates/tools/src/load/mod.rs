//! `atoll load`: loads files into a table through COPY.
//!
//! Invariant: each row of a file is loaded, written to the reject file, or within the line ranges reported when the
//! load stops. A load can therefore be resumed without losing or duplicating a row.

mod blobs;
mod csv_rows;
mod dates;
mod directory;
mod encoding;
mod interrupt;
mod json;
mod layout;
mod numbers;
mod parquet;
pub mod pipeline;
pub mod progress;
mod reader;
mod records;
mod rejects;
mod report;
mod site;
#[cfg(test)]
mod tests;
mod text;
mod values;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::{Args, ValueEnum};
use encoding_rs::Encoding;
use tokio::sync::{mpsc, oneshot};

use atoll_cli::client::{ClientError, Target, quote_literal};
use atoll_cli::term;
use dates::DateOrderArg;
use interrupt::Interrupt;
use layout::TableColumn;
use numbers::{DecimalSeparator, ThousandsSeparator};
use pipeline::{Counters, Loader, Reject, RejectSink};
use progress::{Measure, Progress, counted};
use reader::{ReadResult, Reader};
use rejects::RejectFile;
use report::LoadReport;

/// Arguments of `atoll load`.
#[derive(Args, Clone, Debug)]
pub struct LoadArgs {
    /// The target table, optionally schema-qualified
    #[arg(required_unless_present = "dir")]
    table: Option<String>,
    /// Files, glob patterns or `site://SITE/PATH`, plain, gzip or zstd; `-` reads standard input
    #[arg(required_unless_present_any = ["dir", "blobs"])]
    files: Vec<String>,
    /// Load each file in this directory into the table of the same name
    #[arg(long, value_name = "DIR", conflicts_with_all = ["table", "files", "columns"])]
    dir: Option<PathBuf>,
    /// Upload each file in this directory as a blob, and write its name and blob ID to the table's first two columns
    #[arg(long, value_name = "DIR", conflicts_with_all = ["files", "dir"])]
    blobs: Option<PathBuf>,
    /// The server's HTTP address, for uploading blobs
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8080", requires = "blobs")]
    http_url: String,
    /// The server's connection URL
    #[arg(long, env = "ATOLL_URL", default_value = crate::sql::DEFAULT_URL, hide_env_values = true)]
    url: String,
    /// The file format [default: detected from the name or content, otherwise CSV]
    #[arg(long)]
    format: Option<Format>,
    /// The encoding of files that have no byte order mark, such as windows-1252, macintosh or gbk [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = encoding::parse_label)]
    encoding: Option<&'static Encoding>,
    /// Skip this many lines, such as a title, at the start of a CSV file
    #[arg(long, default_value_t = 0, value_name = "N")]
    skip_lines: u64,
    /// Skip columns and JSON keys that the table does not have
    #[arg(long)]
    ignore_extra: bool,
    /// The columns of a CSV or Parquet file in order, overriding its header
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    columns: Vec<String>,
    /// Treat the first record of a CSV file as data
    #[arg(long)]
    no_header: bool,
    /// The CSV field delimiter: one character, or `tab` [default: detected from the header, or a comma]
    #[arg(short, long, value_parser = delimiter)]
    delimiter: Option<char>,
    /// The text that means NULL in an unquoted CSV field
    #[arg(long, default_value = "", value_name = "TEXT")]
    null: String,
    /// Remove blanks around CSV fields; quoted text keeps the blanks within its quotes
    #[arg(long)]
    trim: bool,
    /// The decimal separator in number columns [default: point]
    #[arg(long, value_name = "SEPARATOR")]
    decimal: Option<DecimalSeparator>,
    /// The thousands separator in number columns [default: none]
    #[arg(long, value_name = "SEPARATOR")]
    thousands: Option<ThousandsSeparator>,
    /// The order of day, month and year in dates like 02.01.2001 [default: the server's DateStyle, normally mdy]
    #[arg(long, value_name = "ORDER")]
    date_order: Option<DateOrderArg>,
    /// Stop the load if more than this many rows are rejected
    #[arg(long, default_value_t = 0, value_name = "N")]
    max_errors: u64,
    /// Write rejected rows to this file [default: FILE.rej]
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Start at this line of the file, to resume a load that stopped
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    from_line: u64,
    /// Stop after this line of the file
    #[arg(long, value_name = "LINE")]
    to_line: Option<u64>,
    /// Number of parallel connections
    #[arg(short, long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: u16,
    /// Number of rows per COPY; each COPY is one transaction
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1..))]
    batch_rows: u32,
}

impl LoadArgs {
    /// Fails if a flag for converting text is given, or one of `others`, because it would have no effect on `input`.
    fn reject_text_flags(&self, others: &[(&'static str, bool)], input: &str) -> Result<(), String> {
        let flags = [
            ("--encoding", self.encoding.is_some()),
            ("--skip-lines", self.skip_lines > 0),
            ("--trim", self.trim),
            ("--decimal", self.decimal.is_some()),
            ("--thousands", self.thousands.is_some()),
        ];
        let given = flags.iter().chain(others).find(|(_, is_given)| *is_given);
        given.map_or(Ok(()), |(flag, _)| Err(format!("{flag} cannot be used with {input}")))
    }
}

/// An input file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Comma-separated values
    Csv,
    /// JSON objects, one per line or in an array
    Json,
    /// Apache Parquet
    Parquet,
}

impl Format {
    /// Infers the format from a file's name.
    fn of(file: &Path) -> Self {
        let name = file.to_string_lossy().to_lowercase();
        let name = name.strip_suffix(".gz").or(name.strip_suffix(".zst")).unwrap_or(&name);
        match name.rsplit_once('.') {
            Some((_, "json" | "jsonl" | "ndjson")) => Self::Json,
            Some((_, "parquet")) => Self::Parquet,
            _ => Self::Csv,
        }
    }
}

fn delimiter(text: &str) -> Result<char, String> {
    let mut chars = text.chars();
    match (text, chars.next(), chars.next()) {
        ("\\t" | "tab", ..) => Ok('\t'),
        (_, Some(c), None) if c.is_ascii() && !matches!(c, '"' | '\r' | '\n') => Ok(c),
        _ => Err("expected one ASCII character, or `tab`".into()),
    }
}

/// An error that aborts the command, as opposed to rejecting a row.
#[derive(Debug, thiserror::Error)]
enum LoadCommandError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{0}: {1}")]
    File(String, io::Error),
    #[error("{0}")]
    Message(String),
}

/// Runs the load.
pub async fn run(args: LoadArgs) -> ExitCode {
    match load(&args).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(command_error) => {
            term::eprint_error(&command_error);
            let no_connection = matches!(
                command_error,
                LoadCommandError::Client(ClientError::Connect { .. } | ClientError::Url { .. })
            );
            ExitCode::from(if no_connection { 2 } else { 1 })
        }
    }
}

async fn load(args: &LoadArgs) -> Result<bool, LoadCommandError> {
    let mut target = Target::parse(&args.url)?;
    if let Some(order) = args.date_order {
        target = target.with_date_style(order.date_style());
    }
    if let (Some(directory), Some(table)) = (&args.blobs, &args.table) {
        let columns = table_columns(&target, table).await?;
        let uploader = blobs::BlobUploader::new(&args.http_url, &target)?;
        blobs::load(directory, &uploader, &target, (table, &columns), args.jobs.into()).await?;
        return Ok(true);
    }
    let files = match (&args.dir, &args.table) {
        (Some(directory), _) => directory::files(directory, &target).await?,
        (None, table) => {
            let table = table.clone().unwrap_or_default();
            expand(&args.files)?.into_iter().map(|file| (table.clone(), file)).collect()
        }
    };
    // Look up all tables first, so that nothing is loaded if one is missing.
    let mut columns = BTreeMap::new();
    for (table, _) in &files {
        if !columns.contains_key(table) {
            columns.insert(table.clone(), table_columns(&target, table).await?);
        }
    }
    if (args.from_line > 1 || args.to_line.is_some()) && files.len() > 1 {
        return Err(LoadCommandError::Message("--from-line and --to-line require a single input file".into()));
    }
    if args.rejects.is_some() && files.len() > 1 {
        return Err(LoadCommandError::Message(
            "--rejects requires a single input file; omit it to get one reject file per input".into(),
        ));
    }
    let has_dates = columns.values().flatten().any(dates::has_date);
    let check_dates = has_dates && args.date_order.is_none() && dates::server_reads_month_first(&target).await?;
    let interrupt = Interrupt::listen();
    for (i, (table, file)) in files.iter().enumerate() {
        let args = LoadArgs { table: Some(table.clone()), ..args.clone() };
        let result = load_file(&args, &target, &columns[table], file, check_dates, &interrupt).await;
        let remaining = &files[i + 1..];
        if !remaining.is_empty() && (interrupt.graceful.is_cancelled() || !matches!(result, Ok(true))) {
            let names: Vec<String> = remaining.iter().map(|(_, file)| file.display().to_string()).collect();
            term::eprint_line(format_args!("not started: {}", names.join(", ")));
            return result.map(|_| false);
        }
        if !result? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Expands file names and glob patterns, in order.
fn expand(patterns: &[String]) -> Result<Vec<PathBuf>, LoadCommandError> {
    let mut files = Vec::new();
    for pattern in patterns {
        if pattern == "-" || pattern.starts_with(site::SCHEME) || Path::new(pattern).exists() {
            files.push(PathBuf::from(pattern));
            continue;
        }
        let matches = glob::glob(pattern).map_err(|e| LoadCommandError::Message(format!("{pattern}: {e}")))?;
        let before = files.len();
        for file in matches {
            files.push(file.map_err(|e| LoadCommandError::Message(e.to_string()))?);
        }
        if files.len() == before {
            return Err(LoadCommandError::Message(format!("{pattern}: no such file")));
        }
    }
    Ok(files)
}

/// Returns a subquery for the schema in which the session's search path finds a table.
async fn visible_schema(client: &mut atoll_cli::client::Client, table: &str) -> Result<String, LoadCommandError> {
    let name = quote_literal(&atoll_cli::client::quote_ident(table));
    let found = client.query(&format!("SELECT pg_catalog.to_regclass({name})::pg_catalog.oid")).await?;
    let oid = quote_literal(&found.rows.first().and_then(|row| row.get(0)).unwrap_or("0".into()));
    Ok(format!("(SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = {oid})"))
}

async fn table_columns(target: &Target, table: &str) -> Result<Vec<TableColumn>, LoadCommandError> {
    let part = |name: &str| match name.strip_prefix('"').and_then(|n| n.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.to_lowercase(),
    };
    let mut client = target.connect().await?;
    let (schema, name) = match table.split_once('.') {
        Some((schema, name)) => (quote_literal(&part(schema)), part(name)),
        None => (visible_schema(&mut client, &part(table)).await?, part(table)),
    };
    let result = client
        .query_catalog(&format!(
            "SELECT column_name, data_type, is_nullable FROM information_schema.columns \
             WHERE table_name = {} AND table_schema = {schema} ORDER BY ordinal_position",
            quote_literal(&name)
        ))
        .await?;
    client.close().await;
    if result.rows.is_empty() {
        return Err(LoadCommandError::Message(format!(
            "table {table} does not exist in database {}",
            target.database()
        )));
    }
    let text = |row: &atoll_cli::client::Row, i| row.get(i).unwrap_or_default().into_owned();
    let column = |r| TableColumn { name: text(r, 0), data_type: text(r, 1), nullable: text(r, 2) != "NO" };
    Ok(result.rows.iter().map(column).collect())
}

/// Runs work that may block on input in a detached thread, so that it cannot keep the program from exiting.
fn spawn_detached<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, LoadCommandError>> {
    let (sender, receiver) = oneshot::channel();
    // The receiver is gone after a second Ctrl-C.
    std::thread::spawn(move || drop(sender.send(work())));
    async move { receiver.await.map_err(|_| LoadCommandError::Message("reader thread failed".into())) }
}

/// Loads one file and reports the result. Returns false if the load stopped early.
async fn load_file(
    args: &LoadArgs,
    target: &Target,
    columns: &[TableColumn],
    file: &Path,
    check_dates: bool,
    interrupt: &Interrupt,
) -> Result<bool, LoadCommandError> {
    let file_name = if file.as_os_str() == "-" { "stdin".to_owned() } else { file.display().to_string() };
    if file_name.starts_with(site::SCHEME) {
        return site::load(args, target, &file_name, interrupt).await;
    }
    let bytes_read = Arc::new(AtomicU64::new(0));
    let size = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file).map(|m| m.len());
    let path = args.rejects.clone().unwrap_or_else(|| PathBuf::from(format!("{file_name}.rej")));
    let rejects = Arc::new(RejectFile::new(path, args.from_line > 1));
    let counters = Arc::new(Counters { abort: interrupt.immediate.clone(), ..Counters::default() });
    let opening = spawn_detached({
        let (args, columns, file) = (args.clone(), columns.to_vec(), file.to_owned());
        let (bytes_read, counters, rejects) = (bytes_read.clone(), counters.clone(), rejects.clone());
        move || Reader::open(args, columns, &file, check_dates, bytes_read, counters, rejects)
    });
    let opened = tokio::select! {
        opened = opening => opened?,
        () = interrupt.graceful.cancelled() => Err("interrupted before the file was read".into()),
    };
    let reader = opened.map_err(|reason| LoadCommandError::Message(format!("{file_name}: {reason}")))?;
    let unit = reader.unit();

    let progress = Progress::start(&file_name, Measure::Bytes(bytes_read, size), counters.clone());
    let stopper = interrupt.spawn_stop_watcher(counters.clone());
    let (sender, receiver) = mpsc::channel(usize::from(args.jobs));
    let loader = Loader { target: target.clone(), jobs: usize::from(args.jobs), max_errors: args.max_errors };
    let sink: Arc<RejectSink> = {
        let rejects = rejects.clone();
        Arc::new(move |reject: &Reject<'_>| rejects.write(reject))
    };
    let work = tokio::spawn({
        let counters = counters.clone();
        async move { loader.run(receiver, counters, sink).await }
    });
    let reading = spawn_detached(move || reader.pump(&sender));
    let outcome = work.await.map_err(|e| LoadCommandError::Message(format!("loader task failed: {e}")))?;
    let read_result = tokio::select! {
        biased;
        read_result = reading => read_result?,
        () = interrupt.immediate.cancelled() => ReadResult::default(),
    };
    stopper.abort();

    let loaded = counters.loaded.load(Ordering::Acquire);
    let rejected = counters.rejected.load(Ordering::Acquire);
    let untried = counters.untried.load(Ordering::Acquire);
    let summary = progress.finish();
    term::eprint_line(format_args!("{file_name}: {summary}, {} rejected", term::thousands(rejected)));
    rejects.close().map_err(|e| LoadCommandError::File(rejects.path().display().to_string(), e))?;
    if let Some(first) = rejects.first() {
        term::eprint_line(format_args!(
            "{file_name}: rejected rows are in {}; {unit} {first}",
            rejects.path().display()
        ));
    }
    for warning in &read_result.warnings {
        term::eprint_line(format_args!("{file_name}: warning: {warning}"));
    }
    if let Some(failure) = &outcome.failure {
        term::eprint_error(format_args!("{file_name}: {failure}"));
    }
    if let Some(error) = &read_result.error {
        term::eprint_error(format_args!("{file_name}: {error}"));
    }
    if rejected > args.max_errors {
        term::eprint_error(format_args!(
            "{file_name}: stopped after {} (--max-errors {})",
            counted(rejected, "rejected row"),
            args.max_errors
        ));
        if untried > 0 {
            term::eprint_line(format_args!(
                "{untried} rows of the same batches were not tried; they are in the reject file, \
                 and resuming loads them too"
            ));
        }
    }
    let resume_line = if interrupt.immediate.is_cancelled() {
        // Rows that were read but not sent are discarded. Batches are sent in order, so resume after the last one.
        Some(outcome.ranges.iter().map(|part| part.last + 1).max().unwrap_or(args.from_line))
    } else {
        outcome.resume_line.or(read_result.resume_line)
    };
    let is_complete = resume_line.is_none() && outcome.failure.is_none() && rejected <= args.max_errors;
    if !is_complete {
        let report = LoadReport::new(outcome.ranges, resume_line, unit);
        term::eprint_line(format_args!("{file_name}: {}", report.summary(loaded, rejected)));
        if rejected > args.max_errors {
            term::eprint_line(format_args!("{file_name}: first correct the rejected rows, or raise --max-errors"));
        }
        report.advice().iter().for_each(|step| term::eprint_line(format_args!("{file_name}: {step}")));
    }
    Ok(is_complete)
}
