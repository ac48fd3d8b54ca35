//! Runs each simulation in a child process, whose threads, clocks and randomness the library of the [`world`] controls.
//! A fresh process also resets all statics.
//!
//! Invariant: a test passes the same simulation to all its calls. The child runs the calling test again, and exits in
//! the first call.

use std::backtrace::Backtrace;
use std::fmt::{self, Debug};
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::AddAssign;
use std::panic::Location;
use std::process::{self, Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, panic, thread};

use atoll_model::{Error, is_expected_panic, observe_internal_errors};
use atoll_sim::{Campaign, Run, Trace};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tracing_subscriber::fmt::format::Writer;

use super::world;

/// Set only in the child.
const SEED_VARIABLE: &str = "ATOLL_SIM_CHILD_SEED";
const FILTER_VARIABLE: &str = "ATOLL_LOG_LEVEL";

/// The default log filter.
const LOG_FILTER: &str = "info,openraft=warn,lsm_tree=warn,fjall=warn";

/// Adds the bytes of each network segment and the result of each statement to the log.
const TRACE_FILTER: &str = "network=trace,atoll_server::cluster::simulation=trace";

/// The file in the child's working directory to which it writes the simulation's result.
const RESULT_FILE: &str = "result.json";

/// Precedes the last words of a child that ends without a result. `library.c` prints it too.
const FAILURE_PREFIX: &str = "simulation failed: ";

/// The real time after which a child is killed. The library notices much earlier if a thread spins.
const TIME_LIMIT: Duration = Duration::from_secs(1800);

/// The stack size of the thread that controls the world.
const STACK_BYTES: usize = 64 << 20;

/// A function that simulates one seed. It starts in an empty working directory.
pub type Simulation<T> = fn(u64) -> Result<T, String>;

/// Returns the name of the calling test, which the test harness gives to its thread.
pub fn test_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

/// Returns the campaign of a test, which by default runs its regression seeds and one fixed seed.
pub fn campaign(test: &str) -> Campaign<'_> {
    let regressions = include_str!("regressions.txt");
    Campaign { package: "atoll-server", target: "--lib", test, regressions, seconds: 0 }
}

/// Runs the calling test's campaign, or random seeds for `ATOLL_SIM_SECONDS`. Returns the sum of the results.
pub fn explore<T>(simulation: Simulation<T>) -> Result<T, String>
where
    T: Default + AddAssign + Debug + Serialize + DeserializeOwned,
{
    let test = test_name();
    Ok(atoll_sim::explore(campaign(&test), |_| true, |seed| run(seed, simulation))?.total)
}

pub fn continues_after_failures() -> bool {
    env::var_os("ATOLL_SIM_CONTINUE").is_some_and(|value| !value.is_empty() && value != "0")
}

/// Runs a simulation. Prints the nodes' log if it is a replay, or if it fails and `ATOLL_SIM_CONTINUE` is not set.
pub fn run<T: Serialize + DeserializeOwned>(Run { seed, trace }: Run, simulation: Simulation<T>) -> Result<T, String> {
    let filter = env::var(FILTER_VARIABLE).unwrap_or_else(|_| LOG_FILTER.into());
    let (result, log) = run_child(seed, &filter, simulation).map_err(|error| error.to_string())?;
    let ends_search = result.is_err() && !continues_after_failures();
    if ends_search || trace == Trace::Printed {
        println!("{log}");
    }
    result
}

/// Runs a simulation, and returns its log with all network segments and statement results.
pub fn trace<T: Serialize + DeserializeOwned>(seed: u64, simulation: Simulation<T>) -> Result<String, String> {
    let filter = format!("{LOG_FILTER},{TRACE_FILTER}");
    let (result, log) = run_child(seed, &filter, simulation).map_err(|error| error.to_string())?;
    if let Err(error) = result {
        log.lines().filter(|line| !line.contains(" TRACE ")).for_each(|line| println!("{line}"));
        return Err(format!("seed {seed}: {error}"));
    }
    Ok(log)
}

