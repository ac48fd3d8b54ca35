//! Tests the disks with small programs. Each test repeats its failure many times, and compares the set of outcomes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::time::Duration;

use atoll_sim::{Run, Trace};

use super::library::{Command, NO_MACHINE, call};
use super::{DiskFaults, Latency, World, has_failed_reads, has_failed_writes, now};
use crate::cluster::simulation::child::{self, Simulation};

const SECTOR: usize = 512;
const SECOND: Duration = Duration::from_secs(1);
const REPETITIONS: usize = 600;

const FILE: &str = "node1/file";

fn run(simulation: Simulation<()>) -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulation)
}

fn new_world(seed: u64) -> World {
    reset_disk();
    World::new(seed, Latency { min: SECOND, max: SECOND })
}

/// Runs a program on node 1 for a second, kills it, and returns its result if it has one by then.
fn execute<T: Send + 'static>(world: &mut World, program: fn() -> T) -> Option<T> {
    let (sender, result) = mpsc::channel();
    world.start(1, move || async move { drop(sender.send(program())) });
    world.run_for(SECOND);
    world.kill(1);
    result.try_recv().ok()
}

/// Leaves only a durable file of two sectors.
fn reset_disk() {
    let _ = fs::remove_dir_all("node1");
    fs::create_dir("node1").and_then(|()| fs::write(FILE, sectors("aa"))).expect("the test should be able to write");
}

/// Returns what `inspect` can find after a program and a power failure.
fn outcomes(world: &mut World, program: fn() -> io::Result<()>, inspect: fn() -> String) -> Vec<String> {
    let mut found = BTreeSet::new();
    for _ in 0..REPETITIONS {
        reset_disk();
        // A process would leave a thread behind each time.
        call(Command::EnterMachine, 1, &[]);
        program().expect("the program should succeed");
        call(Command::EnterMachine, NO_MACHINE, &[]);
        world.power_off(1);
        found.insert(inspect());
    }
    found.into_iter().collect()
}

/// Returns one sector for each letter.
fn sectors(letters: &str) -> Vec<u8> {
    letters.bytes().flat_map(|letter| [letter; SECTOR]).collect()
}

/// The inverse of [`sectors`]. A sector of zeros is `0`, and a missing file is `-`.
fn letters_of(path: &str) -> String {
    let Ok(bytes) = fs::read(path) else { return "-".into() };
    let letter = |sector: &[u8]| {
        assert_eq!(sector, [sector[0]; SECTOR], "a sector is torn");
        if sector[0] == 0 { '0' } else { char::from(sector[0]) }
    };
    bytes.chunks(SECTOR).map(letter).collect()
}

fn letters() -> String {
    letters_of(FILE)
}

fn overwrite(first_sector: usize, letters: &str) -> io::Result<File> {
    let file = File::options().write(true).open(FILE)?;
    file.write_all_at(&sectors(letters), (first_sector * SECTOR) as u64)?;
    Ok(file)
}

#[test]
fn power_failure_loses_and_tears_only_unflushed_writes() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        let mut check = |program: fn() -> io::Result<()>, expected: &[&str]| {
            assert_eq!(outcomes(&mut world, program, letters), expected);
        };
        check(|| overwrite(0, "bb").map(drop), &["aa", "ab", "ba", "bb"]);
        check(|| overwrite(0, "bbb")?.sync_data(), &["bbb"]);
        check(|| overwrite(0, "b").and(overwrite(0, "c")).map(drop), &["aa", "ba", "ca"]);
        check(|| overwrite(0, "b")?.sync_all().and(overwrite(1, "c")).map(drop), &["ba", "bc"]);
        check(
            || File::options().append(true).open(FILE)?.write_all(&sectors("bb")),
            &["aa", "aa00", "aa0b", "aab", "aab0", "aabb"],
        );
        check(|| fs::write(FILE, sectors("b")), &["", "0", "aa", "b"]);
        check(|| File::create(FILE)?.sync_data(), &[""]);
        Ok(())
    })
}

