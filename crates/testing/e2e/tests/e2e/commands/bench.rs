//! Tests that `atoll bench` measures what is selected, and reports what it could not measure.

use atoll_e2e::require;
use atoll_e2e::server::{atoll_command, postgres_programs};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Runs a short benchmark in a directory. Returns whether it succeeded, and its report.
fn bench(directory: &Path, arguments: &[&str]) -> io::Result<(bool, String)> {
    let output = atoll_command()?
        .args(["bench", "oltp", "--rounds=1", "--seconds=1", "--pgbench-scale=1", "--sysbench-rows=1000"])
        .args(arguments)
        .current_dir(directory)
        .output()?;
    println!("{}", String::from_utf8_lossy(&output.stderr));
    Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Returns the cells of the table under a heading, without its header.
fn table<'a>(report: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let section = report.split("\n## ").find(|section| section.starts_with(heading)).unwrap_or_default();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    rows.skip(1).map(|row| row.split(" | ").collect()).collect()
}

#[test]
fn missing_tools_are_reported() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let missing = directory.path().join("missing").display().to_string();
    let (succeeded, report) =
        bench(directory.path(), &["--pg-bin", &missing, "--sysbench", &missing, "--tpcc", &missing])?;
    assert!(!succeeded && report.contains("Nothing was measured"), "{report}");
    for skipped in ["pgbench TPC-B", "sysbench oltp_read_only", "TPC-C", "replicated PostgreSQL"] {
        assert!(report.contains(&format!("**Skipped:** {skipped} needs")), "{report}");
    }
    Ok(())
}

#[test]
fn reports_have_the_results_of_postgres() -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let output = atoll_command()?
        .args(["bench", "reports", "--reports-scale=0.01", "--rounds=1", "--seconds=1", "--skip=duckdb", "--pg-bin"])
        .arg(bin)
        .output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for heading in ["Reports, scale 0.01: CPU time", "Reports, scale 0.01: elapsed time"] {
        let mut rows = table(&report, heading);
        assert_eq!(rows.pop().map(|means| means[5]), Some("36 of 36 match"), "{report}");
        assert!(!rows.is_empty() && rows.iter().all(|row| row[4] != "0" && row[5] == "as PostgreSQL"), "{report}");
    }
    Ok(())
}

#[test]
fn statements_have_the_results_of_postgres() -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let output =
        atoll_command()?.args(["bench", "statements", "--orders=2000", "--rounds=1", "--pg-bin"]).arg(bin).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let rows = table(&report, "Application statements");
    assert_eq!(rows.len(), 56, "{report}");
    assert!(rows.iter().all(|row| row[3].ends_with('x')), "{report}");
    Ok(())
}

/// Runs `large` or `neighbors` at the smallest size, and checks that it leaves no files. Returns whether it succeeded,
/// and its report.
fn small_bench(bin: &Path, arguments: &[&str]) -> io::Result<(bool, String)> {
    let directory = tempfile::tempdir()?;
    // Under root, PostgreSQL runs as another user.
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755))?;
    let output = atoll_command()?
        .arg("bench")
        .args(arguments)
        .args(["--rounds=1", "--seconds=1", "--settle-seconds=0", "--sustained-seconds=3", "--memory=512"])
        .args(["--pgbench-scale=1", "--neighbor-rows=3000", "--pg-bin"])
        .arg(bin)
        .env("TMPDIR", directory.path())
        .output()?;
    println!("{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(directory.path().read_dir()?.count(), 0, "the benchmark has left files");
    Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

#[test]
fn large_reuses_kept_databases() -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let kept = tempfile::tempdir()?;
    std::fs::set_permissions(kept.path(), Permissions::from_mode(0o755))?;
    let keep = format!("--keep={}", kept.path().display());
    for must_load in [true, false] {
        let (succeeded, report) = small_bench(&bin, &["large", "--size=0.01", "--phases=tpcb", &keep])?;
        assert!(succeeded && report.contains("TPC-B"), "{report}");
        assert_eq!(report.contains("load, s"), must_load, "{report}");
    }
    Ok(())
}

/// Checks that `large` has measured both systems, and that these measurements are among its results.
fn check_large(arguments: &[&str], measurements: &[&str]) -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let (succeeded, report) = small_bench(&bin, &[&["large", "--size=0.01"][..], arguments].concat())?;
    assert!(succeeded && report.contains("Each server had 512 MiB"), "{report}");
    let rows = table(&report, "Large tables: 0.01 GB, 100,000 accounts");
    for measurement in measurements.iter().chain(&["peak memory, MiB", "peak disk, MB"]) {
        assert!(rows.iter().any(|row| row[0] == *measurement && row[3].ends_with('x')), "{measurement}: {report}");
    }
    Ok(())
}

#[test]
fn large_measures_both_systems() -> io::Result<()> {
    let measurements =
        ["point reads by secondary index, tps", "backup after 1,000 transactions, MB", "ready after kill -9, s"];
    check_large(&["--phases=reads,backup,crash"], &measurements)
}

