//! The `atoll` binary: parses the command line and runs a subcommand.
//!
//! The server is in `atoll-server`, the client tools are in `atoll-tools`, and the benchmarks are in `atoll-bench`.
//! This crate adds what a process needs around them: flags, logging, signals and the demo.

mod backup;
mod build_info;
mod cert;
mod check;
mod demo;
mod init;
mod logging;
mod manual;
mod salvage;
mod serve;
mod serve_args;

use std::io::{self, Write};
use std::process::ExitCode;

use atoll_cli::term;
use atoll_ports::session::STACK_BYTES;
use atoll_server::units::ByteSize;
use atoll_server::{config, memory};
use atoll_tools::{application, dump, load, migrate, sql, status, txn, verify};
use clap::{CommandFactory, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: atoll_allocator::Allocator = atoll_allocator::Allocator;

/// A distributed SQL database
#[derive(Parser)]
#[command(
    name = "atoll",
    version = build_info::VERSION,
    about = "A distributed SQL database that speaks the PostgreSQL protocol.",
    after_help = "Examples:\n  \
atoll demo                          run a demo with three sites and sample data\n  \
atoll serve --data /var/lib/atoll   start a server\n  \
atoll up examples/social            start an application from a folder of SQL files\n  \
atoll sql -c 'SELECT 1'             query the local server\n  \
atoll load flights flights.csv.gz   load a file into a table\n\n\
Exit codes: 0 success, 1 failure, 2 usage or connection error, 3 a statement in a script failed.",
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a server in the foreground
    #[command(after_help = "Examples:\n  \
atoll serve\n  \
atoll serve --config /etc/atoll.toml --log-format json\n  \
atoll serve --node-id 2 --join db1:7433 --cluster-addr 10.0.0.2:7433    run a cluster node\n  \
ATOLL_SQL_ADDR=0.0.0.0:5433 atoll serve --data /var/lib/atoll")]
    Serve(Box<serve_args::ServeArgs>),
    /// Initialize a cluster from running nodes that have the same join list
    #[command(after_help = "Examples:\n  \
atoll init --config /etc/atoll/atoll.toml\n  \
atoll init --node-id 1 --join localhost:7001,localhost:7002,localhost:7003\n\n\
Pass the settings of any one node. The command does nothing if the cluster already exists.\n\
Exit codes: 0 the cluster was initialized or already exists, 1 failure, 2 usage error.")]
    Init(Box<init::InitArgs>),
    /// Run a demo server with three sites, sample news data and example queries
    #[command(after_help = "Examples:\n  \
atoll demo                       load the news data into a temporary directory\n  \
atoll demo --scale 0.01 --exit   run a small demo and exit\n  \
atoll demo --nodes 3             run a cluster of three processes\n  \
atoll demo --regions             run it in three simulated regions\n  \
atoll demo --data news           keep the data for the next run\n  \
atoll demo --site beijing=postgres://app:secret@db/news\n                                   \
store one site in an external database")]
    Demo(Box<demo::DemoArgs>),
    /// Start an application from a folder with SQL files and an atoll.toml
    #[command(after_help = "Examples:\n  \
atoll up examples/social\n  \
atoll up examples/social --site shard0=postgres://app:secret@db/posts\n\n\
The server runs in the background. Run the command again to apply changes to the files.")]
    Up(application::UpArgs),
    /// Restart an application
    Restart(application::DirArgs),
    /// Run an application's checks
    #[command(after_help = "Examples:\n  \
atoll test              run all checks in checks.http\n  \
atoll test ingestion    run the checks of one part")]
    Test(application::TestArgs),
    /// Show an application's server log
    Logs(application::LogsArgs),
    /// Stop an application and keep its data
    Down(application::DirArgs),
    /// Stop an application and remove its data
    Clean(application::DirArgs),
    /// Run SQL in an interactive shell, or from the command line or a script
    #[command(after_help = "Examples:\n  \
atoll sql                                        open a shell on the local server\n  \
atoll sql -c 'SELECT count(*) FROM users'\n  \
atoll sql -f schema.sql postgres://app@db:5433/atoll\n  \
atoll sql --format csv -c 'TABLE users' > users.csv\n\n\
Exit codes: 0 success, 1 failure, 2 connection error, 3 a statement in a script failed.")]
    Sql(Box<sql::SqlArgs>),
    /// Load CSV, JSON or Parquet files into a table
    #[command(after_help = "Examples:\n  \
atoll load flights flights.csv.gz\n  \
atoll load events 'logs/*.jsonl' --jobs 4 --max-errors 100\n  \
atoll load prices export.csv --encoding windows-1252 --decimal comma --ignore-extra\n  \
zcat x.tsv.gz | atoll load t - --delimiter tab --null '\\N' --no-header\n\n\
Rejected rows are written to FILE.rej with their line number, SQLSTATE and reason. The load stops\n\
if there are more than --max-errors of them.\n\
Exit codes: 0 all rows loaded except the allowed rejects, 1 load stopped, 2 connection error.")]
    Load(Box<load::LoadArgs>),
    /// List distributed transactions, and resolve those that are in doubt
    #[command(after_help = "Examples:\n  \
atoll txn list\n  \
atoll txn resolve atoll_00c0ffee00c0ffee_2-1_17 rollback\n\n\
Exit codes: 0 success, 1 rejected by the server, 2 connection error.")]
    Txn(Box<txn::TxnArgs>),
    /// Show a cluster's nodes, coordinator, sites and blocked sessions
    #[command(after_help = "Examples:\n  \
        atoll status\n  \
        atoll status postgres://atoll@db2:5433/atoll --format csv")]
    Status(Box<status::StatusArgs>),
    /// Create the certificates that the nodes of a cluster use to authenticate each other
    #[command(after_help = "Examples:\n  \
atoll cert 1 db1.example.com 10.0.0.1    the first call also creates the cluster's CA\n  \
atoll cert 2 db2.example.com 10.0.0.2")]
    Cert(Box<cert::CertArgs>),
    /// Check that the replicas at all sites match each other and the catalog
    #[command(after_help = "Examples:\n  \
atoll verify                         check all tables\n  \
atoll verify users reads --format csv\n  \
atoll verify --quiet || mail -s 'atoll verify' dba\n\n\
Exit codes: 0 no problems, 1 problems found, 2 connection error, 3 rejected or interrupted.")]
    Verify(Box<verify::VerifyArgs>),
    /// Print the SQL that recreates a database's schema, sites and placement
    #[command(after_help = "Examples:\n  \
atoll dump > schema.sql\n  \
atoll dump postgres://atoll@old/shop | psql postgres://atoll@new/shop\n\n\
Rows, roles and the options of external sites are not included. Use pg_dump --data-only for the rows.")]
    Dump(Box<dump::DumpArgs>),
    /// Move a PostgreSQL database into Atoll while it is in use
    #[command(after_help = "Examples:\n  \
atoll migrate --check postgres://postgres@old/shop postgres://atoll@new/shop\n  \
atoll migrate postgres://postgres@old/shop postgres://atoll@new/shop\n\n\
Requires pg_dump and pg_dumpall. Run the command again to resume an interrupted migration.")]
    Migrate(Box<migrate::MigrateArgs>),
    /// Take, list and verify backups
    #[command(after_help = "Examples:\n  \
atoll backup create /mnt/backups    back up the local server to a directory\n  \
atoll backup create vault --full\n  \
atoll backup list https://s3.example.com/bucket --option region=eu-west-1\n  \
atoll backup verify /mnt/backups --all\n\n\
Exit codes: 0 success, 1 the backup failed or is damaged or missing, 2 usage or connection error.")]
    Backup(Box<backup::BackupArgs>),
    /// Restore a backup into an empty server or cluster, or restore one table
    #[command(after_help = "Examples:\n  \
atoll restore /mnt/backups\n  \
atoll restore vault --table orders --as old_orders --as-of '2027-01-05 14:30+00'\n\n\
Exit codes: 0 success, 1 the restore failed, 2 usage or connection error.")]
    Restore(Box<atoll_tools::backup::RestoreArgs>),
    /// Verify the files in the data directory of a stopped server
    #[command(after_help = "Examples:\n  \
        atoll check /var/lib/atoll\n\n\
        Exit codes: 0 no damage, 1 a file is damaged or missing, 2 the directory could not be checked.")]
    Check(check::CheckArgs),
    /// Write a backup from the surviving data directories of a cluster that has lost its majority
    #[command(after_help = "Examples:\n  \
        atoll salvage --data /var/lib/atoll --to /mnt/salvage\n  \
        atoll salvage --data node4 --data node5 --to https://s3.example.com/bucket\n\n\
        Exit codes: 0 all fragments were read, 1 failure, 2 usage error, 3 the backup has incomplete fragments.")]
    Salvage(Box<salvage::SalvageArgs>),
    /// Benchmark Atoll against PostgreSQL on this machine
    #[command(after_help = "Examples:\n  \
atoll bench all > results.md\n  \
atoll bench tpch --tpch-scale 1 --time-limit 600\n\n\
Requires PostgreSQL 18's programs (postgres, initdb, pgbench) and a release build.")]
    Bench(Box<atoll_bench::BenchArgs>),
    /// Show the configuration
    #[command(after_help = "Examples:\n  \
atoll config --example > atoll.toml          write a commented file with all defaults\n  \
ATOLL_LOG_LEVEL=debug atoll config           show the effective configuration")]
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
    logging::watch_for_defects();
    let cli = Cli::parse();
    atoll_server::resources::set_version(build_info::VERSION);
    atoll_ports::ticks::start();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_stack_size(STACK_BYTES).build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            term::eprint_error(format_args!("could not start the async runtime: {error}"));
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
            Command::Check(args) => check::run(args).await,
            Command::Salvage(args) => salvage::run(*args).await,
            Command::Cert(args) => cert::run(&args),
            Command::Dump(args) => dump::run(*args).await,
            Command::Migrate(args) => migrate::run(*args).await,
            Command::Verify(args) => verify::run(*args).await,
            Command::Backup(args) => backup::run(*args).await,
            Command::Restore(args) => atoll_tools::backup::restore(*args).await,
            Command::Bench(args) => {
                let total = memory::share(1);
                let caches = |bytes: u64| memory::default_caches(ByteSize(bytes)).0;
                let host = atoll_bench::Host { is_optimized: build_info::IS_OPTIMIZED, memory: total.0, caches };
                atoll_bench::run(*args, host).await
            }
            Command::Config(args) => show_config(*args),
            Command::Completions(args) => manual::completions(&args, Cli::command()),
            Command::Man(args) => manual::man(&args, Cli::command()),
        }
    });
    // Blocking threads, such as a reader of standard input, must not keep the process alive.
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
                term::eprint_error(error);
                return ExitCode::from(2);
            }
        }
    };
    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
