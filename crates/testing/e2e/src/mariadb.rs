//! A private MariaDB server in a temporary directory, listening on a free loopback port. It is stopped and removed on
//! drop, even if the test panics. If `ATOLL_TEST_MYSQL` names the directory of MySQL's binaries, MySQL is used instead.

use crate::process::{Process, server_account, tail};
use crate::server::free_port;
use std::fs::File;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The user that has all privileges.
pub const USER: &str = "app";

/// The user's password.
pub const PASSWORD: &str = "s3cret";

/// A private MariaDB or MySQL server.
#[derive(Debug)]
pub struct MariaDb {
    process: Option<Process>,
    directory: TempDir,
    binaries: Binaries,
    /// User and group to run as.
    account: Option<(u32, u32)>,
    address: SocketAddr,
    settings: Vec<String>,
    /// The number of databases created so far.
    database_count: u32,
}

/// The paths of the MariaDB or MySQL binaries.
#[derive(Debug)]
struct Binaries {
    server: PathBuf,
    client: PathBuf,
    /// The program that initializes a data directory. `None` for MySQL, whose server does this itself.
    install: Option<PathBuf>,
}

impl Binaries {
    fn find() -> io::Result<Self> {
        if let Some(directory) = std::env::var_os("ATOLL_TEST_MYSQL") {
            let directory = PathBuf::from(directory);
            return Ok(Binaries { server: directory.join("mysqld"), client: directory.join("mysql"), install: None });
        }
        // MariaDB's packages install the server in a directory that is only on root's PATH.
        let path = std::env::var_os("PATH").unwrap_or_default();
        let directories: Vec<PathBuf> =
            std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/bin".into()]).collect();
        let program = |name: &str| {
            let mut files = directories.iter().map(|directory| directory.join(name));
            files
                .find(|file| file.exists())
                .ok_or_else(|| io::Error::other("no MariaDB found; scripts/test installs it"))
        };
        Ok(Binaries {
            server: program("mariadbd")?,
            client: program("mariadb")?,
            install: Some(program("mariadb-install-db")?),
        })
    }
}

impl MariaDb {
    /// Creates and starts a server.
    ///
    /// # Errors
    /// If MariaDB is not installed or does not start.
    pub fn start(settings: &[&str]) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("atoll-mariadb-").tempdir()?;
        let account = server_account()?;
        if let Some((uid, gid)) = account {
            std::os::unix::fs::chown(directory.path(), Some(uid), Some(gid))?;
        }
        let mut server = MariaDb {
            process: None,
            directory,
            binaries: Binaries::find()?,
            account,
            address: (Ipv4Addr::LOCALHOST, free_port()?).into(),
            settings: settings.iter().map(|s| (*s).to_owned()).collect(),
            database_count: 0,
        };
        let mut install = match &server.binaries.install {
            Some(install) => {
                let mut command = server.command(install);
                command.args(["--no-defaults", "--skip-test-db", "--auth-root-authentication-method=normal"]);
                command
            }
            None => {
                let mut command = server.command(&server.binaries.server);
                command.args(["--no-defaults", "--initialize-insecure", "--auto-generate-certs=OFF"]);
                command
            }
        };
        crate::template::initialize(&mut install, "--datadir", &server.data())?;
        if server.is_mysql() {
            // This file has the template's server UUID, and MySQL does not replicate between servers that share one.
            std::fs::remove_file(server.data().join("auto.cnf"))?;
        }
        std::fs::write(
            server.directory.path().join("init.sql"),
            format!(
                "DROP USER IF EXISTS ''@'localhost';\n\
                 CREATE USER IF NOT EXISTS {USER}@'%' IDENTIFIED BY '{PASSWORD}';\n\
                 GRANT ALL ON *.* TO {USER}@'%' WITH GRANT OPTION;\n\
                 CREATE DATABASE IF NOT EXISTS app CHARACTER SET latin1;\n"
            ),
        )?;
        server.start_again()?;
        Ok(server)
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn command(&self, program: &std::path::Path) -> Command {
        let mut command = Command::new(program);
        // Use a private TMPDIR, because a starting server deletes the temporary tables of other servers.
        command.current_dir(self.directory.path()).env("TMPDIR", self.directory.path()).stdin(Stdio::null());
        if let Some((uid, gid)) = self.account {
            command.uid(uid).gid(gid);
        }
        command
    }

