//! `atoll demo`: runs a server with three sites, loads the news data, and runs example queries. The sites are embedded,
//! or in the external databases that `--site` names.
//!
//! The demo is an ordinary client. It creates the schema with SQL, loads through COPY, and queries over the wire
//! protocol.

mod network;
mod nodes;
mod regions;
mod replicas;
mod steps;

use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use atoll_cli::news::{self, Scale, Table};
use clap::Args;

use crate::{build_info, logging, serve};
use atoll_cli::client::{Client, Target};
use atoll_cli::signals::StopSignals;
use atoll_cli::term;
use atoll_server::config::{LogConfig, ServeConfig};
use atoll_server::memory;
use atoll_server::wiring::{self, RunningServer};
use atoll_tools::placement::{self, Placement, SiteArg};
use nodes::Nodes;
use steps::{DemoError, JOBS, load_table, report, rows_in, run_queries, statements};

const SCHEMA: &str = include_str!("news/schema.sql");
const DERIVE: &str = include_str!("news/derive.sql");
const QUERIES: &str = include_str!("news/queries.sql");

/// The default scale. An unoptimized build loads less data, so that it still starts quickly.
const DEFAULT_SCALE: f64 = if build_info::IS_OPTIMIZED { 1.0 } else { 0.05 };

/// Arguments of `atoll demo`.
#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Data scale factor: 1 is 10,000 users, 10,000 articles and 1,000,000 reads; fractions are allowed
    #[arg(long, default_value_t = DEFAULT_SCALE, value_name = "N", value_parser = scale)]
    scale: f64,
    /// Keep the database in this directory [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Store a site (beijing, hongkong) in a PostgreSQL, MySQL or MariaDB database (repeatable)
    #[arg(long = "site", value_name = "NAME=URL")]
    sites: Vec<SiteArg>,
    /// Start a cluster of this many processes, and query the last node
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Divide the nodes, at least three, among three simulated regions that can be cut off
    #[arg(long, conflicts_with = "sites")]
    regions: bool,
    /// The round trip between the regions, in milliseconds
    #[arg(long, value_name = "N", default_value_t = 100, requires = "regions", value_parser = clap::value_parser!(u16).range(0..=300))]
    round_trip_ms: u16,
    /// Exit after the example queries instead of continuing to serve
    #[arg(long)]
    exit: bool,
    /// Listen for PostgreSQL clients here [default: 127.0.0.1:5433, or a free port]
    #[arg(long, value_name = "HOST:PORT")]
    sql_addr: Option<SocketAddr>,
    /// Listen for HTTP clients here [default: 127.0.0.1:8080, or a free port]
    #[arg(long, value_name = "HOST:PORT")]
    http_addr: Option<SocketAddr>,
    /// Log level or filter
    #[arg(long, default_value = "warn", value_name = "FILTER")]
    log_level: String,
}

fn scale(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(n) if n > 0.0 && n <= 1000.0 => Ok(n),
        _ => Err("expected a number greater than 0 and at most 1000".into()),
    }
}

/// Runs the demo.
pub async fn run(args: DemoArgs) -> ExitCode {
    match demo(args).await {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of the output has closed the pipe.
        Err(DemoError::Io(e)) if e.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error @ DemoError::Site(_)) => {
            term::eprint_error(error);
            ExitCode::from(2)
        }
        Err(error) => {
            term::eprint_error(error);
            ExitCode::FAILURE
        }
    }
}

