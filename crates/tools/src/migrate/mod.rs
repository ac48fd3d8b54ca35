//! `atoll migrate`: moves a PostgreSQL database into Atoll while applications write to it.
//!
//! Invariants:
//! - All progress is stored in the two databases, and every step can be repeated, so the command may die at any time.
//! - The command reports success only after the source rejects writes and the target has all that it accepted.

mod compare;
mod connection;
mod cutover;
mod exclusion;
mod large_objects;
mod messages;
mod migration;
mod optional;
mod prerequisites;
mod report;
mod schema;
mod source;
mod subscription;
mod unvalidated;
mod way_back;

use std::process::ExitCode;
use std::time::Duration;

use atoll_cli::client::{ClientError, Target, quote_ident, quote_literal};
use atoll_cli::term;

use connection::{Connection, Error, Result, SOURCE, TARGET};
use messages::{must_restart, step, warn};
pub use migration::MigrateArgs;
use migration::{Direction, Migration};
use source::State;

const POSTGRES_PORT: u16 = 5432;
const NO_CONNECTION: u8 = 2;

/// Runs the subcommand.
pub async fn run(args: MigrateArgs) -> ExitCode {
    let Err(error) = Box::pin(migrate(&args)).await else { return ExitCode::SUCCESS };
    term::eprint_error(&error);
    match error {
        Error::Client(_, ClientError::Connect { .. } | ClientError::Url { .. }) => NO_CONNECTION.into(),
        _ => ExitCode::FAILURE,
    }
}

async fn migrate(args: &MigrateArgs) -> Result<()> {
    let origin = Target::parse_with_port(&args.source, POSTGRES_PORT).map_err(|error| Error::Client(SOURCE, error))?;
    let address = Target::parse(&args.target).map_err(|error| Error::Client(TARGET, error))?;
    let mut source = Connection::open_exclusive(SOURCE, &origin).await?;
    let mut state = State::read(&mut source).await?;
    let max_pause = Duration::from_secs(args.max_pause.into());
    if args.abandon {
        return abandon(&mut source, &address, state).await;
    }
    if args.go_back {
        let state = state.ok_or_else(|| Error::Stopped("the source has no migration".into()))?;
        let target = Connection::open_exclusive(TARGET, &address).await?;
        let migration = Migration { source, target, state, max_pause, moves_large_objects: false };
        return migration.go_back(!args.no_compare).await;
    }
    match &mut state {
        Some(state) if args.irreversible && state.is_reversible => {
            way_back::remove(&mut source, &mut Connection::open(TARGET, &address).await?, state).await?;
            term::eprint_line("The way back is removed.");
        }
        Some(state) if args.reversible && state.is_closed && !state.is_reversible => {
            return Err(Error::Stopped("the cutover has already happened without a way back".into()));
        }
        _ => {}
    }
    let is_resumed = match &state {
        Some(state) => has_marker(&address, state).await?,
        None => false,
    };
    match state {
        Some(state) if state.is_finished && !is_resumed => {
            term::eprint_line(format_args!("The source has already moved to {}.", state.target));
            return Ok(());
        }
        Some(state) if !state.slot.is_empty() && !is_resumed => {
            return Err(Error::Stopped(format!(
                "the source has an unfinished migration to {}, which this target does not have\n\
                 HINT:  Name that target, or use --abandon.",
                state.target
            )));
        }
        _ if is_resumed => term::eprint_line("A migration between these databases has already begun."),
        _ => report::check_and_restore(&mut source, &address, args).await?,
    }
    if args.check {
        return Ok(());
    }
    let state = State::read(&mut source).await?.ok_or_else(|| must_restart("the migration's state is missing"))?;
    let mut target = Connection::open_exclusive(TARGET, &address).await?;
    let moves_large_objects = large_objects::has_version_table(&mut target, &state).await?;
    let result = Migration { source, target, state, max_pause, moves_large_objects }.complete(args).await;
    if result.is_err() {
        term::eprint_line("The migration is unfinished, and the source may retain WAL. Resume it, or use --abandon.");
    }
    if result? {
        Ok(())
    } else {
        Err(Error::Stopped("the source has moved, but the target lacks these changes of large objects".into()))
    }
}

impl Migration {
    /// Returns false if the source has accepted a change after the cutover.
    async fn complete(mut self, args: &MigrateArgs) -> Result<bool> {
        if !self.state.is_closed {
            self.drop_unvalidated_checks().await?;
            self.subscribe().await?;
            self.catch_up(&step("copy")).await?;
            self.check_schema().await?;
            if self.detect_large_objects().await? {
                let _bar = step("objects");
                self.copy_large_objects().await?;
            }
            if !args.no_compare {
                self.compare().await?;
            }
            if args.no_cutover {
                term::eprint_line("The target follows the source. Run the command without --no-cutover to finish.");
                return Ok(true);
            }
            self.refresh_views(Direction::Forward).await?;
            if args.reversible || self.state.is_reversible {
                self.prepare_way_back().await?;
            }
            self.cut_over().await?;
        }
        self.close_large_objects().await?;
        self.add_unvalidated_checks().await?;
        term::eprint_line("The source now rejects writes. Point the applications to the target.");
        let bar = step("clean up");
        subscription::remove(&mut self.target, &self.source.address, &self.state).await?;
        source::unpublish(&mut self.source, &self.state.slot).await?;
        if self.state.is_reversible {
            self.follow_target().await?;
        }
        let is_complete = self.verify_large_objects().await?;
        drop_marker(&mut self.target, &self.state).await?;
        drop(bar);
        if self.state.is_reversible {
            term::eprint_line("The source follows the target, until you use --go-back or --irreversible.");
        }
        if is_complete {
            term::eprint_line("The migration is complete.");
        }
        Ok(is_complete)
    }
}

/// Removes the migration from the source, even if the target is lost.
async fn abandon(source: &mut Connection, address: &Target, state: Option<State>) -> Result<()> {
    let Some(state) = state else {
        term::eprint_line("The source has no migration.");
        return Ok(());
    };
    let bar = step("abandon");
    source::unsubscribe(source).await?;
    source::reopen(source).await?;
    let detached = detach(address, &source.address, &state).await;
    source::remove(source, &state).await?;
    drop(bar);
    term::eprint_line("The migration is abandoned. The target database keeps what was copied.");
    if let Err(error) = detached {
        let object = if state.is_reversible { "the subscription or the slot" } else { "the subscription" };
        warn(format_args!("{error}\nHINT:  If the target returns, drop {object} {} there.", state.name));
    }
    Ok(())
}

async fn detach(address: &Target, origin: &Target, state: &State) -> Result<()> {
    let mut target = Connection::open_exclusive(TARGET, address).await?;
    drop_marker(&mut target, state).await?;
    if state.is_reversible {
        way_back::unpublish(&mut target, &state.name).await?;
    }
    subscription::remove(&mut target, origin, state).await
}

/// Returns true if the target has the marker: a schema with the migration's name, which commits together with
/// the restored schema.
async fn has_marker(address: &Target, state: &State) -> Result<bool> {
    let Some(mut target) = Connection::open_if_exists(address).await? else { return Ok(false) };
    target.has_rows(&format!("SELECT 1 FROM pg_namespace WHERE nspname = {}", quote_literal(&state.name))).await
}

async fn drop_marker(target: &mut Connection, state: &State) -> Result<()> {
    let table = large_objects::version_table(state);
    let schema = quote_ident(&state.name);
    target.run(&format!("DROP TABLE IF EXISTS {table}; DROP SCHEMA IF EXISTS {schema}")).await
}
