//! `atoll up`, `test`, `logs`, `restart`, `down` and `clean`. An application is a folder of SQL files and a server that
//! runs them.
//!
//! Invariant: these commands store all application state in the folder's `.atoll` directory, except for the data of
//! sites in external databases.

mod alter;
mod checks;
mod error;
mod files;
mod folder;
mod logs;
mod process;
mod variables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::placement::{Placement, SiteArg};
use atoll_cli::term;
use atoll_server::config::ServeConfig;
pub use error::ApplicationError;
use error::Result;
use folder::Folder;

/// Arguments of `atoll up`.
#[derive(Args, Debug)]
pub struct UpArgs {
    /// The application's folder [default: the current directory, or the last application started]
    dir: Option<PathBuf>,
    /// Store a site in an external database instead of in the application's process (repeatable)
    #[arg(long = "site", value_name = "NAME=URL")]
    sites: Vec<SiteArg>,
}

/// Arguments of the commands that only take an application's folder.
#[derive(Args, Debug)]
pub struct DirArgs {
    /// The application's folder [default: the current directory, or the last application started]
    dir: Option<PathBuf>,
}

/// Arguments of `atoll test`.
#[derive(Args, Debug)]
pub struct TestArgs {
    /// Show only the checks of this part (the text before the colon in a check's title)
    part: Option<String>,
    /// The application's folder [default: the current directory, or the last application started]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Arguments of `atoll logs`.
#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Show only lines that contain this text
    part: Option<String>,
    /// Keep printing new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,
    /// The application's folder [default: the current directory, or the last application started]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Starts an application, or applies file changes to a running one.
pub async fn up(args: UpArgs) -> ExitCode {
    exit_code(match load_application(args.dir, &args.sites) {
        Ok(application) => start(application).await,
        Err(error) => Err(error),
    })
}

/// An application as loaded from its folder.
struct Application {
    folder: Folder,
    files: Vec<files::File>,
    /// The placement of sites that will be created.
    placement: Placement,
    /// The placement that the command line requests for existing sites.
    redirects: Placement,
    config: ServeConfig,
}

fn load_application(dir: Option<PathBuf>, sites: &[SiteArg]) -> Result<Application> {
    let folder = Folder::find(dir)?;
    let manifest = folder.manifest()?;
    let files = files::read(&folder, &manifest)?;
    let site_names = files::sites(&files);
    let placement = manifest.placement(&site_names, sites)?;
    let redirects = Placement::of(sites, &site_names)?;
    let config = folder.config(&manifest)?;
    Ok(Application { folder, files, placement, redirects, config })
}

async fn start(application: Application) -> Result<()> {
    let Application { folder, files, placement, redirects, config } = application;
    let started_at = std::time::Instant::now();
    let (mut client, config) = process::ensure_running(&folder, config).await?;
    let changes = files::apply(&mut client, &files, &placement, &redirects).await?;
    client.close().await;
    folder.set_as_default()?;
    term::eprint_line(format_args!(
        "{} is up after {:.1} s, {changes}",
        folder.name(),
        started_at.elapsed().as_secs_f64()
    ));
    for address in config.http_addr.all() {
        term::eprint_line(format_args!("  http://{address}"));
    }
    term::eprint_line(format_args!("  http://{}/console", config.http_addr.first()));
    term::eprint_line(format_args!("  {}", folder::url(&config)));
    Ok(())
}

/// Restarts an application.
pub async fn restart(args: DirArgs) -> ExitCode {
    let restarted = async {
        // Read the files first, so that an application that could not start again is not stopped.
        let application = load_application(args.dir, &[])?;
        process::stop(&application.folder).await?;
        start(application).await
    };
    exit_code(restarted.await)
}

/// Stops an application and keeps its data.
pub async fn down(args: DirArgs) -> ExitCode {
    exit_code(stop_application(args.dir).await.map(|_| ()))
}

async fn stop_application(dir: Option<PathBuf>) -> Result<Folder> {
    let folder = Folder::find(dir)?;
    let state = if process::stop(&folder).await? { "is stopped" } else { "was not running" };
    term::eprint_line(format_args!("{} {state}", folder.name()));
    Ok(folder)
}

/// Stops an application and removes its data.
pub async fn clean(args: DirArgs) -> ExitCode {
    let cleaned = async {
        let folder = stop_application(args.dir).await?;
        let removed = folder.remove()?;
        term::eprint_line(format_args!("removed {}; data in external databases was not removed", removed.display()));
        Ok(())
    };
    exit_code(cleaned.await)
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
        Err(error) => exit_code(Err(error)),
    }
}

/// Shows an application's server log.
pub async fn logs(args: LogsArgs) -> ExitCode {
    let shown = async {
        let folder = Folder::find(args.dir)?;
        logs::show(&folder, args.part.as_deref(), args.follow).await
    };
    exit_code(shown.await)
}

/// Returns the connection string of the default application, if it is running.
pub fn url() -> Option<String> {
    let folder = Folder::find(None).ok()?;
    let config = process::config(&folder).ok()?;
    process::is_running(&folder).ok()?.then(|| folder::connection_string(&config))
}

fn exit_code(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            term::eprint_error(error);
            ExitCode::FAILURE
        }
    }
}
