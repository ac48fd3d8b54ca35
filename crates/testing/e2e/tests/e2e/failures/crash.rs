//! Crash tests that repeatedly kill a server under load.
//!
//! Acknowledged transactions must survive, and all others must be applied either completely or not at all.
//! `ATOLL_CRASH_SECONDS` sets the duration. `ATOLL_CRASH_SEED` reproduces the clients' random choices, but not the
//! timing of the kills.

use atoll_e2e::bank::{Teller, audit, setup};
use atoll_e2e::budget;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Crash, PostgreSql, Server};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const CLIENTS: i64 = 6;

/// A slow machine runs more rounds, until this many transfers have been acknowledged.
const MIN_TRANSFERS: usize = 200;

fn run_crash_rounds(server: &mut dyn Crash, is_distributed: bool, duration: Duration, min_rounds: u32) {
    let seed = std::env::var("ATOLL_CRASH_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(Rng::fresh_seed);
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let mut client = server.connect().expect("should connect");
    for sql in setup(is_distributed, CLIENTS) {
        client.query(&sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, seed)).collect();
    let started = Instant::now();
    let mut round = 0;
    let mut slowest_restart = Duration::ZERO;
    let acknowledged = |tellers: &[Teller]| tellers.iter().map(Teller::acknowledged).sum::<usize>();
    while round < min_rounds || started.elapsed() < duration || acknowledged(&tellers) < MIN_TRANSFERS {
        assert!(started.elapsed() < duration + Duration::from_secs(120), "too few transfers were acknowledged");
        round += 1;
        let uptime = Duration::from_millis(rng.between(30, 900) as u64);
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let shared_server: &dyn Server = &*server;
            let workers: Vec<_> =
                tellers.iter_mut().map(|t| scope.spawn(|| t.run_transfers(shared_server, &stop))).collect();
            std::thread::sleep(uptime);
            kill_while_shared(shared_server);
            stop.store(true, Ordering::Relaxed);
            for worker in workers {
                worker.join().expect("client thread should not panic").unwrap_or_else(|e| panic!("round {round}: {e}"));
            }
        });
        server.crash();
        let restart_started = Instant::now();
        server.start_again().unwrap_or_else(|e| panic!("round {round}: could not restart the server: {e}"));
        slowest_restart = slowest_restart.max(restart_started.elapsed());
        let mut client = server.connect().expect("should connect after the restart");
        let violations = audit(&mut client, &tellers).unwrap_or_else(|e| panic!("round {round}: {e}"));
        assert!(violations.is_empty(), "after {round} crashes:\n{}", violations.join("\n"));
    }
    let acknowledged = acknowledged(&tellers);
    let retries: u64 = tellers.iter().map(|t| t.retries).sum();
    println!(
        "{round} crashes, {acknowledged} transfers acknowledged, {retries} rejected; slowest restart {slowest_restart:?}"
    );
}

/// Kills the server process through a shared reference, so that clients can still be using it.
fn kill_while_shared(server: &dyn Server) {
    let process = server.process_id().expect("server should be running");
    let signal = server.crash_signal();
    let status = std::process::Command::new("kill").args([signal, &process.to_string()]).status();
    assert!(status.is_ok_and(|s| s.success()), "kill {signal} {process}");
}

#[test]
fn postgres_loses_no_acknowledged_commits() {
    // This run validates the test itself, so a few rounds are enough.
    run_crash_rounds(&mut PostgreSql::start(), false, Duration::from_secs(2), 2);
}

#[test]
fn atoll_loses_no_acknowledged_commits() {
    run_crash_rounds(&mut Atoll::start(), true, budget("ATOLL_CRASH_SECONDS", 8), 5);
}

#[test]
fn atoll_preserves_data_across_graceful_restart() {
    let mut atoll = Atoll::start();
    let mut client = atoll.connect().expect("should connect");
    for sql in setup(true, 1) {
        client.query(&sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
    let mut tellers = vec![Teller::new(0, 1)];
    while tellers[0].acknowledged() < 20 {
        tellers[0].transfer(&mut client).expect("transfers should not fail without concurrency");
    }
    client
        .query("CREATE VIEW rich AS SELECT id FROM accounts WHERE balance > 1000")
        .expect("CREATE VIEW should succeed");
    client.query("CREATE SEQUENCE numbers").expect("CREATE SEQUENCE should succeed");
    let before: i64 = next_number(&mut client);
    let rich = client.query("SELECT id FROM rich ORDER BY id").expect("view should be readable");
    for _ in 0..2 {
        atoll.terminate().expect("server should stop on SIGTERM");
        atoll.restart().expect("server should restart");
        let mut client = atoll.connect().expect("should connect after the restart");
        assert_eq!(audit(&mut client, &tellers).expect("audit should run"), Vec::<String>::new());
        assert_eq!(client.query("SELECT id FROM rich ORDER BY id").expect("view should be readable"), rich);
        assert!(next_number(&mut client) > before, "sequence returned the same value twice");
    }
}

fn next_number(client: &mut atoll_e2e::wire::Client) -> i64 {
    let reply = client.query("SELECT nextval('numbers')").expect("nextval should succeed");
    reply.scalar().and_then(|t| t.parse().ok()).expect("result should be a number")
}
