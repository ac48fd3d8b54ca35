//! Compares the schedules of many seeds, and reports the failures.

use crate::draw::features::{self, Feature};
use crate::draw::{SEEDS_PER_SCHEMA, draw};
use crate::history::{Event, Layout, Mismatch};
use crate::reduce::reduce;
use crate::report::{Statistics, script};
use crate::routes::Route;
use crate::run::{Run, Runner};
use crate::schedule::{Schedule, Step};
use crate::testbed::Testbed;
use atoll_e2e::rng::Rng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

/// How long an unexpected wait must last to be a failure. The steps of a reduction do not confirm it again.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one failure is reduced.
const REDUCTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How many runs a failure gets to recur. It is not reduced unless it does.
const MAX_REPLAYS: usize = 3;

/// The interval at which a long search prints its totals.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(120);

/// A search of the fixed seeds fails if a smaller share of its schedules has a wait and is compared to the end.
const MIN_USEFUL_PERCENTAGE: u64 = 30;

/// The folder of the fixed scripts, relative to the repository.
const SCRIPTS: &str = "crates/testing/schedules/tests/scripts";

/// The options that the environment gives.
struct Options {
    scripts: Vec<PathBuf>,
    seeds: Range<u64>,
    duration: Option<Duration>,
    is_replay: bool,
    /// If present, the search continues after failures, and reduces this many of each kind.
    reductions_per_kind: Option<usize>,
    /// Settings for all sessions of the subject.
    forced_settings: Vec<String>,
    /// The features on which all schedules concentrate.
    forced_theme: Option<Vec<Feature>>,
}

impl Options {
    fn read(fixed_seeds: Range<u64>) -> Options {
        let seed: Option<u64> = variable("ATOLL_SCHEDULE_SEED");
        let duration = variable("ATOLL_SCHEDULE_SECONDS").map(Duration::from_secs);
        let script: Option<PathBuf> = variable("ATOLL_SCHEDULE_SCRIPT");
        let seeds = match (seed, duration) {
            _ if script.is_some() => 0..0,
            (None, None) => fixed_seeds,
            (Some(seed), None) => seed..seed + 1,
            (Some(seed), Some(_)) => seed..u64::MAX,
            (None, Some(_)) => Rng::fresh_seed() * 1000 * SEEDS_PER_SCHEMA..u64::MAX,
        };
        let settings: String = variable("ATOLL_SCHEDULE_SET").unwrap_or_default();
        let theme: Option<String> = variable("ATOLL_SCHEDULE_THEME");
        let feature = |name: &str| features::named(name).unwrap_or_else(|error| panic!("{error}"));
        let is_replay = script.is_some() || (seed.is_some() && duration.is_none());
        let scripts = match script {
            Some(path) => files_at(&path),
            None if is_replay => Vec::new(),
            None => files_at(&atoll_e2e::repository().join(SCRIPTS)),
        };
        Options {
            scripts,
            seeds,
            duration,
            is_replay,
            reductions_per_kind: variable("ATOLL_SCHEDULE_KEEP_GOING"),
            forced_settings: settings.split_terminator(';').map(str::to_owned).collect(),
            forced_theme: theme.map(|names| names.split(',').map(feature).collect()),
        }
    }
}

/// Returns a file, or the files of a folder.
fn files_at(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(path) else { return vec![path.to_owned()] };
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("the folder should be readable").path()).collect();
    files.sort();
    files
}

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} has the invalid value \"{text}\"")))
}

