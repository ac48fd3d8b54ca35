//! An application's folder: its `atoll.toml` and the state files of its server.
//!
//! Invariant: a variable's value may be a password, so it is never written to a file that other users can read.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::error::{ApplicationError, Result};
use super::variables::Variables;
use crate::placement::{Placement, SiteArg};
use atoll_server::config::ServeConfig;
use atoll_server::{password, text_file};

const MANIFEST: &str = "atoll.toml";

/// The state directory inside the application's folder.
const STATE_DIR: &str = ".atoll";

/// The contents of `atoll.toml`, before variables are expanded.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// SQL files, in the order in which they are applied.
    files: toml::Value,
    /// URLs of external databases for the sites that the files create. `${NAME}` expands to a variable.
    #[serde(default)]
    sites: BTreeMap<String, String>,
    /// Server settings, in the format of `atoll serve --config`.
    #[serde(default)]
    server: toml::Table,
    /// Variables from the environment, with `.env` as a fallback.
    #[serde(skip)]
    variables: Variables,
}

impl Manifest {
    /// Returns the SQL files in the order in which they are applied.
    pub fn files(&self) -> Result<Vec<PathBuf>> {
        let files = self.variables.expand_list("files", &self.files).map_err(invalid_manifest)?;
        files.try_into().map_err(|e: toml::de::Error| invalid_manifest(format!("files: {}", e.message())))
    }

    /// Returns the placement of the files' sites. Command-line arguments take precedence over the manifest.
    pub fn placement(&self, site_names: &[String], args: &[SiteArg]) -> Result<Placement> {
        let mut site_args = args.to_vec();
        for (name, url) in self.sites.iter().filter(|(name, _)| !args.iter().any(|arg| arg.names_site(name))) {
            let url = self.variables.expand(&format!("sites.{name}"), url).map_err(invalid_manifest)?;
            site_args.push(SiteArg::from(format!("{name}={url}")));
        }
        Ok(Placement::of(&site_args, site_names)?)
    }
}

fn invalid_manifest(reason: String) -> ApplicationError {
    ApplicationError::Manifest { path: MANIFEST.into(), reason }
}

/// An application's folder.
pub struct Folder(PathBuf);

impl Folder {
    /// Finds the named folder. Without a name, uses the current directory, or else the application that was started
    /// last.
    pub fn find(requested_dir: Option<PathBuf>) -> Result<Folder> {
        let has_manifest = |dir: &PathBuf| dir.join(MANIFEST).is_file();
        let manifest_dir = match requested_dir {
            Some(dir) => Some(dir).filter(has_manifest),
            None => Some(PathBuf::from(".")).filter(has_manifest).or_else(|| {
                let last = fs::read_to_string(last_started_path()?).ok()?;
                Some(PathBuf::from(last.trim_end_matches('\n'))).filter(has_manifest)
            }),
        };
        let dir = manifest_dir.ok_or(ApplicationError::None)?;
        let path = fs::canonicalize(&dir).map_err(|source| ApplicationError::File { path: dir, source })?;
        Ok(Folder(path))
    }

    /// Returns the folder's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the application's display name.
    pub fn name(&self) -> String {
        self.0.file_name().map_or_else(|| "the application".into(), |name| name.to_string_lossy().into_owned())
    }

    /// Returns the path of a file in the state directory.
    pub fn state_path(&self, file: &str) -> PathBuf {
        self.0.join(STATE_DIR).join(file)
    }

    /// Reads a file in the application's folder.
    pub fn read(&self, file: &Path) -> Result<String> {
        let path = self.0.join(file);
        text_file::read(&path).map_err(|source| ApplicationError::File { path, source })
    }

    /// Creates the state directory and excludes it from Git.
    pub fn prepare(&self) -> Result<()> {
        self.write(".gitignore", "*\n")
    }

    /// Writes a file in the state directory.
    pub fn write(&self, file: &str, text: &str) -> Result<()> {
        let path = self.state_path(file);
        fs::create_dir_all(self.0.join(STATE_DIR))
            .and_then(|()| fs::write(&path, text))
            .map_err(|source| ApplicationError::File { path, source })
    }

    /// Writes a state file that only its owner may read. Call [`Folder::prepare`] first.
    pub fn write_private(&self, file: &str, text: &str) -> Result<()> {
        let path = self.state_path(file);
        // Remove any existing file, because the permission mode is applied only when a file is created.
        let _ = fs::remove_file(&path);
        let created = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        created
            .and_then(|mut output| output.write_all(text.as_bytes()))
            .map_err(|source| ApplicationError::File { path, source })
    }

