//! A private S3-compatible object store. Uses SeaweedFS, which `scripts/test` installs where possible, or MinIO.

use crate::process::{Process, tail};
use crate::server::{free_port, loopback};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The timeout for the store to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A bucket in its own private store.
#[derive(Debug)]
pub struct Bucket {
    _process: Process,
    _directory: TempDir,
    address: SocketAddr,
    secret: &'static str,
}

impl Bucket {
    /// Starts a store and creates the bucket. Returns `None` if SeaweedFS is not installed.
    ///
    /// # Errors
    /// If the store does not start. The error includes the end of its log.
    pub fn start() -> io::Result<Option<Self>> {
        let Some(program) = find_seaweedfs() else { return Ok(None) };
        let directory = tempfile::Builder::new().prefix("atoll-s3-").tempdir()?;
        let path = directory.path();
        let keys = r#"{"identities": [{"name": "atoll", "credentials": [{"accessKey": "key", "secretKey": "secret"}], "actions": ["Admin"]}]}"#;
        std::fs::write(path.join("s3.json"), keys)?;
        let address = loopback(free_port()?);
        let mut command = Command::new(program);
        command.args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-filer", "-s3", "-s3.port.iceberg=0"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=100"]);
        for service in ["master", "volume", "filer"] {
            command.arg(format!("-{service}.port={}", free_port()?));
        }
        // By default, each service also listens on its port plus 10,000, which another test may be using.
        for service in ["master", "volume", "filer", "s3"] {
            command.arg(format!("-{service}.port.grpc={}", free_port()?));
        }
        command.arg(format!("-s3.port={}", address.port()));
        command.arg(format!("-s3.config={}", path.join("s3.json").display())).arg(format!("-dir={}", path.display()));
        Self::launch(command, directory, address, "secret").map(Some)
    }

    /// Starts the MinIO server in the directory `programs`, and creates the bucket.
    ///
    /// # Errors
    /// If the store does not start.
    pub fn start_minio(programs: &Path) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-s3-").tempdir()?;
        let mut command = Command::new(programs.join("minio"));
        let address = loopback(free_port()?);
        let secret = "long-secret";
        command.args(["server", "--quiet", "--address", &address.to_string(), "data"]);
        command.envs([("MINIO_ROOT_USER", "key"), ("MINIO_ROOT_PASSWORD", secret)]);
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        Self::launch(command, directory, address, secret)
    }

    fn launch(mut command: Command, directory: TempDir, address: SocketAddr, secret: &'static str) -> io::Result<Self> {
        let path = directory.path();
        let output = File::create(path.join("log"))?;
        let command = command.current_dir(path).env("HOME", path).stdin(Stdio::null());
        let process = Process(command.stdout(output.try_clone()?).stderr(output).spawn()?);
        let bucket = Bucket { _process: process, address, secret, _directory: directory };
        let started = Instant::now();
        // Retry until the store is ready to create the bucket.
        while !bucket.try_create()? {
            if started.elapsed() > STARTUP_TIMEOUT {
                let log = tail(&bucket._directory.path().join("log"));
                return Err(io::Error::other(format!("the object store did not start\n{log}")));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(bucket)
    }

    fn try_create(&self) -> io::Result<bool> {
        let status = Command::new("curl")
            .args(["--silent", "--fail", "--max-time", "10", "--aws-sigv4", "aws:amz:us-east-1:s3"])
            .args(["--user", &format!("key:{}", self.secret), "--request", "PUT", &self.url()])
            .stdout(Stdio::null())
            .status()?;
        Ok(status.success())
    }

    /// Returns the options with the keys.
    pub fn credentials(&self) -> String {
        format!("access_key 'key', secret_key '{}'", self.secret)
    }

    /// Returns the bucket's URL.
    pub fn url(&self) -> String {
        format!("http://{}/films", self.address)
    }

    /// Returns the part of this bucket's `CREATE SITE` statement that follows the site name.
    pub fn definition(&self) -> String {
        format!("ENGINE s3 OPTIONS (url '{}', {})", self.url(), self.credentials())
    }
}

fn find_seaweedfs() -> Option<PathBuf> {
    let configured_path = std::env::var_os("ATOLL_TEST_WEED").map(PathBuf::from);
    let paths = std::env::var_os("PATH").unwrap_or_default();
    configured_path
        .into_iter()
        .chain(std::env::split_paths(&paths).map(|path| path.join("weed")))
        .find(|path| path.exists())
}