#[test]
fn power_failure_keeps_a_prefix_of_the_unflushed_names() -> Result<(), String> {
    fn replace() -> io::Result<()> {
        let mut file = File::create("node1/new")?;
        file.write_all(&sectors("b"))?;
        file.sync_all()?;
        fs::rename("node1/new", FILE)
    }
    run(|seed| {
        let mut world = new_world(seed);
        let mut check = |program: fn() -> io::Result<()>, expected: &[&str]| {
            let both = || format!("{} {}", letters(), letters_of("node1/new"));
            assert_eq!(outcomes(&mut world, program, both), expected);
        };
        check(replace, &["aa b", "b -"]);
        check(|| replace().and_then(|()| File::open("node1")?.sync_all()), &["b -"]);
        check(|| File::create("node1/new").and_then(|_| fs::remove_file(FILE)), &["- ", "aa ", "aa -"]);
        check(|| fs::remove_dir_all("node1"), &["- -", "aa -"]);
        Ok(())
    })
}

#[test]
fn kill_keeps_writes_and_releases_locks() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        let append_under_lock = || {
            let mut file = File::options().append(true).create(true).open(FILE)?;
            file.try_lock()?;
            file.write_all(&sectors("b")).map(|()| file)
        };
        let files: Vec<_> = (0..3).map(|_| execute(&mut world, append_under_lock)).collect();
        assert!(files.iter().all(|file| matches!(file, Some(Ok(_)))), "{files:?}");
        assert_eq!(letters(), "aabbb");
        Ok(())
    })
}

#[test]
fn flush_takes_time_and_is_durable_only_at_its_end() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        world.set_disk(1, DiskFaults { flush_latency: 100 * SECOND, ..DiskFaults::default() });
        let mut found = BTreeSet::new();
        for _ in 0..REPETITIONS / 10 {
            reset_disk();
            assert!(execute(&mut world, || overwrite(0, "b")?.sync_all()).is_none());
            world.power_off(1);
            found.insert(letters());
        }
        assert_eq!(Vec::from_iter(found), ["aa", "ba"]);

        world.set_disk(1, DiskFaults { flush_latency: SECOND / 2, ..DiskFaults::default() });
        let started_at = now();
        let ended_at = execute(&mut world, || overwrite(0, "c").and_then(|file| file.sync_all()).map(|()| now()));
        assert!(matches!(ended_at, Some(Ok(time)) if time > started_at + SECOND / 3), "{ended_at:?}");
        Ok(())
    })
}

#[test]
fn failed_flush_can_lose_data_and_reads_fail_only_on_request() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        let failing = DiskFaults { errors_per_mille: 500, ..DiskFaults::default() };
        world.set_disk(1, failing);
        let flush_until_success = || {
            let file = std::iter::repeat_with(|| overwrite(0, "b")).flatten().next();
            while file.as_ref().is_some_and(|file| file.sync_all().is_err()) {}
            fs::read(FILE).map(drop)
        };
        assert_eq!(outcomes(&mut world, flush_until_success, letters), ["aa", "ba"]);
        assert!(has_failed_writes(1) && !has_failed_reads());

        world.set_disk(1, DiskFaults { errors_per_mille: 1000, fails_reads: true, ..failing });
        let error = execute(&mut world, || fs::read(FILE).err().and_then(|error| error.raw_os_error()));
        assert_eq!(error, Some(Some(nix::libc::EIO)));
        assert!(has_failed_reads());
        Ok(())
    })
}

#[test]
fn full_disk_rejects_only_writes_that_need_space() -> Result<(), String> {
    run(|seed| {
        let mut world = new_world(seed);
        let mut found = BTreeSet::new();
        for _ in 0..REPETITIONS / 10 {
            world.set_disk(1, DiskFaults { is_full: true, ..DiskFaults::default() });
            found.extend(execute(&mut world, || {
                let free_blocks = nix::sys::statvfs::statvfs("node1").ok().map(|disk| disk.blocks_available());
                let overwritten = overwrite(0, "b").and_then(|file| file.set_len(SECTOR as u64));
                let extended = overwrite(100, "b").map(drop);
                (free_blocks == Some(0), overwritten.is_ok(), extended.map_err(|error| error.kind()))
            }));
        }
        assert_eq!(Vec::from_iter(found), [(false, true, Ok(())), (true, true, Err(ErrorKind::StorageFull))]);
        Ok(())
    })
}
