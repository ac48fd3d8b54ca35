//! The workloads of the OLTP benchmark.

use super::dataset::Dataset;
use crate::args::Workload;

impl Workload {
    pub(super) fn dataset(self) -> Dataset {
        match self {
            Workload::Select | Workload::Tpcb => Dataset::Pgbench,
            Workload::ReadOnly | Workload::ReadWrite => Dataset::Sysbench,
            Workload::Tpcc => Dataset::Tpcc,
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Workload::Select => "pgbench -S",
            Workload::Tpcb => "pgbench TPC-B",
            Workload::ReadOnly => "sysbench oltp_read_only",
            Workload::ReadWrite => "sysbench oltp_read_write",
            Workload::Tpcc => "TPC-C",
        }
    }

    pub(super) fn writes(self) -> bool {
        !matches!(self, Workload::Select | Workload::ReadOnly)
    }

    pub(super) fn clients(self) -> u32 {
        if self == Workload::Tpcc { 4 } else { 8 }
    }
}
