//! The workloads of the OLTP benchmark.

use clap::ValueEnum;

use super::dataset::Dataset;

/// A workload. Those of one dataset are adjacent, with the read-only one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// pgbench -S
    Select,
    /// pgbench's TPC-B script
    Tpcb,
    /// sysbench oltp_read_only
    ReadOnly,
    /// sysbench oltp_read_write
    ReadWrite,
    /// sysbench-tpcc
    Tpcc,
}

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

    pub(super) fn clients(self) -> u32 {
        if self == Workload::Tpcc { 4 } else { 8 }
    }
}
