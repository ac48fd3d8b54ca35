//! Measures how much heavy work delays short transactions, which arrive at a fixed rate.
//!
//! Invariant: a turn runs a fixed number of transactions, and each latency counts from the intended start. A stall
//! therefore counts for every transaction that was due during it.

mod work;

use std::cell::Cell;

use crate::args::{BenchArgs, Neighbor, selected};
use crate::comparison::Comparison;
use crate::deployment::{Deployment, System};
use crate::disk;
use crate::error::BenchError;
use crate::latency_log::LatencyLog;
use crate::local_cluster::describe_postgres;
use crate::pgbench::{self, FAILED, Layout, Options, PROCESSED};
use crate::program::{self, number_after};
use crate::ratio::INTERVAL;
use crate::report::{Table, geometric_mean, number, ratio};
use work::{Progress, Work};

const CLIENTS: u64 = 8;
/// A generous estimate of the space for one row of a neighbor or one account, over all servers and backups.
const BYTES_PER_ROW: u64 = 2000;

const HEADER: [&str; 9] = [
    "neighbor",
    "system",
    "median, ms",
    "99th percentile, ms",
    "longest, ms",
    "percentile / alone",
    "neighbor's rounds a minute",
    "percentile / PostgreSQL's",
    INTERVAL,
];

/// Runs the benchmark. After a failure, the table has the results until then.
pub async fn run(args: &BenchArgs, options: &Options<'_>) -> (Table, Result<(), BenchError>) {
    let title = format!("Short transactions beside heavy work, {} a second", args.neighbors.rate);
    let mut harness = Harness { args, options, table: Table::new(title, &HEADER) };
    let rows = u64::from(args.neighbors.neighbor_rows) + u64::from(options.scale * pgbench::ACCOUNTS);
    let outcome = disk::guard(rows * BYTES_PER_ROW, Box::pin(harness.measure())).await;
    (harness.table, outcome)
}

/// A running system, and what is known about it.
struct Subject {
    deployment: Deployment,
    /// The number of acknowledged transactions.
    transfers: usize,
    /// The 99th percentile without a neighbor.
    alone_ms: f64,
}

/// What one turn has observed.
struct Turn {
    median_ms: f64,
    p99_ms: f64,
    longest_ms: f64,
    rollbacks: u64,
    progress: Progress,
}

struct Harness<'a> {
    args: &'a BenchArgs,
    options: &'a Options<'a>,
    table: Table,
}