/// Compares a layout with PostgreSQL on the fixed scripts and on random schedules, and prints what those have covered.
///
/// | Variable | Effect |
/// |---|---|
/// | `ATOLL_SCHEDULE_SECONDS=N` | Tries random seeds for this long, instead of `fixed_seeds` |
/// | `ATOLL_SCHEDULE_SEED=N` | Replays one seed. With a duration, it is the first seed |
/// | `ATOLL_SCHEDULE_SCRIPT=PATH` | Runs only this script, or the scripts of this folder |
/// | `ATOLL_SCHEDULE_KEEP_GOING=N` | Continues after failures, reduces N of each kind, and lists all by kind |
/// | `ATOLL_SCHEDULE_SET='a = b; c = d'` | Forces settings in all sessions of the subject |
/// | `ATOLL_SCHEDULE_THEME=Ddl,Savepoints` | Makes these features of statements frequent in all schedules |
///
/// # Panics
/// If a script or a schedule fails, or the fixed seeds miss a route or have too few schedules that test anything.
pub fn search(layout: Layout, fixed_seeds: Range<u64>) {
    let options = Options::read(fixed_seeds);
    let mut testbed = Testbed::start(layout);
    let failed_scripts = compare_scripts(&mut testbed, layout, &options.scripts);
    testbed.take_route_counts();
    let started = Instant::now();
    let mut reported_at = started;
    let mut statistics = Statistics::default();
    let mut failures: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    let has_time = |_: &u64| options.duration.is_none_or(|duration| started.elapsed() < duration);
    for seed in options.seeds.clone().take_while(has_time) {
        let route = Route::of_seed(seed, layout);
        let (mut schedule, features) = draw(seed, route, options.forced_theme.as_deref());
        schedule.sessions.iter_mut().for_each(|session| session.settings.extend_from_slice(&options.forced_settings));
        let comparison = |runner: &mut Runner| runner.compare_with_any_plans(&schedule, WAIT_TIMEOUT);
        let run = testbed.compare(&format!("seed {seed}"), comparison, Run::failure);
        statistics.add(&features, &run);
        let taken = testbed.take_route_counts();
        statistics.add_routes(route, &taken);
        let checked_route = route.filter(|_| options.forced_settings.is_empty());
        for other in taken.keys().filter(|other| checked_route.is_some_and(|route| route.disables(**other))) {
            failures.entry(format!("the disabled route {} is taken", other.name())).or_default().push(seed);
        }
        if options.is_replay {
            println!("{}\n", script(&schedule, &run));
        }
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            println!("{layout:?} so far: {}", statistics.totals());
            reported_at = Instant::now();
        }
        let Some(Mismatch { kind, detail }) = run.failure() else { continue };
        let seeds = failures.entry(kind.clone()).or_default();
        seeds.push(seed);
        if options.reductions_per_kind.is_some_and(|limit| seeds.len() > limit) {
            println!("{layout:?} does not reduce seed {seed}. {kind}\n{detail}\n");
            continue;
        }
        println!("{layout:?} fails for seed {seed}. {}", describe_reduced(&mut testbed.runner, &schedule, &run));
        println!("Replay: {}\n", replay_command(layout, seed, &options));
        if options.reductions_per_kind.is_none() {
            break;
        }
        testbed.runner.check_connections();
        // The runs of the reduction have other settings.
        testbed.take_route_counts();
    }
    println!("{layout:?}, from seed {}, in {:.1?}", options.seeds.start, started.elapsed());
    println!("{statistics}repeated after a disruption: {}\n", testbed.repetitions);
    let failures: Vec<String> = failures.iter().map(|(kind, seeds)| format!("{kind}: seeds {seeds:?}")).collect();
    assert!(failures.is_empty(), "the schedules have failed:\n{}", failures.join("\n"));
    assert!(failed_scripts.is_empty(), "the scripts have failed:\n{}", failed_scripts.join("\n"));
    let has_fixed_seeds = !options.is_replay && options.duration.is_none();
    assert!(!has_fixed_seeds || statistics.useful_percentage() >= MIN_USEFUL_PERCENTAGE, "too few schedules wait");
    if has_fixed_seeds && layout != Layout::Postgres && options.forced_settings.is_empty() {
        let mut missed = Route::of_layout(layout);
        missed.retain(|route| !statistics.has_forced(*route));
        assert!(missed.is_empty(), "no statement has taken these routes when they were forced: {missed:?}");
    }
}

