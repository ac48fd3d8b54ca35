//! Times many kinds of statements that applications send, to find those that are much slower than on PostgreSQL.
//!
//! Invariant: both servers run the same statements with the same parameters. Their tables therefore stay equal, and all
//! results are compared.

mod case;
mod session;

use std::time::Duration;

use atoll_cli::random::Random;
use atoll_cli::term;

use self::case::Case;
use self::session::{Parameters, Runs, Session, Text};
use crate::args::StatementsArgs;
use crate::comparison::{Comparison, StoppingRule};
use crate::driver::{client_error, connect};
use crate::error::BenchError;
use crate::ratio::{INTERVAL, Ratio};
use crate::report::{Table, geometric_mean};
use crate::servers::Server;

const DATABASE: &str = "statements";
const ATOLL: usize = 0;
const POSTGRES: usize = 1;

/// The time for which the slower server runs a case in one round.
const ROUND: Duration = Duration::from_millis(100);

/// Runs the benchmark on Atoll and PostgreSQL.
pub async fn run(servers: [&Server; 2], args: &StatementsArgs, rule: StoppingRule) -> Result<Table, BenchError> {
    for server in servers {
        load(server, args.orders).await?;
    }
    let urls = servers.map(|server| server.url(DATABASE));
    let mode = if args.unprepared { "planned for each run" } else { "prepared" };
    let title = format!("Application statements: {} orders, {mode}", term::thousands(args.orders.into()));
    let mut table = Table::new(title, &["statement", "Atoll, ms", "PostgreSQL, ms", "ratio", INTERVAL]);
    let mut comparisons = Vec::new();
    for case in case::cases(args.orders) {
        let times = compare(&case, &urls, args.unprepared, rule)
            .await
            .map_err(|error| BenchError::Unexpected(format!("{}: {error}", case.name)))?;
        table.row(cells(&case.name, times.values(ATOLL), times.values(POSTGRES)));
        comparisons.push(times);
    }
    table.row(cells("geometric mean", &round_means(&comparisons, ATOLL), &round_means(&comparisons, POSTGRES)));
    table.note("The time of one run by one client, in a database with the locale en-US. Lower is better.");
    Ok(table)
}

async fn load(server: &Server, orders: u32) -> Result<(), BenchError> {
    let create = format!("CREATE DATABASE {DATABASE} TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'");
    connect(&server.url(server.database())).await?.batch_execute(&create).await.map_err(client_error)?;
    let client = connect(&server.url(DATABASE)).await?;
    for statement in case::schema(orders).iter().map(String::as_str).chain(["VACUUM ANALYZE"]) {
        client.batch_execute(statement).await.map_err(client_error)?;
    }
    Ok(())
}

/// Returns the milliseconds of one run in each round.
async fn compare(
    case: &Case,
    urls: &[String; 2],
    is_unprepared: bool,
    rule: StoppingRule,
) -> Result<Comparison, BenchError> {
    let sessions = [
        Session::open(case, &urls[ATOLL], is_unprepared).await?,
        Session::open(case, &urls[POSTGRES], is_unprepared).await?,
    ];
    let mut random = Random::new(0, 0);

    // This also warms the caches up.
    let mut runs = 1;
    while runs < case.max_runs_per_round() {
        let sets = draw_parameters(case, &sessions[POSTGRES], &mut random, runs).await?;
        let elapsed = run_round(&sessions, &[ATOLL, POSTGRES], &sets).await?;
        if elapsed.iter().any(|elapsed| *elapsed >= ROUND / 2) {
            break;
        }
        runs = (2 * runs).min(case.max_runs_per_round());
    }

    let mut times = Comparison::new(&case.name, rule, sessions.len(), &[POSTGRES]);
    for _ in 0..case.max_rounds(runs) {
        let Some(order) = times.next_round() else { break };
        let sets = draw_parameters(case, &sessions[POSTGRES], &mut random, runs).await?;
        for (system, elapsed) in run_round(&sessions, &order, &sets).await?.iter().enumerate() {
            times.record(system, elapsed.as_secs_f64() * 1000.0 / runs as f64);
        }
    }
    Ok(times)
}

/// Returns the time that each server took.
async fn run_round(
    sessions: &[Session<'_>; 2],
    order: &[usize],
    sets: &[Parameters],
) -> Result<[Duration; 2], BenchError> {
    let mut runs = [Runs::default(), Runs::default()];
    for &system in order {
        runs[system] = sessions[system].run(sets).await?;
    }
    if !runs[ATOLL].has_same_rows(&runs[POSTGRES]) {
        return Err(BenchError::Unexpected("the results of Atoll and PostgreSQL differ".to_owned()));
    }
    Ok(runs.map(|runs| runs.elapsed))
}

/// Lets a server compute the parameters of several runs.
async fn draw_parameters(
    case: &Case,
    session: &Session<'_>,
    random: &mut Random,
    runs: usize,
) -> Result<Vec<Parameters>, BenchError> {
    let numbers: Vec<i64> = (0..runs).map(|_| random.below(1 << 40) as i64).collect();
    let columns: Vec<String> = case.parameters.iter().map(|expression| format!("({expression})::text")).collect();
    let query = format!("SELECT {} FROM unnest($1::bigint[]) n", columns.join(", "));
    let rows = session.client.query(&query, &[&numbers]).await.map_err(client_error)?;
    Ok(rows.iter().map(|row| (0..row.len()).map(|column| Text(row.get(column))).collect()).collect())
}

/// Returns a system's geometric mean over the cases, for each round that all of them have.
fn round_means(comparisons: &[Comparison], system: usize) -> Vec<f64> {
    let rounds = comparisons.iter().map(|times| times.values(system).len()).min().unwrap_or(0);
    let mean = |round: usize| {
        geometric_mean(&comparisons.iter().map(|times| times.values(system)[round]).collect::<Vec<f64>>())
    };
    (0..rounds).map(mean).collect()
}

fn cells(name: &str, atoll: &[f64], postgres: &[f64]) -> [String; 5] {
    let ratio = Ratio::of(atoll, postgres);
    let milliseconds = |times: &[f64]| format!("{:.3}", geometric_mean(times));
    [name.to_owned(), milliseconds(atoll), milliseconds(postgres), ratio.cell(), ratio.interval_cell()]
}
