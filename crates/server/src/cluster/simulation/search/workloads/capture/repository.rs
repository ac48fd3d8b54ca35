//! The repositories of backups and the change log. Each is a directory that all nodes share.

use std::sync::OnceLock;
use std::time::Duration;

use atoll_model::{Value, clock};

use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::workload::{self, Failure, Verdict};

/// The repository that archives the change log.
pub const NAME: &str = "capture";

/// Once the faults have ended, a stamp can be this far from a node's clock. Stamps follow a larger step at once.
const MAX_STAMP_ERROR: Duration = Duration::from_secs(3);

/// Creates a repository, unless it exists. The one called [`NAME`] turns the log on.
pub async fn create(client: &mut Client, name: &str) -> Verdict {
    let directory = std::path::absolute(format!("{name}_repository")).expect("a run has a working directory");
    let log = if name == NAME { "on" } else { "off" };
    let options = format!("url '{}', log '{log}'", directory.display());
    client.query(&format!("CREATE REPOSITORY IF NOT EXISTS {name} OPTIONS ({options})")).await?;
    Ok(())
}

/// The end of a run's history, which is the time of the first check.
#[derive(Default)]
pub struct EndOfHistory(OnceLock<i64>);

impl EndOfHistory {
    /// Checks that a job has passed the end. `sql` returns one row with the job's position and its error.
    pub async fn require_passed(&self, client: &mut Client, sql: &str) -> Verdict {
        let margin = MAX_STAMP_ERROR.min(2 * workload::clock_error()).as_micros() as i64;
        let end = *self.0.get_or_init(clock::now);
        let rows = client.query(sql).await?;
        match rows.first().map(Vec::as_slice) {
            // A later position is one from a time in which the clock was ahead.
            Some([Value::TimestampTz(time), ..]) if (end + margin..=clock::now() + margin).contains(time) => Ok(()),
            row => Err(Failure::Pending(format!("{sql} returns {row:?}, which is not shortly after {end}"))),
        }
    }
}