    /// Removes the state directory and returns its path.
    pub fn remove(&self) -> Result<PathBuf> {
        let path = self.0.join(STATE_DIR);
        match fs::remove_dir_all(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(ApplicationError::File { path, source })
            }
            _ => Ok(path),
        }
    }

    /// Reads `atoll.toml` and its variables.
    pub fn manifest(&self) -> Result<Manifest> {
        let path = self.0.join(MANIFEST);
        let text = self.read(Path::new(MANIFEST))?;
        let mut manifest: Manifest = toml::from_str(&text).map_err(|e| {
            // The message quotes the offending line.
            let mut reason = e.to_string();
            if reason.contains("${") {
                reason
                    .push_str("HINT: Put each variable in a quoted string, also for a number or boolean: \"${NAME}\".");
            }
            ApplicationError::Manifest { path, reason }
        })?;
        manifest.variables = Variables::read(&self.0.join(".env"));
        Ok(manifest)
    }

    /// Builds the server's configuration. Relative paths are resolved against the application's folder, not the current
    /// directory.
    pub fn config(&self, manifest: &Manifest) -> Result<ServeConfig> {
        let invalid = |reason: String| ApplicationError::Manifest { path: self.0.join(MANIFEST), reason };
        let mut server = manifest.variables.expand_settings(&[], &manifest.server).map_err(invalid)?;
        server.entry("data").or_insert_with(|| toml::Value::String(format!("{STATE_DIR}/data")));
        let mut config: ServeConfig =
            server.try_into().map_err(|e: toml::de::Error| invalid(format!("[server]: {}", e.message())))?;
        config.data = self.0.join(&config.data);
        config.password_file = config.password_file.map(|file| self.0.join(file));
        config.backup_key_file = config.backup_key_file.map(|file| self.0.join(file));
        config.extension_directory = config.extension_directory.map(|directory| self.0.join(directory));
        let ports = config.http_addr.all().iter().chain([&config.sql_addr]).map(|address| address.port());
        if ports.into_iter().any(|port| port == 0) {
            return Err(invalid(
                "[server]: port 0 is not allowed, because an application's ports must be known before it starts"
                    .to_owned(),
            ));
        }
        config.validate().map_err(|e| invalid(format!("[server]: {e}")))?;
        Ok(config)
    }

    /// Records this application as the default for commands that name none.
    pub fn set_as_default(&self) -> Result<()> {
        let Some(path) = last_started_path() else { return Ok(()) };
        let written = path.parent().map_or(Ok(()), fs::create_dir_all);
        written
            .and_then(|()| fs::write(&path, format!("{}\n", self.0.display())))
            .map_err(|source| ApplicationError::File { path, source })
    }
}

/// Returns the URL that clients use to connect to the server.
pub fn url(config: &ServeConfig) -> String {
    format!("postgres://atoll@{}/atoll", config.sql_addr)
}

/// Returns the connection string that the application commands (`atoll up` and others) use. It may contain the server's
/// password, so it must never be displayed.
pub fn connection_string(config: &ServeConfig) -> String {
    let file = config.password_file.as_ref().filter(|_| env::var_os("PGPASSWORD").is_none());
    let password = file.and_then(|file| password::parse_password_file(&fs::read(file).ok()?).ok());
    let password = password.map(|password| password.replace('\\', "\\\\").replace('\'', "\\'"));
    let address = config.sql_addr;
    match password {
        Some(password) => {
            format!("host={} port={} user=atoll dbname=atoll password='{password}'", address.ip(), address.port())
        }
        None => url(config),
    }
}

/// Returns the path of the XDG state file that records the last application started.
fn last_started_path() -> Option<PathBuf> {
    let env_path = |variable: &str| env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = env_path("XDG_STATE_HOME").or_else(|| env_path("HOME").map(|home| home.join(".local/state")))?;
    Some(state.join("atoll/application"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_server_config_from_manifest() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let write = |text: &str| fs::write(dir.path().join(MANIFEST), text).expect("the file is written");
        let config = || {
            let folder = Folder::find(Some(dir.path().to_owned()))?;
            folder.config(&folder.manifest()?)
        };
        assert!(matches!(Folder::find(Some(dir.path().to_owned())), Err(ApplicationError::None)));
        write("files = []\n[server]\nhttp_addr = \"127.0.0.1:8081,127.0.0.1:8083\"\n");
        let read = config().expect("a valid configuration");
        assert_eq!(read.http_addr.all().len(), 2);
        assert!(read.data.ends_with(".atoll/data") && read.data.is_absolute());
        for invalid in [
            "",
            "files = []\nfile = 1",
            "files = []\n[server]\nhttp_adr = \"127.0.0.1:8081\"",
            "files = []\n[server]\nsql_addr = \"127.0.0.1:0\"",
        ] {
            write(invalid);
            assert!(matches!(config(), Err(ApplicationError::Manifest { .. })), "{invalid}");
        }
    }
}
