//! Runs analytical queries on Atoll, PostgreSQL and DuckDB, and compares their times and results.
//!
//! Invariant: every result of Atoll is compared, also those after the restart and during the updates.

pub mod cluster;
mod duckdb;
mod engine;
mod results;
mod series;
mod workload;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::args::{AnalyticsArgs, BenchArgs, Part};
use crate::error::BenchError;
use crate::kept::{LOADED, prepare};
use crate::report::Table;
use crate::servers::{Baseline, Server};
use series::Series;
use workload::Update;

pub use duckdb::DuckDb;
pub use engine::{Data, Engine, Lines, load};
pub use results::{difference, texts};
pub use workload::{Measure, Workload};

const UPDATED_ROWS_PER_SECOND: u32 = 1000;
const ROWS_PER_UPDATE: u32 = 50;
/// The fraction of `--seconds` for which a query is repeated to measure its CPU time.
const CPU_ROUND_DIVISOR: u32 = 20;

impl BenchArgs {
    /// Returns the directory for the databases of a workload.
    fn root(&self, workload: &Workload, temporary: &Path) -> Result<PathBuf, BenchError> {
        Ok(std::path::absolute(self.keep.as_deref().unwrap_or(temporary))?.join(&workload.directory))
    }
}

impl AnalyticsArgs {
    fn selected_queries(&self, workload: &Workload) -> Vec<(String, String)> {
        let selected =
            (1..).zip(&workload.queries).filter(|(n, _)| self.queries.is_empty() || self.queries.contains(n));
        selected.map(|(_, query)| query.clone()).collect()
    }
}

/// Runs a workload on servers of its own.
pub async fn run(workload: Workload, args: &BenchArgs, baseline: Baseline<'_>) -> Result<Vec<Table>, BenchError> {
    let options = &args.analytics;
    let temporary = tempfile::TempDir::with_prefix("atoll-bench-")?;
    // PostgreSQL may run as another user.
    fs::set_permissions(temporary.path(), fs::Permissions::from_mode(0o755))?;
    let root = args.root(&workload, temporary.path())?;
    let queries = options.selected_queries(&workload);
    let includes = |part| !options.skip.contains(&part);

    let home = prepare(&root, "Atoll")?;
    let mut atoll = Server::atoll_in(Some(&home), &[]).await?;
    let mut postgres = None;
    let mut engines = vec![Engine::connect(&atoll).await?];
    let mut notes = Vec::new();
    if includes(Part::Postgres) {
        let server = baseline.start_in(Some(&prepare(&root, "PostgreSQL")?), &[]).await?;
        engines.push(Engine::connect(postgres.insert(server)).await?);
    }
    if includes(Part::Duckdb) {
        match DuckDb::start(&options.python, &prepare(&root, "DuckDB")?.join("bench.duckdb"), &[]) {
            Ok(mut duckdb) => {
                let sql = "SELECT 'DuckDB ' || version() || ' uses ' || current_setting('threads') || ' threads.'";
                notes.extend(duckdb.query(sql)?.rows.concat().into_iter().flatten());
                engines.push(Engine::duckdb(duckdb));
            }
            Err(error) => notes.push(format!("DuckDB is omitted: {error}.")),
        }
    }
    let mut empty: Vec<_> = engines.iter_mut().filter(|engine| !root.join(engine.name).join(LOADED).exists()).collect();
    if !empty.is_empty() {
        load(&mut empty, (workload.data)()?, options.indexes_last).await?;
        empty.iter().try_for_each(|engine| fs::write(root.join(engine.name).join(LOADED), ""))?;
    }

    if workload.measure == Measure::CpuTime {
        cluster::wait_until_idle(std::slice::from_ref(&atoll)).await;
        let mut tables = compare_cpu_times(&workload.title, &mut engines, &queries, args).await?;
        notes.into_iter().for_each(|note| tables[0].note(note));
        tables.push(load_table(&workload.title, &engines, &root));
        return Ok(tables);
    }
    let rule = args.stopping_rule();
    let all =
        series::compare(&mut engines, &queries, workload.measure, rule, Duration::ZERO, options.query_timeout).await?;
    let warm_up: Vec<_> = all.iter().map(|own| format!("{:.0} ms on {}", own.warm_up_milliseconds, own.name)).collect();
    notes.push(format!("The warm-up round took {}.", warm_up.join(", ")));
    let mut loads = load_table(&workload.title, &engines, &root);
    let mut peak_memory = atoll.peak_resident_bytes();
    drop((engines, postgres));
    let mut variants = Vec::new();
    if includes(Part::Restart) {
        drop(atoll);
        atoll = Server::atoll_in(Some(&home), &[]).await?;
        variants.push(measure_atoll("Atoll after a restart", &atoll, &queries, 1, args).await?);
    }
    if let Some(update) = workload.update.filter(|_| includes(Part::Updates)) {
        let earlier_rows = update_in_advance(&atoll, &update, args.base_seconds()).await?;
        let mut rows = 0;
        let started = Instant::now();
        let reader = measure_atoll("Atoll with updates", &atoll, &queries, args.fixed_rounds(), args);
        variants.push(tokio::select! {
            series = reader => series?,
            failure = keep_updating(&atoll, &update, &mut rows) => match failure? {},
        });
        let rate = rows as f64 / started.elapsed().as_secs_f64();
        notes.push(format!(
            "The updates changed {earlier_rows} rows before the queries, and {rate:.0} rows a second during them."
        ));
    }
    peak_memory = peak_memory.max(atoll.peak_resident_bytes());
    if let Some(bytes) = peak_memory {
        loads.note(format!("Atoll's peak memory, including the queries: {} MiB.", bytes >> 20));
    }
    let mut times = series::table(&workload.title, &queries, &all, &variants);
    times.note(format!(
        "Milliseconds on one connection: geometric means of rounds that alternate between the engines. {}",
        notes.join(" ")
    ));
    Ok(vec![times, loads])
}

