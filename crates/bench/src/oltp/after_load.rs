//! Measures point reads during the background work that follows `pgbench -i`.
//!
//! Invariant: the data is loaded again for this, after all other measurements, so the reads prolong no reported time.

use atoll_cli::term;

use super::dataset::Dataset;
use super::results::ReadsAfterLoad;
use super::tools::Tools;
use crate::args::{BenchArgs, Workload};
use crate::deployment::Deployment;
use crate::error::BenchError;

/// The longest run. A longer one would mostly measure the time after the background work.
const MAX_SECONDS: u32 = 5;

pub(super) async fn measure(
    args: &BenchArgs,
    tools: &Tools<'_>,
    deployment: &Deployment,
    idle_cores: f64,
) -> Result<ReadsAfterLoad, BenchError> {
    term::eprint_line(format_args!("oltp, {}: reading after a load", deployment.system.title()));
    let server = deployment.first();
    let seconds = args.base_seconds().min(MAX_SECONDS);
    tools.load(Dataset::Pgbench, server)?;
    let at_once = tools.run(Workload::Select, server, seconds)?.tps;
    let when_quiet = match deployment.wait_until_quiet(idle_cores, args.settle_timeout()).await {
        Some(_) => tools.run(Workload::Select, server, seconds)?.tps,
        None => f64::NAN,
    };
    Ok(ReadsAfterLoad { at_once, when_quiet })
}
