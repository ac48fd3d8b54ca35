//! Tests that the Debian package's files match the binary, and that a server reports its state to systemd.
//!
//! The tests stand in for systemd: they run the unit's command line and listen on `NOTIFY_SOCKET`.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use atoll_e2e::repository;
use atoll_e2e::server::{atoll_command, free_port};
use atoll_e2e::wire::Client;
use tempfile::TempDir;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command that must succeed, and returns its standard output.
fn run(command: &mut Command) -> TestResult<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn free_address() -> TestResult<SocketAddr> {
    Ok(SocketAddr::from(([127, 0, 0, 1], free_port()?)))
}

/// Generates the files that are derived from the binary, and returns their installation prefix.
fn generate() -> TestResult<TempDir> {
    let prefix = tempfile::tempdir()?;
    let script = repository().join("deploy/debian/generate");
    run(Command::new(script).arg(atoll_command()?.get_program()).arg(prefix.path()))?;
    Ok(prefix)
}

/// The socket on which systemd would receive notifications.
struct NotifySocket {
    socket: UnixDatagram,
    path: PathBuf,
}

impl NotifySocket {
    fn bind(directory: &Path) -> TestResult<Self> {
        let path = directory.join("notify");
        let socket = UnixDatagram::bind(&path)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { socket, path })
    }

    /// Returns the next notification that contains `text`.
    fn wait_for(&self, text: &str) -> TestResult<String> {
        let mut buffer = [0; 4096];
        loop {
            let length = self.socket.recv(&mut buffer).map_err(|error| format!("waiting for {text}: {error}"))?;
            let message = std::str::from_utf8(&buffer[..length])?;
            if message.contains(text) {
                return Ok(message.to_owned());
            }
        }
    }
}

/// A server on free ports that is killed when it is dropped.
struct Service {
    process: Child,
    notifications: NotifySocket,
    sql: SocketAddr,
    _directory: TempDir,
}

