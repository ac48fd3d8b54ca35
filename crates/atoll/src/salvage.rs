//! `atoll salvage`: writes a backup from what remains of a cluster that has lost its majority.
//!
//! Invariant: the copies of the data directories are private to the user, and are removed even after an interrupt.

use crate::backup::LocationArgs;
use atoll_backup::Progress;
use atoll_cli::term::{self, thousands};
use atoll_model::{Error, ErrorKind, Result};
use atoll_server::salvage::{SalvageReport, salvage};
use atoll_tools::backup::{JobProgress, PROGRESS_INTERVAL};
use clap::Args;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use tempfile::TempDir;

/// The exit code for a backup with missing, damaged or outdated fragments.
const EXIT_INCOMPLETE: u8 = 3;

#[derive(Args)]
pub struct SalvageArgs {
    /// The data directories of the surviving nodes, which must be stopped
    #[arg(long, value_name = "DIR", required = true, num_args = 1..)]
    data: Vec<PathBuf>,
    /// The directory, or the URL of the bucket, that receives the backup
    #[arg(long, value_name = "URL")]
    to: String,
    /// The directory for copies of the data directories [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    location: LocationArgs,
}

pub async fn run(args: SalvageArgs) -> ExitCode {
    let SalvageReport { backup, incomplete_fragments, is_complete } = match write_backup(&args).await {
        Ok(report) => report,
        Err(error) => {
            print_error(&error);
            return ExitCode::FAILURE;
        }
    };
    backup.salvage.iter().flatten().for_each(|problem| term::eprint_line(format_args!("warning: {problem}")));
    term::eprint_line(format_args!(
        "Wrote backup {} (tables: {}, rows: {}, incomplete fragments: {incomplete_fragments}).\n\
         It may contain partial transactions. Load it into a new cluster with RESTORE ... WITH (salvaged = true).",
        backup.id,
        backup.tables,
        thousands(backup.rows)
    ));
    if is_complete { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INCOMPLETE) }
}

async fn write_backup(args: &SalvageArgs) -> Result<SalvageReport> {
    let repository = args.location.open(&args.to).await?;
    let scratch = create_scratch(args.scratch.clone())?;
    let progress = Progress::default();
    let mut display = JobProgress::new("salvage");
    let mut work = Box::pin(salvage(&args.data, scratch.path(), &repository, &progress));
    let mut interrupt = Box::pin(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = &mut interrupt => return Err(Error::new(ErrorKind::AdminShutdown, "interrupted")),
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let report = progress.get();
                display.show(&report.phase, report.rows, report.total_rows, report.bytes);
            }
        }
    }
}

/// Creates a private directory in `parent`, or else in the system's temporary directory.
pub(crate) fn create_scratch(parent: Option<PathBuf>) -> Result<TempDir> {
    tempfile::Builder::new()
        .prefix("atoll-salvage-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent.unwrap_or_else(std::env::temp_dir))
        .map_err(|error| Error::new(ErrorKind::Io, format!("could not create a scratch directory: {error}")))
}

pub(crate) fn print_error(error: &Error) {
    term::eprint_error(error.message());
    error.detail_text().into_iter().chain(error.hint_text()).for_each(term::eprint_line);
}