/// Returns the result and the output of a child process.
fn run_child<T: Serialize + DeserializeOwned>(
    seed: u64,
    filter: &str,
    simulation: Simulation<T>,
) -> io::Result<(Result<T, String>, String)> {
    if let Ok(seed) = env::var(SEED_VARIABLE) {
        child_main(seed.parse().map_err(io::Error::other)?, simulation)?;
        process::exit(0);
    }
    // The stores are in memory for speed. That file system may not allow executable files.
    let scratch = TempDir::new()?;
    let data = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new())?;
    let log_path = scratch.path().join("log");
    let log = File::create(&log_path)?;
    let child = Command::new(env::current_exe()?)
        .arg(test_name())
        .args(["--exact", "--include-ignored", "--nocapture", "--test-threads=1"])
        .current_dir(data.path())
        .env_clear()
        .envs(env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)))
        .env("ATOLL_TEST_CHECKS", "1")
        .env(atoll_defects::OWN_OBSERVERS, "1")
        .env("LD_PRELOAD", world::compile_library()?)
        .env("TMPDIR", scratch.path())
        .env(SEED_VARIABLE, seed.to_string())
        .env(FILTER_VARIABLE, filter)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    let status = wait_within_limit(child)?;
    let log = String::from_utf8_lossy(&fs::read(log_path)?).into_owned();
    let result = match fs::read(data.path().join(RESULT_FILE)) {
        Ok(json) => serde_json::from_slice(&json)?,
        Err(_) => Err(explain_failure(status, &log)),
    };
    Ok((result, log))
}

fn is_inherited(variable: &str) -> bool {
    variable == "PATH" || variable == "RUST_BACKTRACE" || variable.starts_with("ATOLL_SIM_")
}

/// Returns `None` if the child had to be killed.
fn wait_within_limit(mut child: Child) -> io::Result<Option<ExitStatus>> {
    let started_at = Instant::now();
    while started_at.elapsed() < TIME_LIMIT {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        thread::sleep(Duration::from_millis(10));
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

fn explain_failure(status: Option<ExitStatus>, log: &str) -> String {
    match (log.rsplit_once(FAILURE_PREFIX), status) {
        (Some((_, reason)), _) => reason.trim_end().to_owned(),
        (None, Some(status)) => format!("the simulation ended without a result ({status})"),
        (None, None) => format!("the simulation did not end within {TIME_LIMIT:?} of real time"),
    }
}

/// Starts a log line with the true time and the node. The clocks of the nodes disagree.
fn write_time_and_node(line: &mut Writer<'_>) -> fmt::Result {
    write!(line, "{:11.6} {:6}", world::now().as_secs_f64(), current_machine())
}

fn current_machine() -> String {
    world::current_node().map_or_else(|| "test".to_owned(), |node| format!("node{node}"))
}

/// Ends the child. Prints a backtrace if `RUST_BACKTRACE` asks for one.
fn fail(reason: fmt::Arguments<'_>) -> ! {
    let report = format!("{}\n{FAILURE_PREFIX}{} {reason}\n", Backtrace::capture(), current_machine());
    // The exit code tells of the failure anyway.
    let _ = io::stderr().write_all(report.as_bytes());
    process::exit(1);
}

fn fail_on_internal_error(error: &Error, location: &'static Location<'static>) {
    fail(format_args!("had an internal error at {location}: {error}"));
}

fn child_main<T: Serialize>(seed: u64, simulation: Simulation<T>) -> io::Result<()> {
    // The library removes the variable. The loader only warns if it cannot load a library.
    if env::var_os("LD_PRELOAD").is_some() {
        return Err(io::Error::other("the simulator's library was not loaded"));
    }
    let filter = env::var(FILTER_VARIABLE).map_err(io::Error::other)?;
    let timer: fn(&mut Writer<'_>) -> fmt::Result = write_time_and_node;
    tracing_subscriber::fmt().with_env_filter(filter).with_timer(timer).with_ansi(false).init();
    // Every panic and internal error fails the run, including those that a node would catch.
    panic::set_hook(Box::new(|panic| {
        if !is_expected_panic(panic) {
            fail(format_args!("{panic}"));
        }
    }));
    observe_internal_errors(fail_on_internal_error);
    thread::scope(|scope| {
        let simulate = || fs::write(RESULT_FILE, serde_json::to_vec(&simulation(seed))?);
        let handle = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, simulate)?;
        handle.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}
