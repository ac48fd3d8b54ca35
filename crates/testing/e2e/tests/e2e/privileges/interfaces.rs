//! Tests that privileges are enforced in both query protocols, in COPY, over HTTP and after a restart.

use atoll_e2e::http::{HttpResponse, request};
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::run;
use atoll_e2e::wire::{Client, Protocol};

fn connect(server: &Atoll, user: &str) -> Client {
    Client::connect(server.address(), user, "atoll").unwrap_or_else(|e| panic!("{user}: {e}"))
}

/// Runs a statement that must fail with the same SQLSTATE in both protocols, and returns that SQLSTATE.
fn error_sqlstate(client: &mut Client, sql: &str) -> String {
    let [simple, extended] = [Protocol::Simple, Protocol::Extended].map(|protocol| match client.run(sql, protocol) {
        Ok(reply) => panic!("{sql}: {reply:?}"),
        Err(error) => error.sqlstate().unwrap_or_default().to_string(),
    });
    assert_eq!(simple, extended, "{sql}");
    simple
}

/// Sends `sql` to `/query` and returns the raw response. `user` is the Base64 encoding of `name:` for a user without a
/// password.
fn query_over_http(server: &Atoll, user: &str, sql: &str) -> HttpResponse {
    let body = format!("{{\"query\":\"{sql}\"}}");
    let head = ["POST /query", &format!("Authorization: Basic {user}"), "Content-Type: application/json"];
    request(server.http_address(), &head, body.as_bytes()).unwrap_or_else(|e| panic!("HTTP: {e}"))
}

#[test]
fn every_interface_checks_privileges() {
    let mut server = Atoll::start();
    let mut atoll = connect(&server, "atoll");
    run(&mut atoll, "CREATE ROLE bob LOGIN; CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 10)");
    let mut bob = connect(&server, "bob");
    for statement in
        ["SELECT n FROM t WHERE id = 1", "SELECT * FROM t", "UPDATE t SET n = 1", "COPY t TO STDOUT", "DROP TABLE t"]
    {
        assert_eq!(error_sqlstate(&mut bob, statement), "42501", "{statement}");
    }
    assert!(bob.copy_out("COPY t TO STDOUT").is_err());
    assert!(bob.copy_in("COPY t FROM STDIN", b"2\t20\n").is_err());
    let bob_credentials = "Ym9iOg==";
    assert!(query_over_http(&server, bob_credentials, "SELECT n FROM t").text().contains("\"sqlstate\":\"42501\""));

    run(&mut atoll, "GRANT SELECT ON t TO bob");
    for protocol in [Protocol::Simple, Protocol::Extended] {
        let reply = bob.run("SELECT n FROM t WHERE id = 1", protocol).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(reply.scalar(), Some("10"));
    }
    assert_eq!(query_over_http(&server, bob_credentials, "SELECT n FROM t").status, 200);
    assert!(query_over_http(&server, bob_credentials, "DELETE FROM t").text().contains("\"sqlstate\":\"42501\""));

    // The granted privileges, and no others, survive a restart.
    server.kill();
    server.restart().unwrap_or_else(|e| panic!("{e}"));
    let mut bob = connect(&server, "bob");
    assert_eq!(bob.query("SELECT n FROM t").unwrap_or_else(|e| panic!("{e}")).scalar(), Some("10"));
    assert_eq!(error_sqlstate(&mut bob, "DELETE FROM t"), "42501");
}
