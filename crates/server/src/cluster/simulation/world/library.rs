//! Compiles the preloaded library, and sends commands to it. `machine.h` describes it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs, io, process};

use nix::libc::{self, c_long};
use tempfile::TempDir;

const SOURCES: &[(&str, &str)] = &[
    ("machine.h", include_str!("machine.h")),
    ("clocks.c", include_str!("clocks.c")),
    ("disk.h", include_str!("disk.h")),
    ("disk.c", include_str!("disk.c")),
    ("disk_data.c", include_str!("disk_data.c")),
    ("disk_names.c", include_str!("disk_names.c")),
    ("library.c", include_str!("library.c")),
    ("threads.c", include_str!("threads.c")),
];

const OPTIONS: [&str; 5] = ["-O2", "-shared", "-fPIC", "-pthread", "-U_FORTIFY_SOURCE"];
const LINTS: [&str; 4] = ["-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter"];

/// The number of the system call that carries commands. Linux has none with this number.
const SYS_COMMAND: c_long = 0xA7011;

/// The machine of the test itself, which has no faults.
pub const NO_MACHINE: u16 = 0;

/// In the order of `enum command` in `library.c`.
#[derive(Clone, Copy, Debug)]
pub enum Command {
    TrueTime,
    CurrentMachine,
    AwaitAlarm,
    AdvanceAlarm,
    EnterMachine,
    EndProcess,
    LosePower,
    SetPaused,
    SetClockDrift,
    StepWallClock,
    SetDiskFaults,
    HasFailedReads,
    HasFailedWrites,
}

/// Runs a command with up to four arguments. The library is loaded only in a simulation's process, so the test program
/// cannot link to it, and calls it through a function that it replaces.
#[expect(unsafe_code, reason = "`syscall` has no safe wrapper")]
pub fn call(command: Command, machine: u16, arguments: &[i64]) -> u64 {
    let at = |index: usize| arguments.get(index).copied().unwrap_or(0);
    // SAFETY: No argument is a pointer, and no command touches the caller's memory. A thread that a command stops keeps
    // its stack, so all borrows stay valid. Without the library, Linux rejects the number.
    let result =
        unsafe { libc::syscall(SYS_COMMAND, command as c_long, c_long::from(machine), at(0), at(1), at(2), at(3)) };
    u64::try_from(result).expect("the world should be used only in a simulation's process")
}

/// Converts a time to an argument of a command.
pub fn nanoseconds(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

/// Returns the true time since the start of the simulation.
pub fn now() -> Duration {
    Duration::from_nanos(call(Command::TrueTime, NO_MACHINE, &[]))
}

/// Makes the thread in `World::run_for` wake at this true time at the latest.
pub fn advance_alarm(time: Duration) {
    call(Command::AdvanceAlarm, NO_MACHINE, &[nanoseconds(time)]);
}

/// Returns the path of the library. It is compiled once for each version of its sources, next to the test program.
pub fn compile() -> io::Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    (SOURCES, OPTIONS).hash(&mut hasher);
    let program = env::current_exe()?;
    let library = program.with_file_name(format!("world-{:016x}.so", hasher.finish()));
    if library.exists() {
        return Ok(library);
    }
    let directory = TempDir::new_in(program.with_file_name(""))?;
    for (name, text) in SOURCES {
        fs::write(directory.path().join(name), text)?;
    }
    let files = SOURCES.iter().map(|(name, _)| name).filter(|name| name.ends_with(".c"));
    let mut compiler = process::Command::new("cc");
    compiler.args(OPTIONS).args(LINTS).args(files).args(["-o", "world.so", "-ldl"]);
    let status = compiler.current_dir(&directory).status()?;
    if !status.success() {
        return Err(io::Error::other(format!("cc: {status}")));
    }
    // Other tests may be compiling it too, and must not load a partial file.
    fs::rename(directory.path().join("world.so"), &library)?;
    Ok(library)
}
