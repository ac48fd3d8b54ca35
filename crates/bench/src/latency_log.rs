//! The files in which pgbench logs the latency of each transaction.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};

use tempfile::TempDir;

/// The logs of one run. pgbench writes one for each of its threads.
pub struct LatencyLog(TempDir);

impl LatencyLog {
    pub fn new() -> io::Result<Self> {
        TempDir::with_prefix("atoll-bench-pgbench-").map(Self)
    }

    /// Returns the argument that directs the logs of `pgbench -l` here.
    pub fn prefix_argument(&self) -> String {
        format!("--log-prefix={}", self.0.path().join("log").display())
    }

    /// Returns percentiles of the logged latencies, which are NaN if there are none.
    pub fn percentiles_ms<const N: usize>(&self, percents: [usize; N]) -> io::Result<[f64; N]> {
        let mut micros: Vec<u32> = vec![];
        for entry in fs::read_dir(self.0.path())? {
            for line in BufReader::new(File::open(entry?.path())?).lines() {
                // The field is a word if the transaction failed.
                micros.extend(line?.split(' ').nth(2).and_then(|field| field.parse::<u32>().ok()));
            }
        }
        micros.sort_unstable();
        Ok(percents.map(|percent| {
            let index = (micros.len() * percent).div_ceil(100).checked_sub(1);
            index.map_or(f64::NAN, |index| f64::from(micros[index]) / 1e3)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_the_logs_of_all_threads() -> io::Result<()> {
        let log = LatencyLog::new()?;
        assert!(log.percentiles_ms([99])?[0].is_nan());
        fs::write(log.0.path().join("log.1"), "0 1 1000 0 1 1\n".repeat(98))?;
        fs::write(log.0.path().join("log.1.1"), "1 1 9000 0 1 1\n1 2 failed 0 1 1\n1 3 2500 0 1 1\n")?;
        assert_eq!(log.percentiles_ms([50, 99, 100])?, [1.0, 2.5, 9.0]);
        Ok(())
    }
}
