//! The heavy work that runs beside the short transactions. It uses its own tables, so it takes none of their locks.
//!
//! Invariant: each session completes the round that it has begun, so no statement runs on into the next turn.

use std::cell::Cell;
use std::time::{Duration, Instant};

use atoll_cli::client::Target;
use futures::future::try_join_all;

use crate::args::Neighbor;
use crate::backup_series::BackupSeries;
use crate::deployment::Deployment;
use crate::error::BenchError;
use crate::local_cluster::query_values;
use crate::pgbench::Options;
use crate::servers::Server;

const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(200);

const REPORT: &str = "SELECT s.amount / 100, count(*), max(s.receipt) FROM sales s
    JOIN (SELECT customer, avg(amount) AS usual FROM sales GROUP BY customer) c ON c.customer = s.customer
    WHERE s.amount > c.usual GROUP BY 1";

/// What a neighbor has achieved.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) rounds_per_minute: f64,
    /// The error of the last round that the server has rejected.
    pub(super) error: Option<BenchError>,
}

impl Neighbor {
    pub(super) fn title(self) -> &'static str {
        match self {
            Neighbor::Alone => "alone",
            Neighbor::Reports => "16 reports",
            Neighbor::Loops => "16 PL/pgSQL loops",
            Neighbor::Indexes => "index builds",
            Neighbor::Loads => "2 loads",
            Neighbor::Updates => "large updates",
            Neighbor::Backup => "full backups",
            Neighbor::Rebuild => "rebuilds of a member",
            Neighbor::Layout => "layout changes",
        }
    }
}

/// Creates the tables of the neighbors.
pub(super) async fn create_tables(server: &Server, rows: u32) -> Result<(), BenchError> {
    let fill =
        format!("INSERT INTO sales SELECT g, g % 49999, g % 997, md5(g::text) FROM generate_series(1, {rows}) g");
    for statement in [
        "CREATE TABLE sales (id int PRIMARY KEY, customer int, amount int, receipt text)",
        "CREATE TABLE archive (id bigserial PRIMARY KEY, amount int, receipt text)",
        "CREATE INDEX ON archive (receipt)",
        fill.as_str(),
    ] {
        query_values(server, statement).await?;
    }
    Ok(())
}

/// One neighbor's turn on one system.
pub(super) struct Work<'a> {
    pub(super) options: &'a Options<'a>,
    /// The server to which the sessions connect.
    pub(super) target: Target,
    pub(super) rows: u32,
    /// Is set when the short transactions have ended.
    pub(super) is_over: &'a Cell<bool>,
}

impl Work<'_> {
    /// Repeats the rounds of a neighbor until the turn is over.
    pub(super) async fn run(&self, neighbor: Neighbor, deployment: &mut Deployment) -> Result<Progress, BenchError> {
        let rows = self.rows;
        match neighbor {
            Neighbor::Alone => Ok(Progress::default()),
            Neighbor::Reports => self.in_sessions(16, &[REPORT]).await,
            Neighbor::Loops => {
                let block = format!(
                    "DO $$ DECLARE x bigint := 1; BEGIN FOR i IN 1..{rows} LOOP x := x * 48271 % 2147483647; END LOOP; \
                     END $$"
                );
                self.in_sessions(16, &[block.as_str()]).await
            }
            Neighbor::Indexes => {
                self.in_sessions(1, &["CREATE INDEX sales_receipt ON sales (receipt)", "DROP INDEX sales_receipt"])
                    .await
            }
            Neighbor::Loads => {
                let load = "INSERT INTO archive (amount, receipt) SELECT amount, receipt FROM sales WHERE id % 4 = 0";
                let progress = self.in_sessions(2, &[load]).await?;
                self.execute(&["TRUNCATE archive"]).await?;
                Ok(progress)
            }
            Neighbor::Updates => {
                let update = format!("UPDATE sales SET amount = 996 - amount WHERE id <= {}", rows / 3);
                self.in_sessions(1, &[update.as_str()]).await
            }
            Neighbor::Backup => self.repeat(async || self.back_up(deployment).await).await,
            Neighbor::Rebuild => {
                let baseline = self.options.baseline;
                self.repeat(async || deployment.rebuild_member("sales", baseline).await.map(drop)).await
            }
            Neighbor::Layout => {
                let changes = ["ALTER TABLE sales SET (fragments = 4)", "ALTER TABLE sales SET (fragments = 1)"];
                self.in_sessions(1, &changes).await
            }
        }
    }

    async fn in_sessions(&self, sessions: usize, statements: &[&str]) -> Result<Progress, BenchError> {
        let running = (0..sessions).map(|_| self.in_session(statements));
        let mut total = Progress::default();
        for progress in try_join_all(running).await? {
            total.rounds_per_minute += progress.rounds_per_minute;
            total.error = progress.error.or(total.error);
        }
        Ok(total)
    }

    async fn in_session(&self, statements: &[&str]) -> Result<Progress, BenchError> {
        self.repeat(async || self.execute(statements).await).await
    }

    async fn execute(&self, statements: &[&str]) -> Result<(), BenchError> {
        let mut client = self.target.connect().await?;
        for statement in statements {
            client.query(statement).await?;
        }
        client.close().await;
        Ok(())
    }

    async fn back_up(&self, deployment: &Deployment) -> Result<(), BenchError> {
        let series = BackupSeries::new(self.options.bin)?;
        series.take(deployment).await.map(drop)
    }

    async fn repeat(&self, mut round: impl AsyncFnMut() -> Result<(), BenchError>) -> Result<Progress, BenchError> {
        let started = Instant::now();
        let mut rounds: u32 = 0;
        let mut error = None;
        while !self.is_over.get() {
            match round().await {
                Ok(()) => rounds += 1,
                // A server may protect itself by rejecting heavy work, which is a result.
                Err(BenchError::Client(rejection)) if rejection.sqlstate().is_some() => {
                    error = Some(BenchError::Client(rejection));
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(Progress { rounds_per_minute: f64::from(rounds) * 60.0 / started.elapsed().as_secs_f64(), error })
    }
}
