//! Tests for scripts, configuration and application files as saved by Windows editors, and for variables in
//! `atoll.toml`.
//!
//! Invariant: every supported encoding gives the same result, and invalid bytes cause an error that names the file.

use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server, atoll_command, free_port};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Encodes `text` with CRLF line endings and a byte order mark, in UTF-8, UTF-16LE and UTF-16BE.
fn encodings(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into_bytes(), little, big]
}

/// A temporary working directory. Dropping it stops its application, if it has one.
struct Directory(TempDir);

impl Directory {
    fn create() -> Directory {
        Directory(TempDir::new().expect("should create a temporary directory"))
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.0.path().join(name), bytes).expect("should write the file");
    }

    fn atoll(&self, arguments: &[&str]) -> Command {
        let mut command = atoll_command().expect("atoll binary should be built");
        command.args(arguments).current_dir(self.0.path()).stdin(Stdio::null());
        command.env("XDG_STATE_HOME", self.0.path().join("state")).env_remove("PGPASSWORD");
        command
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = self.atoll(&["down", "."]).output();
    }
}

/// Runs a command, asserts that its success matches `succeeds`, and returns its combined output.
#[track_caller]
fn output_of(command: &mut Command, succeeds: bool) -> String {
    let output = command.output().expect("command should run");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.success(), succeeds, "{text}");
    text
}

#[test]
fn scripts_run_in_every_encoding() {
    let atoll = Atoll::start();
    let directory = Directory::create();
    let url = atoll.url();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int, name text)");
    let script = "TRUNCATE t;\nCOPY t FROM STDIN;\n1\tZoë\n\\.\n\\i inner.sql\n\\copy t from 'rows.csv' csv\n";
    let files = [("main.sql", script), ("inner.sql", "INSERT INTO t VALUES (2, '€\n😀');"), ("rows.csv", "3,Åsa\n")];
    for encoding in 0..3 {
        for (name, text) in files {
            directory.write(name, &encodings(text)[encoding]);
        }
        let stdin = fs::File::open(directory.0.path().join("main.sql")).expect("should open the script");
        output_of(&mut directory.atoll(&["sql", url.as_str(), "-f", "main.sql"]), true);
        output_of(directory.atoll(&["sql", url.as_str()]).stdin(stdin), true);
        assert_eq!(rows(&mut client, "SELECT name FROM t ORDER BY id"), ["Zoë", "€\n😀", "Åsa"]);
    }
    directory.write("inner.sql", b"SELECT 1;\nSELECT 'Zo\xeb';\n");
    let error = output_of(&mut directory.atoll(&["sql", url.as_str(), "-f", "main.sql"]), false);
    assert!(error.contains("inner.sql: line 2 is not valid UTF-8"), "{error}");
}

#[test]
fn configuration_is_read_in_every_encoding_and_is_not_expanded() {
    let directory = Directory::create();
    for bytes in encodings("data = \"dé-${HOME}\"\n") {
        directory.write("server.toml", &bytes);
        let config = output_of(&mut directory.atoll(&["config", "--config", "server.toml"]), true);
        assert!(config.contains("data = \"dé-${HOME}\""), "{config}");
    }
    directory.write("server.toml", b"data = \"d\xe9\"");
    let error = output_of(&mut directory.atoll(&["config", "--config", "server.toml"]), false);
    assert!(error.contains("server.toml: line 1 is not valid UTF-8"), "{error}");
}

#[test]
fn runs_utf16_application_with_variables_in_every_section() {
    const MANIFEST: &str = r#"files = ["${APP_SCHEMA}.sql"]
[server]
sql_addr = "127.0.0.1:${APP_SQL}"
http_addr = "127.0.0.1:${APP_HTTP}"
cors_origins = "${APP_ORIGINS}"
password_file = "password"
statistics = "${APP_STATISTICS}"
limits.connections = "${APP_CONNECTIONS}"
"#;
    const LOGIN: &str = "Authorization: Basic YXRvbGw6c2VjcmV0";
    let directory = Directory::create();
    let sql = free_port().expect("a port should be free");
    let http = free_port().expect("a port should be free");
    let dotenv = format!(
        "APP_SCHEMA=schema\nAPP_SQL={sql}\nAPP_HTTP={http}\nAPP_STATISTICS=false\nAPP_ORIGINS=http://localhost:5173\n"
    );
    let checks = format!("### api: a name\nGET /name\n{LOGIN}\n\nHTTP 200\n[{{\"name\": \"Zoë\"}}]\n");
    for (name, text, encoding) in [
        ("atoll.toml", MANIFEST, 1),
        ("schema.sql", "CREATE ENDPOINT GET '/name' AS\nSELECT 'Zoë' AS name;\n", 2),
        ("checks.http", checks.as_str(), 1),
        ("password", "secret\n", 1),
    ] {
        directory.write(name, &encodings(text)[encoding]);
    }

    directory.write(".env", b"APP_SCHEMA=sch\xe9ma\n");
    let error = output_of(&mut directory.atoll(&["up"]), false);
    assert!(error.contains(".env cannot be read: line 1 is not valid UTF-8"), "{error}");
    directory.write(".env", &encodings(&dotenv)[1]);
    let error = output_of(&mut directory.atoll(&["up"]), false);
    assert!(error.contains("server.limits.connections needs the variable APP_CONNECTIONS"), "{error}");
    let error = output_of(directory.atoll(&["up"]).env("APP_CONNECTIONS", "hunter2"), false);
    assert!(error.contains("server.limits.connections") && !error.contains("hunter2"), "{error}");

    output_of(directory.atoll(&["up"]).env("APP_CONNECTIONS", "17"), true);
    let address = SocketAddr::from(([127, 0, 0, 1], http));
    // The server sets the initial password in the background.
    let deadline = Instant::now() + Duration::from_secs(60);
    while request(address, &["POST /tokens", LOGIN], b"").expect("server should respond").status != 200 {
        assert!(Instant::now() < deadline, "the password from the file was not accepted");
        std::thread::sleep(Duration::from_millis(20));
    }
    output_of(&mut directory.atoll(&["test"]), true);
    let path = directory.0.path().join(".atoll/server.toml");
    let config = fs::read_to_string(&path).expect("should read the server's configuration");
    assert!(config.contains("connections = 17") && config.contains("statistics = false"), "{config}");
    assert_eq!(fs::metadata(&path).expect("should read the file's metadata").permissions().mode() & 0o777, 0o600);

    let upload = request(address, &["POST /blobs", "Origin: http://localhost:5173", LOGIN], b"x")
        .expect("server should respond");
    assert_eq!((upload.status, upload.header("access-control-allow-origin")), (201, Some("http://localhost:5173")));
}
