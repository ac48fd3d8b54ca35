//! Measures the upper bound on throughput for transactions that write to two PostgreSQL servers.
//!
//! pgbench drives each server directly with its half of TPC-B, without a coordinator. Any system that commits both
//! halves atomically is slower. Two variants are measured: two-phase commit on both servers, and one-phase commit on
//! the last one (the last agent optimization; Samaras et al., Two-phase commit optimizations and tradeoffs in the
//! commercial environment, ICDE 1993).

use std::path::PathBuf;
use std::thread::scope;

use atoll_cli::term;

use super::pgbench::{Options, run_pgbench};
use super::report::{Table, median};
use super::servers::Server;
use crate::error::BenchError;

const ACCOUNTS: &str = "\\set aid random(1, 100000 * :scale)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
";

const OTHER_TABLES: &str = "\\set bid random(1, :scale)
\\set tid random(1, 10 * :scale)
\\set aid random(1, 100000 * :scale)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
";

const TWO_PHASES: &str = "PREPARE TRANSACTION 'half_:client_id';
COMMIT PREPARED 'half_:client_id';
";

const ONE_PHASE: &str = "COMMIT;
";

/// The script for the first server, followed by the two variants for the second.
const SCRIPTS: [[&str; 2]; 3] = [[ACCOUNTS, TWO_PHASES], [OTHER_TABLES, TWO_PHASES], [OTHER_TABLES, ONE_PHASE]];

/// Runs the benchmark. Both servers must have all tables.
pub fn measure(servers: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    let directory = tempfile::TempDir::with_prefix("atoll-bench-halves-")?;
    let scripts: [PathBuf; 3] = std::array::from_fn(|index| directory.path().join(format!("{index}.sql")));
    for (path, text) in scripts.iter().zip(SCRIPTS) {
        std::fs::write(path, text.concat())?;
    }
    // PREPARE TRANSACTION needs its name in the statement text, so use the simple query protocol.
    let base_arguments = ["-M", "simple", "-c", "8", "-j", "2"];
    let scale = options.scale.to_string();
    let half = |server: usize, script: usize| {
        let script = scripts[script].to_string_lossy();
        let arguments = [&base_arguments[..], &["-s", &scale, "-f", &script]].concat();
        run_pgbench(servers[server], options.bin, &arguments, options.seconds).map(|result| result.tps)
    };
    let mut measured = [Vec::new(), Vec::new(), Vec::new()];
    for round in 1..=options.rounds {
        term::eprint_line(format_args!("pgbench alone: round {round} of {}", options.rounds));
        measured[0].push(run_pgbench(servers[0], options.bin, &base_arguments, options.seconds)?.tps);
        for (rest, measured) in (1..).zip(&mut measured[1..]) {
            let [accounts, rest] = scope(|scope| {
                let running = [(0, 0), (1, rest)].map(|(server, script)| scope.spawn(move || half(server, script)));
                running.map(|thread| thread.join().expect("the pgbench thread should not panic"))
            });
            measured.push(accounts?.min(rest?));
        }
    }
    let [single_server_tps, two_phase_tps, one_phase_tps] = measured.map(|tps| median(&tps));
    let results = [
        ("whole transactions on one server", single_server_tps),
        ("one half on each server, both with two-phase commit", two_phase_tps),
        ("one half on each server, one with one-phase commit", one_phase_tps),
    ];
    let mut table = Table::throughputs("Upper bound for TPC-B on both servers", "pgbench alone", &results);
    table.note(format!(
        "Median of {} alternating rounds of {} s, with 8 clients per server and the simple query protocol. \
The slower server's throughput is reported. The halves are not committed atomically.",
        options.rounds, options.seconds
    ));
    Ok(table)
}
