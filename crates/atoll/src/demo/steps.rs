//! The steps that all variants of the demo share: splitting scripts, loading tables and showing queries.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_cli::client::{Client, ClientError, QueryResult, Target};
use atoll_cli::news::{self, Scale, Table};
use atoll_cli::term;
use atoll_server::config::ConfigError;
use atoll_server::wiring::StartError;
use atoll_tools::load::pipeline::{Batch, Counters, LoadError, Loader, Reject, RejectSink};
use atoll_tools::load::progress::{Measure, Progress};
use atoll_tools::placement::SiteError;
use atoll_tools::sql::{Format, Piece, Printer, Splitter, Style};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::nodes::NodeError;

/// Number of parallel load connections.
pub(super) const JOBS: usize = 2;
/// Maximum number of result rows shown.
const SHOWN_ROWS: usize = 10;

/// An error that ends the demo.
#[derive(Debug, thiserror::Error)]
pub(super) enum DemoError {
    #[error(transparent)]
    Site(#[from] SiteError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("could not start the server: {0}")]
    Start(#[from] StartError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("{action}: {source}")]
    Statement { action: String, source: ClientError },
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("could not load {table}: {source}")]
    Load { table: &'static str, source: LoadError },
    #[error("{0} contains an incompletely loaded demo; remove the directory and start again")]
    HalfLoaded(String),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Generates a table and loads it, through the same pipeline as `atoll load`.
async fn copy_table(
    table: Table,
    scale: Scale,
    target: &Target,
    jobs: usize,
    counters: Arc<Counters>,
) -> Result<(), LoadError> {
    let (sender, receiver) = mpsc::channel(jobs);
    let stop = counters.clone();
    let generator = tokio::task::spawn_blocking(move || {
        for news::Batch { data, ends, lines } in table.batches(scale) {
            let batch = Batch { statement: table.copy_statement(), data, ends, lines, raw: None };
            let stopped = stop.stop.load(std::sync::atomic::Ordering::Acquire);
            if stopped || sender.blocking_send(batch).is_err() {
                return;
            }
        }
    });
    let rejected: Arc<Mutex<Option<String>>> = Arc::default();
    let sink: Arc<RejectSink> = {
        let rejected = rejected.clone();
        Arc::new(move |r: &Reject<'_>| {
            rejected.lock().get_or_insert_with(|| format!("row {}: {} (SQLSTATE {})", r.line, r.reason, r.sqlstate));
            Ok(())
        })
    };
    let loader = Loader { target: target.clone(), jobs, max_errors: 0 };
    let outcome = loader.run(receiver, counters, sink).await;
    // The generator cannot fail, and it stops when the loader does.
    let _ = generator.await;
    if let Some(failure) = outcome.failure {
        return Err(failure);
    }
    match rejected.lock().take() {
        Some(row) => Err(LoadError::RowRejected(row)),
        None => Ok(()),
    }
}

pub(super) async fn load_table(table: Table, scale: Scale, target: &Target, jobs: usize) -> Result<(), DemoError> {
    let counters = Arc::new(Counters::default());
    let progress = Progress::start(table.name(), Measure::Rows(table.rows(scale)), counters.clone());
    let copied = copy_table(table, scale, target, jobs, counters).await;
    let summary = progress.finish();
    copied.map_err(|source| DemoError::Load { table: table.name(), source })?;
    report(table.name(), &summary);
    Ok(())
}

pub(super) fn report(label: &str, text: &str) {
    term::eprint_line(format_args!("  {label:<14} {text}"));
}

pub(super) fn rows_in(rows: u64, elapsed: Duration) -> String {
    format!("{} rows in {:.2} s", term::thousands(rows), elapsed.as_secs_f64())
}

/// Runs the example queries, and prints each one's result, duration and plan.
pub(super) async fn run_queries(client: &mut Client, queries: &str) -> Result<(), DemoError> {
    let colour = term::supports_colour(&io::stdout());
    let style = Style { format: Format::Aligned, expanded: false, tuples_only: false, null: String::new() };
    let mut out = io::stdout().lock();
    for (title, sql) in statements(queries) {
        let fail = |source| DemoError::Statement { action: title.clone(), source };
        writeln!(out, "\n{}", term::bold(&title, colour))?;
        for line in sql.lines() {
            writeln!(out, "  {line}")?;
        }
        writeln!(out)?;
        let (result, first_ms) = timed(client, &sql).await.map_err(fail)?;
        let (_, second_ms) = timed(client, &sql).await.map_err(fail)?;
        let mut printer = Printer::begin(&style, result.columns.clone(), &mut out)?;
        for row in result.rows.iter().take(SHOWN_ROWS) {
            printer.row(row, &mut out)?;
        }
        printer.end(&mut out)?;
        writeln!(
            out,
            "{:.1} ms, {:.1} ms on the second run. The plan shows the work sent to each site:",
            first_ms, second_ms
        )?;
        let plan = client.query(&format!("EXPLAIN {sql}")).await.map_err(fail)?;
        for line in plan.rows.iter().filter_map(|r| r.get(0)) {
            writeln!(out, "{}", term::dim(format_args!("    {line}"), colour))?;
        }
    }
    writeln!(out)?;
    out.flush()?;
    Ok(())
}

async fn timed(client: &mut Client, sql: &str) -> Result<(QueryResult, f64), ClientError> {
    let start = Instant::now();
    let result = client.query(sql).await?;
    Ok((result, start.elapsed().as_secs_f64() * 1e3))
}

/// Splits a script into statements, each with the comment lines that precede it.
pub(super) fn statements(script: &str) -> Vec<(String, String)> {
    let mut splitter = Splitter::default();
    let mut title = String::new();
    let mut parsed = Vec::new();
    for line in script.lines() {
        if splitter.is_empty() && line.trim().is_empty() {
            title.clear();
        }
        if let Some(comment) = line.strip_prefix("-- ").filter(|_| splitter.is_empty()) {
            title.push_str(if title.is_empty() { "" } else { " " });
            title.push_str(comment);
            continue;
        }
        for piece in splitter.push(line) {
            if let Piece::Statement(sql, _) = piece {
                let sql = sql.trim_end_matches(';').to_owned();
                parsed.push((std::mem::take(&mut title), sql));
            }
        }
    }
    parsed
}