impl Service {
    fn start(command: &mut Command) -> TestResult<Self> {
        let directory = tempfile::tempdir()?;
        let notifications = NotifySocket::bind(directory.path())?;
        let sql = free_address()?;
        let process = command
            .env("NOTIFY_SOCKET", &notifications.path)
            .env("ATOLL_SQL_ADDR", sql.to_string())
            .env("ATOLL_HTTP_ADDR", free_address()?.to_string())
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .spawn()?;
        Ok(Self { process, notifications, sql, _directory: directory })
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "long tier: builds the manual of the package"]
fn debian_package_has_every_asset_and_no_broken_link() -> TestResult {
    let prefix = generate()?;
    run(Command::new(repository().join("deploy/debian/manual")).arg(prefix.path().join("share/doc/atoll")))?;
    check_assets(&prefix)?;
    check_links(&prefix)
}

fn check_assets(prefix: &TempDir) -> TestResult {
    let package = repository().join("crates/atoll");
    let manifest = fs::read_to_string(package.join("Cargo.toml"))?;
    let assets = manifest.lines().skip_while(|line| *line != "assets = [").skip(1).take_while(|line| *line != "]");
    let sources: Vec<&str> = assets.filter_map(|line| line.split('"').nth(1)).collect();
    assert!(sources.len() > 5, "the assets were not found");
    for source in sources.into_iter().filter(|source| *source != "target/release/bin/atoll") {
        let source = source.trim_end_matches(['*', '/']);
        let path = match source.strip_prefix("target/release/") {
            Some(generated) => prefix.path().join(generated),
            None => package.join(source),
        };
        assert!(fs::metadata(&path).is_ok_and(|file| file.len() > 0 || file.is_dir()), "{source} is missing or empty");
    }
    let notices = fs::read_to_string(prefix.path().join("share/doc/atoll/THIRD-PARTY-NOTICES"))?;
    for text in ["-- tokio/LICENSE", "-- rdkafka-sys/librdkafka/LICENSE", "CodeMirror"] {
        assert!(notices.contains(text), "the notices lack {text}");
    }
    for page in ["atoll.1", "atoll-serve.1"] {
        assert!(prefix.path().join("share/man/man1").join(page).exists(), "the unit refers to {page}");
    }
    Ok(())
}

fn check_links(prefix: &TempDir) -> TestResult {
    let manual = prefix.path().join("share/doc/atoll");
    let manifest = fs::read_to_string(repository().join("crates/atoll/Cargo.toml"))?;
    for entry in fs::read_dir(&manual)? {
        let asset = format!("target/release/share/doc/atoll/{}", entry?.file_name().to_string_lossy());
        assert!(manifest.contains(&asset), "the Debian package lacks {asset}");
    }
    let mut links = 0;
    for page in run(Command::new("find").arg(&manual).args(["-name", "*.md"]))?.lines() {
        let text = fs::read_to_string(page)?;
        let targets = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        for target in targets.filter(|target| !target.is_empty() && !target.contains(':')) {
            assert!(Path::new(page).with_file_name(target).exists(), "{page} links to {target}");
            links += 1;
        }
    }
    assert!(links > 100, "only {links} links remain");
    Ok(())
}

#[test]
fn untagged_packages_sort_between_releases_in_commit_order() -> TestResult {
    let directory = tempfile::tempdir()?;
    let git = |arguments: &str| {
        let mut command = Command::new("git");
        command.current_dir(directory.path()).env("GIT_CONFIG_GLOBAL", "/dev/null");
        run(command.args(["-c", "user.name=Test", "-c", "user.email=test@example.com"]).args(arguments.split(' ')))
    };
    let version = |commit: &str| -> TestResult<String> {
        let mut command = Command::new(repository().join("scripts/package-version"));
        Ok(format!("{}-1", run(command.current_dir(directory.path()).args(["0.1.0", commit]))?.trim()))
    };
    git("init")?;
    git("commit --allow-empty -m release")?;
    // scripts/package replaces the first hyphen in the same way.
    let unreleased = version("HEAD")?.replacen('-', "~", 1);
    run(Command::new("dpkg").args(["--compare-versions", &unreleased, "lt", "0.1.0~rc.1-1"]))?;
    git("tag -m release v0.1.0")?;
    let mut previous = version("HEAD")?;
    assert_eq!(previous, "0.1.0-1");
    // Enough commits for the count to reach two digits.
    for _ in 0..10 {
        git("commit --allow-empty -m change")?;
        assert_eq!(version("HEAD~")?, previous);
        let next = version("HEAD")?;
        run(Command::new("dpkg").args(["--compare-versions", &previous, "lt", &next]))?;
        previous = next;
    }
    run(Command::new("dpkg").args(["--compare-versions", &previous, "lt", "0.1.1~rc.1-1"]))?;
    Ok(())
}

#[test]
fn packaged_configuration_changes_only_paths() -> TestResult {
    let prefix = generate()?;
    let file = prefix.path().join("share/doc/atoll/atoll.toml");
    let packaged = run(atoll_command()?.args(["config", "--config"]).arg(file))?;
    let paths = ["config", "--data", "/var/lib/atoll", "--password-file", "/etc/atoll/password"];
    assert_eq!(packaged, run(atoll_command()?.args(paths))?);
    assert!(
        packaged.contains("sql_addr = \"127.0.0.1:") && packaged.contains("http_addr = \"127.0.0.1:"),
        "{packaged}"
    );
    Ok(())
}

#[test]
fn unit_starts_server_that_reports_ready_and_stopping() -> TestResult {
    let prefix = generate()?;
    let root = prefix.path().to_str().ok_or("the path is not UTF-8")?;
    let relocate = |text: &str| text.replace("/etc/atoll", root).replace("/var/lib/atoll", &format!("{root}/data"));
    let config = fs::read_to_string(prefix.path().join("share/doc/atoll/atoll.toml"))?;
    fs::write(prefix.path().join("atoll.toml"), relocate(&config))?;
    fs::write(prefix.path().join("password"), "s3cret\n")?;
    let unit = fs::read_to_string(repository().join("deploy/debian/atoll.service"))?;
    let arguments =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/atoll ")).ok_or("no ExecStart")?;

    let mut command = atoll_command()?;
    let mut service =
        Service::start(command.args(arguments.split(' ').map(relocate)).env("ATOLL_SHUTDOWN_GRACE", "2h"))?;
    assert!(!service.notifications.wait_for("STATUS=Starting")?.contains("READY"));
    let ready = service.notifications.wait_for("READY=1\n")?;
    assert!(ready.contains(&format!("STATUS=Accepting connections at {}\n", service.sql)), "{ready}");
    let url = format!("postgres://atoll:s3cret@{}/atoll", service.sql);
    run(atoll_command()?.args(["sql", "-c", "SELECT 1", &url]))?;
    assert!(prefix.path().join("data").is_dir());

    let deadline = Instant::now() + TIMEOUT;
    let without_password = url.replace(":s3cret", "");
    while run(atoll_command()?.env_remove("PGPASSWORD").args(["sql", "-c", "SELECT 1", &without_password])).is_ok() {
        assert!(Instant::now() < deadline, "the server did not start requiring a password");
        std::thread::sleep(Duration::from_millis(20));
    }

    run(Command::new("kill").args(["-TERM", &service.process.id().to_string()]))?;
    let stopping = service.notifications.wait_for("STOPPING=1\n")?;
    assert!(stopping.contains("EXTEND_TIMEOUT_USEC=7230000000\n"), "{stopping}");
    assert!(service.process.wait()?.success());
    Ok(())
}

#[test]
fn node_waiting_for_cluster_reports_ready_with_status() -> TestResult {
    let addresses = [free_address()?.to_string(), free_address()?.to_string()];
    let command = |subcommand: &str, id: usize| -> TestResult<Command> {
        let mut command = atoll_command()?;
        command.args([subcommand, "--node-id", &id.to_string(), "--cluster-addr", &addresses[id - 1]]);
        command.args(["--join", &addresses[0], "--join", &addresses[1]]);
        Ok(command)
    };
    let first = Service::start(&mut command("serve", 1)?)?;
    let ready = first.notifications.wait_for("READY=1\n")?;
    assert!(ready.contains("STATUS=Unavailable: "), "{ready}");

    let second = Service::start(&mut command("serve", 2)?)?;
    second.notifications.wait_for("READY=1\n")?;
    run(&mut command("init", 1)?)?;
    first.notifications.wait_for("STATUS=Accepting connections")?;
    Client::connect(first.sql, "atoll", "atoll")?.query("SELECT 1")?;
    Ok(())
}

#[test]
fn application_server_does_not_notify_systemd() -> TestResult {
    let directory = tempfile::tempdir()?;
    let notifications = NotifySocket::bind(directory.path())?;
    let sql = free_address()?;
    let http = free_address()?;
    let manifest = format!("files = [\"schema.sql\"]\n[server]\nsql_addr = \"{sql}\"\nhttp_addr = \"{http}\"\n");
    fs::write(directory.path().join("atoll.toml"), manifest)?;
    fs::write(directory.path().join("schema.sql"), "CREATE TABLE t (id int PRIMARY KEY);")?;
    let atoll = |subcommand: &str| -> TestResult<String> {
        let mut command = atoll_command()?;
        command.env("NOTIFY_SOCKET", &notifications.path).env("XDG_STATE_HOME", directory.path());
        run(command.arg(subcommand).arg(directory.path()))
    };
    let up = atoll("up");
    let down = atoll("down");
    up.and(down)?;
    notifications.socket.set_nonblocking(true)?;
    assert_eq!(notifications.socket.recv(&mut [0; 4096]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    Ok(())
}
