//! A role whose password is given as PostgreSQL's MD5 hash logs in with the password, and not with the hash.

use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, rows, run};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns whether the wire protocol and HTTP accept a password.
fn accepts(server: &Atoll, user: &str, password: &str) -> TestResult<[bool; 2]> {
    let mut config = tokio_postgres::Config::new();
    config.hostaddr(server.address().ip()).port(server.address().port()).dbname("atoll").user(user).password(password);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let is_connected = runtime.block_on(config.connect(tokio_postgres::NoTls)).is_ok();

    let encoded = rows(&mut connect(server), &format!("SELECT encode('{user}:{password}', 'base64')")).concat();
    let basic = format!("Authorization: Basic {encoded}");
    let token = request(server.http_address(), &["POST /tokens", &basic], b"")?.field("token").unwrap_or_default();
    let head = ["POST /query", &format!("Authorization: Bearer {token}"), "Content-Type: application/json"];
    let response = request(server.http_address(), &head, br#"{"query": "SELECT 1"}"#)?;
    Ok([is_connected, response.status == 200])
}

#[test]
fn hash_is_not_the_password() -> TestResult {
    let mut server = Atoll::start();
    let hash = rows(&mut connect(&server), "SELECT 'md5' || md5('pw' || 'ann')").concat();
    run(&mut connect(&server), &format!("CREATE ROLE ann LOGIN PASSWORD '{hash}'"));
    server.kill();
    server.restart()?;
    assert_eq!(accepts(&server, "ann", "pw")?, [true, true]);
    for wrong in [hash.as_str(), &hash[3..], "other", ""] {
        assert_eq!(accepts(&server, "ann", wrong)?, [false, false], "{wrong}");
    }

    let mut admin = connect(&server);
    run(&mut admin, "ALTER ROLE ann RENAME TO nn");
    assert!(admin.notices().concat().contains("MD5 password cleared"), "{:?}", admin.notices());
    // The second password would have the same hash with the new name.
    for wrong in ["pw", "pwa", ""] {
        assert_eq!(accepts(&server, "nn", wrong)?, [false, false], "{wrong}");
    }
    run(&mut admin, "ALTER ROLE nn PASSWORD 'md5-like'");
    assert_eq!(accepts(&server, "nn", "md5-like")?, [true, true]);
    Ok(())
}
