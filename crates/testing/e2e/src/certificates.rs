//! Certificates for the nodes of test clusters. All certificates in one directory have the same authority.

use crate::server::atoll_command;
use std::io;
use std::path::Path;

/// Creates a node's certificate for `host`, and returns the settings that the node needs to use it. `atoll cert` runs
/// with `clock_settings`, which may shift its clock. The certificate is valid for one day by that clock.
///
/// # Errors
/// Fails with the output of `atoll cert`.
pub fn create_certificate(
    directory: &Path,
    id: usize,
    host: &str,
    clock_settings: &[(&str, String)],
) -> io::Result<Vec<(&'static str, String)>> {
    let mut command = atoll_command()?;
    command.args(["cert", &id.to_string(), host, "--days", "1", "--dir"]).arg(directory);
    let output = command.envs(clock_settings.iter().map(|(name, value)| (name, value))).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("atoll cert: {}", String::from_utf8_lossy(&output.stderr))));
    }
    let file = |name: String| directory.join(name).display().to_string();
    Ok(vec![
        ("ATOLL_CLUSTER_CA", file("ca.pem".to_owned())),
        ("ATOLL_CLUSTER_CERT", file(format!("node-{id}.pem"))),
        ("ATOLL_CLUSTER_KEY", file(format!("node-{id}-key.pem"))),
    ])
}
