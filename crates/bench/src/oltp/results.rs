//! Collects the measurements, and renders them as Markdown.
//!
//! Invariant: the report names everything that was selected but skipped, and every system that failed.

use std::time::Duration;

use atoll_cli::term;
use clap::ValueEnum;

use super::dataset::Dataset;
use super::ddl::{Latencies, STATEMENTS};
use super::tools::Outcome;
use super::usage::Usage;
use crate::args::{BenchArgs, Target, Workload};
use crate::deployment::System;
use crate::error::BenchError;
use crate::ratio::Ratio;
use crate::report::{Table, geometric_mean, median, ratio};

/// Point reads per second.
#[derive(Clone, Copy)]
pub(super) struct ReadsAfterLoad {
    pub(super) at_once: f64,
    pub(super) when_quiet: f64,
}

/// One measured run of a workload.
pub(super) struct Round {
    pub(super) target: Target,
    pub(super) workload: Workload,
    pub(super) outcome: Outcome,
    pub(super) usage: Usage,
    pub(super) leader_moved: bool,
}

impl Round {
    /// The idle rate is not subtracted. Timers fire less often on a busy server, so that would understate the cost.
    fn per_transaction(&self, amount: f64) -> f64 {
        amount / self.outcome.transactions as f64
    }
}

/// The load of a dataset.
pub(super) struct Load {
    pub(super) dataset: Dataset,
    pub(super) duration: Duration,
    /// The time from the end of the load until the servers were quiet, or `None` if the wait timed out.
    pub(super) background: Option<Duration>,
    pub(super) layout: Option<String>,
}

/// The measurements of one system.
pub(super) struct SystemResults {
    pub(super) system: System,
    pub(super) version: String,
    /// The version and the settings, for PostgreSQL.
    pub(super) description: Option<String>,
    /// The usage per second without tables and clients.
    pub(super) idle: Usage,
    pub(super) reads_after_load: Option<ReadsAfterLoad>,
    pub(super) loads: Vec<Load>,
    pub(super) rounds: Vec<Round>,
    pub(super) ddl: Option<Latencies>,
}

/// The results of all systems.
#[derive(Default)]
pub(super) struct Report {
    systems: Vec<SystemResults>,
    skips: Vec<String>,
    failures: Vec<String>,
}

impl Report {
    pub(super) fn add(&mut self, results: SystemResults) {
        self.systems.push(results);
    }

    pub(super) fn skip(&mut self, what: &str, tool: &str) {
        term::eprint_line(format_args!("oltp: skipping {what}, which needs {tool}"));
        self.skips.push(format!("**Skipped:** {what} needs {tool}.\n"));
    }

    pub(super) fn fail(&mut self, system: System, error: &BenchError) {
        term::eprint_error(format_args!("oltp, {}: {error}", system.title()));
        self.failures.push(format!("**Failed:** {}: {error}\n", system.title()));
    }

    pub(super) fn is_success(&self) -> bool {
        self.failures.is_empty() && !self.systems.is_empty()
    }

    pub(super) fn markdown(&self, args: &BenchArgs, workloads: &[Workload]) -> String {
        let mut parts: Vec<String> = self.skips.iter().chain(&self.failures).cloned().collect();
        if self.systems.is_empty() {
            parts.push("Nothing was measured.\n".to_owned());
        } else {
            parts.push(format!(
                "The systems alternate in rounds of {} s. Throughputs are geometric means, and the other figures \
                 medians. CPU, requests between nodes and flushes are per transaction, and summed over all servers. \
                 They include the background work during a system's rounds. PostgreSQL's flushes are only those of \
                 the primary's WAL. The data of each system below was verified.\n",
                args.round_seconds()
            ));
            for SystemResults { system, description, .. } in &self.systems {
                parts.extend(description.as_ref().map(|text| format!("\"{}\" is {text}.\n", system.title())));
            }
            parts.extend(workloads.iter().map(|workload| self.workload_table(args, *workload).markdown()));
            parts.extend(reads_after_load(&self.systems));
            if self.systems.iter().any(|results| results.ddl.is_some()) {
                parts.push(self.ddl_table().markdown());
            }
            parts.extend([self.load_table(args).markdown(), self.idle_table().markdown()]);
        }
        parts.join("\n")
    }

    fn rounds(&self, target: Target, workload: Workload) -> Vec<&Round> {
        let all = self.systems.iter().flat_map(|results| &results.rounds);
        all.filter(|round| round.target == target && round.workload == workload).collect()
    }

