//! Renders the metrics of event consumers and changefeeds in the Prometheus text format.
//!
//! Invariant: the series are rebuilt from the current consumers for each scrape, so a dropped consumer leaves no series
//! behind.

use atoll_ports::changefeed::FeedMetrics;
use atoll_ports::session::ConsumerMetrics;
use std::fmt::Write as _;

/// A gauge's name, help text and value. The value is `None` while it is unknown.
type Gauge = (&'static str, &'static str, fn(&ConsumerMetrics) -> Option<f64>);

const GAUGES: [Gauge; 3] = [
    ("atoll_consumer_waiting_events", "Estimated number of pending events for a consumer", |consumer| {
        consumer.pending.map(|events| events as f64)
    }),
    ("atoll_consumer_lag_seconds", "Age of the oldest pending event for a consumer", |consumer| consumer.lag_seconds),
    ("atoll_consumer_failing", "1 while a consumer cannot make progress", |consumer| {
        Some(f64::from(u8::from(consumer.failing)))
    }),
];

const EVENTS: &str = "atoll_consumer_events_total";

/// Appends the series of all consumers to `out`.
pub(super) fn write_metrics(consumers: &[ConsumerMetrics], out: &mut String) {
    if consumers.is_empty() {
        return;
    }
    // Writing to a string does not fail.
    for (name, help, value_of) in GAUGES {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
        for consumer in consumers {
            if let Some(value) = value_of(consumer) {
                let _ = writeln!(out, "{name}{{consumer=\"{}\"}} {value}", label(&consumer.name));
            }
        }
    }
    let _ = writeln!(out, "# HELP {EVENTS} Events that a consumer has processed or rejected\n# TYPE {EVENTS} counter");
    for consumer in consumers {
        for (outcome, count) in [("done", consumer.processed), ("rejected", consumer.dead_lettered)] {
            let _ = writeln!(out, "{EVENTS}{{consumer=\"{}\",outcome=\"{outcome}\"}} {count}", label(&consumer.name));
        }
    }
}

/// The name, type, help text and value of a changefeed's series.
type FeedSeries = (&'static str, &'static str, &'static str, fn(&FeedMetrics) -> f64);

const FEED_SERIES: [FeedSeries; 3] = [
    ("atoll_changefeed_events_total", "counter", "Events that a changefeed has published", |feed| feed.events as f64),
    ("atoll_changefeed_lag_seconds", "gauge", "Age of a changefeed's position", |feed| feed.lag_seconds),
    ("atoll_changefeed_failing", "gauge", "1 while a changefeed cannot advance", |feed| feed.is_failing.into()),
];

/// Appends the series of all changefeeds to `out`.
pub(super) fn write_feed_metrics(feeds: &[FeedMetrics], out: &mut String) {
    for (name, kind, help, value_of) in FEED_SERIES.into_iter().filter(|_| !feeds.is_empty()) {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for feed in feeds {
            let _ = writeln!(out, "{name}{{changefeed=\"{}\"}} {}", label(&feed.name), value_of(feed));
        }
    }
}

fn label(name: &str) -> String {
    name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