/// Returns the paths of the scripts that fail.
fn compare_scripts(testbed: &mut Testbed, layout: Layout, scripts: &[PathBuf]) -> Vec<String> {
    let mut failures = Vec::new();
    for path in scripts {
        let name = path.display().to_string();
        let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("could not read {name}: {error}"));
        let comparison = |runner: &mut Runner| runner.compare_script(&text, WAIT_TIMEOUT).err();
        if let Some(Mismatch { kind, detail }) = testbed.compare(&name, comparison, Option::as_ref) {
            println!("{layout:?} fails for {name}. {kind}\n{detail}\n");
            println!("To run it alone, set ATOLL_SCHEDULE_SCRIPT={name}\n");
            failures.push(name);
        }
    }
    println!("{layout:?}: {} of {} fixed scripts have passed", scripts.len() - failures.len(), scripts.len());
    failures
}

fn replay_command(layout: Layout, seed: u64, options: &Options) -> String {
    let settings = options.forced_settings.join(";");
    let settings = if settings.is_empty() { settings } else { format!("ATOLL_SCHEDULE_SET=\"{settings}\" ") };
    let names: Vec<String> = options.forced_theme.iter().flatten().map(|feature| format!("{feature:?}")).collect();
    let theme = if names.is_empty() { String::new() } else { format!("ATOLL_SCHEDULE_THEME={} ", names.join(",")) };
    format!("{settings}{theme}ATOLL_SCHEDULE_SEED={seed} scripts/test --no-install --test schedules {}", test(layout))
}

/// Returns the name of a layout's test.
fn test(layout: Layout) -> &'static str {
    match layout {
        Layout::Standalone => "random_schedules_on_one_server",
        Layout::DefaultTables => "random_schedules_on_default_tables",
        Layout::SpreadTables => "random_schedules_on_spread_tables",
        Layout::Postgres => "postgres_agrees_with_itself",
    }
}

/// Reduces a failed schedule, and returns its mismatch and its script.
fn describe_reduced(runner: &mut Runner, schedule: &Schedule, run: &Run) -> String {
    let fails_alike = |other: &Run| kind_of(other) == kind_of(run);
    let replay = |runner: &mut Runner, schedule: &Schedule| {
        let attempt = |_: usize| (!runner.is_broken()).then(|| runner.compare_with_any_plans(schedule, WAIT_TIMEOUT));
        (0..MAX_REPLAYS).map_while(attempt).find(fails_alike)
    };
    let shortened = Schedule { steps: sent_steps(run), ..schedule.clone() };
    if replay(runner, &shortened).is_none() {
        return format!("{}-- The failure has not recurred, so it is not reduced.\n", describe(schedule, run));
    }
    let started = Instant::now();
    let reduced = reduce(shortened, |candidate| {
        let may_continue = !runner.is_broken() && started.elapsed() < REDUCTION_TIMEOUT;
        may_continue && fails_alike(&runner.compare(candidate, Duration::ZERO))
    });
    // A step of the reduction can have mistaken a brief wait or an effect of the plan for the failure.
    match replay(runner, &reduced) {
        Some(reduced_run) => describe(&reduced, &reduced_run),
        None => format!("{}-- The reduced schedule does not fail reliably.\n", describe(schedule, run)),
    }
}

/// Returns the steps that a run has sent, in that order.
fn sent_steps(run: &Run) -> Vec<Step> {
    let step_of = |event: &Event| Step { session: event.session, statement: event.statement.clone() };
    run.history.events.iter().map(step_of).collect()
}

fn kind_of(run: &Run) -> Option<&str> {
    run.failure().map(|mismatch| mismatch.kind.as_str())
}

fn describe(schedule: &Schedule, run: &Run) -> String {
    let Mismatch { kind, detail } = run.failure().expect("the run should have failed");
    format!("{kind}\n{detail}\n\n{}\n", script(schedule, run))
}