    fn workload_table(&self, args: &BenchArgs, workload: Workload) -> Table {
        let title = format!("{}, {}, {} clients", workload.title(), workload.dataset().size(args), workload.clients());
        let header = [
            "target",
            "tps",
            "/ PostgreSQL",
            "/ replicated",
            "p99, ms",
            "CPU, ms",
            "requests",
            "flushes",
            "rollbacks",
            "/ PostgreSQL, 95 % interval",
            "/ replicated, 95 % interval",
        ];
        let mut table = Table::new(title, &header);
        let tps = |target: Target| -> Vec<f64> {
            self.rounds(target, workload).iter().map(|round| round.outcome.tps).collect()
        };
        for &target in Target::value_variants() {
            let rounds = self.rounds(target, workload);
            if rounds.is_empty() {
                continue;
            }
            let ratio_to = |baseline: Target| Ratio::of(&tps(target), &tps(baseline));
            let interval_to =
                |baseline: Target| if baseline == target { "-".to_owned() } else { ratio_to(baseline).interval_cell() };
            table.row([
                target.title().to_owned(),
                number(geometric_mean(&tps(target)), 0),
                ratio_to(Target::Postgres).cell(),
                ratio_to(Target::PostgresReplicated).cell(),
                number(median_of(&rounds, |round| round.outcome.p99_ms), 2),
                number(median_of(&rounds, |round| round.per_transaction(round.usage.cpu_seconds)) * 1e3, 3),
                number(median_of(&rounds, |round| round.per_transaction(round.usage.requests)), 1),
                number(median_of(&rounds, |round| round.per_transaction(round.usage.flushes)), 2),
                number(median_of(&rounds, |round| round.outcome.rollbacks as f64), 0),
                interval_to(Target::Postgres),
                interval_to(Target::PostgresReplicated),
            ]);
            if rounds.iter().any(|round| round.leader_moved) {
                table.note(format!("**The leader changed during a round:** {}.", target.title()));
            }
            if target == Target::Sharded && workload.writes() {
                let all: f64 = rounds.iter().map(|round| round.usage.commits).sum();
                let distributed: f64 = rounds.iter().map(|round| round.usage.distributed_commits).sum();
                let local = number(100.0 * (all - distributed) / all, 1);
                table.note(format!(
                    "On the sharded cluster, {local} % of {all} writing transactions wrote in one group."
                ));
            }
        }
        table
    }

    fn ddl_table(&self) -> Table {
        let mut table =
            Table::new("DDL, one client", &["statement", "system", "10 tables, ms", "2,000 tables, ms", "growth"]);
        for (position, (title, _)) in STATEMENTS.into_iter().enumerate() {
            for results in &self.systems {
                let Some(latencies) = results.ddl else { continue };
                let [small, large] = latencies.map(|means| means[position]);
                let system = results.system.title().to_owned();
                table.row([title.to_owned(), system, number(small, 2), number(large, 2), ratio(large, small)]);
            }
        }
        table.note("Times are means. Each table has a sequence, a primary key, a foreign key and a default.");
        table
    }

    fn load_table(&self, args: &BenchArgs) -> Table {
        let mut table = Table::new("Loading", &["system", "data", "load, s", "quiet after, s", "fragments / groups"]);
        let seconds = |duration: Duration| number(duration.as_secs_f64(), 1);
        for results in &self.systems {
            for load in &results.loads {
                table.row([
                    results.system.title().to_owned(),
                    load.dataset.title().to_owned(),
                    seconds(load.duration),
                    load.background.map_or_else(|| format!("over {}", args.settle_seconds), seconds),
                    load.layout.as_deref().unwrap_or("-").to_owned(),
                ]);
            }
        }
        table.note(
            "The time until the servers are quiet includes VACUUM, ANALYZE, CHECKPOINT and background work. Fragments \
             and groups are those of the largest table.",
        );
        table
    }

    fn idle_table(&self) -> Table {
        let header = ["system", "version", "CPU, % of a core", "requests per second", "flushes per second"];
        let mut table = Table::new("Idle servers without tables", &header);
        for SystemResults { system, version, idle, .. } in &self.systems {
            let rates = [idle.cpu_seconds * 100.0, idle.requests, idle.flushes].map(|rate| number(rate, 1));
            table.row([system.title().to_owned(), version.clone()].into_iter().chain(rates));
        }
        table
    }
}

fn median_of(rounds: &[&Round], value: impl Fn(&Round) -> f64) -> f64 {
    median(&rounds.iter().copied().map(value).collect::<Vec<_>>())
}

pub(super) fn number(value: f64, decimals: usize) -> String {
    if value.is_finite() { format!("{value:.decimals$}") } else { "-".to_owned() }
}

/// Returns the results as Markdown, if there are any.
fn reads_after_load(systems: &[SystemResults]) -> Option<String> {
    let mut table = Table::new("Point reads after pgbench -i", &["system", "tps at once", "tps when quiet", "ratio"]);
    for results in systems {
        let ReadsAfterLoad { at_once, when_quiet } = results.reads_after_load?;
        let title = results.system.title().to_owned();
        table.row([title, number(at_once, 0), number(when_quiet, 0), ratio(at_once, when_quiet)]);
    }
    table.note("The load replaces the earlier tables, so the background work includes their purge.");
    Some(table.markdown())
}
