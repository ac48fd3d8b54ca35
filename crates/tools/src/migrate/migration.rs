//! The arguments and the connections of a migration.

use std::time::Duration;

use clap::Args;

use super::connection::Connection;
use super::source::State;

/// Arguments of `atoll migrate`.
#[derive(Args, Debug)]
pub struct MigrateArgs {
    /// The PostgreSQL database
    #[arg(env = "ATOLL_MIGRATE_SOURCE", hide_env_values = true)]
    pub(super) source: String,
    /// The Atoll database, which must be empty or missing
    #[arg(env = "ATOLL_MIGRATE_TARGET", hide_env_values = true)]
    pub(super) target: String,
    /// Only report what prevents the migration
    #[arg(long)]
    pub(super) check: bool,
    /// Stop before the cutover; the target keeps following the source
    #[arg(long)]
    pub(super) no_cutover: bool,
    /// Skip the comparison of the rows
    #[arg(long)]
    pub(super) no_compare: bool,
    /// Do not move these roles; * matches any characters
    #[arg(long, value_name = "PATTERN")]
    pub(super) exclude_role: Vec<String>,
    /// The longest time for which writes may wait
    #[arg(long, value_name = "SECONDS", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) max_pause: u16,
    /// Keep the source current after the cutover
    #[arg(long, conflicts_with_all = ["check", "no_cutover"])]
    pub(super) reversible: bool,
    /// Undo --reversible
    #[arg(long, conflicts_with_all = ["check", "reversible"])]
    pub(super) irreversible: bool,
    /// Return to the source after a reversible cutover
    #[arg(long, conflicts_with_all = ["check", "no_cutover", "reversible", "irreversible"])]
    pub(super) go_back: bool,
    /// Remove the migration from the source, which then accepts writes
    #[arg(long, conflicts_with_all = ["check", "no_cutover", "no_compare", "reversible", "irreversible", "go_back"])]
    pub(super) abandon: bool,
}

/// A migration whose schema is in the target.
pub(super) struct Migration {
    pub(super) source: Connection,
    pub(super) target: Connection,
    pub(super) state: State,
    pub(super) max_pause: Duration,
    /// True once the target has the table of large objects' versions.
    pub(super) moves_large_objects: bool,
}

/// The direction in which data moves.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    /// From the source to the target.
    Forward,
    /// From the target to the source.
    Back,
}

impl Migration {
    /// Returns the server that has the data, and the one that receives it.
    pub(super) fn ends(&mut self, direction: Direction) -> (&mut Connection, &mut Connection) {
        match direction {
            Direction::Forward => (&mut self.source, &mut self.target),
            Direction::Back => (&mut self.target, &mut self.source),
        }
    }
}
