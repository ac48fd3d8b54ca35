//! Runs each simulation in a child process, whose threads, clocks and randomness `deterministic.c` controls. A fresh
//! process also resets all statics.
//!
//! Invariant: a test passes the same simulation to all its calls. The child runs the calling test again, and exits in
//! the first call.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::{env, io, panic, thread};

use atoll_sim::{Run, Trace};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

/// Set only in the child.
const SEED_VARIABLE: &str = "ATOLL_SIM_CHILD_SEED";
const FILTER_VARIABLE: &str = "ATOLL_LOG_LEVEL";

/// The default log filter. The LSM engine logs absolute paths, which differ between runs.
const LOG_FILTER: &str = "info,openraft=warn,lsm_tree=warn,fjall=warn";

/// Adds the bytes of each network segment and the result of each statement to the log.
const TRACE_FILTER: &str = "turmoil=trace,atoll_server::cluster::simulation=trace";

/// The file in the child's working directory to which it writes the simulation's result.
const RESULT_FILE: &str = "result.json";

/// The stack size of the simulation thread. Planning recurses deeply, and all nodes share this thread.
const STACK_BYTES: usize = 64 << 20;

/// A function that simulates one seed. It starts in an empty working directory.
pub type Simulation<T> = fn(u64) -> Result<T, String>;

/// Returns the name of the calling test, which the test harness gives to its thread.
pub fn test_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

/// Runs a simulation. Prints the nodes' log if it fails or is a replay.
pub fn run<T: Serialize + DeserializeOwned>(Run { seed, trace }: Run, simulation: Simulation<T>) -> Result<T, String> {
    let filter = env::var(FILTER_VARIABLE).unwrap_or_else(|_| LOG_FILTER.into());
    let (result, log) = run_child(seed, &filter, simulation).map_err(|error| error.to_string())?;
    if result.is_err() || trace == Trace::Printed {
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
    let status = Command::new(env::current_exe()?)
        .arg(test_name())
        .args(["--exact", "--include-ignored", "--nocapture", "--test-threads=1"])
        .current_dir(data.path())
        .env_clear()
        .envs(env::vars_os().filter(|(name, _)| name == "PATH" || name == "RUST_BACKTRACE"))
        .env("LD_PRELOAD", compile_library(scratch.path())?)
        .env("TMPDIR", scratch.path())
        .env(SEED_VARIABLE, seed.to_string())
        .env(FILTER_VARIABLE, filter)
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()?;
    let result = match fs::read(data.path().join(RESULT_FILE)) {
        Ok(json) => serde_json::from_slice(&json)?,
        Err(_) => Err(format!("the simulation ended without a result ({status})")),
    };
    Ok((result, fs::read_to_string(log_path)?))
}

fn compile_library(directory: &Path) -> io::Result<PathBuf> {
    fs::write(directory.join("deterministic.c"), include_str!("deterministic.c"))?;
    let arguments = ["-shared", "-fPIC", "-pthread", "-o", "deterministic.so", "deterministic.c", "-ldl"];
    let lints = ["-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter"];
    let status = Command::new("cc").args(lints).args(arguments).current_dir(directory).status()?;
    if !status.success() {
        return Err(io::Error::other(format!("cc: {status}")));
    }
    Ok(directory.join("deterministic.so"))
}

fn child_main<T: Serialize>(seed: u64, simulation: Simulation<T>) -> io::Result<()> {
    // The library removes the variable. The loader only warns if it cannot load a library.
    if env::var_os("LD_PRELOAD").is_some() {
        return Err(io::Error::other("deterministic.so was not loaded"));
    }
    let filter = env::var(FILTER_VARIABLE).map_err(io::Error::other)?;
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).init();
    // Every panic fails the run, including those that a node's runtime would catch.
    let print_panic = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print_panic(info);
        process::exit(1);
    }));
    thread::scope(|scope| {
        let simulate = || fs::write(RESULT_FILE, serde_json::to_vec(&simulation(seed))?);
        let handle = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, simulate)?;
        handle.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}
