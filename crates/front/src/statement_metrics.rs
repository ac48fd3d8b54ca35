//! The metrics that every statement updates. Each thread counts on its own, and `/metrics` adds up the threads.
//!
//! Invariant: only one thread at a time writes a set of counts, so an update needs no atomic read-modify-write. A new
//! thread continues the counts of one that has ended.

use crate::metrics::BUCKETS;
use atoll_model::Error;
use metrics::counter;
use parking_lot::Mutex;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

static ALL_COUNTS: Mutex<Vec<Arc<ThreadCounts>>> = Mutex::new(Vec::new());

thread_local! {
    static OWN_COUNTS: Arc<ThreadCounts> = claim_counts();
}

/// The statement categories used as metric labels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StatementKind {
    Select,
    Insert,
    Update,
    Delete,
    Copy,
    Transaction,
    Other,
}

impl StatementKind {
    const ALL: [(StatementKind, &'static str); 7] = [
        (StatementKind::Select, "select"),
        (StatementKind::Insert, "insert"),
        (StatementKind::Update, "update"),
        (StatementKind::Delete, "delete"),
        (StatementKind::Copy, "copy"),
        (StatementKind::Transaction, "transaction"),
        (StatementKind::Other, "other"),
    ];

    /// Classifies a statement by its command tag.
    pub(crate) fn from_tag(tag: &str) -> StatementKind {
        let length = tag.bytes().position(|byte| byte == b' ').unwrap_or(tag.len());
        match &tag[..length] {
            "SELECT" | "FETCH" => StatementKind::Select,
            "INSERT" => StatementKind::Insert,
            "UPDATE" => StatementKind::Update,
            "DELETE" => StatementKind::Delete,
            "COPY" => StatementKind::Copy,
            "BEGIN" | "START" | "COMMIT" | "ROLLBACK" | "SAVEPOINT" | "RELEASE" => StatementKind::Transaction,
            _ => StatementKind::Other,
        }
    }
}

/// The listener through which a statement has arrived.
#[derive(Clone, Copy)]
pub(crate) enum Entrance {
    Sql,
    Http,
}

impl Entrance {
    const ALL: [(Entrance, &'static str); 2] = [(Entrance::Sql, "sql"), (Entrance::Http, "http")];

    /// Records a successful statement and its duration.
    pub(crate) fn record_statement(self, kind: StatementKind, elapsed: Duration) {
        OWN_COUNTS.with(|own| own.latencies[self as usize][kind as usize].record(elapsed.as_secs_f64()));
        atoll_ports::scheduler::record_statement(elapsed);
    }

    /// Records result rows sent to a client.
    pub(crate) fn record_rows(self, rows: u64) {
        OWN_COUNTS.with(|own| add(&own.rows_sent[self as usize], rows));
    }
}

/// Records a failed statement or connection.
pub(crate) fn record_error(error: &Error) {
    counter!("atoll_errors_total", "sqlstate" => error.kind().sqlstate()).increment(1);
}

/// Records input of the wire protocol.
pub(crate) fn record_received(bytes: usize) {
    OWN_COUNTS.with(|own| add(&own.bytes_received, bytes as u64));
}

/// Records output of the wire protocol.
pub(crate) fn record_sent(bytes: usize) {
    OWN_COUNTS.with(|own| add(&own.bytes_sent, bytes as u64));
}

/// Aligned so that no two share a cache line.
#[derive(Default)]
#[repr(align(128))]
struct ThreadCounts {
    bytes_received: AtomicU64,
    bytes_sent: AtomicU64,
    rows_sent: [AtomicU64; Entrance::ALL.len()],
    latencies: [[Latencies; StatementKind::ALL.len()]; Entrance::ALL.len()],
}

#[derive(Default)]
struct Latencies {
    /// The bits of the total duration in seconds.
    sum_bits: AtomicU64,
    /// The statements in each of [`BUCKETS`], and the slower ones.
    buckets: [AtomicU64; BUCKETS.len() + 1],
}

impl Latencies {
    fn record(&self, seconds: f64) {
        add(&self.buckets[BUCKETS.iter().take_while(|bound| **bound < seconds).count()], 1);
        self.add_seconds(seconds);
    }

    fn seconds(&self) -> f64 {
        f64::from_bits(self.sum_bits.load(Relaxed))
    }

    fn add_seconds(&self, seconds: f64) {
        self.sum_bits.store((self.seconds() + seconds).to_bits(), Relaxed);
    }

    fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum()
    }
}

impl ThreadCounts {
    fn merge(&self, other: &ThreadCounts) {
        let merge = |(sum, count): (&AtomicU64, &AtomicU64)| add(sum, count.load(Relaxed));
        merge((&self.bytes_received, &other.bytes_received));
        merge((&self.bytes_sent, &other.bytes_sent));
        self.rows_sent.iter().zip(&other.rows_sent).for_each(merge);
        for (sum, latencies) in self.latencies.iter().flatten().zip(other.latencies.iter().flatten()) {
            sum.add_seconds(latencies.seconds());
            sum.buckets.iter().zip(&latencies.buckets).for_each(merge);
        }
    }

