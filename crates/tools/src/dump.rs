//! `atoll dump`: prints the statements that recreate a database with its sites and placement, but without rows.
//!
//! Invariant: the script comes from one query, so it describes one version of the catalog.

use crate::sql::DEFAULT_URL;
use atoll_cli::client::{Client, ClientError, Target};
use atoll_cli::term;
use clap::Args;
use std::io::{self, Write};
use std::process::ExitCode;

/// The settings with which the script is both generated and run.
const SETTINGS: &str = "SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SET datestyle = ISO;
SET intervalstyle = postgres;
SET extra_float_digits = 3;
SET search_path = public;
SET check_function_bodies = off;
";
const NO_CONNECTION: u8 = 2;

/// Arguments of `atoll dump`.
#[derive(Args, Debug)]
pub struct DumpArgs {
    /// The server and the database, as a URL or key=value pairs like in psql
    #[arg(env = "ATOLL_URL", default_value = DEFAULT_URL, hide_env_values = true)]
    url: String,
}

/// Runs the subcommand.
pub async fn run(args: DumpArgs) -> ExitCode {
    let mut client = match connect(&args.url).await {
        Ok(client) => client,
        Err(error) => return fail(error, NO_CONNECTION.into()),
    };
    let script = script(&mut client).await;
    client.close().await;
    match script.map(|script| io::stdout().lock().write_all(script.as_bytes())) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => fail(error, ExitCode::FAILURE),
        Err(error) => fail(error, ExitCode::FAILURE),
    }
}

async fn connect(url: &str) -> Result<Client, ClientError> {
    Target::parse(url)?.connect().await
}

async fn script(client: &mut Client) -> Result<String, ClientError> {
    client.query(SETTINGS).await?;
    let result = client.query("SELECT statement FROM atoll.definitions WHERE position > 0 ORDER BY position").await?;
    let mut script = SETTINGS.to_owned();
    for statement in result.rows.iter().filter_map(|row| row.get(0)) {
        // Release 0.5 does not quote the body of an endpoint, which can end with a comment.
        let has_comment = statement.lines().next_back().is_some_and(|line| line.contains("--"));
        script.extend(["\n", &statement, if has_comment { "\n;\n" } else { ";\n" }]);
    }
    Ok(script)
}

fn fail(error: impl std::fmt::Display, code: ExitCode) -> ExitCode {
    term::eprint_error(error);
    code
}
