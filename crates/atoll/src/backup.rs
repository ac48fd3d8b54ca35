//! `atoll backup`: takes a backup through a server, or lists and verifies backups without one.
//!
//! Invariant: `list` and `verify` change nothing in the repository.

use atoll_backup::{
    ListedBackup, Progress, RepositoryStore, Verified, backups_to_verify, list_backups, verify_backups,
};
use atoll_cli::term::{self, thousands};
use atoll_model::{Error, ErrorKind, Repository, Result, SqlType, Value, text};
use atoll_tools::backup::{BucketArgs, CreateArgs, EXIT_USAGE, JobProgress, PROGRESS_INTERVAL, create};
use clap::{Args, Subcommand};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make a running server write a backup
    Create(CreateArgs),
    /// List the backups in a directory or bucket, without a server
    List(RepositoryArgs),
    /// Check every byte of a backup and of the change log after it, without a server
    Verify {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// The ID of the backup [default: the newest]
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        /// Check all backups
        #[arg(long, conflicts_with = "backup")]
        all: bool,
    },
}

#[derive(Args)]
struct RepositoryArgs {
    /// A directory, or the URL of a bucket
    location: String,
    #[command(flatten)]
    options: LocationArgs,
}

impl RepositoryArgs {
    async fn connect(&self) -> Result<RepositoryStore> {
        self.options.open(&self.location).await
    }
}

/// The options of a repository that this process accesses itself.
#[derive(Args)]
pub struct LocationArgs {
    #[command(flatten)]
    bucket: BucketArgs,
    /// The repository is encrypted with the keys in this file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl LocationArgs {
    /// Opens a bucket or a directory, whose path may be relative.
    pub async fn open(&self, url: &str) -> Result<RepositoryStore> {
        let path = std::path::absolute(url).ok().filter(|_| !url.contains("://"));
        let url = path.as_deref().and_then(|path| path.to_str()).unwrap_or(url);
        let mut options = self.bucket.options(url);
        if self.key_file.is_some() {
            options.insert("encrypted".to_owned(), "on".to_owned());
        }
        let repository = Repository::at(url, options)?;
        let objects = atoll_adapters::objects::open_repository(&repository)?;
        objects.check().await?;
        RepositoryStore::open(&repository, objects, self.key_file.as_deref()).await
    }
}

pub async fn run(args: BackupArgs) -> ExitCode {
    let output = match args.command {
        Command::Create(args) => return create(args).await,
        Command::List(repository) => list(&repository).await,
        Command::Verify { repository, backup, all } => verify(&repository, backup.as_deref(), all).await,
    };
    match output {
        Ok(text) if io::stdout().write_all(text.as_bytes()).is_ok() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => report(&error),
    }
}

fn report(error: &Error) -> ExitCode {
    use ErrorKind::{InvalidParameterValue, InvalidPassword, SiteUnavailable};
    term::eprint_error(error);
    error.detail_text().into_iter().chain(error.hint_text()).for_each(term::eprint_line);
    match error.kind() {
        InvalidParameterValue | InvalidPassword | SiteUnavailable => ExitCode::from(EXIT_USAGE),
        _ => ExitCode::FAILURE,
    }
}

async fn list(args: &RepositoryArgs) -> Result<String> {
    let store = args.connect().await?;
    let backups = list_backups(&store).await?;
    if backups.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("repository \"{}\" has no backups", store.name())));
    }
    let header = ["BACKUP", "TAKEN AT", "CLUSTER", "ROWS", "BYTES", "NOTES"].map(str::to_owned);
    let lines = [header].into_iter().chain(backups.into_iter().map(cells)).map(|cells| {
        let [id, time, cluster, rows, bytes, notes] = cells;
        format!("{id:24}  {time:29}  {cluster:16}  {rows:>13}  {bytes:>15}  {notes}").trim_end().to_owned() + "\n"
    });
    Ok(lines.collect())
}

fn cells(listed: ListedBackup) -> [String; 6] {
    let time = |micros| text::to_text(&SqlType::TimestampTz(None), &Value::TimestampTz(micros));
    let salvaged = listed.summary.as_ref().and_then(|backup| backup.salvage.as_ref()).map(|_| "salvaged".to_owned());
    let until = listed.restorable_until.map(|end| format!("restorable until {}", time(end)));
    let notes: Vec<String> = [salvaged, until, listed.problem].into_iter().flatten().collect();
    let [taken_at, cluster, rows, bytes] = listed.summary.map_or_else(Default::default, |backup| {
        [time(backup.taken_at), format!("{:016x}", backup.cluster.0), thousands(backup.rows), thousands(backup.bytes)]
    });
    [listed.id, taken_at, cluster, rows, bytes, notes.join("; ")]
}

async fn verify(args: &RepositoryArgs, id: Option<&str>, all: bool) -> Result<String> {
    let store = args.connect().await?;
    let backups = backups_to_verify(&store, id, all).await?;
    let progress = Progress::default();
    let mut display = JobProgress::new("verify");
    let mut check = Box::pin(verify_backups(&store, backups, &progress));
    let line = |Verified { backup, objects }| {
        format!("{} is intact: {} objects, {} rows\n", backup.id, thousands(objects), thousands(backup.rows))
    };
    loop {
        if let Ok(verified) = tokio::time::timeout(PROGRESS_INTERVAL, &mut check).await {
            return Ok(verified?.into_iter().map(line).collect());
        }
        let report = progress.get();
        display.show(&report.phase, report.rows, report.total_rows, report.bytes);
    }
}
