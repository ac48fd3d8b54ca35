//! An application's server, which runs in the background.
//!
//! Invariant: a signal is sent to nobody but the process that was started for this folder: a number alone may by now be somebody else's.

use std::fs::OpenOptions;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::folder::{self, Folder};
use super::{ApplicationError, Result};
use atoll_cli::client::{Client, Target};
use atoll_cli::term;
use atoll_server::config::ServeConfig;

/// How long a server may take to answer, or to stop.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(30);

/// How long a killed process may keep its addresses.
const DYING: Duration = Duration::from_secs(2);

/// The server's configuration, by which its process is known.
const CONFIG: &str = "server.toml";
const PROCESS: &str = "process";
pub(super) const LOG: &str = "log";

/// Lines of the log that are shown when the server does not start.
const LAST_LINES: usize = 10;

/// A connection to the application's server, which is started if it does not run, and the configuration that it has.
pub(super) async fn ensure(folder: &Folder, config: ServeConfig) -> Result<(Client, ServeConfig)> {
    let file = |path, source| ApplicationError::File { path, source };
    let written = toml::to_string(&config).map_err(|e| ApplicationError::Process(e.to_string()))?;
    if is_running(folder)? {
        let running = self::config(folder)?;
        if running != config {
            term::say("[server] has changed: `atoll restart` makes it count");
        }
        return Ok((answering(folder, &running, None).await?, running));
    }
    // Whoever has them would be taken for this server.
    for address in config.http_addr.all().iter().chain([&config.sql_addr]) {
        until_free(*address).await?;
    }
    folder.prepare()?;
    folder.write_private(CONFIG, &written)?;
    let log = folder.kept(LOG);
    let output = OpenOptions::new().create(true).append(true).open(&log).map_err(|e| file(log.clone(), e))?;
    let errors = output.try_clone().map_err(|e| file(log, e))?;
    let program = std::env::current_exe().map_err(|e| file("atoll".into(), e))?;
    let mut command = Command::new(program);
    // They would count more than the file, and are meant for another server.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ATOLL_")) {
        command.env_remove(name);
    }
    let child = command
        .args(["serve", "--config"])
        .arg(folder.kept(CONFIG))
        .env_remove(atoll_server::systemd::NOTIFY_SOCKET)
        .current_dir(folder.path())
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        // A Ctrl-C in this shell is not meant for it.
        .process_group(0)
        .spawn()
        .map_err(|e| file("atoll serve".into(), e))?;
    folder.write(PROCESS, &child.id().to_string())?;
    Ok((answering(folder, &config, Some(child)).await?, config))
}

/// Waits for a moment until nobody listens at an address: one who was killed keeps it for a little longer than its process is seen.
async fn until_free(address: SocketAddr) -> Result<()> {
    let deadline = Instant::now() + DYING;
    loop {
        match TcpListener::bind(address) {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
            Err(error) => {
                let why = format!("{address}: {error}. [server] in atoll.toml takes other addresses");
                return Err(ApplicationError::Process(why));
            }
        }
    }
}

/// The configuration with which the application was started last; that of `atoll.toml` if it never was.
pub(super) fn config(folder: &Folder) -> Result<ServeConfig> {
    let path = folder.kept(CONFIG);
    match std::fs::read_to_string(&path) {
        Ok(text) => toml::from_str(&text).map_err(|e| ApplicationError::Manifest { path, why: e.to_string() }),
        Err(_) => folder.config(&folder.manifest()?),
    }
}

/// Waits until the server answers. `child`: it was started just now.
async fn answering(folder: &Folder, config: &ServeConfig, mut child: Option<std::process::Child>) -> Result<Client> {
    let target = Target::parse(&folder::connection(config))?;
    let deadline = Instant::now() + PATIENCE;
    loop {
        let ended = child.as_mut().map(std::process::Child::try_wait);
        if let Some(Ok(Some(status))) = ended {
            let log = std::fs::read_to_string(folder.kept(LOG)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n");
            return Err(ApplicationError::Process(format!("the server has ended ({status}):\n{last}")));
        }
        match target.connect().await {
            Ok(client) => return Ok(client),
            // It answers, and will say the same again, unless it is still starting.
            Err(error) if error.sqlstate().is_some_and(|state| state != "57P03") => return Err(error.into()),
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The process of the application's server, if it runs.
fn process(folder: &Folder) -> Result<Option<String>> {
    let Ok(id) = std::fs::read_to_string(folder.kept(PROCESS)) else { return Ok(None) };
    let arguments = match std::fs::read(format!("/proc/{id}/cmdline")) {
        Ok(arguments) => arguments,
        Err(_) if std::path::Path::new("/proc/self/cmdline").exists() => return Ok(None),
        // Wide, or it would be cut at the terminal's width.
        Err(_) => match Command::new("ps").args(["-ww", "-o", "args=", "-p", &id]).stderr(Stdio::null()).output() {
            Ok(shown) => shown.stdout,
            Err(error) => {
                return Err(ApplicationError::Process(format!("ps does not tell whether process {id} runs: {error}")));
            }
        },
    };
    let config = folder.kept(CONFIG);
    Ok(String::from_utf8_lossy(&arguments).contains(&*config.to_string_lossy()).then_some(id))
}

/// Whether the application's server runs.
pub(super) fn is_running(folder: &Folder) -> Result<bool> {
    Ok(process(folder)?.is_some())
}

/// Has the server stop in order, and waits for it; false: it did not run.
pub(super) async fn stop(folder: &Folder) -> Result<bool> {
    let Some(id) = process(folder)? else { return Ok(false) };
    let sent = Command::new("kill").args(["-TERM", &id]).status();
    if !sent.as_ref().is_ok_and(std::process::ExitStatus::success) {
        return Err(ApplicationError::Process(format!("process {id} cannot be told to stop")));
    }
    let deadline = Instant::now() + PATIENCE;
    while is_running(folder)? {
        if Instant::now() > deadline {
            return Err(ApplicationError::Process(format!("process {id} has not stopped after a minute")));
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(true)
}