async fn demo(args: DemoArgs) -> Result<(), DemoError> {
    let placement = Placement::of(&args.sites, &site_names())?;
    if !build_info::IS_OPTIMIZED {
        term::eprint_line(format_args!(
            "This is not an optimized build: it is much slower, so the default --scale is {DEFAULT_SCALE} instead of 1.\n\
             For full speed, use `cargo run --release -- demo`, which takes longer to build."
        ));
    }
    let mut signals = StopSignals::listen()?;
    // The temporary directory is declared before the server, so that it is removed after the server has released it.
    let (data, _temporary) = match &args.data {
        Some(data) => (data.clone(), None),
        None => {
            let dir = tempfile::Builder::new().prefix("atoll-demo-").tempdir()?;
            (dir.path().to_owned(), Some(dir))
        }
    };
    let mut defaults = ServeConfig::default();
    defaults.limits.total_memory = Some(memory::share(1));
    let mut level = logging::directives(&args.log_level);
    if args.data.is_none() {
        // Suppress the storage engine's warnings, because the temporary directory may be removed before the engine has
        // deleted its old files.
        level.push_str(",lsm_tree=error");
    }
    let config = ServeConfig {
        data,
        sql_addr: args.sql_addr.unwrap_or_else(|| preferred_or_any_port("PostgreSQL clients", defaults.sql_addr)),
        http_addr: args
            .http_addr
            .unwrap_or_else(|| preferred_or_any_port("HTTP clients", defaults.http_addr.first()))
            .into(),
        log: LogConfig { level, ..LogConfig::default() },
        ..defaults
    };
    config.validate()?;
    logging::init(&config)?;
    let mut server = tokio::select! {
        // Check signals first. Ctrl-C in a shell also stops the node processes, and their exit must then not be
        // reported as an error.
        biased;
        signal = signals.next() => {
            term::eprint_line(format_args!("{signal}: stopped while starting"));
            return Ok(());
        }
        server = DemoServer::start(&args, config) => server?,
    };
    let result = tokio::select! {
        biased;
        signal = signals.next() => {
            term::eprint_line(format_args!("{signal}: stopping"));
            server.stop(&mut signals).await;
            return Ok(());
        }
        result = server.load_and_query(&args, &placement) => result,
    };
    if let (Ok(survives_node_loss), false) = (&result, args.exit) {
        print_connection_info(&args, &placement, &server, *survives_node_loss)?;
        tokio::select! {
            _ = signals.next() => {}
            () = server.follow_commands() => {}
        }
        term::eprint_line("stopping");
    }
    server.stop(&mut signals).await;
    result.map(|_| ())
}

/// The server or cluster that the demo runs on.
enum DemoServer {
    /// A standalone server in this process.
    Standalone(Box<RunningServer>, Box<ServeConfig>),
    /// A cluster of processes.
    Cluster(Nodes),
}

impl DemoServer {
    async fn start(args: &DemoArgs, config: ServeConfig) -> Result<DemoServer, DemoError> {
        let count = if args.regions { args.nodes.max(news::REGIONS.len() as u16) } else { args.nodes };
        let round_trip_ms = args.regions.then_some(args.round_trip_ms);
        Ok(match count {
            1 => DemoServer::Standalone(Box::new(wiring::start(&config).await?), Box::new(config)),
            nodes => DemoServer::Cluster(Nodes::start(nodes, round_trip_ms, &config).await?),
        })
    }

    /// Returns true if the data would survive the loss of one node.
    async fn load_and_query(&self, args: &DemoArgs, placement: &Placement) -> Result<bool, DemoError> {
        match self {
            DemoServer::Cluster(nodes) if args.regions => {
                regions::load_and_query(args.scale, args.data.as_deref(), nodes.all()[0].sql, nodes.all()[1].sql)
                    .await
                    .map(|()| false)
            }
            _ => load_and_query(args, placement, self.sql_addr()).await,
        }
    }

    /// Lets the user cut regions off, if there are any. It never returns.
    async fn follow_commands(&mut self) {
        if let DemoServer::Cluster(nodes) = self
            && let Some(network) = nodes.network()
        {
            regions::follow_commands(network).await;
        }
        std::future::pending().await
    }

    fn sql_addr(&self) -> SocketAddr {
        match self {
            DemoServer::Standalone(server, _) => server.sql_addr(),
            DemoServer::Cluster(nodes) => nodes.shown().sql,
        }
    }