    fn write(&self, out: &mut String) -> fmt::Result {
        let mut series = Vec::new();
        for (entrance, entrance_name) in Entrance::ALL {
            for (kind, kind_name) in StatementKind::ALL {
                let labels = format!("kind=\"{kind_name}\",entrance=\"{entrance_name}\"");
                series.push((labels, &self.latencies[entrance as usize][kind as usize]));
            }
        }

        let name = "atoll_statements_total";
        write_header(name, "counter", "Successful statements, by kind", out)?;
        for (labels, latencies) in &series {
            writeln!(out, "{name}{{{labels}}} {}", latencies.count())?;
        }

        let name = "atoll_statement_seconds";
        write_header(name, "histogram", "Time from a statement's arrival to its last row", out)?;
        for (labels, latencies) in &series {
            let mut count = 0;
            for (bound, bucket) in BUCKETS.iter().zip(&latencies.buckets) {
                count += bucket.load(Relaxed);
                writeln!(out, "{name}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
            }
            writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {}", latencies.count())?;
            writeln!(out, "{name}_sum{{{labels}}} {}", latencies.seconds())?;
            writeln!(out, "{name}_count{{{labels}}} {}", latencies.count())?;
        }

        let name = "atoll_rows_sent_total";
        write_header(name, "counter", "Result rows sent to clients", out)?;
        for (entrance, entrance_name) in Entrance::ALL {
            let rows = self.rows_sent[entrance as usize].load(Relaxed);
            writeln!(out, "{name}{{entrance=\"{entrance_name}\"}} {rows}")?;
        }

        for (name, help, bytes) in [
            ("atoll_sql_bytes_received_total", "Bytes received over the wire protocol", &self.bytes_received),
            ("atoll_sql_bytes_sent_total", "Bytes sent over the wire protocol", &self.bytes_sent),
        ] {
            write_header(name, "counter", help, out)?;
            writeln!(out, "{name} {}", bytes.load(Relaxed))?;
        }
        Ok(())
    }
}

fn add(counter: &AtomicU64, count: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(count), Relaxed);
}

/// Returns counts that no other thread writes.
fn claim_counts() -> Arc<ThreadCounts> {
    let mut all = ALL_COUNTS.lock();
    if let Some(position) = all.iter_mut().position(|counts| Arc::get_mut(counts).is_some()) {
        return all[position].clone();
    }
    let counts = Arc::new(ThreadCounts::default());
    all.push(counts.clone());
    counts
}

fn totals() -> ThreadCounts {
    let totals = ThreadCounts::default();
    ALL_COUNTS.lock().iter().for_each(|counts| totals.merge(counts));
    totals
}

fn write_header(name: &str, kind: &str, help: &str, out: &mut String) -> fmt::Result {
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")
}

/// Appends the totals of all threads in the Prometheus text format.
pub(crate) fn write_metrics(out: &mut String) {
    // Writing to a string does not fail.
    let _ = totals().write(out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_ended_and_concurrent_threads_add_up() {
        let record = || (0..1000).for_each(|_| Entrance::Http.record_statement(StatementKind::Copy, Duration::ZERO));
        for _ in 0..3 {
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(record);
                }
            });
        }
        assert_eq!(totals().latencies[Entrance::Http as usize][StatementKind::Copy as usize].count(), 12_000);
    }

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let counts = ThreadCounts::default();
        for seconds in [0.25, 0.375, 40.0] {
            counts.latencies[Entrance::Sql as usize][StatementKind::Update as usize].record(seconds);
        }
        let mut text = String::new();
        counts.write(&mut text).expect("writing to a string should not fail");
        for expected in [
            r#"atoll_statements_total{kind="update",entrance="sql"} 3"#,
            r#"atoll_statements_total{kind="update",entrance="http"} 0"#,
            r#"atoll_statement_seconds_bucket{kind="update",entrance="sql",le="0.1"} 0"#,
            r#"atoll_statement_seconds_bucket{kind="update",entrance="sql",le="0.25"} 1"#,
            r#"atoll_statement_seconds_bucket{kind="update",entrance="sql",le="30"} 2"#,
            r#"atoll_statement_seconds_bucket{kind="update",entrance="sql",le="+Inf"} 3"#,
            r#"atoll_statement_seconds_sum{kind="update",entrance="sql"} 40.625"#,
        ] {
            assert!(text.lines().any(|line| line == expected), "no {expected} in\n{text}");
        }
    }
}
