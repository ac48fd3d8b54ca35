//! What the runs of a search have done, and which marked points of the source they have missed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use super::clients::Job;
use super::probe::REPAIR_PREFIX;
use super::workload::{Failure, Verdict};

/// The functions whose first argument names a point.
const MARKS: [&str; 3] = ["probes::rare(", "probes::delay(", "delay_point("];

/// More steps than the faults of one run usually fail in a row.
const MANY_ATTEMPTS: u64 = 100;

type Counts = BTreeMap<String, u64>;

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub runs: u64,
    pub simulated_time: Duration,
    /// The longest time from the end of the faults until the database was available, and the seed of that run.
    pub longest_recovery: (Duration, u64),
    pub faults: Counts,
    /// All steps by workload.
    pub attempts: Counts,
    /// The successful steps by workload.
    pub steps: Counts,
    /// The other steps by their SQLSTATE.
    pub failed_steps: Counts,
    /// How often each point was passed.
    pub passes: Counts,
    /// The first line of the error of each failed seed, if the search has continued.
    pub findings: BTreeMap<u64, String>,
}

impl Report {
    pub fn count(&mut self, job: &Job, verdict: &Verdict) {
        let Some(workload) = job.step_of() else { return };
        *self.attempts.entry(workload.into()).or_default() += 1;
        let count = match verdict {
            Ok(()) => self.steps.entry(workload.into()),
            Err(Failure::Statement(error)) => self.failed_steps.entry(error.sqlstate().into()),
            Err(_) => self.failed_steps.entry("interrupted".into()),
        };
        *count.or_default() += 1;
    }

    /// Returns the workloads that have tried often and never succeeded. Their checks have proved nothing.
    pub fn stuck_workloads(&self) -> Vec<&str> {
        let is_stuck = |name: &String, attempts: u64| attempts >= MANY_ATTEMPTS && !self.steps.contains_key(name);
        self.attempts
            .iter()
            .filter(|(name, attempts)| is_stuck(name, **attempts))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Lists the points in the source with their counts, beginning with those that no run has reached.
    pub fn coverage(&self) -> io::Result<String> {
        let mut points = BTreeSet::new();
        find_points(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut points)?;
        points.retain(|point| !point.starts_with(REPAIR_PREFIX));
        let count_of = |point: &String| self.passes.get(point).copied().unwrap_or(0);
        let mut counted: Vec<_> = points.iter().map(|point| (count_of(point), point)).collect();
        counted.sort();
        let reached = counted.iter().filter(|(count, _)| *count > 0).count();
        let lines: Vec<_> = counted.iter().map(|(count, point)| format!("{count:>10}  {point}")).collect();
        Ok(format!("{}\nreached {reached} of {} marked points", lines.join("\n"), points.len()))
    }
}

impl AddAssign for Report {
    fn add_assign(&mut self, other: Report) {
        self.runs += other.runs;
        self.simulated_time += other.simulated_time;
        self.longest_recovery = self.longest_recovery.max(other.longest_recovery);
        self.findings.extend(other.findings);
        for (total, counts) in [
            (&mut self.faults, other.faults),
            (&mut self.attempts, other.attempts),
            (&mut self.steps, other.steps),
            (&mut self.failed_steps, other.failed_steps),
            (&mut self.passes, other.passes),
        ] {
            counts.into_iter().for_each(|(name, count)| *total.entry(name).or_default() += count);
        }
    }
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated_time.as_secs_f64() / 3600.0;
        writeln!(f, "{} have passed, in {hours:.2} simulated hours", self.runs)?;
        let (recovery, seed) = self.longest_recovery;
        writeln!(f, "longest recovery: {recovery:.1?}, with seed {seed}")?;
        for (title, counts) in [("faults", &self.faults), ("steps", &self.steps), ("failed steps", &self.failed_steps)]
        {
            let parts: Vec<_> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
            writeln!(f, "{title}: {}", parts.join(", "))?;
        }
        write!(f, "findings: {}", self.findings.len())?;
        self.findings.iter().try_for_each(|(seed, error)| write!(f, "\n  seed {seed}: {error}"))
    }
}

/// Adds the names of the points in the Rust files below a directory.
fn find_points(directory: &Path, points: &mut BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            find_points(&path, points)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("search/report.rs") {
            points.extend(points_in(&fs::read_to_string(path)?).map(String::from));
        }
    }
    Ok(())
}

fn points_in(source: &str) -> impl Iterator<Item = &str> {
    let arguments = MARKS.into_iter().flat_map(|mark| source.split(mark).skip(1));
    arguments.filter_map(|rest| Some(rest.trim_start().strip_prefix('"')?.split_once('"')?.0))
}
