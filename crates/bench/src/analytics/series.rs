//! The runs of all queries on one engine, and the tables that compare them.
//!
//! Invariant: the totals and means cover the same queries for all engines. A cancelled query counts with its timeout.

use std::time::{Duration, Instant};

use atoll_cli::client::ClientError;
use atoll_cli::term;

use super::engine::Engine;
use super::results::{Row, are_permutations, difference};
use super::workload::Measure;
use crate::comparison::{Comparison, StoppingRule};
use crate::error::BenchError;
use crate::ratio::{INTERVAL, Ratio};
use crate::report::{Table, geometric_mean, ratio};

const QUERY_CANCELED: &str = "57014";

pub(super) struct Series {
    pub name: &'static str,
    queries: Vec<Runs>,
    timeout_seconds: u32,
    /// The number of rounds after the warm-up.
    rounds: usize,
    pub warm_up_milliseconds: f64,
}

/// The runs of one query. There is none after an error or a timeout.
#[derive(Default)]
struct Runs {
    /// The mean elapsed time and CPU time of each round.
    milliseconds: Vec<f64>,
    cpu_milliseconds: Vec<f64>,
    results: Vec<Vec<Row>>,
    error: Option<String>,
    has_timed_out: bool,
}

impl Runs {
    /// Runs a query once, and then repeats it until `duration` has passed. Returns its mean elapsed time.
    async fn add_round(&mut self, engine: &mut Engine, sql: &str, duration: Duration) -> Result<f64, BenchError> {
        let cpu_before = engine.cpu_milliseconds();
        let started = Instant::now();
        let mut elapsed = 0.0;
        let mut count = 0_u32;
        // CPU time advances in steps, and a round without any would have no ratio.
        let lacks_cpu_time = |engine: &Engine| !duration.is_zero() && engine.cpu_milliseconds() <= cpu_before;
        while count == 0 || started.elapsed() < duration || lacks_cpu_time(engine) {
            let result = engine.query(sql).await?;
            elapsed += result.milliseconds;
            count += 1;
            if self.results.last() != Some(&result.rows) {
                self.results.push(result.rows);
            }
        }
        let mean = elapsed / f64::from(count);
        self.milliseconds.push(mean);
        self.cpu_milliseconds.push((engine.cpu_milliseconds() - cpu_before) / f64::from(count));
        Ok(mean)
    }

    /// Returns the time in each round. A cancelled query has only one, which stands for all.
    fn times(&self, measure: Measure) -> &[f64] {
        if measure == Measure::CpuTime { &self.cpu_milliseconds } else { &self.milliseconds }
    }

    /// Like [`Runs::times`], with exactly one time for each round. They are NaN after an error.
    fn times_in_rounds(&self, measure: Measure, rounds: usize) -> Vec<f64> {
        let times = self.times(measure).iter().copied().filter(|_| self.error.is_none());
        let mut times: Vec<f64> = times.collect();
        times.resize(rounds, times.last().copied().unwrap_or(f64::NAN));
        times
    }

    fn cell(&self, milliseconds: f64) -> String {
        match self.error {
            Some(_) => "error".to_owned(),
            None => format!("{}{milliseconds:.1}", if self.has_timed_out { "> " } else { "" }),
        }
    }
}

impl Series {
    /// Prepares an engine's session.
    async fn begin(engine: &mut Engine, queries: usize, timeout_seconds: u32) -> Result<Series, BenchError> {
        if engine.is_server() {
            engine.query(&format!("SET statement_timeout = '{timeout_seconds}s'")).await?;
            engine.query("SET TIME ZONE 'UTC'").await?;
        }
        let queries = (0..queries).map(|_| Runs::default()).collect();
        Ok(Series { name: engine.name, queries, timeout_seconds, rounds: 0, warm_up_milliseconds: 0.0 })
    }

