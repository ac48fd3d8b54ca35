//! `atoll status`: shows a cluster's nodes, its coordinator and its sites, from the server's system views.

use std::process::ExitCode;

use clap::Args;

use crate::application;
use crate::sql::{self, DEFAULT_URL, Format, SqlArgs};

const NODES: &str = "SELECT node, address, state, is_coordinator, epoch, is_leader, lag, round_trip_us, uptime_s, crashes \
     FROM atoll.nodes ORDER BY node";

const SITES: &str = "SELECT s.name AS site, s.engine, s.node, count(r.fragment_id) AS copies, \
     count(r.fragment_id) FILTER (WHERE r.state <> 'serving') AS not_serving \
     FROM atoll.sites s LEFT JOIN atoll.replicas r ON r.site = s.name GROUP BY s.name, s.engine, s.node ORDER BY s.name";

/// Arguments of `atoll status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Any node, as a URL or key=value pairs like in psql [default: the running application, or else the local server]
    #[arg(env = "ATOLL_URL", hide_env_values = true)]
    url: Option<String>,
    /// The server; overrides the URL argument and ATOLL_URL
    #[arg(long = "url", value_name = "URL")]
    url_option: Option<String>,
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
}

/// Runs the subcommand.
pub async fn run(args: StatusArgs) -> ExitCode {
    let url = args.url_option.or(args.url).or_else(application::url).unwrap_or_else(|| DEFAULT_URL.to_owned());
    sql::run(SqlArgs::of(url, vec![NODES.to_owned(), SITES.to_owned()], args.format)).await
}
