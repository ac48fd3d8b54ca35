//! The runs of all queries on one engine, and the table that compares them.
//!
//! Invariant: the totals cover the same queries for all engines. A cancelled query counts with its timeout.

use atoll_cli::client::ClientError;
use atoll_cli::term;

use super::engine::Engine;
use super::results::{Row, are_permutations, difference};
use crate::BenchError;
use crate::report::{Table, median, ratio};

const QUERY_CANCELED: &str = "57014";

pub(super) struct Series {
    pub name: &'static str,
    queries: Vec<Runs>,
}

/// The runs of one query. There is none after an error or a timeout.
#[derive(Default)]
struct Runs {
    milliseconds: Vec<f64>,
    results: Vec<Vec<Row>>,
    error: Option<String>,
    has_timed_out: bool,
}

impl Series {
    /// Removes the time of the first round, and returns it.
    pub fn remove_warm_up(&mut self) -> f64 {
        let repeated = self.queries.iter_mut().filter(|runs| runs.milliseconds.len() > 1);
        repeated.map(|runs| runs.milliseconds.remove(0)).sum()
    }
}

pub(super) async fn measure(
    engines: &mut [Engine],
    queries: &[(String, String)],
    rounds: u32,
    timeout_seconds: u32,
) -> Result<Vec<Series>, BenchError> {
    let mut all = Vec::new();
    for engine in engines.iter_mut() {
        if engine.is_server() {
            engine.query(&format!("SET statement_timeout = '{timeout_seconds}s'")).await?;
        }
        all.push(Series { name: engine.name, queries: queries.iter().map(|_| Runs::default()).collect() });
    }
    for (index, (name, sql)) in (0..rounds).flat_map(|_| queries.iter().enumerate()) {
        for (engine, series) in engines.iter_mut().zip(&mut all) {
            let runs = &mut series.queries[index];
            if runs.has_timed_out || runs.error.is_some() {
                continue;
            }
            match engine.query(sql).await {
                Ok(result) => {
                    term::eprint_line(format_args!("{name}: {:.1} ms on {}", result.milliseconds, engine.name));
                    runs.milliseconds.push(result.milliseconds);
                    runs.results.push(result.rows);
                }
                Err(BenchError::Client(error)) if error.sqlstate() == Some(QUERY_CANCELED) => {
                    (runs.has_timed_out, runs.milliseconds) = (true, vec![f64::from(timeout_seconds) * 1e3]);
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
    let (mut table, mut totals, mut matches) = (Table::new(title, &header), vec![0.0; all.len()], 0);
    let mut add =
        |name: &str, cells: Vec<String>, last: String| table.row([vec![name.into()], cells, vec![last]].concat());
    for (index, (name, _)) in queries.iter().enumerate() {
        let runs: Vec<&Runs> = all.iter().map(|series| &series.queries[index]).collect();
        if runs.iter().all(|runs| runs.error.is_none()) {
            totals.iter_mut().zip(&runs).for_each(|(total, runs)| *total += median(&runs.milliseconds));
        }
        let cells = runs.iter().map(|runs| match runs.error {
            Some(_) => "error".to_owned(),
            None => format!("{}{:.1}", if runs.has_timed_out { "> " } else { "" }, median(&runs.milliseconds)),
        });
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
