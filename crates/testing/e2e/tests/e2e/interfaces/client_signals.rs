//! Protocol details that clients act on: command tags and `100 Continue`.

use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, run};
use std::process::Command;

#[test]
fn psql_accepts_fragment_command_tags() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 2)");
    run(&mut client, "CREATE SITE other ENGINE embedded");
    let output = Command::new("psql")
        .args(["-X", "-c", "MOVE FRAGMENT t_0 TO other", "-c", "MERGE FRAGMENTS t_0, t_1"])
        .arg(atoll.url())
        .output()
        .expect("psql is installed");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "MOVE_FRAGMENT\nMERGE_FRAGMENTS\n");
}

#[test]
fn rejects_oversized_content_length_without_requesting_body() {
    let atoll = Atoll::start();
    for (line, length) in [("POST /blobs", (64_u64 << 30) + 1), ("POST /query", 1 << 30)] {
        let length = format!("Content-Length: {length}");
        let head = [line, length.as_str(), "Content-Type: application/json", "Expect: 100-continue"];
        let response = request(atoll.http_address(), &head, &[]).expect("server should respond");
        assert_eq!(response.status, 413, "{line}");
    }
}
