//! What one connection sees of another one, and ends.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use std::time::{Duration, Instant};

/// Another connection's statement is found, and ended, by whoever may.
fn is_ended_from_outside(server: &dyn Server) {
    let mut client = server.connect().expect("it answers");
    let asleep = std::thread::scope(|scope| {
        let asleep = scope.spawn(|| {
            let mut other = server.connect().expect("it answers");
            let ended = other.query("SELECT 'far away', pg_sleep(600)").map(|_| ());
            // The connection goes on.
            (ended, other.query("SELECT 1").map(|reply| reply.rows.len()))
        });
        let until = Instant::now() + Duration::from_secs(60);
        let found = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
                     WHERE state = 'active' AND query LIKE '%far away%' AND pid <> pg_backend_pid()";
        while client.query(found).expect("it answers").rows.is_empty() {
            assert!(Instant::now() < until, "the statement is not listed");
            std::thread::sleep(Duration::from_millis(20));
        }
        asleep.join().expect("it ends")
    });
    let (ended, goes_on) = asleep;
    assert_eq!(ended.expect_err("it was to sleep for longer").sqlstate(), Some("57014"));
    assert_eq!(goes_on.expect("it goes on"), 1);
}

#[test]
fn postgres() {
    is_ended_from_outside(&PostgreSql::start());
}

#[test]
fn atoll() {
    let server = Atoll::start();
    is_ended_from_outside(&server);

    // Others' statements are their own.
    let mut client = server.connect().expect("it answers");
    client.query("CREATE ROLE ann LOGIN").expect("it answers");
    client.query("SET ROLE ann").expect("it answers");
    let others =
        "SELECT count(*) FROM atoll.statements WHERE user_name = 'atoll' AND query <> '<insufficient privilege>'";
    assert_eq!(client.query(others).expect("it answers").scalar(), Some("0"));
}