async fn compare_cpu_times(
    title: &str,
    engines: &mut [Engine],
    queries: &[(String, String)],
    args: &BenchArgs,
) -> Result<Vec<Table>, BenchError> {
    let duration = Duration::from_secs(args.base_seconds().into()) / CPU_ROUND_DIVISOR;
    let rule = args.stopping_rule();
    let all = series::compare(engines, queries, Measure::CpuTime, rule, duration, args.analytics.query_timeout).await?;
    let [mut cpu, elapsed] = series::ratio_tables(title, queries, &all);
    cpu.note(format!(
        "Milliseconds on one connection: geometric means of alternating rounds after a warm-up round. A round repeats \
         each query for {} ms on each engine. CPU time includes all processes and threads of an engine, and is counted \
         in steps of 10 ms for each round. A ratio is Atoll's time divided by the other engine's. The intervals are in \
         the order of the ratios.",
        duration.as_millis()
    ));
    Ok(vec![cpu, elapsed])
}

async fn measure_atoll(
    name: &'static str,
    atoll: &Server,
    queries: &[(String, String)],
    rounds: u32,
    args: &BenchArgs,
) -> Result<Series, BenchError> {
    let mut engine = Engine::connect(atoll).await?;
    engine.name = name;
    series::measure(engine, queries, rounds, args.analytics.query_timeout).await
}

/// Makes the changes that [`keep_updating`] would make in `seconds`, without its pauses. Returns the number of rows.
async fn update_in_advance(atoll: &Server, update: &Update, seconds: u32) -> Result<u64, BenchError> {
    let mut client = atoll.target.connect().await?;
    let mut rows = 0;
    for _ in 0..seconds.saturating_mul(UPDATED_ROWS_PER_SECOND) / ROWS_PER_UPDATE {
        rows += client.query(&update(ROWS_PER_UPDATE)).await?.affected();
    }
    // At the normal rate, flushes and compactions would have kept up.
    cluster::wait_until_idle(std::slice::from_ref(atoll)).await;
    Ok(rows)
}

async fn keep_updating(atoll: &Server, update: &Update, rows: &mut u64) -> Result<!, BenchError> {
    let mut client = atoll.target.connect().await?;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * ROWS_PER_UPDATE / UPDATED_ROWS_PER_SECOND);
    loop {
        ticks.tick().await;
        *rows += client.query(&update(ROWS_PER_UPDATE)).await?.affected();
    }
}

fn load_table(title: &str, engines: &[Engine], root: &Path) -> Table {
    let mut table = Table::new(format!("{title}: loading"), &["engine", "load, s", "VACUUM ANALYZE, s", "disk, MiB"]);
    for engine in engines {
        let show = |seconds: Option<f64>| seconds.map_or("-".to_owned(), |seconds| format!("{seconds:.1}"));
        let disk = disk_bytes(&root.join(engine.name)) >> 20;
        table.row([engine.name.to_owned(), show(engine.load_seconds), show(engine.analyze_seconds), disk.to_string()]);
    }
    table.note("The load includes the indexes, of which DuckDB has only the primary keys. Disk use includes the logs.");
    table
}

fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}
