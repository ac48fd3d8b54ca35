//! The `atoll` binary: parses the command line and runs a subcommand.
//!
//! The server is in `atoll-server`, the client tools are in `atoll-tools`, and the benchmarks are in `atoll-bench`.
//! This crate adds what a process needs around them: flags, logging, signals and the demo.

mod build_info;
mod cert;
mod demo;
mod init;
mod logging;
mod manual;
mod serve;
mod serve_args;

use std::io::{self, Write};
use std::process::ExitCode;

use atoll_cli::term;
use atoll_ports::session::STACK_BYTES;
use atoll_server::{config, memory};
use atoll_tools::{application, load, sql, status, txn, verify};
use clap::{CommandFactory, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// One database out of many sites
#[derive(Parser)]
#[command(
    name = "atoll",
    version = build_info::VERSION,
    about = "One database out of many sites, behind the PostgreSQL protocol.",
    after_help = "Examples:\n  \
        atoll demo                          start three sites, load the news data, show queries, stay up\n  \
        atoll serve --data /var/lib/atoll   start a server\n  \
        atoll up examples/social            start an application: a folder of SQL files\n  \
        atoll sql -c 'SELECT 1'             ask the server on this machine\n  \
        atoll load flights flights.csv.gz   load a file into a table\n\n\
        Exit codes: 0 done, 1 failed, 2 wrong usage or no connection, 3 a statement of a script failed.",
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a server and keep it in the foreground
    #[command(after_help = "Examples:\n  \
        atoll serve\n  \
        atoll serve --config /etc/atoll.toml --log-format json\n  \
        atoll serve --node-id 2 --join db1:7433 --cluster-addr 10.0.0.2:7433    a node of a cluster\n  \
        ATOLL_SQL_ADDR=0.0.0.0:5433 atoll serve --data /var/lib/atoll")]
    Serve(Box<serve_args::ServeArgs>),
    /// Found a cluster from running nodes that have the same join list
    #[command(after_help = "Examples:\n  \
        atoll init --config /etc/atoll/atoll.toml\n  \
        atoll init --node-id 1 --join localhost:7001,localhost:7002,localhost:7003\n\n\
        It takes the settings of any one node, and changes nothing if the cluster exists.\n\
        Exit codes: 0 the cluster was founded or exists, 1 failed, 2 wrong usage.")]
    Init(Box<init::InitArgs>),
    /// Start three sites in one process, load the news data, show queries, stay up
    #[command(after_help = "Examples:\n  \
        atoll demo                       the news data, in a temporary directory\n  \
        atoll demo --scale 0.01 --exit   a small one that ends by itself\n  \
        atoll demo --nodes 3             three processes, which are one cluster\n  \
        atoll demo --data news           keeps its data; the next start finds it\n  \
        atoll demo --site beijing=postgres://app:secret@db/news\n                                   \
        has a site at a server")]
    Demo(Box<demo::DemoArgs>),
    /// Start an application: a folder with SQL files and an atoll.toml
    #[command(after_help = "Examples:\n  \
        atoll up examples/social\n  \
        atoll up examples/social --site shard0=postgres://app:secret@db/posts\n\n\
        It goes on in the background. Called again, it brings the application up to date with its files.")]
    Up(application::UpArgs),
    /// Stop an application, and start it again
    Restart(application::DirArgs),
    /// Run an application's checks
    #[command(after_help = "Examples:\n  \
        atoll test              all of checks.http\n  \
        atoll test ingestion    the checks of one part")]
    Test(application::TestArgs),
    /// Show what an application's server has logged
    Logs(application::LogsArgs),
    /// Stop an application; its data stays
    Down(application::DirArgs),
    /// Stop an application, and remove its data
    Clean(application::DirArgs),
    /// Ask a server: an interactive shell, or statements and scripts
    #[command(after_help = "Examples:\n  \
        atoll sql                                        a shell on the server of this machine\n  \
        atoll sql -c 'SELECT count(*) FROM users'\n  \
        atoll sql -f schema.sql postgres://app@db:5433/atoll\n  \
        atoll sql --format csv -c 'TABLE users' > users.csv\n\n\
        Exit codes: 0 done, 1 failed, 2 no connection, 3 a statement of a script failed.")]
    Sql(Box<sql::SqlArgs>),
    /// Load CSV or JSON lines into a table
    #[command(after_help = "Examples:\n  \
        atoll load flights flights.csv.gz\n  \
        atoll load events 'logs/*.jsonl' --jobs 4 --max-errors 100\n  \
        atoll load prices export.csv --encoding windows-1252 --decimal comma --ignore-extra\n  \
        zcat x.tsv.gz | atoll load t - --delimiter tab --null '\\N' --no-header\n\n\
        Rows that the server refuses go to FILE.rej with line, SQLSTATE and reason; more than --max-errors of\n\
        them stop the load. Exit codes: 0 all loaded but the allowed rejects, 1 stopped, 2 no connection.")]
    Load(Box<load::LoadArgs>),
    /// Show transactions over several sites, and resolve those that nobody decides any more
    #[command(after_help = "Examples:\n  \
        atoll txn list\n  \
        atoll txn resolve atoll_00c0ffee00c0ffee_2-1_17 rollback\n\n\
        Exit codes: 0 done, 1 refused, 2 no connection.")]
    Txn(Box<txn::TxnArgs>),
    /// Show the nodes of a cluster, who coordinates, and what lies where
    #[command(after_help = "Examples:\n  \
        atoll status\n  \
        atoll status postgres://atoll@db2:5433/atoll --format csv")]
    Status(Box<status::StatusArgs>),
    /// Make the certificates by which the nodes of a cluster know each other
    #[command(after_help = "Examples:\n  \
        atoll cert 1 db1.example.com 10.0.0.1    the first call makes the cluster's authority as well\n  \
        atoll cert 2 db2.example.com 10.0.0.2")]
    Cert(Box<cert::CertArgs>),
    /// Compare the copies at all sites with each other and with the catalog
    #[command(after_help = "Examples:\n  \
        atoll verify                         all tables\n  \
        atoll verify users reads --format csv\n  \
        atoll verify --quiet || mail -s 'atoll verify' dba\n\n\
        Exit codes: 0 nothing found, 1 something found, 2 no connection, 3 refused or broken off.")]
    Verify(Box<verify::VerifyArgs>),
    /// Measure Atoll beside PostgreSQL on this machine
    #[command(after_help = "Examples:\n  \
        atoll bench all > figures.md\n  \
        atoll bench tpch --tpch-scale 1 --rounds 5\n\n\
        Needs PostgreSQL's programs (postgres, initdb, pgbench) and a release build.")]
    Bench(Box<atoll_bench::BenchArgs>),
    /// Show the configuration
    #[command(after_help = "Examples:\n  \
        atoll config --example > atoll.toml          a commented file with every default\n  \
        ATOLL_LOG_LEVEL=debug atoll config           what a server started now would use")]
    Config(Box<ConfigArgs>),
    /// Print a completion script for a shell
    #[command(after_help = "Examples:\n  \
        source <(atoll completions bash)\n  \
        atoll completions fish > ~/.config/fish/completions/atoll.fish")]
    Completions(manual::CompletionsArgs),
    /// Write the man pages of atoll and its subcommands
    #[command(after_help = "Examples:\n  \
        atoll man --dir ~/.local/share/man/man1")]
    Man(manual::ManArgs),
}

