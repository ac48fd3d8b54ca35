//! `atoll init`: founds the cluster of the nodes in the join list. See [`atoll_peers::bootstrap`] for the protocol.
//!
//! Invariant: the command never opens a data directory, and may be interrupted and repeated at any time.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use atoll_adapters::transport::tcp::{self, TcpTransport};
use atoll_model::{ClusterId, NodeId, Result};
use atoll_peers::bootstrap::{Survey, request_cluster_creation};
use atoll_ports::transport::Transport;
use clap::Args;

use crate::serve_args::ServeArgs;
use atoll_cli::term;
use atoll_server::units::Span;
use atoll_server::wiring::{self, StartError};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the nodes may take to join after the cluster is founded, regardless of `--wait`.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `atoll init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// Wait this long for all nodes of the join list to respond
    #[arg(long, value_name = "TIME", default_value = "60s")]
    wait: Span,
    #[command(flatten)]
    serve: ServeArgs,
}

/// Founds the cluster unless it exists.
pub async fn run(args: InitArgs) -> ExitCode {
    let (transport, join) = match connect(args.serve) {
        Ok(connection) => connection,
        Err(error) => {
            term::eprint_error(error);
            return ExitCode::from(2);
        }
    };
    let mut init = Init { transport: &transport, join: &join, founded_at: None };
    let result = match init.finish(args.wait.0).await {
        Ok(Outcome::Founded(cluster)) => format!("Founded cluster {cluster}. All nodes have joined it."),
        Ok(Outcome::Exists(cluster, address)) => {
            format!("Cluster {cluster} already exists: the node at {address} belongs to it. Nothing was changed.")
        }
        Err(error) => {
            let summary = match init.founded_at {
                Some(_) => "the cluster is not ready",
                None => "could not found a cluster",
            };
            term::eprint_error(format_args!("{summary}: {}", StartError::from(error)));
            return ExitCode::FAILURE;
        }
    };
    // The exit code reports the result even if standard output is closed.
    let _ = writeln!(io::stdout(), "{result}");
    ExitCode::SUCCESS
}

/// Returns a transport with the identity of the configured node, and that node's join list.
fn connect(args: ServeArgs) -> Result<(TcpTransport, Vec<String>), Box<dyn std::error::Error>> {
    let config = args.resolve()?;
    let Some(node) = config.node_id.filter(|_| !config.join.is_empty()) else {
        return Err("atoll init needs the settings of one of the nodes, at least --node-id and --join".into());
    };
    let tls = wiring::peer_tls(&config)?;
    let options = tcp::Options { tls, ..tcp::Options::new(NodeId(node), config.cluster.advertised()) };
    Ok((TcpTransport::new(options), config.join))
}

enum Outcome {
    Founded(ClusterId),
    /// The node at this address already belongs to a cluster.
    Exists(ClusterId, String),
}

struct Init<'a> {
    transport: &'a dyn Transport,
    join: &'a [String],
    /// The time at which a node first accepted this command's request to found the cluster.
    founded_at: Option<Instant>,
}

impl Init<'_> {
    /// Repeats [`Init::step`] until it has an outcome. Returns the last error on timeout.
    async fn finish(&mut self, wait: Duration) -> Result<Outcome> {
        let started_at = Instant::now();
        let mut reported = String::new();
        loop {
            if let Some(result) = self.step().await.transpose() {
                let timed_out = self
                    .founded_at
                    .map_or(started_at.elapsed() >= wait, |founded_at| founded_at.elapsed() >= JOIN_TIMEOUT);
                match result {
                    Err(error) if !timed_out => {
                        if self.founded_at.is_none() && reported != error.message() {
                            reported = error.message().to_owned();
                            term::eprint_line(format_args!("Waiting: {reported}"));
                        }
                    }
                    last => return last,
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Queries the state of the nodes in the join list, and asks one to found a cluster if none exists. Returns `None`
    /// if that node accepted the request, so that the next step will find the cluster.
    async fn step(&mut self) -> Result<Option<Outcome>> {
        let survey = Survey::take(self.transport, self.join).await;
        if let Some((cluster, address)) = survey.cluster() {
            return match self.founded_at {
                Some(_) => survey.check_ready().map(|()| Some(Outcome::Founded(cluster))),
                None => Ok(Some(Outcome::Exists(cluster, address.to_owned()))),
            };
        }
        // No cluster exists. This is also the case if the founding node accepted an earlier request but crashed before
        // it stored anything.
        let (_, address) = survey.founder()?;
        match request_cluster_creation(self.transport, address).await? {
            Some((cluster, member)) => Ok(Some(Outcome::Exists(cluster, member))),
            None => {
                self.founded_at.get_or_insert_with(Instant::now);
                Ok(None)
            }
        }
    }
}
