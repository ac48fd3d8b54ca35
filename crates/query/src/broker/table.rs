//! Table provider for a topic at a broker. A scan reads the records that exist when it starts.
//!
//! Invariant: every record yields one row. A record that is not a valid event has `event_id` and `event_at`, and NULL
//! in all other columns.

use super::{ExternalServices, records};
use crate::read::external;
use crate::rows;
use async_trait::async_trait;
use atoll_model::{BrokerTopic, Catalog, Error, ErrorKind, Result, Row, SqlType, Table};
use atoll_ports::broker::{Broker, Reader, Record};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use futures::{TryFutureExt as _, TryStreamExt as _, stream};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for receiving records that the broker has reported to exist.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// A broker topic, exposed as a table.
#[derive(Clone)]
pub(crate) struct BrokerTable {
    catalog: Arc<Catalog>,
    topic: Arc<Table>,
    schema: SchemaRef,
}

impl fmt::Debug for BrokerTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BrokerTable").field(&self.topic.name).finish()
    }
}

impl BrokerTable {
    pub(crate) fn new(catalog: Arc<Catalog>, topic: Arc<Table>) -> Self {
        let schema = rows::schema_of(records::visible_columns(&topic).map(|column| (column.name.as_str(), &column.ty)));
        BrokerTable { catalog, topic, schema }
    }
}

#[async_trait]
impl TableProvider for BrokerTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    async fn scan(
        &self,
        _: &dyn Session,
        projection: Option<&Vec<usize>>,
        _: &[Expr],
        limit: Option<usize>,
    ) -> datafusion::common::Result<Arc<dyn ExecutionPlan>> {
        let partition: Arc<dyn PartitionStream> = Arc::new(self.clone());
        Ok(Arc::new(StreamingTableExec::try_new(self.schema.clone(), vec![partition], projection, [], false, limit)?))
    }
}

impl PartitionStream for BrokerTable {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let services = context.session_config().get_extension::<ExternalServices>().unwrap_or_default();
        let batches = Scan::begin(self.clone(), services).map_ok(|scan| stream::try_unfold(scan, Scan::next));
        Box::pin(RecordBatchStreamAdapter::new(self.schema.clone(), batches.try_flatten_stream().map_err(external)))
    }
}

struct Scan {
    table: BrokerTable,
    broker_topic: BrokerTopic,
    reader: Box<dyn Reader>,
    /// The offsets that remain to be read in each partition.
    remaining: Vec<Range<i64>>,
}

impl Scan {
    async fn begin(table: BrokerTable, services: Arc<ExternalServices>) -> Result<Scan> {
        let (broker, broker_topic): (Arc<dyn Broker>, _) = services.broker(&table.catalog, table.topic.id)?;
        let remaining = broker.extents(&broker_topic.name).await?;
        let reader =
            broker.read(&broker_topic.name, &remaining.iter().map(|extent| extent.start).collect::<Vec<_>>()).await?;
        Ok(Scan { broker_topic: broker_topic.clone(), table, reader, remaining })
    }

    async fn next(mut self) -> Result<Option<(RecordBatch, Scan)>> {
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
                let types: Vec<SqlType> =
                    records::visible_columns(&self.table.topic).map(|column| column.ty.clone()).collect();
                return Ok(Some((rows::to_batch(&self.table.schema, &types, &events)?, self)));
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
        let topic = &self.table.topic;
        let implicit_row = |_| {
            records::visible_columns(topic)
                .map(|column| records::implicit_value(&self.broker_topic, column, record))
                .collect()
        };
        records::decode_event(topic, &self.broker_topic, record).unwrap_or_else(implicit_row)
    }
}