impl Harness<'_> {
    async fn measure(&mut self) -> Result<(), BenchError> {
        let mut subjects = vec![];
        for system in System::pair(self.args.cluster) {
            subjects.push(self.start(system).await?);
        }
        let description = describe_postgres(subjects[1].deployment.first()).await?;
        self.table.note(format!(
            "The baseline is {description}. Medians and percentiles are geometric means of alternating turns of about \
             {} s. Latency counts from a transaction's intended start.",
            self.options.base_seconds
        ));
        self.compare(&mut subjects, Neighbor::Alone).await?;
        for neighbor in selected(&self.args.neighbors.neighbors) {
            match neighbor {
                Neighbor::Alone => {}
                Neighbor::Rebuild if !self.args.cluster => {
                    self.table.note("**Skipped:** the rebuild of a member needs `--cluster`.");
                }
                Neighbor::Layout => self.compare(&mut subjects[..1], neighbor).await?,
                _ => self.compare(&mut subjects, neighbor).await?,
            }
        }
        for subject in &subjects {
            let sum = "SELECT sum(abalance) FROM pgbench_accounts";
            pgbench::check_transfers(subject.deployment.first(), subject.transfers, &[sum]).await?;
        }
        Ok(())
    }

    async fn start(&self, system: System) -> Result<Subject, BenchError> {
        let deployment = Deployment::start(system, self.options.baseline, self.options.memory).await?;
        work::create_tables(deployment.first(), self.args.neighbors.neighbor_rows).await?;
        // This also vacuums and analyzes the tables of the neighbors.
        pgbench::fill(deployment.first(), Layout::default(), self.options.scale).await?;
        deployment.wait_until_quiet(0.0, self.args.settle_timeout()).await;
        Ok(Subject { deployment, transfers: 0, alone_ms: f64::NAN })
    }

    /// Alternates between the subjects, and adds a row for each. The last is the baseline.
    async fn compare(&mut self, subjects: &mut [Subject], neighbor: Neighbor) -> Result<(), BenchError> {
        let baseline = subjects.len() - 1;
        let name = format!("neighbors, {}", neighbor.title());
        let mut p99 = Comparison::new(name, self.options.rule, subjects.len(), &[baseline]);
        let mut turns: Vec<Vec<Turn>> = subjects.iter().map(|_| Vec::new()).collect();
        while let Some(order) = p99.next_round() {
            for index in order {
                let turn = self.take_turn(&mut subjects[index], neighbor).await?;
                p99.record(index, turn.p99_ms);
                turns[index].push(turn);
            }
        }
        for (index, (subject, turns)) in subjects.iter_mut().zip(&turns).enumerate() {
            if neighbor == Neighbor::Alone {
                subject.alone_ms = p99.mean(index);
            }
            let medians: Vec<f64> = turns.iter().map(|turn| turn.median_ms).collect();
            let rounds = turns.iter().map(|turn| turn.progress.rounds_per_minute).sum::<f64>() / turns.len() as f64;
            self.table.row([
                neighbor.title().to_owned(),
                subject.deployment.system.title().to_owned(),
                number(geometric_mean(&medians)),
                number(p99.mean(index)),
                number(turns.iter().map(|turn| turn.longest_ms).fold(f64::NAN, f64::max)),
                ratio(p99.mean(index), subject.alone_ms),
                if neighbor == Neighbor::Alone { "-".to_owned() } else { number(rounds) },
                if index == baseline { "-".to_owned() } else { p99.ratio(index, baseline).cell() },
                p99.interval_cell(index, baseline),
            ]);
            self.note_errors(subject.deployment.system, neighbor, turns);
        }
        Ok(())
    }

    fn note_errors(&mut self, system: System, neighbor: Neighbor, turns: &[Turn]) {
        let context = format!("**Errors** ({}, {})", neighbor.title(), system.title());
        let rollbacks: u64 = turns.iter().map(|turn| turn.rollbacks).sum();
        if rollbacks > 0 {
            self.table.note(format!("{context}: {rollbacks} short transactions were rolled back."));
        }
        if let Some(error) = turns.iter().find_map(|turn| turn.progress.error.as_ref()) {
            self.table.note(format!("{context}: a round of the neighbor failed with {error}"));
        }
    }

    async fn take_turn(&self, subject: &mut Subject, neighbor: Neighbor) -> Result<Turn, BenchError> {
        let options = self.options;
        let server = subject.deployment.leader_of("pgbench_accounts").await?;
        let log = LatencyLog::new()?;
        let rate = self.args.neighbors.rate;
        let total = u64::from(rate) * u64::from(options.base_seconds);
        let clients = format!("--client={CLIENTS}");
        let transactions = format!("--transactions={}", total.div_ceil(CLIENTS));
        let rate = format!("--rate={rate}");
        let prefix = log.prefix_argument();
        let arguments = ["-n", "-b", "simple-update", "-M", "prepared", "-l", &prefix, &clients, &transactions, &rate];
        let command = pgbench::command(server, options.bin, &arguments);

        let is_over = Cell::new(false);
        let rows = self.args.neighbors.neighbor_rows;
        let work = Work { options, target: server.target.clone(), rows, is_over: &is_over };
        let short_transactions = async {
            let outcome = program::run(command).await;
            is_over.set(true);
            outcome
        };
        let (text, progress) = tokio::try_join!(short_transactions, work.run(neighbor, &mut subject.deployment))?;
        subject.transfers += number_after::<usize>(&text, PROCESSED)?;
        // Deferred work, such as a compaction, must not fall into the next turn.
        subject.deployment.wait_until_quiet(0.0, self.args.settle_timeout()).await;

        let [median_ms, p99_ms, longest_ms] = log.percentiles_ms([50, 99, 100])?;
        // Before version 15, pgbench exits after a failure instead of counting it.
        let rollbacks = number_after(&text, FAILED).unwrap_or(0);
        Ok(Turn { median_ms, p99_ms, longest_ms, rollbacks, progress })
    }
}
