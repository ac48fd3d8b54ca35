//! The functions that read the archived change log. Their results can exceed the memory.

use super::context::{Call, CallContext};
use crate::access::History;
use atoll_model::Result;
use atoll_sql::functions::Rows;
use atoll_sql::types::{Datum, Record, TimestampTz};

/// One of these functions.
#[derive(Clone, Copy)]
pub(super) enum LogFunction {
    Transactions,
    MissedTransactions,
    Changes(History),
}

impl LogFunction {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "logged_transactions" => LogFunction::Transactions,
            "logged_changes" => LogFunction::Changes(History::Own),
            "missed_transactions" => LogFunction::MissedTransactions,
            "missed_changes" => LogFunction::Changes(History::Missed),
            _ => return None,
        })
    }

    pub(super) async fn run(self, cx: &CallContext<'_>, call: &Call<'_>) -> Result<Rows> {
        let log = cx.session.change_log();
        let rows = match self {
            LogFunction::Transactions => {
                log.transactions(History::Own, unix_micros(call.argument(0)?), unix_micros(call.argument(1)?)).await?
            }
            LogFunction::MissedTransactions => log.transactions(History::Missed, i64::MIN, i64::MAX).await?,
            LogFunction::Changes(history) => log.changes(history, call.argument(0)?).await?,
        };
        let row_type = call.row_type();
        let record = move |values: Vec<Datum>| vec![Datum::Record(Record::new(row_type.clone(), values))];
        Ok(Box::new(rows.into_iter().map(move |values| values.map(&record))))
    }
}

fn unix_micros(time: TimestampTz) -> i64 {
    time.to_unix_micros().unwrap_or(if time == TimestampTz::NEG_INFINITY { i64::MIN } else { i64::MAX })
}
