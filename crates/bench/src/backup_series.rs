//! Takes a full backup of a server, and then incremental ones.
//!
//! PostgreSQL's next backup needs only the manifest of the previous one, so its other files are removed at once.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use atoll_cli::client::quote_literal;
use tempfile::TempDir;

use crate::deployment::Deployment;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::query_values;
use crate::servers::Server;
use crate::{disk, program};

/// The first version of PostgreSQL with incremental backups.
const INCREMENTAL_SINCE: u32 = 170_000;
const MANIFEST: &str = "backup_manifest";

/// What one backup has cost.
pub struct BackupCost {
    pub duration: Duration,
    pub written_bytes: u64,
}

/// The backups of one system.
pub struct BackupSeries {
    directory: TempDir,
    pg_basebackup: PathBuf,
    is_incremental: bool,
}

impl BackupSeries {
    /// Creates an empty series. `bin` has PostgreSQL's programs.
    pub fn new(bin: &Path) -> Result<Self, BenchError> {
        let directory = TempDir::with_prefix("atoll-bench-backups-")?;
        Ok(Self { directory, pg_basebackup: bin.join("pg_basebackup"), is_incremental: false })
    }

    /// Prepares a system for incremental backups. Returns false if it has none.
    pub async fn make_incremental(&mut self, deployment: &Deployment) -> Result<bool, BenchError> {
        if deployment.system.is_postgres() {
            let primary = deployment.first();
            let version = query_values(primary, "SHOW server_version_num").await?.concat();
            if version.parse::<u32>().map_err(unexpected)? < INCREMENTAL_SINCE {
                return Ok(false);
            }
            query_values(primary, "ALTER SYSTEM SET summarize_wal = on").await?;
            query_values(primary, "SELECT pg_reload_conf()").await?;
        }
        self.is_incremental = true;
        Ok(true)
    }

    /// Takes the next backup.
    pub async fn take(&self, deployment: &Deployment) -> Result<BackupCost, BenchError> {
        if deployment.system.is_postgres() {
            return self.take_base_backup(deployment.first()).await;
        }
        let bytes_before = disk::used_bytes(self.directory.path());
        let started = Instant::now();
        query_values(deployment.first(), &format!("BACKUP TO {}", self.location())).await?;
        let duration = started.elapsed();
        Ok(BackupCost { duration, written_bytes: disk::used_bytes(self.directory.path()).saturating_sub(bytes_before) })
    }

    /// Fails unless Atoll can read its last backup.
    pub async fn verify(&self, deployment: &Deployment) -> Result<(), BenchError> {
        if !deployment.system.is_postgres() {
            query_values(deployment.first(), &format!("VERIFY BACKUP IN {}", self.location())).await?;
        }
        Ok(())
    }

    fn location(&self) -> String {
        quote_literal(&self.directory.path().to_string_lossy())
    }

    async fn take_base_backup(&self, primary: &Server) -> Result<BackupCost, BenchError> {
        let copy = self.directory.path().join("copy");
        let manifest = self.directory.path().join(MANIFEST);
        let mut command = Command::new(&self.pg_basebackup);
        command.args(["-h", "127.0.0.1", "-U", "atoll", "-p", &primary.port.to_string(), "--checkpoint=fast"]);
        command.arg("-D").arg(&copy);
        if self.is_incremental && manifest.exists() {
            command.arg("--incremental").arg(&manifest);
        }
        let started = Instant::now();
        program::run(command).await?;
        let cost = BackupCost { duration: started.elapsed(), written_bytes: disk::used_bytes(&copy) };
        fs::rename(copy.join(MANIFEST), manifest)?;
        fs::remove_dir_all(copy)?;
        Ok(cost)
    }
}