#[test]
#[ignore = "long tier: runs every phase on six servers"]
fn large_measures_a_cluster() -> io::Result<()> {
    let measurements =
        ["TPC-B, tps", "sustained TPC-B, last third / first third", "rebuild of a member, s", "ready after kill -9, s"];
    check_large(&["--cluster", "--sequential"], &measurements)
}

#[test]
fn large_fails_instead_of_reporting_wrong_results() -> io::Result<()> {
    // This pgbench reports transactions that the server does not have. Atoll goes first, so PostgreSQL is not needed.
    let bin = tempfile::tempdir()?;
    let pgbench = bin.path().join("pgbench");
    std::fs::write(&pgbench, "#!/bin/sh\necho 'number of transactions actually processed: 1'\necho 'tps = 1'\n")?;
    std::fs::set_permissions(&pgbench, Permissions::from_mode(0o755))?;
    let not_a_cgroup = format!("--cgroup={}", bin.path().display());
    for (arguments, error) in [
        (["--size=0.01", "--phases=tpcb"], "pgbench_history: expected 2, found 0"),
        (["--size=0.01", not_a_cgroup.as_str()], "could not create a cgroup"),
        (["--size=300", "--cluster"], "MB free, but needs"),
    ] {
        let (succeeded, report) = small_bench(bin.path(), &["large", "--sequential", arguments[0], arguments[1]])?;
        assert!(!succeeded && report.contains("**Failed:**") && report.contains(error), "{report}");
    }
    Ok(())
}

/// Checks that `neighbors` has this many rows, and that each neighbor has completed a round.
fn check_neighbors(argument: &str, expected_rows: usize) -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let (succeeded, report) = small_bench(&bin, &["neighbors", argument])?;
    assert!(succeeded, "{report}");
    let rows = table(&report, "Short transactions");
    assert_eq!(rows.len(), expected_rows, "{report}");
    assert!(rows.iter().all(|row| row[5].ends_with('x') && row[6] != "0.00"), "{report}");
    Ok(())
}

#[test]
fn neighbors_run_beside_short_transactions() -> io::Result<()> {
    check_neighbors("--neighbors=updates,layout", 5)
}

#[test]
#[ignore = "long tier: runs every neighbor on six servers"]
fn every_neighbor_runs_on_a_cluster() -> io::Result<()> {
    check_neighbors("--cluster", 17)
}

#[test]
#[ignore = "long tier: loads and measures five systems"]
fn measures_every_target() -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL").display().to_string();
    require!(Command::new("sysbench").arg("--version").output().ok(), "sysbench");
    let (succeeded, report) = bench(Path::new("."), &["--pg-bin", &bin])?;
    println!("{report}");
    assert!(succeeded && report.contains("**Skipped:** TPC-C"));
    for workload in ["pgbench -S", "pgbench TPC-B", "sysbench oltp_read_only", "sysbench oltp_read_write"] {
        let rows = table(&report, workload);
        assert_eq!(rows.len(), 7, "{workload}");
        // PostgreSQL, in the first two rows, does not report requests.
        assert!(rows[2..].iter().all(|row| !row.contains(&"-")), "{workload}");
    }
    assert_eq!(table(&report, "Point reads after").len(), 5);
    let layouts: Vec<&str> = table(&report, "Loading").iter().map(|row| row[4]).collect();
    assert_eq!(layouts[6..], ["1 / 1", "1 / 1", "12 / 3", "12 / 3"]);
    assert_eq!(table(&report, "DDL").len(), 20);
    assert_eq!(table(&report, "Idle").len(), 5);
    Ok(())
}

#[test]
#[ignore = "long tier: builds a graph of 100,000 vectors, and starts six nodes"]
fn vector_searches_reach_their_recall_on_servers_and_clusters() -> io::Result<()> {
    let bin = require!(postgres_programs(), "PostgreSQL");
    let output = atoll_command()?
        .args(["bench", "vectors", "--vectors=10000", "--rounds=1", "--seconds=1", "--pg-bin"])
        .arg(bin)
        .output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    require!((!errors.contains("extension \"vector\" is not available")).then_some(&errors), "pgvector");
    assert!(output.status.success(), "{errors}");
    let report = String::from_utf8_lossy(&output.stdout);
    let rows = table(&report, "The ten nearest");
    assert_eq!(rows.len(), 9, "{report}");
    assert!(rows.iter().all(|row| row[2] >= "0.95" && row[7].starts_with("10 /")), "{report}");
    Ok(())
}

#[test]
#[ignore = "long tier: needs sysbench"]
fn lost_row_fails_the_benchmark() -> io::Result<()> {
    require!(Command::new("sysbench").arg("--version").output().ok(), "sysbench");
    let directory = tempfile::tempdir()?;
    // sysbench looks for a script in the current directory first.
    let script = "require('oltp_common') function prepare_statements() end
                  function event() con:query('DELETE FROM sbtest2 WHERE id = 7') end";
    std::fs::write(directory.path().join("oltp_read_only.lua"), script)?;
    let arguments = ["--targets=standalone", "--workloads=read-only"];
    let (succeeded, report) = bench(directory.path(), &arguments)?;
    assert!(!succeeded && report.contains("inconsistent data: row 7 is 8") && !report.contains("tps"), "{report}");
    Ok(())
}
