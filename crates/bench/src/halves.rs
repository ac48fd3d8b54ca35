//! Measures the upper bound on throughput for transactions that write to two PostgreSQL servers.
//!
//! pgbench drives each server directly with its half of TPC-B, without a coordinator. Any system that commits both
//! halves atomically is slower. Two variants are measured: two-phase commit on both servers, and one-phase commit on
//! the last one (the last agent optimization; Samaras et al., Two-phase commit optimizations and tradeoffs in the
//! commercial environment, ICDE 1993).

use std::path::PathBuf;
use std::thread::scope;

use super::pgbench::{Options, run_pgbench};
use super::report::Table;
use super::servers::Server;
use crate::comparison::Comparison;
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
        run_pgbench(servers[server], options.bin, &arguments, options.round_seconds).map(|result| result.tps)
    };
    let mut tps = Comparison::new("pgbench alone", options.rule, SCRIPTS.len(), &[0]);
    while let Some(order) = tps.next_round() {
        for variant in order {
            if variant == 0 {
                tps.record(0, run_pgbench(servers[0], options.bin, &base_arguments, options.round_seconds)?.tps);
                continue;
            }
            let [accounts, rest] = scope(|scope| {
                let running = [(0, 0), (1, variant)].map(|(server, script)| scope.spawn(move || half(server, script)));
                running.map(|thread| thread.join().expect("the pgbench thread should not panic"))
            });
            tps.record(variant, accounts?.min(rest?));
        }
    }
    let names = [
        "whole transactions on one server",
        "one half on each server, both with two-phase commit",
        "one half on each server, one with one-phase commit",
    ];
    let mut table = tps.throughputs("Upper bound for TPC-B on both servers", "pgbench alone", &names);
    table.note(format!(
        "Geometric means of alternating rounds of {} s, with 8 clients per server and the simple query protocol. \
The slower server's throughput is reported. The halves are not committed atomically.",
        options.round_seconds
    ));
    Ok(table)
}
