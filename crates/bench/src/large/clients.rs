//! The pgbench runs of the benchmark.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::dataset::{Dataset, NUMBER_FACTOR, NUMBERS};
use crate::error::BenchError;
use crate::pgbench;
use crate::servers::Server;

pub(super) const CLIENTS: usize = 8;

/// What the clients run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    ReadsByKey,
    ReadsByIndex,
    Tpcb,
}

/// When the clients stop.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Seconds(u32),
    /// The total of all clients.
    Transactions(usize),
}

/// Builds the commands of pgbench.
pub(super) struct Clients<'a> {
    bin: &'a Path,
    scripts: TempDir,
}

impl<'a> Clients<'a> {
    pub(super) fn new(bin: &'a Path, dataset: Dataset) -> Result<Self, BenchError> {
        let clients = Self { bin, scripts: TempDir::with_prefix("atoll-bench-large-")? };
        let number = format!("(:aid * {NUMBER_FACTOR}) % {NUMBERS}");
        fs::write(clients.path_of(Script::ReadsByKey), read_script(dataset, "aid", ":aid"))?;
        fs::write(clients.path_of(Script::ReadsByIndex), read_script(dataset, "account_number", &number))?;
        Ok(clients)
    }

    pub(super) fn command(&self, server: &Server, script: Script, limit: Limit) -> Command {
        let clients = format!("--client={CLIENTS}");
        let script = match script {
            Script::ReadsByKey | Script::ReadsByIndex => format!("--file={}", self.path_of(script)),
            Script::Tpcb => "--builtin=tpcb-like".to_owned(),
        };
        let limit = match limit {
            Limit::Seconds(seconds) => format!("--time={seconds}"),
            Limit::Transactions(total) => format!("--transactions={}", total / CLIENTS),
        };
        pgbench::command(server, self.bin, &["-n", "-M", "prepared", "-j", "2", &clients, &script, &limit])
    }

    fn path_of(&self, script: Script) -> String {
        format!("{}/{script:?}.sql", self.scripts.path().display())
    }
}

/// Returns a script that reads a random account by a column, and fails unless it finds exactly that account. pgbench
/// has no command for failing, so the script divides by zero.
fn read_script(dataset: Dataset, column: &str, value: &str) -> String {
    let accounts = dataset.accounts();
    format!(
        r"\set aid random(1, {accounts})
\set wanted {value}
SELECT aid AS found, abalance FROM pgbench_accounts WHERE {column} = :wanted \gset
\if :found != :aid
\set wrong_account 1 / 0
\endif
"
    )
}
