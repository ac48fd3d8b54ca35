//! `atoll backup create` and `atoll restore`: run BACKUP or RESTORE on a server, and show its progress.
//!
//! Invariant: the exit status is 0 only if the server has completed the statement. The statement is never printed,
//! because it may contain credentials.

use crate::sql::{DEFAULT_URL, Format, Printer, Style, next_or_cancel};
use atoll_cli::client::{Client, ClientError, Event, QueryResult, Target, quote_ident, quote_literal};
use atoll_cli::term;
use clap::Args;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The exit status after a usage or connection error.
pub const EXIT_USAGE: u8 = 2;

/// The interval between updates of a [`JobProgress`].
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between lines of progress if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The options of a bucket.
#[derive(Args)]
pub struct BucketArgs {
    /// An option of the bucket, as in CREATE REPOSITORY. The keys default to ATOLL_ACCESS_KEY and ATOLL_SECRET_KEY
    #[arg(short, long = "option", value_name = "NAME=VALUE", value_parser = parse_assignment)]
    options: Vec<(String, String)>,
}

impl BucketArgs {
    /// Returns the options for a URL.
    pub fn options(&self, url: &str) -> BTreeMap<String, String> {
        let mut options: BTreeMap<String, String> = self.options.iter().cloned().collect();
        if url.starts_with("http") && !options.contains_key("metadata_endpoint") {
            for name in ["access_key", "secret_key", "session_token"] {
                if let Ok(value) = std::env::var(format!("ATOLL_{}", name.to_uppercase())) {
                    options.entry(name.to_owned()).or_insert(value);
                }
            }
        }
        options
    }
}

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("expected NAME=VALUE")
}

#[derive(Args)]
struct JobArgs {
    /// The name of a repository, an absolute path on the server, or the URL of a bucket
    location: String,
    #[command(flatten)]
    bucket: BucketArgs,
    /// The server, as a URL or key=value pairs like in psql
    #[arg(long, env = "ATOLL_URL", default_value = DEFAULT_URL, hide_env_values = true)]
    url: String,
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
    /// Print only warnings and errors
    #[arg(short, long)]
    quiet: bool,
}

impl JobArgs {
    fn location(&self) -> String {
        if !self.location.contains('/') {
            return quote_ident(&self.location);
        }
        let options = self.bucket.options(&self.location);
        format!("{}{}", quote_literal(&self.location), option_list("OPTIONS", " ", options))
    }
}

fn option_list(keyword: &str, separator: &str, options: impl IntoIterator<Item = (String, String)>) -> String {
    let entry = |(name, value): (String, String)| format!("{}{separator}{}", quote_ident(&name), quote_literal(&value));
    let entries: Vec<String> = options.into_iter().map(entry).collect();
    if entries.is_empty() { String::new() } else { format!(" {keyword} ({})", entries.join(", ")) }
}

/// Arguments of `atoll backup create`.
#[derive(Args)]
pub struct CreateArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Write all data again, instead of reusing what the repository has
    #[arg(long)]
    full: bool,
    /// Become the writer of a repository that belongs to another cluster, or that was emptied
    #[arg(long)]
    take_over: bool,
}

/// Arguments of `atoll restore`.
#[derive(Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    job: JobArgs,
    /// The ID of the backup [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// The cluster to restore, if the repository has backups of several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Restore the state at this time, using the change log
    #[arg(long, value_name = "TIME")]
    as_of: Option<String>,
    /// Restore only this table
    #[arg(long, value_name = "[SCHEMA.]NAME")]
    table: Option<String>,
    /// The new name of that table
    #[arg(long = "as", value_name = "[SCHEMA.]NAME", requires = "table")]
    new_name: Option<String>,
    /// Store the rows of a site of the backup at another site
    #[arg(long = "site", value_name = "OLD=NEW")]
    sites: Vec<String>,
    /// Accept a backup that atoll salvage has written
    #[arg(long)]
    salvaged: bool,
}

/// Runs `atoll backup create`.
pub async fn create(args: CreateArgs) -> ExitCode {
    let take_over = if args.take_over { ", take_over = true" } else { "" };
    run(&args.job, "backup", &format!("BACKUP TO {} WITH (full = {}{take_over})", args.job.location(), args.full)).await
}