#[derive(clap::Args)]
struct ConfigArgs {
    /// Print a commented file with every setting at its default
    #[arg(long)]
    example: bool,
    #[command(flatten)]
    serve: serve_args::ServeArgs,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_stack_size(STACK_BYTES).build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            term::fail(format_args!("cannot start the runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(async {
        match cli.command {
            Command::Serve(args) => serve::run(*args).await,
            Command::Init(args) => init::run(*args).await,
            Command::Demo(args) => demo::run(*args).await,
            Command::Up(args) => application::up(args).await,
            Command::Restart(args) => application::restart(args).await,
            Command::Test(args) => application::test(args).await,
            Command::Logs(args) => application::logs(args).await,
            Command::Down(args) => application::down(args).await,
            Command::Clean(args) => application::clean(args).await,
            Command::Sql(args) => sql::run(*args).await,
            Command::Load(args) => load::run(*args).await,
            Command::Txn(args) => txn::run(*args).await,
            Command::Status(args) => status::run(*args).await,
            Command::Cert(args) => cert::run(&args),
            Command::Verify(args) => verify::run(*args).await,
            Command::Bench(args) => {
                let host = atoll_bench::Host { is_optimized: build_info::IS_OPTIMIZED, memory: memory::share(1).0 };
                atoll_bench::run(*args, host).await
            }
            Command::Config(args) => show_config(*args),
            Command::Completions(args) => manual::completions(&args, Cli::command()),
            Command::Man(args) => manual::man(&args, Cli::command()),
        }
    });
    // Blocking threads (a reader of standard input) must not keep a finished process alive.
    runtime.shutdown_background();
    code
}

fn show_config(args: ConfigArgs) -> ExitCode {
    let text = if args.example {
        config::EXAMPLE.to_owned()
    } else {
        let resolved = args.serve.resolve().map(config::ServeConfig::with_memory_sizes).map_err(|e| e.to_string());
        match resolved.and_then(|c| toml::to_string(&c).map_err(|e| e.to_string())) {
            Ok(text) => text,
            Err(error) => {
                term::fail(error);
                return ExitCode::from(2);
            }
        }
    };
    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
