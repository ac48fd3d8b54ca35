//! Counts and logs defects: internal errors and panics. Each one indicates a bug, even if the statement then succeeds.
//!
//! Invariant: each place in the source is logged at its first defect, and then at most once in [`LOG_INTERVAL`].

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::panic::{Location, PanicHookInfo};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use atoll_model::{Error, is_expected_panic, observe_internal_errors};
use atoll_server::config::LogFormat;
use metrics::{Counter, counter, describe_counter};
use parking_lot::Mutex;

use super::fatal::FatalLog;

const METRIC: &str = "atoll_internal_errors_total";
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Names a file to which a line is appended for each defect. The tests read it, because a log may be discarded.
const FILE_VARIABLE: &str = "ATOLL_TEST_DEFECTS";

/// The log and the metric of a process that runs a server.
static SERVER: OnceLock<(FatalLog, Counter)> = OnceLock::new();
static LIMITER: Mutex<RateLimiter> = Mutex::new(RateLimiter(BTreeMap::new()));

/// Reports all later defects. They go to standard error until [`report_to`] is called.
pub fn watch() {
    observe_internal_errors(report_error);
    std::panic::set_hook(Box::new(report_panic));
}

/// Sends later defects to a server's log and metrics.
pub(super) fn report_to(log: FatalLog) {
    atoll_front::init_metrics();
    describe_counter!(METRIC, "Internal errors and panics, including those that no client has seen");
    SERVER.get_or_init(|| (log, counter!(METRIC)));
}

fn report_error(error: &Error, place: &'static Location<'static>) {
    let summary = format!("internal error at {place}");
    // The message can contain values of rows, which only the debug log may show.
    tracing::debug!(%error, "{summary}");
    report(place, &summary, &format!("{summary}: {error}"));
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    if is_expected_panic(panic) {
        return;
    }
    let place = panic.location().unwrap_or(Location::caller());
    let cause = panic.payload_as_str().unwrap_or("unknown cause");
    let description = format!("panicked at {place}: {cause}");
    report(place, &description, &description);
}

/// Logs `summary`, and gives `description` to the tests.
fn report(place: &Location<'_>, summary: &str, description: &str) {
    let server = SERVER.get();
    if let Some((_, defects)) = server {
        defects.increment(1);
    }
    // A process has no better place to report that this has failed.
    let _ = append_to_file(description);
    let Some(omitted) = LIMITER.lock().admit(place.to_string(), Instant::now()) else { return };
    let mut message = summary.to_owned();
    if omitted > 0 {
        message = format!("{message} ({omitted} more since the last report)");
    }
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then_some(&backtrace);
    match server {
        Some((log, _)) => log.report_defect(&message, backtrace),
        None => FatalLog::stderr(LogFormat::Text).report_defect(&message, backtrace),
    }
}

fn append_to_file(description: &str) -> io::Result<()> {
    let Some(path) = std::env::var_os(FILE_VARIABLE) else { return Ok(()) };
    // A single write keeps the lines of several processes apart.
    let line = format!("{}\n", description.replace('\n', " "));
    File::options().append(true).open(path)?.write_all(line.as_bytes())
}

/// The last report of each place in the source. The size of the program bounds their number.
struct RateLimiter(BTreeMap<String, LastReport>);

struct LastReport {
    time: Instant,
    /// The defects since then.
    omitted: u64,
}

impl RateLimiter {
    /// If a defect should be logged, returns the number of those at the same place that have been omitted.
    fn admit(&mut self, place: String, now: Instant) -> Option<u64> {
        if let Some(last) = self.0.get_mut(&place)
            && now.duration_since(last.time) < LOG_INTERVAL
        {
            last.omitted += 1;
            return None;
        }
        let last = self.0.insert(place, LastReport { time: now, omitted: 0 });
        Some(last.map_or(0, |last| last.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::catch_library_panic;
    use atoll_ports::task;
    use std::error::Error as StdError;
    use std::process::Command;

    #[test]
    fn each_place_is_logged_once_in_an_interval() {
        let mut limiter = RateLimiter(BTreeMap::new());
        let start = Instant::now();
        let mut admit = |place: &str, seconds| limiter.admit(place.to_owned(), start + Duration::from_secs(seconds));
        assert_eq!([admit("a", 0), admit("a", 1), admit("b", 1), admit("a", 9)], [Some(0), None, Some(0), None]);
        assert_eq!([admit("a", 10), admit("a", 11), admit("b", 11)], [Some(2), None, Some(0)]);
    }

    /// Causes four defects, and three failures that are none.
    async fn cause_failures() {
        watch();
        for _ in 0..3 {
            drop(Error::internal("secret value"));
        }
        let panicking =
            task::spawn(async { Ok(u8::try_from(std::hint::black_box(256)).expect("the number is small")) });
        assert!(panicking.result().await.is_err());

        drop(Error::with_sqlstate("XX000", "raised by a routine"));
        drop(Error::unclassified("sent by a site"));
        assert!(catch_library_panic(|| Duration::MAX + std::hint::black_box(Duration::MAX)).is_err());
    }

    #[tokio::test]
    async fn each_defect_is_reported_once() -> Result<(), Box<dyn StdError>> {
        // The hook belongs to the whole process, so the failures happen in another one.
        if std::env::var_os(FILE_VARIABLE).is_some() {
            cause_failures().await;
            return Ok(());
        }
        let file = tempfile::NamedTempFile::new()?;
        let mut child = Command::new(std::env::current_exe()?);
        child.args(["each_defect_is_reported_once", "--nocapture"]);
        let output = child.env(FILE_VARIABLE, file.path()).env("RUST_BACKTRACE", "0").output()?;
        assert!(output.status.success(), "{output:?}");

        let recorded = std::fs::read_to_string(file.path())?;
        assert_eq!(recorded.lines().count(), 4, "{recorded}");
        assert_eq!(recorded.matches("secret value").count(), 3, "{recorded}");

        let log = String::from_utf8(output.stderr)?;
        assert_eq!(log.lines().count(), 2, "{log}");
        assert!(log.contains(concat!("ERROR atoll: internal error at ", file!())), "{log}");
        assert!(log.contains(concat!("ERROR atoll: panicked at ", file!())), "{log}");
        assert!(!log.contains("secret value"), "{log}");
        Ok(())
    }
}
