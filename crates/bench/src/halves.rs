//! What two PostgreSQL servers can do at most for transactions that write at both: pgbench alone drives them, each with its half of TPC-B, and nothing
//! stands between. Whoever has to see to it that both halves end alike is slower than that: with both in two phases, or with one that is committed last and in one phase
//! (the last agent; Samaras et al., Two-phase commit optimizations and tradeoffs in the commercial environment, ICDE 1993).

use std::path::PathBuf;
use std::thread::scope;

use atoll_cli::term;

use super::BenchError;
use super::pgbench::{Options, once};
use super::report::{Table, median};
use super::servers::Server;

const ACCOUNTS: &str = "\\set aid random(1, 100000 * :scale)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
";

const THE_REST: &str = "\\set bid random(1, :scale)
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

/// What is run at the first server, and at the second.
const TEXTS: [[&str; 2]; 3] = [[ACCOUNTS, TWO_PHASES], [THE_REST, TWO_PHASES], [THE_REST, ONE_PHASE]];

/// Runs it. Both servers have all the tables.
pub fn measure(servers: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    let directory = tempfile::TempDir::with_prefix("atoll-bench-halves-")?;
    let scripts: [PathBuf; 3] = std::array::from_fn(|at| directory.path().join(format!("{at}.sql")));
    for (path, text) in scripts.iter().zip(TEXTS) {
        std::fs::write(path, text.concat())?;
    }
    // PREPARE TRANSACTION takes its name from the text, so nothing is prepared beforehand.
    let usual = ["-M", "simple", "-c", "8", "-j", "2"];
    let scale = options.scale.to_string();
    let half = |server: usize, script: usize| {
        let script = scripts[script].to_string_lossy();
        let arguments = [&usual[..], &["-s", &scale, "-f", &script]].concat();
        once(servers[server], options.bin, &arguments, options.seconds).map(|figures| figures.tps)
    };
    let mut measured = [Vec::new(), Vec::new(), Vec::new()];
    for round in 1..=options.rounds {
        term::say(format_args!("pgbench alone: round {round} of {}", options.rounds));
        measured[0].push(once(servers[0], options.bin, &usual, options.seconds)?.tps);
        for (rest, measured) in (1..).zip(&mut measured[1..]) {
            let [accounts, rest] = scope(|scope| {
                let running = [(0, 0), (1, rest)].map(|(server, script)| scope.spawn(move || half(server, script)));
                running.map(|thread| thread.join().expect("it does not panic"))
            });
            measured.push(accounts?.min(rest?));
        }
    }
    let [whole, both, one] = measured.map(|tps| median(&tps));
    let all = [
        ("whole transactions at one server", whole),
        ("halves at each of two, in two phases", both),
        ("the same, one of them in one phase", one),
    ];
    let mut table = Table::throughputs("What both servers could do for TPC-B at most", "pgbench alone", &all);
    table.note(format!(
        "Median of {} rounds of {} s, in turn: 8 clients at each server, statements as text; of two halves, the slower. Nothing makes them end alike.",
        options.rounds, options.seconds
    ));
    Ok(table)
}
