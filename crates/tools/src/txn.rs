//! `atoll txn`: lists and resolves distributed transactions, using the server's views and functions.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};

use crate::sql::{self, DEFAULT_URL, Format, SqlArgs};
use atoll_cli::client::quote_literal;

/// A query for the transactions that this server is committing, or has decided but not yet applied everywhere.
const IN_PROGRESS: &str = "SELECT transaction_name, state, participants, pending, began, age_ms FROM atoll.transactions \
     WHERE transaction_name IS NOT NULL ORDER BY began, transaction_name";

/// A query for the prepared transactions at all sites, regardless of their coordinator.
const IN_DOUBT: &str = "SELECT transaction_name, site, age_ms, owner, decision, problem FROM atoll.in_doubt \
     ORDER BY transaction_name, site";

/// Arguments of `atoll txn`.
#[derive(Args, Debug)]
pub struct TxnArgs {
    #[command(subcommand)]
    command: TxnCommand,
}

/// The server and output format, common to all `txn` subcommands.
#[derive(Args, Debug)]
struct ConnectionArgs {
    /// The server, as a URL or key=value pairs like in psql
    #[arg(long, env = "ATOLL_URL", default_value = DEFAULT_URL, hide_env_values = true)]
    url: String,
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
}

#[derive(Subcommand, Debug)]
enum TxnCommand {
    /// List the distributed transactions in progress, and the prepared transactions at each site
    List {
        #[command(flatten)]
        asked: ConnectionArgs,
    },
    /// Commit or roll back an in-doubt transaction whose commit decision was lost
    Resolve {
        /// The transaction's name, as shown by `list`
        id: String,
        /// The outcome to apply
        outcome: Outcome,
        #[command(flatten)]
        asked: ConnectionArgs,
    },
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Outcome {
    /// Commit all prepared branches
    Commit,
    /// Roll back all prepared branches
    Rollback,
}

/// Runs the subcommand.
pub async fn run(args: TxnArgs) -> ExitCode {
    let (connection, statements) = match args.command {
        TxnCommand::List { asked: connection } => (connection, vec![IN_PROGRESS.to_owned(), IN_DOUBT.to_owned()]),
        TxnCommand::Resolve { id, outcome, asked: connection } => {
            let outcome = match outcome {
                Outcome::Commit => "commit",
                Outcome::Rollback => "rollback",
            };
            let id = quote_literal(&id);
            (connection, vec![format!("SELECT atoll.resolve_transaction({id}, '{outcome}') AS branches_ended")])
        }
    };
    sql::run(SqlArgs::of(connection.url, statements, connection.format)).await
}