    fn http_addr(&self) -> SocketAddr {
        match self {
            DemoServer::Standalone(server, _) => server.http_addr(),
            DemoServer::Cluster(nodes) => nodes.shown().http,
        }
    }

    async fn stop(self, signals: &mut StopSignals) {
        match self {
            DemoServer::Standalone(server, config) => {
                serve::stop(*server, &config, signals.next_distinct()).await;
            }
            DemoServer::Cluster(nodes) => nodes.stop(signals.next_distinct()).await,
        }
    }
}

/// Returns `preferred` if it is free. Otherwise prints a message and returns port 0 on the same host.
fn preferred_or_any_port(clients: &str, preferred: SocketAddr) -> SocketAddr {
    match TcpListener::bind(preferred) {
        Ok(_) => preferred,
        Err(error) => {
            term::eprint_line(format_args!(
                "could not bind {preferred} ({error}); {clients} will use another port, shown below"
            ));
            SocketAddr::new(preferred.ip(), 0)
        }
    }
}

/// Loads the data if necessary and runs the queries. Returns true if the data would survive the loss of one node.
async fn load_and_query(args: &DemoArgs, placement: &Placement, server: SocketAddr) -> Result<bool, DemoError> {
    let target = Target::parse(&format!("postgres://atoll@{server}/atoll"))?;
    let mut client = target.connect().await?;
    if is_loaded(args, placement, &mut client).await? {
        term::eprint_line("Using the data of an earlier demo.");
    } else {
        load(args, placement, &target, &mut client).await?;
    }
    run_queries(&mut client, QUERIES).await?;
    let survives_node_loss = replicas::survives_node_loss(&mut client, args.nodes).await?;
    client.close().await;
    Ok(survives_node_loss)
}

async fn is_loaded(args: &DemoArgs, placement: &Placement, client: &mut Client) -> Result<bool, DemoError> {
    let tables = client.query_catalog("SELECT relname FROM pg_class WHERE relname = 'users'").await?;
    if tables.rows.is_empty() {
        return Ok(false);
    }
    for (site, sql) in placement.redirect_statements() {
        let fail = |source| DemoError::Statement { action: format!("ALTER SITE {site}"), source };
        client.query(&sql).await.map_err(fail)?;
    }
    // The monthly ranks are loaded last, so their presence shows that the load finished. They are a materialized view,
    // or a table in data from earlier versions.
    let last = match client.query("SELECT rank FROM popular_rank WHERE granularity = 'monthly' LIMIT 1").await {
        Err(error) if matches!(error.sqlstate(), Some("42P01" | "55000")) => vec![],
        last => last?.rows,
    };
    if last.is_empty() {
        let data = args.data.as_ref().map_or_else(String::new, |d| d.display().to_string());
        return Err(DemoError::HalfLoaded(data));
    }
    Ok(true)
}

