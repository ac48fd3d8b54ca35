//! The subscription that copies the rows and follows the source.
//!
//! Invariant: it is enabled only after the source has recorded the name of its slot, so that the slot can be dropped
//! even if the target is lost.

use std::time::{Duration, Instant};

use atoll_cli::client::{Target, quote_ident, quote_literal};
use atoll_cli::term;
use indicatif::ProgressBar;

use super::connection::{Connection, Error, Result};
use super::messages::{must_restart, warn};
use super::migration::Migration;
use super::source::{self, PUBLICATIONS, State};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOST: &str = "the target has lost the migration's subscription";

/// Reads a column of `atoll.subscriptions s` that release 0.4 lacks.
const SQLSTATE: &str = "to_jsonb(s) ->> 'last_sqlstate'";

/// The beginnings of the SQLSTATEs of errors that can pass by themselves: lost connections, conflicts, failovers and
/// busy resources.
const TRANSIENT: [&str; 9] = ["080", "40", "53300", "55006", "55P03", "55R", "57", "58030", "72"];

fn is_permanent(sqlstate: &str) -> bool {
    !sqlstate.is_empty() && !TRANSIENT.iter().any(|start| sqlstate.starts_with(start))
}

impl Migration {
    /// Creates the subscription unless it exists, and makes it run.
    pub(super) async fn subscribe(&mut self) -> Result<()> {
        let name = quote_ident(&self.state.name);
        if self.state.slot.is_empty() && find(&mut self.target, &self.state).await?.is_none() {
            self.check_definitions().await?;
            source::publish(&mut self.source).await?;
            let url = quote_literal(&self.source.address.url(true));
            let options = format!("CONNECTION {url} PUBLICATION {PUBLICATIONS} WITH (enabled = false)");
            self.target.run(&format!("CREATE SUBSCRIPTION {name} {options}")).await?;
        }
        let [slot, is_enabled, known] = find(&mut self.target, &self.state).await?.ok_or_else(|| must_restart(LOST))?;
        if self.state.slot.is_empty() {
            self.state.record_slot(&mut self.source, slot).await?;
        }
        // Altering the subscription restarts its unfinished copies, so that needs a reason.
        let needs_restart = self.needs_restart().await?;
        let origin = &self.source.address;
        if needs_restart || known != format!("postgres://{}@{}/{}", origin.user(), origin.address(), origin.database())
        {
            set_connection(&mut self.target, &name, origin).await?;
        }
        if is_enabled != "t" {
            self.target.run(&format!("ALTER SUBSCRIPTION {name} ENABLE")).await?;
        }
        Ok(())
    }

    /// Returns true if the subscription has an error that the user may have fixed, or if it may lack a new password.
    async fn needs_restart(&mut self) -> Result<bool> {
        let sql = format!(
            "SELECT {SQLSTATE}, retained_wal_bytes FROM atoll.subscriptions s WHERE name = {} AND state = 'failing'",
            quote_literal(&self.state.name)
        );
        let failing = self.target.rows::<2>(&sql).await?.pop();
        Ok(failing.is_some_and(|[sqlstate, retained]| is_permanent(&sqlstate) || retained.is_empty()))
    }

    /// Disables the subscription, which would otherwise keep loading the source, and returns the command's error.
    async fn give_up(&mut self, error: &str, sqlstate: &str) -> Result<Error> {
        self.target.run(&format!("ALTER SUBSCRIPTION {} DISABLE", quote_ident(&self.state.name))).await?;
        self.check_schema().await?;
        let remedy = match sqlstate {
            "22021" | "22P05" => "Rewrite such values as UTF-8 in the source",
            "42501" => "Grant the privilege, or exempt the source's user from row-level security",
            _ if sqlstate.starts_with("23") => "Correct the row in the source, or drop the constraint in the target",
            _ => "Remove the cause",
        };
        Ok(Error::Stopped(format!(
            "the subscription cannot continue: {error} (SQLSTATE {sqlstate})\n\
             HINT:  {remedy}, and run the command again. A change that the source has already logged is sent again as \
             it was. To get past it, use --abandon, drop the target database, and start again."
        )))
    }

    /// Waits until the target has all that the source has committed, and returns how long that took.
    pub(super) async fn catch_up(&mut self, bar: &ProgressBar) -> Result<Duration> {
        let started_at = Instant::now();
        // The message's commit also flushes earlier asynchronous commits.
        let end = self.source.value("SELECT pg_logical_emit_message(true, 'atoll', '')").await?;
        let sql = format!(
            "SELECT state, applied_lsn >= '{end}', copied_tables, tables, lag_bytes, last_error, {SQLSTATE} \
             FROM atoll.subscriptions s WHERE name = {}",
            quote_literal(&self.state.name)
        );
        let mut shown_error = String::new();
        loop {
            let row = self.target.rows::<7>(&sql).await?.pop().ok_or_else(|| must_restart(LOST))?;
            let [state, has_reached, copied, tables, lag, error, sqlstate] = row;
            if state == "following" && has_reached == "t" {
                return Ok(started_at.elapsed());
            }
            if is_permanent(&sqlstate) {
                return Err(self.give_up(&error, &sqlstate).await?);
            }
            // The subscription retries by itself, but cannot recover from a change of the schema.
            if !error.is_empty() && error != shown_error {
                bar.suspend(|| warn(format_args!("the subscription has failed, and will retry: {error}")));
                self.check_schema().await?;
                shown_error = error;
            }
            bar.set_length(tables.parse().unwrap_or(1));
            bar.set_position(copied.parse().unwrap_or(0));
            let lag = term::thousands(lag.parse().unwrap_or(0));
            bar.set_message(format!("{state}, {copied} of {tables} tables, {lag} bytes of WAL behind"));
            tokio::time::sleep((started_at.elapsed() / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    }
}

/// Drops the subscription with its slot, if it exists.
pub(super) async fn remove(target: &mut Connection, origin: &Target, state: &State) -> Result<()> {
    if find(target, state).await?.is_none() {
        return Ok(());
    }
    let name = quote_ident(&state.name);
    // The source may have another address now, and an interrupted DROP may have removed the connection string.
    set_connection(target, &name, origin).await?;
    target.run(&format!("DROP SUBSCRIPTION {name}")).await
}

/// Returns the subscription's slot, whether it is enabled, and the address of its publisher.
async fn find(target: &mut Connection, state: &State) -> Result<Option<[String; 3]>> {
    let name = quote_literal(&state.name);
    let sql = format!("SELECT subslotname, subenabled, subconninfo FROM pg_subscription WHERE subname = {name}");
    Ok(target.rows::<3>(&sql).await?.pop())
}

async fn set_connection(target: &mut Connection, name: &str, origin: &Target) -> Result<()> {
    target.run(&format!("ALTER SUBSCRIPTION {name} CONNECTION {}", quote_literal(&origin.url(true)))).await
}
