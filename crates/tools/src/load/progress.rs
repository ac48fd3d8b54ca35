//! Progress display for a load: a bar on a terminal, and otherwise a line every few seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::pipeline::Counters;
use atoll_cli::term;

/// The refresh interval of the bar.
const BAR_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between progress lines when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The quantity that a progress bar tracks.
pub enum Measure {
    /// Bytes read from a file, and its size if known.
    Bytes(Arc<AtomicU64>, Option<u64>),
    /// Rows loaded, out of the given total.
    Rows(u64),
}

/// Shows the progress of one load until it is finished.
pub struct Progress {
    bar: ProgressBar,
    counters: Arc<Counters>,
    started_at: Instant,
    task: tokio::task::JoinHandle<()>,
}

impl Progress {
    /// Starts displaying `counters` under `label`.
    pub fn start(label: &str, measure: Measure, counters: Arc<Counters>) -> Self {
        let total = match &measure {
            Measure::Bytes(_, size) => *size,
            Measure::Rows(rows) => Some(*rows),
        };
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr());
        let template = match (&measure, total) {
            (_, None) => "{prefix:16} {spinner} {msg}",
            (Measure::Bytes(..), _) => "{prefix:16} {wide_bar} {percent:>3}% {msg} {eta:>4} left",
            (Measure::Rows(_), _) => "{prefix:16} {wide_bar} {percent:>3}% {msg} {eta:>4} left",
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("━╸─"));
        }
        bar.set_prefix(label.to_owned());
        let started_at = Instant::now();
        let task_bar = bar.clone();
        let task_counters = counters.clone();
        let label = label.to_owned();
        let task = tokio::spawn(async move {
            let hidden = task_bar.is_hidden();
            let mut ticks = tokio::time::interval(if hidden { LINE_INTERVAL } else { BAR_INTERVAL });
            ticks.tick().await;
            loop {
                ticks.tick().await;
                let rows = task_counters.loaded.load(Ordering::Relaxed);
                let message = format!("{}, {}/s", counted(rows, "row"), rate(rows, started_at.elapsed()));
                if hidden {
                    term::eprint_line(format_args!("{label}: {message}"));
                    continue;
                }
                task_bar.set_position(match &measure {
                    Measure::Bytes(read, _) => read.load(Ordering::Relaxed),
                    Measure::Rows(_) => rows,
                });
                task_bar.set_message(message);
            }
        });
        Self { bar, counters, started_at, task }
    }

    /// Removes the bar and returns a summary line.
    pub fn finish(self) -> String {
        self.task.abort();
        self.bar.finish_and_clear();
        let elapsed = self.started_at.elapsed();
        let rows = self.counters.loaded.load(Ordering::Acquire);
        format!("{} in {:.2} s ({} rows/s)", counted(rows, "row"), elapsed.as_secs_f64(), rate(rows, elapsed))
    }
}

/// Formats a count with its noun, as in `1 row` and `1,000 rows`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", term::thousands(count), if count == 1 { "" } else { "s" })
}

fn rate(rows: u64, elapsed: Duration) -> String {
    // Round to a whole number for display.
    term::thousands((rows as f64 / elapsed.as_secs_f64().max(1e-3)) as u64)
}
