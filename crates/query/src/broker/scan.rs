//! Scans a topic at a broker. A scan reads the records that exist when it starts.
//!
//! Invariant: every record yields one row. A record that is not a valid event has `event_id` and `event_at`, and NULL
//! in all other columns.

use super::{ExternalServices, records};
use atoll_model::{BrokerTopic, Catalog, Error, ErrorKind, Result, Row, Table};
use atoll_ports::broker::{Reader, Record};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for receiving records that the broker has reported to exist.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the retained events of a topic, with all visible columns. No chunk is empty.
pub fn scan(
    services: &ExternalServices,
    catalog: &Arc<Catalog>,
    topic: &Arc<Table>,
) -> BoxStream<'static, Result<Vec<Row>>> {
    let scan = Scan::begin(services.clone(), catalog.clone(), topic.clone());
    scan.map_ok(|scan| stream::try_unfold(scan, Scan::next)).try_flatten_stream().boxed()
}

struct Scan {
    topic: Arc<Table>,
    broker_topic: BrokerTopic,
    reader: Box<dyn Reader>,
    /// The offsets that remain to be read in each partition.
    remaining: Vec<Range<i64>>,
}

impl Scan {
    async fn begin(services: ExternalServices, catalog: Arc<Catalog>, topic: Arc<Table>) -> Result<Scan> {
        let (broker, broker_topic) = services.broker(&catalog, topic.id)?;
        let remaining = broker.extents(&broker_topic.name).await?;
        let reader =
            broker.read(&broker_topic.name, &remaining.iter().map(|extent| extent.start).collect::<Vec<_>>()).await?;
        Ok(Scan { broker_topic: broker_topic.clone(), topic, reader, remaining })
    }

    async fn next(mut self) -> Result<Option<(Vec<Row>, Scan)>> {
        let started = Instant::now();
        while self.remaining.iter().any(|extent| !extent.is_empty()) {
            let fetched = self.reader.fetch().await?;
            let in_range =
                fetched.records.iter().filter(|record| record.offset < self.remaining[record.partition as usize].end);
            let events: Vec<Row> = in_range.map(|record| self.row(record)).collect();
            for (extent, offset) in self.remaining.iter_mut().zip(fetched.offsets) {
                extent.start = if fetched.caught_up { extent.end } else { offset };
            }
            if !events.is_empty() {
                return Ok(Some((events, self)));
            }
            if started.elapsed() > FETCH_TIMEOUT {
                let message = format!(
                    "timed out waiting for site \"{}\" to send the remaining records of topic \"{}\"",
                    self.broker_topic.site, self.broker_topic.name
                );
                return Err(Error::new(ErrorKind::SiteUnavailable, message));
            }
        }
        Ok(None)
    }

    fn row(&self, record: &Record) -> Row {
        let topic = &self.topic;
        let implicit_row = |_| {
            records::visible_columns(topic)
                .map(|column| records::implicit_value(&self.broker_topic, column, record))
                .collect()
        };
        records::decode_event(topic, &self.broker_topic, record).unwrap_or_else(implicit_row)
    }
}