/// Runs `atoll restore`.
pub async fn restore(args: RestoreArgs) -> ExitCode {
    let qualified = |name: String| name.splitn(2, '.').map(quote_ident).collect::<Vec<_>>().join(".");
    let options = [
        ("backup", args.backup),
        ("cluster", args.cluster),
        ("sites", (!args.sites.is_empty()).then(|| args.sites.join(", "))),
        ("salvaged", args.salvaged.then(|| "true".to_owned())),
    ];
    let clauses = [
        args.table.map(|name| format!(" TABLE {}", qualified(name))),
        args.new_name.map(|name| format!(" AS {}", qualified(name))),
        Some(format!(" FROM {}", args.job.location())),
        args.as_of.map(|time| format!(" AS OF {}", quote_literal(&time))),
        Some(option_list("WITH", " = ", options.into_iter().filter_map(|(name, value)| Some((name.into(), value?))))),
    ];
    run(&args.job, "restore", &format!("RESTORE{}", clauses.into_iter().flatten().collect::<String>())).await
}

async fn run(args: &JobArgs, kind: &str, statement: &str) -> ExitCode {
    let outcome = async {
        let target = Target::parse(&args.url)?;
        let mut client = target.connect().await?;
        let watcher = async {
            // Without a second connection, the statement runs without a progress bar.
            if !args.quiet {
                let _ = watch(&target, kind).await;
            }
            std::future::pending().await
        };
        let mut messages = vec![];
        let result = tokio::select! {
            result = execute(&mut client, statement, &mut messages) => result,
            never = watcher => never,
        };
        messages.iter().for_each(|message| term::eprint_line(message.trim_end()));
        client.close().await;
        result
    };
    match outcome.await {
        Ok(Some(result)) => {
            if !args.quiet
                && let Err(error) = print(args.format, result)
            {
                term::eprint_error(error);
            }
            ExitCode::SUCCESS
        }
        Ok(None) => ExitCode::FAILURE,
        Err(error) => {
            term::eprint_error(error);
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Returns the statement's result, or `None` if it has failed. Collects its notices and errors in `messages`.
async fn execute(
    client: &mut Client,
    sql: &str,
    messages: &mut Vec<String>,
) -> Result<Option<QueryResult>, ClientError> {
    let mut result = QueryResult { columns: vec![], rows: vec![], tag: String::new() };
    let mut has_failed = false;
    client.send(sql).await?;
    loop {
        let event = next_or_cancel(client).await?;
        has_failed |= matches!(event, Event::Error(_));
        match event {
            Event::Columns(columns) => result.columns = columns,
            Event::Row(row) => result.rows.push(row),
            Event::Error(mut message) | Event::Notice(mut message) => {
                message.position = None;
                messages.push(message.render(""));
            }
            Event::Ready => return Ok((!has_failed).then_some(result)),
            _ => {}
        }
    }
}

fn print(format: Format, result: QueryResult) -> io::Result<()> {
    let style = Style { format, expanded: matches!(format, Format::Aligned), tuples_only: false, null: String::new() };
    let out = &mut io::stdout().lock();
    let mut printer = Printer::begin(&style, result.columns, out)?;
    result.rows.iter().try_for_each(|row| printer.row(row, out))?;
    printer.end(out).map(drop)
}

/// Shows the progress of the user's newest running job of a kind.
async fn watch(target: &Target, kind: &str) -> Result<(), ClientError> {
    let mut client = target.connect().await?;
    let mut progress = JobProgress::new(kind);
    let query = format!(
        "SELECT phase, rows, total_rows, bytes FROM atoll.backup_jobs \
         WHERE kind = '{kind}' AND state = 'running' AND started_by = current_user ORDER BY id DESC LIMIT 1"
    );
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        if let Some(row) = client.query_catalog(&query).await?.rows.first() {
            let number = |column| row.get(column).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
            progress.show(&row.get(0).unwrap_or_default(), number(1), number(2), number(3));
        }
    }
}

/// A progress bar on a terminal, and otherwise an occasional line. It disappears when it is dropped.
pub struct JobProgress {
    bar: ProgressBar,
    last_line: Instant,
}

impl JobProgress {
    /// Creates a display with a label.
    pub fn new(label: &str) -> Self {
        let bar = ProgressBar::new(1).with_prefix(label.to_owned()).with_finish(ProgressFinish::AndClear);
        if let Ok(style) = ProgressStyle::with_template("{prefix} {bar:20} {percent:>3}% {eta:>3} left {wide_msg}") {
            bar.set_style(style.progress_chars("━╸─"));
        }
        JobProgress { bar, last_line: Instant::now() }
    }

    /// Shows the current state.
    pub fn show(&mut self, phase: &str, rows: u64, total_rows: u64, bytes: u64) {
        let message = format!("{} rows, {}, {phase}", term::thousands(rows), HumanBytes(bytes));
        if self.bar.is_hidden() && self.last_line.elapsed() >= LINE_INTERVAL {
            term::eprint_line(format_args!("{}: {message}", self.bar.prefix()));
            self.last_line = Instant::now();
        }
        self.bar.set_length(total_rows.max(1));
        self.bar.set_position(rows);
        self.bar.set_message(message);
    }
}
