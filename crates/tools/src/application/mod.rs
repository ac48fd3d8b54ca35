//! `atoll up`, `test`, `logs`, `restart`, `down`, `clean`: an application is a folder of SQL files, and a server that runs them.
//!
//! Invariant: all that these commands keep is in the folder's `.atoll`, but for what lies at database servers that sites are placed at.

mod alter;
mod checks;
mod files;
mod folder;
mod logs;
mod process;
mod variables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::placement::{Placement, SiteArg, SiteError};
use atoll_cli::client::ClientError;
use atoll_cli::term;
use atoll_server::config::ServeConfig;
use folder::Folder;

/// Why a command about an application did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ApplicationError {
    /// There is none.
    #[error("no application here: `atoll up DIR` starts the one whose atoll.toml is in DIR")]
    None,
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// `atoll.toml` makes no sense.
    #[error("{path}: {why}")]
    Manifest {
        /// Where it is.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// `--site`, or `[sites]`.
    #[error(transparent)]
    Site(#[from] SiteError),
    /// A site cannot be led to a server any more.
    #[error(
        "site {0} is in the application's own process, and its rows lie there: `atoll clean` begins anew, MOVE FRAGMENT takes them elsewhere"
    )]
    Embedded(String),
    /// The server did not start, or does not stop.
    #[error("{0}")]
    Process(String),
    /// The server is not reached.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A statement of a file was refused.
    #[error("{file}:{line}: {why}")]
    Statement {
        /// The file.
        file: String,
        /// Its line.
        line: usize,
        /// What the server says, or why it was not asked.
        why: String,
    },
    /// The file of checks makes no sense.
    #[error("checks.http:{line}: {why}")]
    Check {
        /// Its line.
        line: usize,
        /// Why.
        why: String,
    },
}

type Result<T> = std::result::Result<T, ApplicationError>;

/// Flags of `atoll up`.
#[derive(Args, Debug)]
pub struct UpArgs {
    /// The application's folder [default: this one, or the one that was started last]
    dir: Option<PathBuf>,
    /// Have a site at a database server instead of in the application's own process (repeatable)
    #[arg(long = "site", value_name = "NAME=URL")]
    sites: Vec<SiteArg>,
}

/// Flags of the commands that only need to know which application is meant.
#[derive(Args, Debug)]
pub struct DirArgs {
    /// The application's folder [default: this one, or the one that was started last]
    dir: Option<PathBuf>,
}

/// Flags of `atoll test`.
#[derive(Args, Debug)]
pub struct TestArgs {
    /// Show the checks of this part alone: what stands before the colon in their titles
    part: Option<String>,
    /// The application's folder [default: this one, or the one that was started last]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Flags of `atoll logs`.
#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Show the lines alone that contain this word
    part: Option<String>,
    /// Go on as lines come, until Ctrl-C
    #[arg(long, short)]
    follow: bool,
    /// The application's folder [default: this one, or the one that was started last]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Starts an application, or brings one that runs up to date.
pub async fn up(args: UpArgs) -> ExitCode {
    ended(match read(args.dir, &args.sites) {
        Ok(application) => start(application).await,
        Err(error) => Err(error),
    })
}

/// All that an application's folder says.
struct Application {
    folder: Folder,
    files: Vec<files::File>,
    /// Where sites are made.
    placement: Placement,
    /// Where the command line wants those that are there already.
    moved: Placement,
    config: ServeConfig,
}

fn read(dir: Option<PathBuf>, sites: &[SiteArg]) -> Result<Application> {
    let folder = Folder::find(dir)?;
    let manifest = folder.manifest()?;
    let files = files::read(&folder, &manifest)?;
    let known = files::sites(&files);
    let (placement, moved) = (manifest.placement(&known, sites)?, Placement::of(sites, &known)?);
    let config = folder.config(&manifest)?;
    Ok(Application { folder, files, placement, moved, config })
}

async fn start(application: Application) -> Result<()> {
    let Application { folder, files, placement, moved, config } = application;
    let began = std::time::Instant::now();
    let (mut client, config) = process::ensure(&folder, config).await?;
    let changes = files::apply(&mut client, &files, &placement, &moved).await?;
    client.close().await;
    folder.remember()?;
    term::say(format_args!("{} is up after {:.1} s, {changes}", folder.name(), began.elapsed().as_secs_f64()));
    for address in config.http_addr.all() {
        term::say(format_args!("  http://{address}"));
    }
    term::say(format_args!("  http://{}/console", config.http_addr.first()));
    term::say(format_args!("  {}", folder::url(&config)));
    Ok(())
}

/// Stops an application, and starts it again.
pub async fn restart(args: DirArgs) -> ExitCode {
    let restarted = async {
        // What would keep it from starting keeps it from being stopped.
        let application = read(args.dir, &[])?;
        process::stop(&application.folder).await?;
        start(application).await
    };
    ended(restarted.await)
}

/// Stops an application; its data stays.
pub async fn down(args: DirArgs) -> ExitCode {
    ended(halt(args.dir).await.map(|_| ()))
}

async fn halt(dir: Option<PathBuf>) -> Result<Folder> {
    let folder = Folder::find(dir)?;
    let what = if process::stop(&folder).await? { "is stopped" } else { "was not running" };
    term::say(format_args!("{} {what}", folder.name()));
    Ok(folder)
}

/// Stops an application, and removes its data.
pub async fn clean(args: DirArgs) -> ExitCode {
    let cleaned = async {
        let folder = halt(args.dir).await?;
        let removed = folder.remove()?;
        term::say(format_args!("{} is removed; what lies elsewhere, as at database servers, stays", removed.display()));
        Ok(())
    };
    ended(cleaned.await)
}

/// Runs an application's checks.
pub async fn test(args: TestArgs) -> ExitCode {
    let passed = async {
        let folder = Folder::find(args.dir)?;
        let config = process::config(&folder)?;
        checks::run(&folder, config.http_addr.first(), args.part.as_deref()).await
    };
    match passed.await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => ended(Err(error)),
    }
}

/// Shows what an application's server has logged.
pub async fn logs(args: LogsArgs) -> ExitCode {
    let shown = async {
        let folder = Folder::find(args.dir)?;
        logs::show(&folder, args.part.as_deref(), args.follow).await
    };
    ended(shown.await)
}

/// The connection string of the application that is meant when nothing is said, if there is one.
pub fn url() -> Option<String> {
    let folder = Folder::find(None).ok()?;
    let config = process::config(&folder).ok()?;
    process::is_running(&folder).ok()?.then(|| folder::connection(&config))
}

fn ended(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            term::fail(error);
            ExitCode::FAILURE
        }
    }
}
