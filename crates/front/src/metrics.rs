//! The Prometheus recorder, and the metrics of connections and HTTP requests.
//!
//! Invariant: labels come from closed sets, such as routes and SQLSTATEs, so the number of series is bounded.

use metrics::{Gauge, Unit, counter, describe_counter, describe_gauge, describe_histogram, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use std::borrow::Cow;
use std::sync::OnceLock;
use std::time::Duration;

/// Records an HTTP request. `route` is the path template.
pub(crate) fn record_http_request(method: &'static str, route: String, status: u16, elapsed: Duration) {
    let labels = [("service", Cow::Borrowed("atoll")), ("method", method.into()), ("route", route.into())];
    histogram!("http_request_duration_seconds", &labels).record(elapsed);
    let [service, method, route] = labels;
    counter!("http_requests_total", &[service, method, route, ("status", status.to_string().into())]).increment(1);
}

/// Increments a gauge on creation and decrements it on drop.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: Gauge) -> Self {
        gauge.increment(1);
        GaugeGuard(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Upper bounds of the latency buckets, in seconds.
pub(crate) const BUCKETS: [f64; 16] =
    [50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0];

/// Installs the recorder for `/metrics`. Metric handles created before this call record nothing.
pub fn init_metrics() {
    install();
}

/// Installs the process-wide recorder on the first call. Returns `None` if a different recorder is already installed.
pub(crate) fn install() -> Option<PrometheusHandle> {
    static HANDLE: OnceLock<Option<PrometheusHandle>> = OnceLock::new();
    HANDLE
        .get_or_init(|| {
            let handle = PrometheusBuilder::new()
                .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS)
                .and_then(PrometheusBuilder::install_recorder)
                .inspect_err(|error| tracing::warn!(%error, "could not install the metrics recorder"))
                .ok()?;
            describe_metrics();
            Some(handle)
        })
        .clone()
}

fn describe_metrics() {
    describe_counter!("atoll_cluster_requests_total", "Requests sent to other nodes, by service");
    describe_counter!("atoll_timestamp_leases_total", "Times that this node has obtained the lease on the timestamps");
    describe_counter!("atoll_errors_total", "Errors reported to clients, by SQLSTATE");
    describe_gauge!("atoll_connections", "Open connections, by listener");
    describe_counter!("http_requests_total", "HTTP requests, by method, route and status");
    describe_histogram!(
        "http_request_duration_seconds",
        Unit::Seconds,
        "Time from receiving the request headers to sending the response headers"
    );
    describe_counter!("database_writes_total", "Rows written at sites, counting each replica, by operation");
    describe_counter!("atoll_connections_refused_total", "Connections refused, by reason");
}
