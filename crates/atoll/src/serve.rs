//! `atoll serve`: runs a server in the foreground, from startup to graceful shutdown.
//!
//! A server executes itself again after an error of its disk, or to replace a damaged store, so it needs no supervisor.
//!
//! Invariant: after SIGTERM or Ctrl-C, running statements have `shutdown_grace` to finish. A second signal stops the
//! server immediately. No acknowledged commit is lost in either case, because durability never depends on a clean
//! shutdown.

use atoll_cli::signals::StopSignals;
use std::future::Future;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use crate::logging::{self, FatalLog};
use crate::serve_args::{ServeArgs, unknown_variables};
use atoll_server::config::ServeConfig;
use atoll_server::systemd;
use atoll_server::units::Addresses;
use atoll_server::wiring::{self, RunningServer, StartError};

/// What the process does once its server has stopped.
enum Next {
    Exit(ExitCode),
    Restart,
}

/// Runs the server until it receives a stop signal.
pub async fn run(args: ServeArgs) -> ExitCode {
    let format = args.log_format();
    let (config, (fatal, sender)) = match args.resolve().and_then(|c| logging::init(&c).map(|log| (c, log))) {
        Ok(config_and_log) => config_and_log,
        Err(error) => {
            FatalLog::stderr(format).report(error);
            return ExitCode::from(2);
        }
    };
    let next = serve(&config, &fatal).await;
    atoll_server::audit::finish(&config).await;
    if let Some(sender) = sender {
        sender.finish().await;
    }
    match next {
        Next::Exit(status) => status,
        Next::Restart => {
            fatal.report(format_args!("could not start again: {}", restart()));
            ExitCode::FAILURE
        }
    }
}

/// Replaces this process with the same command. Returns only if that fails.
fn restart() -> io::Error {
    // If an upgrade has replaced the file, Linux can still run the old one.
    let program = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut args = std::env::args_os();
    Command::new(program).arg0(args.next().unwrap_or_default()).args(args).exec()
}

fn after_failed_start(error: &StartError, fatal: &FatalLog) -> Next {
    if let StartError::Damaged(damage) = error {
        tracing::error!(error = %damage, "this node cannot start with its damaged store; restarting to rebuild it");
        return Next::Restart;
    }
    fatal.report(format_args!("cannot start: {error}"));
    Next::Exit(ExitCode::FAILURE)
}

async fn serve(config: &ServeConfig, fatal: &FatalLog) -> Next {
    for variable in unknown_variables() {
        tracing::warn!(variable, "ignoring unknown environment variable; check its spelling");
    }
    let mut signals = match StopSignals::listen() {
        Ok(signals) => signals,
        Err(error) => {
            fatal.report(format_args!("could not install signal handlers: {error}"));
            return Next::Exit(ExitCode::FAILURE);
        }
    };
    systemd::starting();
    let mut server = tokio::select! {
        started = wiring::start(config) => match started {
            Ok(server) => server,
            Err(error) => return after_failed_start(&error, fatal),
        },
        name = signals.next() => {
            tracing::info!(signal = name, "stopped while starting");
            return Next::Exit(ExitCode::SUCCESS);
        }
    };
    let restart_requested = server.restart_requested();
    let signal = tokio::select! {
        // Readiness is reported first, even if a signal is already pending.
        biased;
        never = systemd::serving(server.sql_addr(), server.availability()) => match never {},
        error = announce(&mut server, config) => return after_failed_start(&error, fatal),
        name = signals.next() => Some(name),
        () = restart_requested => None,
    };
    let Some(name) = signal else {
        tracing::warn!("restarting to replace the damaged store of this node, or after an error of its disk");
        return tokio::select! {
            _ = stop(server, config, std::future::pending::<()>()) => Next::Restart,
            _ = signals.next() => Next::Exit(ExitCode::SUCCESS),
        };
    };
    systemd::stopping(config.shutdown_grace.0);
    tracing::info!(signal = name, grace = %config.shutdown_grace, "stopping");
    if stop(server, config, signals.next_distinct()).await {
        tracing::info!("stopped");
    } else {
        tracing::warn!("stopped before all statements finished");
    }
    Next::Exit(ExitCode::SUCCESS)
}

/// Logs that the server is ready, once a node has joined its cluster. Returns only if it cannot join.
async fn announce(server: &mut RunningServer, config: &ServeConfig) -> StartError {
    let sql = server.sql_addr();
    let http = Addresses::from(server.http_addrs());
    if server.is_waiting() {
        tracing::info!(%sql, %http, "listening");
    }
    if let Err(error) = server.until_started().await {
        return error;
    }
    tracing::info!(%sql, %http, data = %config.data.display(), version = env!("CARGO_PKG_VERSION"), "ready");
    std::future::pending().await
}

/// Shuts down `server`. Returns false if the grace period expired or `force` completed first.
pub async fn stop<T>(server: RunningServer, config: &ServeConfig, force: impl Future<Output = T>) -> bool {
    // After the grace period, the server cancels the remaining statements. A node then also leaves its cluster.
    let margin = Duration::from_secs(if config.node_id.is_some() { 10 } else { 1 });
    tokio::select! {
        () = server.shutdown() => true,
        () = tokio::time::sleep(config.shutdown_grace.0 + margin) => false,
        _ = force => false,
    }
}
