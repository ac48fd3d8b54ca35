//! `atoll status`: the nodes of a cluster, who coordinates, and what lies where, as the server's own views say.

use std::process::ExitCode;

use clap::Args;

use crate::application;
use crate::sql::{self, DEFAULT_URL, Format, SqlArgs};

const NODES: &str = "SELECT node, address, state, is_coordinator, epoch, is_leader, lag, round_trip_us, uptime_s, crashes \
     FROM atoll.nodes ORDER BY node";

const SITES: &str = "SELECT s.name AS site, s.engine, s.node, count(r.fragment_id) AS copies, \
     count(r.fragment_id) FILTER (WHERE r.state <> 'serving') AS not_serving \
     FROM atoll.sites s LEFT JOIN atoll.replicas r ON r.site = s.name GROUP BY s.name, s.engine, s.node ORDER BY s.name";

/// Flags of `atoll status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Any node: a URL or key=value pairs, as psql takes them [default: the application that runs, or else this machine's server]
    #[arg(env = "ATOLL_URL", hide_env_values = true)]
    url: Option<String>,
    /// The form of results
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
}

/// Runs the subcommand.
pub async fn run(args: StatusArgs) -> ExitCode {
    let url = args.url.or_else(application::url).unwrap_or_else(|| DEFAULT_URL.to_owned());
    sql::run(SqlArgs::of(url, vec![NODES.to_owned(), SITES.to_owned()], args.format)).await
}
