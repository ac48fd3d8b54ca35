//! The result of a scan for the row executor, in the form that is cheapest for the site.
//!
//! Invariant: both forms have exactly the requested columns, in the requested order.

use arrow_array::RecordBatch;
use atoll_model::{Error, Result, Row};
use futures::StreamExt as _;
use futures::stream::BoxStream;

use crate::scan::{BatchStream, ScanRequest};

/// Consecutive rows of a scan.
pub enum RowChunk {
    /// Rows from a store in this process.
    Decoded {
        /// The rows, of which there may be none.
        rows: Vec<Row>,
        /// True if the scan is known to have ended.
        is_last: bool,
    },
    /// Rows from any other site.
    Batch(RecordBatch),
}

/// The result of [`EmbeddedReads::scan_rows`](super::EmbeddedReads::scan_rows).
pub type RowStream = BoxStream<'static, Result<RowChunk>>;

/// Serves a request for rows with a scan of batches, which reads each column only once.
///
/// # Errors
/// Those of `scan`.
pub fn scan_rows_in_batches(
    mut request: ScanRequest,
    scan: impl FnOnce(ScanRequest) -> Result<BatchStream>,
) -> Result<RowStream> {
    let mut projection = request.columns.clone();
    request.columns.sort_unstable();
    request.columns.dedup();
    for column in &mut projection {
        *column = request.columns.partition_point(|position| *position < *column);
    }
    let project = move |batch: Result<RecordBatch>| -> Result<RowChunk> {
        batch?.project(&projection).map(RowChunk::Batch).map_err(|error| Error::internal(error.to_string()))
    };
    Ok(scan(request)?.map(project).boxed())
}