    /// Returns true if the server is MySQL.
    pub fn is_mysql(&self) -> bool {
        self.binaries.install.is_none()
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the connection URL of a database.
    pub fn url(&self, database: &str) -> String {
        format!("mysql://{USER}:{PASSWORD}@{}/{database}", self.address)
    }

    /// Creates an empty database and returns its connection URL.
    ///
    /// # Errors
    /// If the MariaDB client is not installed or the statement fails.
    pub fn fresh_database(&mut self) -> io::Result<String> {
        let name = format!("test{}", self.database_count);
        self.database_count += 1;
        self.query("app", &format!("CREATE DATABASE {name}"))?;
        Ok(self.url(&name))
    }

    /// Runs a statement in a database and returns its rows as comma-separated values.
    ///
    /// # Errors
    /// If the MariaDB client is not installed or the statement fails.
    pub fn query(&self, database: &str, sql: &str) -> io::Result<Vec<String>> {
        let output = Command::new(&self.binaries.client)
            // Without TLS, MySQL's client must request the public key that encrypts the password.
            .args(["--no-defaults", "--loose-get-server-public-key", "--host=127.0.0.1", "--user", USER])
            .args(["--batch", "--skip-column-names", "--database", database, "--execute", sql])
            .arg(format!("--port={}", self.address.port()))
            .arg(format!("--password={PASSWORD}"))
            .output()?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).lines().map(|row| row.replace('\t', ",")).collect())
        } else {
            Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()))
        }
    }

    /// Returns the statements that the server has received. Requires the settings `general-log` and
    /// `general-log-file=general`.
    pub fn general_log(&self) -> String {
        std::fs::read(self.data().join("general"))
            .map(|log| String::from_utf8_lossy(&log).into_owned())
            .unwrap_or_default()
    }

    /// Adds a setting that takes effect at the next start.
    pub fn add_setting(&mut self, setting: String) {
        self.settings.push(setting);
    }

    /// Copies a file to a location that the server can read, and returns the new path.
    ///
    /// # Errors
    /// Any file system error.
    pub fn copy_in(&self, file: &std::path::Path, name: &str) -> io::Result<PathBuf> {
        use std::os::unix::fs::PermissionsExt as _;
        let to = self.directory.path().join(name);
        std::fs::copy(file, &to)?;
        std::fs::set_permissions(&to, std::fs::Permissions::from_mode(0o600))?;
        if let Some((uid, gid)) = self.account {
            std::os::unix::fs::chown(&to, Some(uid), Some(gid))?;
        }
        Ok(to)
    }

    /// Starts or restarts the server on its port and waits until it accepts connections.
    ///
    /// # Errors
    /// If it does not start. The error includes the end of its log.
    pub fn start_again(&mut self) -> io::Result<()> {
        let log = self.directory.path().join("log");
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = self.command(&self.binaries.server);
        command
            .args(["--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve", "--socket=socket"])
            .arg(format!("--datadir={}", self.data().display()))
            .arg(format!("--init-file={}", self.directory.path().join("init.sql").display()))
            .arg(format!("--port={}", self.address.port()))
            // Commits survive a crash of the process, but not of the machine.
            .args(["--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0", "--max-connections=300"])
            .arg("--max-allowed-packet=16M")
            // The same setting under its MariaDB and MySQL names.
            .args(["--loose-innodb-log-file-size=64M", "--loose-innodb-redo-log-capacity=64M"])
            // MySQL only: disable the X Protocol port and automatic TLS.
            .args(["--loose-mysqlx=OFF", "--loose-auto-generate-certs=OFF"])
            // Deliberately unsuitable defaults, to expose code that relies on the server's settings.
            .args(["--character-set-server=latin1", "--sql-mode=ANSI_QUOTES", "--default-time-zone=+03:00"])
            .args(self.settings.iter().map(|setting| format!("--{setting}")));
        let mut process = Process::of(command.stdout(output.try_clone()?).stderr(output).spawn()?);
        let deadline = Instant::now() + Duration::from_secs(60);
        // The server is ready once it sends its handshake packet.
        while !self.sends_handshake() {
            if let Some(status) = process.exit_status()? {
                return Err(io::Error::other(format!("the server exited: {status}\n{}", tail(&log))));
            }
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("the server did not respond\n{}", tail(&log))));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.process = Some(process);
        Ok(())
    }

    fn sends_handshake(&self) -> bool {
        let Ok(mut stream) = TcpStream::connect(self.address) else { return false };
        let mut header = [0; 5];
        // The header consists of the packet length, the sequence number and the protocol version.
        stream.set_read_timeout(Some(Duration::from_secs(5))).is_ok()
            && stream.read_exact(&mut header).is_ok()
            && header[4] == 10
    }

    /// Returns the process ID if the server is running.
    pub fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Kills the server with SIGKILL, so that the next start runs crash recovery.
    pub fn crash(&mut self) {
        self.process = None;
    }
}
