//! Manages an application's background server process.
//!
//! Invariant: a signal is sent only to the process that was started for this folder. A process ID alone is not
//! sufficient, because it may have been reused.

use std::fs::OpenOptions;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::error::{ApplicationError, Result};
use super::folder::{self, Folder};
use atoll_cli::client::{Client, Target};
use atoll_cli::term;
use atoll_server::config::ServeConfig;

/// The timeout for a server to accept connections or to stop.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// How long a killed process may keep its addresses bound.
const ADDRESS_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The server's configuration file. Its path on the command line identifies the server process.
const CONFIG_FILE: &str = "server.toml";
const PID_FILE: &str = "process";
pub(super) const LOG: &str = "log";

/// Number of log lines shown when the server fails to start.
const LOG_TAIL_LINES: usize = 10;

/// Connects to the application's server, starting it if necessary. Also returns the configuration that the server is
/// running with.
pub(super) async fn ensure_running(folder: &Folder, config: ServeConfig) -> Result<(Client, ServeConfig)> {
    let file = |path, source| ApplicationError::File { path, source };
    let config_text = toml::to_string(&config).map_err(|e| ApplicationError::Process(e.to_string()))?;
    if is_running(folder)? {
        let running = self::config(folder)?;
        if running != config {
            term::eprint_line("[server] has changed; run `atoll restart` to apply it");
        }
        return Ok((wait_for_connection(folder, &running, None).await?, running));
    }
    // Check that the addresses are free. Otherwise another process listening on them would be mistaken for this server.
    for address in config.http_addr.all().iter().chain([&config.sql_addr]) {
        wait_until_address_free(*address).await?;
    }
    folder.prepare()?;
    folder.write_private(CONFIG_FILE, &config_text)?;
    let log = folder.state_path(LOG);
    let output = OpenOptions::new().create(true).append(true).open(&log).map_err(|e| file(log.clone(), e))?;
    let errors = output.try_clone().map_err(|e| file(log, e))?;
    let program = std::env::current_exe().map_err(|e| file("atoll".into(), e))?;
    let mut command = Command::new(program);
    // Remove the `ATOLL_*` variables. They are meant for another server, and would override the configuration file.
    let is_setting = |name: &[u8]| name.starts_with(b"ATOLL_") && !name.starts_with(b"ATOLL_TEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(name.as_encoded_bytes())) {
        command.env_remove(name);
    }
    let child = command
        .args(["serve", "--config"])
        .arg(folder.state_path(CONFIG_FILE))
        .env_remove(atoll_server::systemd::NOTIFY_SOCKET)
        .current_dir(folder.path())
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        // Use a separate process group, so that Ctrl-C in this shell does not stop the server.
        .process_group(0)
        .spawn()
        .map_err(|e| file("atoll serve".into(), e))?;
    folder.write(PID_FILE, &child.id().to_string())?;
    Ok((wait_for_connection(folder, &config, Some(child)).await?, config))
}

/// Waits briefly for an address to become free. A killed process can hold its address for a moment after it has
/// disappeared.
async fn wait_until_address_free(address: SocketAddr) -> Result<()> {
    let deadline = Instant::now() + ADDRESS_RELEASE_TIMEOUT;
    loop {
        match TcpListener::bind(address) {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => {
                let reason =
                    format!("could not bind {address}: {error}; set a different address under [server] in atoll.toml");
                return Err(ApplicationError::Process(reason));
            }
        }
    }
}

/// Returns the configuration of the application's last start, or that of `atoll.toml` if it was never started.
pub(super) fn config(folder: &Folder) -> Result<ServeConfig> {
    let path = folder.state_path(CONFIG_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => toml::from_str(&text).map_err(|e| ApplicationError::Manifest { path, reason: e.to_string() }),
        Err(_) => folder.config(&folder.manifest()?),
    }
}

/// Waits until the server accepts a connection. `child` is the server process if it was just started.
async fn wait_for_connection(
    folder: &Folder,
    config: &ServeConfig,
    mut child: Option<std::process::Child>,
) -> Result<Client> {
    let target = Target::parse(&folder::connection_string(config))?;
    let deadline = Instant::now() + START_STOP_TIMEOUT;
    loop {
        let exit_status = child.as_mut().map(std::process::Child::try_wait);
        if let Some(Ok(Some(status))) = exit_status {
            let log = std::fs::read_to_string(folder.state_path(LOG)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            return Err(ApplicationError::Process(format!("server exited ({status}):\n{last}")));
        }
        match target.connect().await {
            Ok(client) => return Ok(client),
            // Retrying cannot change an error from the server, unless the server is still starting.
            Err(error) if error.sqlstate().is_some_and(|state| state != "57P03") => return Err(error.into()),
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the process ID of the application's server, if it is running.
fn running_pid(folder: &Folder) -> Result<Option<String>> {
    let Ok(id) = std::fs::read_to_string(folder.state_path(PID_FILE)) else { return Ok(None) };
    let arguments = match std::fs::read(format!("/proc/{id}/cmdline")) {
        Ok(arguments) => arguments,
        Err(_) if std::path::Path::new("/proc/self/cmdline").exists() => return Ok(None),
        // `-ww` keeps the output from being truncated to the terminal's width.
        Err(_) => match Command::new("ps").args(["-ww", "-o", "args=", "-p", &id]).stderr(Stdio::null()).output() {
            Ok(output) => output.stdout,
            Err(error) => {
                return Err(ApplicationError::Process(format!("could not run ps to check process {id}: {error}")));
            }
        },
    };
    let config = folder.state_path(CONFIG_FILE);
    Ok(String::from_utf8_lossy(&arguments).contains(&*config.to_string_lossy()).then_some(id))
}

/// Returns true if the application's server is running.
pub(super) fn is_running(folder: &Folder) -> Result<bool> {
    Ok(running_pid(folder)?.is_some())
}

/// Stops the server gracefully and waits for it to exit. Returns false if it was not running.
pub(super) async fn stop(folder: &Folder) -> Result<bool> {
    let Some(id) = running_pid(folder)? else { return Ok(false) };
    let sent = Command::new("kill").args(["-TERM", &id]).status();
    if !sent.as_ref().is_ok_and(std::process::ExitStatus::success) {
        return Err(ApplicationError::Process(format!("could not send SIGTERM to process {id}")));
    }
    let deadline = Instant::now() + START_STOP_TIMEOUT;
    while is_running(folder)? {
        if Instant::now() > deadline {
            return Err(ApplicationError::Process(format!("process {id} did not stop within one minute")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}
