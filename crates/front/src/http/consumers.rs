//! Renders the metrics of event consumers and changefeeds in the Prometheus text format.
//!
//! Invariant: the series are rebuilt from the current consumers for each scrape, so a dropped consumer leaves no series
//! behind.

use super::groups::{Metric, label, write_series};
use atoll_ports::changefeed::FeedMetrics;
use atoll_ports::session::ConsumerMetrics;

const GAUGES: [Metric<ConsumerMetrics>; 3] = [
    ("atoll_consumer_waiting_events", "Estimated number of pending events for a consumer", |consumer| {
        consumer.pending.map(|events| events as f64)
    }),
    ("atoll_consumer_lag_seconds", "Age of the oldest pending event for a consumer", |consumer| consumer.lag_seconds),
    ("atoll_consumer_failing", "1 while a consumer cannot make progress", |consumer| {
        Some(f64::from(u8::from(consumer.failing)))
    }),
];

const EVENTS: Metric<u64> =
    ("atoll_consumer_events_total", "Events that a consumer has processed or rejected", |count| Some(*count as f64));

/// Appends the series of all consumers to `out`.
pub(super) fn write_metrics(consumers: &[ConsumerMetrics], out: &mut String) {
    let series: Vec<_> = consumers.iter().map(|consumer| (label("consumer", &consumer.name), consumer)).collect();
    write_series(&GAUGES, &series, out);
    let mut counts = Vec::new();
    for (name, consumer) in series {
        for (outcome, count) in [("done", &consumer.processed), ("rejected", &consumer.dead_lettered)] {
            counts.push((format!("{name},{}", label("outcome", outcome)), count));
        }
    }
    write_series(&[EVENTS], &counts, out);
}

const FEED_SERIES: [Metric<FeedMetrics>; 3] = [
    ("atoll_changefeed_events_total", "Events that a changefeed has published", |feed| Some(feed.events as f64)),
    ("atoll_changefeed_lag_seconds", "Age of a changefeed's position", |feed| Some(feed.lag_seconds)),
    ("atoll_changefeed_failing", "1 while a changefeed cannot advance", |feed| Some(feed.is_failing.into())),
];

/// Appends the series of all changefeeds to `out`.
pub(super) fn write_feed_metrics(feeds: &[FeedMetrics], out: &mut String) {
    let series: Vec<_> = feeds.iter().map(|feed| (label("changefeed", &feed.name), feed)).collect();
    write_series(&FEED_SERIES, &series, out);
}
