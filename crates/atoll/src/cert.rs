//! `atoll cert`: certificates by which the nodes of a cluster know each other.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use atoll_adapters::transport::certificates::Authority;
use atoll_model::NodeId;
use clap::Args;

use atoll_cli::term;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Flags of `atoll cert`.
#[derive(Args, Debug)]
pub struct CertArgs {
    /// The node's number
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    node: u16,
    /// The names and IP addresses by which the other nodes reach it
    #[arg(value_name = "HOST", default_values_t = ["localhost".to_owned(), "127.0.0.1".to_owned()])]
    hosts: Vec<String>,
    /// The directory with the cluster's authority; one is made if there is none
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// For how many days the certificate holds
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// Makes the certificate of a node, and the authority before the first.
pub fn run(args: &CertArgs) -> ExitCode {
    let made = || {
        let authority = Authority::in_directory(&args.dir, DAY * 3650)?;
        authority.issue(NodeId(args.node), &args.hosts, DAY * args.days)?.save(&args.dir)
    };
    match made() {
        Ok((certificate, key)) => {
            let ca = args.dir.join("ca.pem");
            term::say(format_args!(
                "Node {} of the cluster is started with\n  --cluster-ca {} --cluster-cert {} --cluster-key {}",
                args.node,
                ca.display(),
                certificate.display(),
                key.display()
            ));
            ExitCode::SUCCESS
        }
        Err(error) => {
            let hint = error.hint_text().map(|hint| format!("\nHINT: {hint}")).unwrap_or_default();
            term::fail(format_args!("{}{hint}", error.message()));
            ExitCode::FAILURE
        }
    }
}