async fn load(args: &DemoArgs, placement: &Placement, target: &Target, client: &mut Client) -> Result<(), DemoError> {
    let started_at = Instant::now();
    let scale = Scale::of(args.scale);
    term::eprint_line(
        "Creating the sites beijing and hongkong in addition to main, and the tables of a news platform.",
    );
    for (site, engine) in placement.engines() {
        report(site, &format!("external database, engine {engine}"));
    }
    let second = replicas::second_site(args.nodes);
    if let Some(second) = &second {
        report("replicas", &format!("of all data on at least two nodes; {second} holds the second replicas"));
    }
    for (title, sql) in statements(SCHEMA) {
        // Compute the label for error messages before the site's URL is inserted into the statement, because the URL
        // may contain a password.
        let action = match placement::created_site_name(&sql) {
            Some(site) => format!("CREATE SITE {site}"),
            None if title.is_empty() => sql.lines().next().unwrap_or_default().to_owned(),
            None => title,
        };
        let sql = placement.apply(sql);
        let rewritten =
            second.as_ref().map_or_else(|| vec![sql.clone()], |second| replicas::with_second_replica(&sql, second));
        for sql in rewritten {
            let fail = |source| DemoError::Statement { action: action.clone(), source };
            client.query(&sql).await.map_err(fail)?;
        }
    }
    // In external databases, concurrent loads block each other on keys that are unique across fragments.
    let jobs = if placement.is_empty() { JOBS } else { 1 };
    for table in Table::ALL {
        load_table(table, scale, target, jobs).await?;
    }
    for (title, sql) in statements(DERIVE) {
        let (label, _) = title.split_once(':').unwrap_or((title.as_str(), ""));
        let start = Instant::now();
        let mut rows = 0;
        for sql in
            second.as_ref().map_or_else(|| vec![sql.clone()], |second| replicas::with_second_replica(&sql, second))
        {
            let fail = |source| DemoError::Statement { action: label.to_owned(), source };
            rows = client.query(&sql).await.map_err(fail)?.affected();
        }
        match rows {
            0 => report(label, &format!("{:.2} s", start.elapsed().as_secs_f64())),
            rows => report(label, &rows_in(rows, start.elapsed())),
        }
    }
    report("total", &format!("{:.1} s", started_at.elapsed().as_secs_f64()));
    Ok(())
}

fn print_connection_info(
    args: &DemoArgs,
    placement: &Placement,
    server: &DemoServer,
    survives_node_loss: bool,
) -> io::Result<()> {
    let sql = server.sql_addr();
    let http = server.http_addr();
    let mut out = io::stdout().lock();
    writeln!(out, "Atoll is ready. From another terminal:")?;
    writeln!(out, "  psql -h {} -p {} -U atoll atoll", sql.ip(), sql.port())?;
    writeln!(out, "  atoll sql postgres://atoll@{sql}/atoll")?;
    writeln!(
        out,
        "  curl -s http://{http}/query -H 'content-type: application/json' -d '{{\"query\": \"SELECT count(*) FROM users\"}}'"
    )?;
    writeln!(out, "Or open the console in a browser:\n  http://{http}/console")?;
    if let DemoServer::Cluster(nodes) = server {
        let suffix = if survives_node_loss { ", even after one of them has failed" } else { "" };
        writeln!(out, "You can connect to any node{suffix}:")?;
        for node in nodes.all() {
            writeln!(
                out,
                "  node {}{}, process {}: psql -h {} -p {} -U atoll atoll",
                node.id,
                node.region.map(|region| format!(" in {region}")).unwrap_or_default(),
                node.process(),
                node.sql.ip(),
                node.sql.port()
            )?;
        }
    }
    if args.regions {
        writeln!(out, "{}", regions::usage())?;
    }
    match &args.data {
        Some(data) => writeln!(out, "Ctrl-C stops it; the data stays in {}.", data.display())?,
        None if placement.is_empty() => writeln!(out, "Ctrl-C stops it and removes the data.")?,
        None => writeln!(out, "Ctrl-C stops it; the tables in the external databases remain.")?,
    }
    out.flush()
}

/// Returns the names of the sites that the schema creates.
fn site_names() -> Vec<String> {
    statements(SCHEMA).iter().filter_map(|(_, sql)| placement::created_site_name(sql)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_scripts_into_titled_statements() {
        let parsed = statements("-- Head\n\n-- One\n-- two\nSELECT 1\n-- inside\n;\nSELECT 2;\n");
        assert_eq!(
            parsed,
            [("One two".into(), "SELECT 1\n-- inside\n".into()), (String::new(), "SELECT 2".to_owned())]
        );
    }

    #[test]
    fn every_query_of_the_example_has_a_title() {
        let queries = statements(QUERIES);
        assert_eq!(queries.len(), 8);
        assert!(queries.iter().chain(&statements(DERIVE)).all(|(title, _)| !title.is_empty()));
        assert_eq!(statements(SCHEMA).len(), 9);
        assert_eq!(site_names(), ["beijing", "hongkong"]);
    }
}
