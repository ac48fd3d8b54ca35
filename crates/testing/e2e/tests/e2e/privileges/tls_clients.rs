//! Presents every outgoing TLS client with a valid certificate, one for another host, and one from another authority.
//! `adapters/tests/transport` does the same for the connections between nodes.

use atoll_e2e::certificates::create_certificate;
use atoll_e2e::repository;
use atoll_e2e::server::{Atoll, atoll_command};
use atoll_e2e::sql_helpers::connect;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The authority and node number of each certificate, and the last byte of the address that it is for.
const CERTIFICATES: [(&str, usize, u8); 3] = [("trusted", 1, 1), ("trusted", 2, 2), ("other", 1, 1)];

/// Which of [`CERTIFICATES`] a client accepts.
type Accepted = [bool; 3];
const ANY: Accepted = [true, true, true];
const SAME_AUTHORITY: Accepted = [true, true, false];
const SAME_NAME: Accepted = [true, false, false];
const NONE: Accepted = [false, false, false];

const SSL_MODES: [(&str, Accepted); 6] = [
    ("sslmode=prefer", ANY),
    ("sslmode=require", ANY),
    ("sslmode=prefer&sslrootcert=ROOT", SAME_AUTHORITY),
    ("sslmode=require&sslrootcert=ROOT", SAME_AUTHORITY),
    ("sslmode=verify-ca&sslrootcert=ROOT", SAME_AUTHORITY),
    ("sslmode=verify-full&sslrootcert=ROOT", SAME_NAME),
];
const URL_MODES: [(&str, Accepted); 2] = [("", NONE), ("sslrootcert=ROOT", SAME_NAME)];

pub(super) struct KillOnDrop(pub(super) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Calls `client` with `host:port/path?parameters` for each mode and certificate. Its result lives until the handshake.
fn check<T>(protocol: &str, path: &str, modes: &[(&str, Accepted)], mut client: impl FnMut(&str) -> T) {
    let directory = TempDir::new().expect("a directory should be created");
    let files = CERTIFICATES.map(|(authority, node, host)| {
        create_certificate(&directory.path().join(authority), node, &format!("127.0.0.{host}"), &[])
            .expect("a certificate should be created")
    });
    for (parameters, expected) in modes {
        let accepted = files.each_ref().map(|own| {
            let mut command = Command::new("python3");
            command.arg(repository().join("tests/clients/tls_server.py")).arg(protocol).args([&own[1].1, &own[2].1]);
            let mut server = KillOnDrop(command.stdout(Stdio::piped()).spawn().expect("python3 should start"));
            let mut lines =
                BufReader::new(server.0.stdout.take().expect("stdout is piped")).lines().map_while(Result::ok);
            let port = lines.next().expect("the server should print its port");
            let url = format!("127.0.0.1:{port}/{path}?{}", parameters.replace("ROOT", &files[0][0].1));
            let running = client(url.trim_end_matches('?'));
            let first = lines.next().expect("the client should start a handshake");
            drop((running, server));
            first == "accepted" || lines.any(|line| line == "accepted")
        });
        assert_eq!(accepted, *expected, "{parameters}");
    }
}

/// Checks the client of a site. `URL` in `definition` stands for the address.
fn check_site(protocol: &str, path: &str, modes: &[(&str, Accepted)], definition: &str) {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    check(protocol, path, modes, |url| {
        // An external database is first contacted by ALTER SITE.
        let sql =
            format!("CREATE SITE s ENGINE {}; ALTER SITE s OPTIONS (pool_size '2')", definition.replace("URL", url));
        assert!(admin.query(&sql).is_err(), "the server offers only a handshake");
    });
}

#[test]
fn postgres_site_verifies_certificates() {
    check_site("postgres", "db", &SSL_MODES, "postgres OPTIONS (url 'postgres://app@URL')");
}

#[test]
fn mysql_site_verifies_certificates() {
    let mut modes = SSL_MODES.to_vec();
    modes.push(("require_ssl=true&verify_identity=true&sslrootcert=ROOT", SAME_NAME));
    check_site("mysql", "db", &modes, "mysql OPTIONS (url 'mysql://app@URL')");
}

#[test]
fn redis_site_verifies_certificates() {
    check_site("direct", "0", &URL_MODES, "redis OPTIONS (url 'rediss://URL')");
}

#[test]
fn object_store_verifies_certificates() {
    check_site("direct", "bucket", &URL_MODES, "s3 OPTIONS (url 'https://URL', access_key 'a', secret_key 's')");
}

#[test]
fn shell_verifies_certificates() {
    check("postgres", "db", &SSL_MODES, |url| {
        let mut command = atoll_command().expect("the binary should exist");
        command
            .args(["sql", "-c", "SELECT 1"])
            .arg(format!("postgres://app@{url}"))
            .output()
            .expect("the shell should run")
    });
}

#[test]
fn log_export_verifies_certificates() {
    check("direct", "logs", &URL_MODES, |url| {
        let data = TempDir::new().expect("a directory should be created");
        let mut command = atoll_command().expect("the binary should exist");
        command.args(["serve", "--sql-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--data"]).arg(data.path());
        command.env("ATOLL_LOG_SEND", format!("otlp+https://{url}")).stdout(Stdio::null()).stderr(Stdio::null());
        (KillOnDrop(command.spawn().expect("the server should start")), data)
    });
}
