//! `atoll cert`: creates the certificates that cluster nodes use to authenticate each other.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use atoll_adapters::transport::certificates::Authority;
use atoll_model::NodeId;
use clap::Args;

use atoll_cli::term;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Arguments of `atoll cert`.
#[derive(Args, Debug)]
pub struct CertArgs {
    /// The node's ID
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u16).range(1..))]
    node: u16,
    /// The host names and IP addresses that other nodes use to reach this node
    #[arg(value_name = "HOST", default_values_t = ["localhost".to_owned(), "127.0.0.1".to_owned()])]
    hosts: Vec<String>,
    /// The directory of the cluster's certificate authority, which is created if it does not exist
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// The certificate's validity period in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// Issues a node certificate, creating the certificate authority first if necessary.
pub fn run(args: &CertArgs) -> ExitCode {
    let issue = || {
        let authority = Authority::load_or_create(&args.dir, DAY * 3650)?;
        authority.issue(NodeId(args.node), &args.hosts, DAY * args.days)?.save(&args.dir)
    };
    match issue() {
        Ok((certificate, key)) => {
            let ca = args.dir.join("ca.pem");
            term::eprint_line(format_args!(
                "Start node {} with\n  --cluster-ca {} --cluster-cert {} --cluster-key {}",
                args.node,
                ca.display(),
                certificate.display(),
                key.display()
            ));
            ExitCode::SUCCESS
        }
        Err(error) => {
            let hint = error.hint_text().map(|hint| format!("\nHINT: {hint}")).unwrap_or_default();
            term::eprint_error(format_args!("{}{hint}", error.message()));
            ExitCode::FAILURE
        }
    }
}
