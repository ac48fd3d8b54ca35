//! The runs of all queries on one engine, and the tables that compare them.
//!
//! Invariant: the totals and means cover the same queries for all engines. A cancelled query counts with its timeout.

use std::time::{Duration, Instant};

use atoll_cli::client::ClientError;
use atoll_cli::term;

use super::engine::Engine;
use super::results::{Row, are_permutations, difference};
use crate::error::BenchError;
use crate::report::{Table, geometric_mean, median, ratio};

const QUERY_CANCELED: &str = "57014";

pub(super) struct Series {
    pub name: &'static str,
    queries: Vec<Runs>,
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
        while count == 0 || started.elapsed() < duration {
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

    fn cell(&self, milliseconds: f64) -> String {
        match self.error {
            Some(_) => "error".to_owned(),
            None => format!("{}{milliseconds:.1}", if self.has_timed_out { "> " } else { "" }),
        }
    }
}

impl Series {
    /// Removes the time of the first round, and returns it.
    pub fn remove_warm_up(&mut self) -> f64 {
        let mut total = 0.0;
        for runs in self.queries.iter_mut().filter(|runs| runs.milliseconds.len() > 1) {
            total += runs.milliseconds.remove(0);
            runs.cpu_milliseconds.remove(0);
        }
        total
    }
}

pub(super) async fn measure(
    engines: &mut [Engine],
    queries: &[(String, String)],
    rounds: u32,
    round_duration: Duration,
    timeout_seconds: u32,
) -> Result<Vec<Series>, BenchError> {
    let mut all = Vec::new();
    for engine in engines.iter_mut() {
        if engine.is_server() {
            engine.query(&format!("SET statement_timeout = '{timeout_seconds}s'")).await?;
            engine.query("SET TIME ZONE 'UTC'").await?;
        }
        all.push(Series { name: engine.name, queries: queries.iter().map(|_| Runs::default()).collect() });
    }
    for (index, (name, sql)) in (0..rounds).flat_map(|_| queries.iter().enumerate()) {
        for (engine, series) in engines.iter_mut().zip(&mut all) {
            let runs = &mut series.queries[index];
            if runs.has_timed_out || runs.error.is_some() {
                continue;
            }
            match runs.add_round(engine, sql, round_duration).await {
                Ok(mean) => term::eprint_line(format_args!("{name}: {mean:.1} ms on {}", engine.name)),
                Err(BenchError::Client(error)) if error.sqlstate() == Some(QUERY_CANCELED) => {
                    (runs.has_timed_out, runs.milliseconds) = (true, vec![f64::from(timeout_seconds) * 1e3]);
                    runs.cpu_milliseconds.clone_from(&runs.milliseconds);
                }
                Err(error @ (BenchError::Client(ClientError::Server(_)) | BenchError::Program { .. })) => {
                    runs.error = error.to_string().lines().next().map(|line| format!("{}: {line}", engine.name));
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(all)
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
            totals.iter_mut().zip(&runs).for_each(|(total, runs)| *total += median(&runs.milliseconds));
        }
        let cells = runs.iter().map(|runs| runs.cell(median(&runs.milliseconds)));
        let (atoll, others) = all.split_at(variants.len() + 1);
        let verdict = verdict(index, atoll, others);
        matches += usize::from(verdict.is_ok());
        add(name, cells.collect(), verdict.unwrap_or_else(|problem| problem));
    }
    let summary = format!("{matches} of {} match", queries.len());
    add("all", totals.iter().map(|total| format!("{total:.1}")).collect(), summary);
    add("ratio", totals.iter().map(|total| ratio(*total, totals[totals.len() - 1])).collect(), String::new());
    table
}

/// Returns the CPU times and the elapsed times, with Atoll's ratio to each other engine. Atoll is the first.
pub(super) fn ratio_tables(title: &str, queries: &[(String, String)], engines: &[Series]) -> [Table; 2] {
    [
        ratio_table(format!("{title}: CPU time"), queries, engines, |runs| median(&runs.cpu_milliseconds)),
        ratio_table(format!("{title}: elapsed time"), queries, engines, |runs| median(&runs.milliseconds)),
    ]
}

fn ratio_table(title: String, queries: &[(String, String)], engines: &[Series], time: fn(&Runs) -> f64) -> Table {
    let all: Vec<&Series> = engines.iter().collect();
    let mut header = vec!["query", all[0].name];
    header.extend(all[1..].iter().flat_map(|series| [series.name, "ratio"]));
    header.extend(["rows", "results"]);
    let mut table = Table::new(title, &header);
    let mut add = |name: &str, cells: Vec<String>, times: &[f64], last: [String; 2]| {
        let mut row = vec![name.to_owned()];
        for (engine, cell) in cells.into_iter().enumerate() {
            row.push(cell);
            row.extend((engine > 0).then(|| ratio(times[0], times[engine])));
        }
        table.row(row.into_iter().chain(last));
    };
    let mut columns = vec![Vec::<f64>::new(); all.len()];
    let mut matches = 0;
    for (index, (name, _)) in queries.iter().enumerate() {
        let runs: Vec<&Runs> = all.iter().map(|series| &series.queries[index]).collect();
        let times: Vec<f64> =
            runs.iter().map(|runs| if runs.error.is_none() { time(runs) } else { f64::NAN }).collect();
        if times.iter().all(|time| *time > 0.0) {
            columns.iter_mut().zip(&times).for_each(|(column, time)| column.push(*time));
        }
        let cells = runs.iter().zip(&times).map(|(runs, time)| runs.cell(*time)).collect();
        let rows = runs.iter().find_map(|runs| runs.results.first()).map_or(0, Vec::len);
        let verdict = verdict(index, &all[..1], &all[1..]);
        matches += usize::from(verdict.is_ok());
        add(name, cells, &times, [rows.to_string(), verdict.unwrap_or_else(|problem| problem)]);
    }
    let means: Vec<f64> = columns.iter().map(|column| geometric_mean(column)).collect();
    let name = format!("geometric mean of {}", columns[0].len());
    let summary = format!("{matches} of {} match", queries.len());
    add(&name, means.iter().map(|mean| format!("{mean:.1}")).collect(), &means, [String::new(), summary]);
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
