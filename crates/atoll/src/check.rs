//! `atoll check`: lists the damaged files in the data directory of a stopped server.

use crate::salvage::{create_scratch, print_error};
use atoll_cli::term;
use atoll_model::{Error, ErrorKind, Result};
use atoll_server::check::{CheckReport, check};
use clap::Args;
use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

/// The exit code if it is unknown whether the directory is damaged.
const EXIT_UNCHECKED: u8 = 2;

#[derive(Args)]
pub struct CheckArgs {
    /// The data directory of a standalone server or of a node, which must be stopped
    #[arg(value_name = "DIR")]
    data: PathBuf,
    /// The directory for a copy of its logs [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

pub async fn run(args: CheckArgs) -> ExitCode {
    let CheckReport { damage, has_unverified_blobs } = match check_directory(&args).await {
        Ok(report) => report,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(EXIT_UNCHECKED);
        }
    };
    let directory = args.data.display();
    if damage.is_empty() {
        term::eprint_line(format_args!("Found no damage in {directory}."));
        return ExitCode::SUCCESS;
    }
    for error in &damage {
        // The exit code has the result even if the output is closed.
        let _ = writeln!(io::stdout(), "{error}");
    }
    term::eprint_line(format_args!("Found damage in {directory} (files: {}).", damage.len()));
    if has_unverified_blobs {
        term::eprint_line("The blobs were not checked, because the store has their checksums.");
    }
    damage.iter().filter_map(Error::hint_text).collect::<BTreeSet<_>>().into_iter().for_each(term::eprint_line);
    ExitCode::FAILURE
}

async fn check_directory(args: &CheckArgs) -> Result<CheckReport> {
    let scratch = create_scratch(args.scratch.clone())?;
    tokio::select! {
        report = check(&args.data, scratch.path()) => report,
        _ = tokio::signal::ctrl_c() => Err(Error::new(ErrorKind::AdminShutdown, "interrupted")),
    }
}