    /// Gives a query its turn in a round, unless it has failed before.
    async fn run(
        &mut self,
        engine: &mut Engine,
        index: usize,
        (name, sql): &(String, String),
        duration: Duration,
    ) -> Result<(), BenchError> {
        let runs = &mut self.queries[index];
        if runs.has_timed_out || runs.error.is_some() {
            return Ok(());
        }
        match runs.add_round(engine, sql, duration).await {
            Ok(mean) => term::eprint_line(format_args!("{name}: {mean:.1} ms on {}", engine.name)),
            Err(BenchError::Client(error)) if error.sqlstate() == Some(QUERY_CANCELED) => {
                runs.has_timed_out = true;
                runs.milliseconds = vec![f64::from(self.timeout_seconds) * 1e3];
                runs.cpu_milliseconds.clone_from(&runs.milliseconds);
            }
            Err(error @ (BenchError::Client(ClientError::Server(_)) | BenchError::Program { .. })) => {
                runs.error = error.to_string().lines().next().map(|line| format!("{}: {line}", engine.name));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the times of the only round so far.
    fn end_warm_up(&mut self) {
        for runs in self.queries.iter_mut().filter(|runs| !runs.has_timed_out) {
            self.warm_up_milliseconds += runs.milliseconds.drain(..).sum::<f64>();
            runs.cpu_milliseconds.clear();
        }
        self.rounds = 0;
    }
}

/// Runs each query on all engines, in the given order of the engines.
async fn run_round(
    engines: &mut [Engine],
    all: &mut [Series],
    order: &[usize],
    queries: &[(String, String)],
    duration: Duration,
) -> Result<(), BenchError> {
    for (index, query) in queries.iter().enumerate() {
        for &system in order {
            all[system].run(&mut engines[system], index, query, duration).await?;
        }
    }
    for series in all {
        series.rounds += 1;
    }
    Ok(())
}

/// Runs the queries on one engine for a number of rounds, without a warm-up.
pub(super) async fn measure(
    engine: Engine,
    queries: &[(String, String)],
    rounds: u32,
    timeout_seconds: u32,
) -> Result<Series, BenchError> {
    let mut engines = [engine];
    let mut all = [Series::begin(&mut engines[0], queries.len(), timeout_seconds).await?];
    for _ in 0..rounds {
        run_round(&mut engines, &mut all, &[0], queries, Duration::ZERO).await?;
    }
    let [series] = all;
    Ok(series)
}

/// Alternates between the engines after a warm-up round. A round repeats each query for `duration`.
pub(super) async fn compare(
    engines: &mut [Engine],
    queries: &[(String, String)],
    measure: Measure,
    rule: StoppingRule,
    duration: Duration,
    timeout_seconds: u32,
) -> Result<Vec<Series>, BenchError> {
    let mut all = Vec::new();
    for engine in engines.iter_mut() {
        all.push(Series::begin(engine, queries.len(), timeout_seconds).await?);
    }
    let order: Vec<usize> = (0..all.len()).collect();
    run_round(engines, &mut all, &order, queries, duration).await?;
    all.iter_mut().for_each(Series::end_warm_up);
    let summarize = if measure == Measure::CpuTime { geometric_mean } else { sum };
    let mut comparison = Comparison::new("queries", rule, all.len(), &[0]);
    while let Some(order) = comparison.next_round() {
        run_round(engines, &mut all, &order, queries, duration).await?;
        for (system, rounds) in summaries(&all, measure, summarize).into_iter().enumerate() {
            comparison.record(system, rounds.last().copied().unwrap_or(f64::NAN));
        }
    }
    Ok(all)
}

fn sum(times: &[f64]) -> f64 {
    times.iter().sum()
}

/// Returns the positions of the queries that have a time above zero in every round of all series.
fn measured_queries(all: &[&Series], measure: Measure) -> Vec<usize> {
    let has_times = |series: &Series, index: usize| {
        series.queries[index].times_in_rounds(measure, series.rounds).iter().all(|time| *time > 0.0)
    };
    (0..all[0].queries.len()).filter(|index| all.iter().all(|series| has_times(series, *index))).collect()
}

/// Returns one figure for each engine and round, over the queries that all engines have measured.
fn summaries(engines: &[Series], measure: Measure, summarize: fn(&[f64]) -> f64) -> Vec<Vec<f64>> {
    let queries = measured_queries(&engines.iter().collect::<Vec<_>>(), measure);
    let of_engine = |series: &Series| -> Vec<f64> {
        let times: Vec<Vec<f64>> =
            queries.iter().map(|index| series.queries[*index].times_in_rounds(measure, series.rounds)).collect();
        (0..series.rounds).map(|round| summarize(&times.iter().map(|own| own[round]).collect::<Vec<_>>())).collect()
    };
    engines.iter().map(of_engine).collect()
}

/// Returns the times and verdicts. Atoll is the first of `engines`, and `variants` are further series of Atoll.
pub(super) fn table(title: &str, queries: &[(String, String)], engines: &[Series], variants: &[Series]) -> Table {
    let all: Vec<&Series> = engines[..1].iter().chain(variants).chain(&engines[1..]).collect();
    let header: Vec<&str> = ["query"].into_iter().chain(all.iter().map(|own| own.name)).chain(["results"]).collect();
    let mut table = Table::new(title, &header);
    let mut totals = vec![0.0; all.len()];
    let mut matches = 0;
    let mut add =
        |name: &str, cells: Vec<String>, last: String| table.row([vec![name.into()], cells, vec![last]].concat());
    for (index, (name, _)) in queries.iter().enumerate() {
        let runs: Vec<&Runs> = all.iter().map(|series| &series.queries[index]).collect();
        if runs.iter().all(|runs| runs.error.is_none()) {
            totals.iter_mut().zip(&runs).for_each(|(total, runs)| *total += geometric_mean(&runs.milliseconds));
        }
        let cells = runs.iter().map(|runs| runs.cell(geometric_mean(&runs.milliseconds)));
        let (atoll, others) = all.split_at(variants.len() + 1);
        let verdict = verdict(index, atoll, others);
        matches += usize::from(verdict.is_ok());
        add(name, cells.collect(), verdict.unwrap_or_else(|problem| problem));
    }
    let summary = format!("{matches} of {} match", queries.len());
    add("all", totals.iter().map(|total| format!("{total:.1}")).collect(), summary);

    let rounds = summaries(engines, Measure::ElapsedTime, sum);
    let last = rounds.len() - 1;
    let mut ratios: Vec<String> = rounds.iter().map(|own| Ratio::of(own, &rounds[last]).cell()).collect();
    let mut intervals: Vec<String> =
        rounds[..last].iter().map(|own| Ratio::of(own, &rounds[last]).interval_cell()).collect();
    intervals.push("-".to_owned());
    // The variants run afterwards, so their rounds have no counterparts.
    let baseline = totals[if last == 0 { 0 } else { totals.len() - 1 }];
    for total in totals[1..=variants.len()].iter().rev() {
        ratios.insert(1, ratio(*total, baseline));
        intervals.insert(1, "not alternated".to_owned());
    }
    add("ratio", ratios, String::new());
    add(INTERVAL, intervals, String::new());
    table
}

/// Returns the CPU times and the elapsed times, with Atoll's ratio to each other engine. Atoll is the first.
pub(super) fn ratio_tables(title: &str, queries: &[(String, String)], engines: &[Series]) -> [Table; 2] {
    [
        ratio_table(format!("{title}: CPU time"), queries, engines, Measure::CpuTime),
        ratio_table(format!("{title}: elapsed time"), queries, engines, Measure::ElapsedTime),
    ]
}

fn ratio_table(title: String, queries: &[(String, String)], engines: &[Series], measure: Measure) -> Table {
    let all: Vec<&Series> = engines.iter().collect();
    let mut header = vec!["query", all[0].name];
    header.extend(all[1..].iter().flat_map(|series| [series.name, "ratio"]));
    header.extend(["rows", "results"]);
    header.extend(all[1..].iter().map(|_| INTERVAL));
    let mut table = Table::new(title, &header);
    let mut add = |name: &str, cells: Vec<String>, rounds: &[Vec<f64>], results: [String; 2]| {
        let ratios: Vec<Ratio> = rounds.iter().map(|other| Ratio::of(&rounds[0], other)).collect();
        let mut row = vec![name.to_owned()];
        for (engine, cell) in cells.into_iter().enumerate() {
            row.push(cell);
            row.extend((engine > 0).then(|| ratios[engine].cell()));
        }
        table.row(row.into_iter().chain(results).chain(ratios[1..].iter().map(|own| own.interval_cell())));
    };
    let mut matches = 0;
    for (index, (name, _)) in queries.iter().enumerate() {
        let runs: Vec<&Runs> = all.iter().map(|series| &series.queries[index]).collect();
        let rounds: Vec<Vec<f64>> = runs.iter().map(|runs| runs.times_in_rounds(measure, all[0].rounds)).collect();
        let cells = runs.iter().zip(&rounds).map(|(runs, times)| runs.cell(geometric_mean(times))).collect();
        let rows = runs.iter().find_map(|runs| runs.results.first()).map_or(0, Vec::len);
        let verdict = verdict(index, &all[..1], &all[1..]);
        matches += usize::from(verdict.is_ok());
        add(name, cells, &rounds, [rows.to_string(), verdict.unwrap_or_else(|problem| problem)]);
    }
    let rounds = summaries(engines, measure, geometric_mean);
    let name = format!("geometric mean of {}", measured_queries(&all, measure).len());
    let means = rounds.iter().map(|own| format!("{:.1}", geometric_mean(own))).collect();
    add(&name, means, &rounds, [String::new(), format!("{matches} of {} match", queries.len())]);
    table
}

/// Compares all results of Atoll for one query with that of the first other engine that has one.
fn verdict(query: usize, atoll: &[&Series], others: &[&Series]) -> Result<String, String> {
    if let Some(error) = atoll.iter().find_map(|series| series.queries[query].error.clone()) {
        return Err(error);
    }
    let reference = others.iter().find_map(|series| Some((series.name, series.queries[query].results.first()?)));
    let (name, expected) = reference.filter(|_| !atoll[0].queries[query].has_timed_out).ok_or("not compared")?;
    let mut verdict = format!("as {name}");
    for series in atoll {
        for rows in &series.queries[query].results {
            match difference(rows, expected) {
                None => {}
                Some(_) if are_permutations(rows, expected) => verdict = format!("as {name}, in another order"),
                Some(difference) => return Err(format!("{}: {difference} as on {name}", series.name)),
            }
        }
    }
    Ok(verdict)
}
