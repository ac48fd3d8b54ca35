//! A private PgBouncer in front of a private PostgreSQL server. PgBouncer forwards only a few of a client's startup
//! parameters.

use crate::process::{Process, server_account};
use crate::server::{Server, free_port, loopback};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A PgBouncer in session pooling mode.
#[derive(Debug)]
pub struct PgBouncer {
    _process: Process,
    _directory: TempDir,
    address: SocketAddr,
}

impl PgBouncer {
    /// Starts a PgBouncer in front of `server`.
    ///
    /// # Errors
    /// If PgBouncer is not installed or does not start.
    pub fn to(server: &dyn Server) -> io::Result<Self> {
        let mut directories = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect::<Vec<_>>();
        // Debian's package installs PgBouncer in a directory that is only on root's PATH.
        directories.push("/usr/sbin".into());
        let program = directories.iter().map(|directory| directory.join("pgbouncer")).find(|file| file.exists());
        let program: PathBuf = program.ok_or_else(|| io::Error::other("no PgBouncer found"))?;
        let directory = tempfile::Builder::new().prefix("atoll-pgbouncer-").tempdir()?;
        let address = loopback(free_port()?);
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={} user={}\n[pgbouncer]\nlisten_addr=127.0.0.1\nlisten_port={}\n\
             unix_socket_dir=\nauth_type=any\npool_mode=session\nignore_startup_parameters=options\n",
            server.address().port(),
            server.user(),
            address.port()
        );
        std::fs::write(directory.path().join("settings"), settings)?;
        let log = File::create(directory.path().join("log"))?;
        let mut command = Command::new(program);
        if let Some((uid, gid)) = server_account()? {
            std::os::unix::fs::chown(directory.path(), Some(uid), Some(gid))?;
            command.uid(uid).gid(gid);
        }
        command.current_dir(directory.path()).arg("settings").stdin(Stdio::null());
        let process = Process::of(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        let deadline = Instant::now() + Duration::from_secs(30);
        while TcpStream::connect(address).is_err() {
            if Instant::now() > deadline {
                return Err(io::Error::other(std::fs::read_to_string(directory.path().join("log"))?));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(PgBouncer { _process: process, _directory: directory, address })
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}
