//! `atoll load`: loads files into a table through COPY.
//!
//! Invariant: each row of a file is loaded, written to the reject file, or within the line ranges reported when the
//! load stops. A load can therefore be resumed without losing or duplicating a row.

mod args;
mod blobs;
mod csv_rows;
mod dates;
mod directory;
mod encoding;
mod error;
mod inputs;
mod interrupt;
mod json;
mod layout;
mod numbers;
mod parquet;
mod path_columns;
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
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, oneshot};

pub use args::LoadArgs;
use atoll_cli::client::{ClientError, Target, quote_literal};
use atoll_cli::term;
use error::LoadCommandError;
use inputs::InputFile;
use interrupt::Interrupt;
use layout::{JSON_ARRAY, TEXT_ARRAY, TableColumn};
use pipeline::{Counters, Loader, Reject, RejectSink};
use progress::{Measure, Progress, counted};
use reader::{ReadResult, Reader};
use rejects::RejectFile;
use report::LoadReport;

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
            inputs::expand(&args.files)?.into_iter().map(|file| (table.clone(), file)).collect()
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
            let names: Vec<String> = remaining.iter().map(|(_, file)| file.path.display().to_string()).collect();
            term::eprint_line(format_args!("not started: {}", names.join(", ")));
            return result.map(|_| false);
        }
        if !result? {
            return Ok(false);
        }
    }
    Ok(true)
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
            "SELECT column_name, CASE WHEN udt_name IN ('_json', '_jsonb') THEN '{JSON_ARRAY}' \
             WHEN udt_name IN ('_text', '_varchar', '_bpchar', '_name', '_citext') THEN '{TEXT_ARRAY}' \
             WHEN udt_name IN ('name', 'citext') THEN 'text' ELSE data_type END, \
             is_nullable FROM information_schema.columns \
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
    input: &InputFile,
    check_dates: bool,
    interrupt: &Interrupt,
) -> Result<bool, LoadCommandError> {
    let file = &input.path;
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
        let args = args.clone();
        let columns = columns.to_vec();
        let input = input.clone();
        let bytes_read = bytes_read.clone();
        let counters = counters.clone();
        let rejects = rejects.clone();
        move || Reader::open(args, &columns, &input, check_dates, bytes_read, counters, rejects)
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
