//! Checks that Atoll accepts the same certificates as libpq, among those that OpenSSL writes by default.

use super::tls_clients::KillOnDrop;
use atoll_e2e::repository;
use atoll_e2e::server::{Atoll, Server as _, atoll_command};
use atoll_e2e::sql_helpers::connect;
use std::io::{self, BufRead as _, BufReader};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The server's certificate, the trusted one, and whether `verify-ca` and `verify-full` accept it for `localhost`.
const CASES: [(&str, &str, [bool; 2]); 15] = [
    ("rsa", "rsa", [true, true]),
    ("p521", "p521", [true, true]),
    ("only_address", "only_address", [true, true]),
    ("version1", "root", [true, true]),
    ("modern", "root", [true, true]),
    ("other_host", "other_host", [true, false]),
    ("other_alternative", "other_alternative", [true, false]),
    ("rsa", "p521", [false, false]),
    ("expired", "expired", [false, false]),
    ("renewed", "expired", [false, false]),
    ("for_clients", "for_clients", [false, false]),
    ("below_no_authority", "root", [false, false]),
    ("too_deep", "root", [false, false]),
    ("forged", "root", [false, false]),
    ("outside", "constrained", [false, false]),
];

fn create_certificates() -> io::Result<TempDir> {
    let directory = TempDir::new()?;
    let output = Command::new(repository().join("tests/clients/certificates.sh")).current_dir(&directory).output()?;
    assert!(output.status.success(), "{output:?}");
    Ok(directory)
}

#[test]
fn clients_accept_the_same_certificates_as_libpq() -> io::Result<()> {
    let directory = create_certificates()?;
    let file = |name: &str, extension: &str| format!("{}/{name}.{extension}", directory.path().display());
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    for (name, root, expected) in CASES {
        for version in ["TLSv1_3", "TLSv1_2"].into_iter().take(if expected[1] { 2 } else { 1 }) {
            let mut command = Command::new("python3");
            command.arg(repository().join("tests/clients/tls_server.py")).arg("postgres");
            command.args([file(name, "pem"), file(name, "key")]).arg(version).stdout(Stdio::piped());
            let mut server = KillOnDrop(command.spawn()?);
            let mut lines = BufReader::new(server.0.stdout.take().expect("stdout is piped")).lines();
            let mut next_line = || lines.next().expect("the server should be running");
            let port = next_line()?;
            for (mode, is_accepted) in ["verify-ca", "verify-full"].into_iter().zip(expected) {
                let verdict = if is_accepted { "accepted" } else { "rejected" };
                let options = [format!("sslmode={mode}"), format!("sslrootcert={}", file(root, "pem"))];
                let url = format!("postgres://app@localhost:{port}/db?{}", options.join("&"));
                Command::new("psql").env("PGGSSENCMODE", "disable").args(["-Xc", "SELECT 1", &url]).output()?;
                assert_eq!(next_line()?, verdict, "psql: {name}, {mode}, {version}");
                let output = atoll_command()?.args(["sql", "-c", "SELECT 1", &url]).output()?;
                assert_eq!(next_line()?, verdict, "shell: {name}, {mode}, {version}: {output:?}");
                let pairs = format!("host=localhost port={port} user=app {}", options.join(" "));
                let result = admin.query(&format!("CREATE SUBSCRIPTION s CONNECTION '{pairs}' PUBLICATION p"));
                assert_eq!(next_line()?, verdict, "subscription: {name}, {mode}, {version}: {result:?}");
            }
        }
    }
    Ok(())
}

#[test]
fn server_uses_p521_keys_and_certificates_of_version_1() -> io::Result<()> {
    let directory = create_certificates()?;
    let file = |name: &str, extension: &str| format!("{}/{name}.{extension}", directory.path().display());
    let mut atoll = Atoll::start();
    for name in ["modern", "version1"] {
        atoll.terminate()?;
        atoll.restart_with(vec![("ATOLL_TLS_CERT", file(name, "pem")), ("ATOLL_TLS_KEY", file(name, "key"))])?;
        let port = atoll.address().port();
        let root = file("root", "pem");
        let url = format!("postgres://atoll@localhost:{port}/atoll?sslmode=verify-full&sslrootcert={root}");
        let output = Command::new("psql").args(["-Xc", "SELECT 1", &url]).output()?;
        assert!(output.status.success(), "{name}: {output:?}");
        let output = atoll_command()?.args(["sql", "-c", "SELECT 1", &url]).output()?;
        assert!(output.status.success(), "{name}: {output:?}");
    }
    assert!(atoll.terminate().is_ok());
    let mismatched = vec![("ATOLL_TLS_CERT", file("version1", "pem")), ("ATOLL_TLS_KEY", file("modern", "key"))];
    assert!(atoll.restart_with(mismatched).is_err());
    Ok(())
}
