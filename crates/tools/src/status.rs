//! `atoll status`: shows a cluster's nodes, coordinator, sites and blocked sessions, from the server's system views.

use std::process::ExitCode;

use clap::Args;

use crate::application;
use crate::sql::{self, DEFAULT_URL, Format, SqlArgs};
use atoll_cli::client::Target;

const NODES: &str = "SELECT node, address, state, is_coordinator, epoch, is_leader, lag, round_trip_us, uptime_s, crashes \
     FROM atoll.nodes ORDER BY node";

const SITES: &str = "SELECT s.name AS site, s.engine, s.node, count(r.fragment_id) AS copies, \
     count(r.fragment_id) FILTER (WHERE r.state <> 'serving') AS not_serving \
     FROM atoll.sites s LEFT JOIN atoll.replicas r ON r.site = s.name GROUP BY s.name, s.engine, s.node ORDER BY s.name";

const BLOCKED: &str = "SELECT pid AS blocked_pid, node, round(extract(epoch FROM now() - wait_start)) AS waited_s, \
     wait_event, wait_table, blocked_by FROM atoll.sessions WHERE wait_start < now() - interval '5 seconds' \
     ORDER BY wait_start";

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
    let code = sql::run(SqlArgs::of(url.clone(), vec![NODES.to_owned(), SITES.to_owned()], args.format)).await;
    // Programs read the other formats, and expect two results.
    if code == ExitCode::SUCCESS && args.format == Format::Aligned && has_blocked_sessions(&url).await {
        return sql::run(SqlArgs::of(url, vec![BLOCKED.to_owned()], args.format)).await;
    }
    code
}

/// Returns false if that is unknown. Release 0.5 does not record the start of a wait, so the query fails there.
async fn has_blocked_sessions(url: &str) -> bool {
    let Ok(target) = Target::parse(url) else { return false };
    let Ok(mut client) = target.connect().await else { return false };
    let result = client.query_catalog(BLOCKED).await;
    client.close().await;
    result.is_ok_and(|blocked| !blocked.rows.is_empty())
}
