//! One SQL statement of a request, and its result.

use atoll_model::{Error, ErrorKind, Result, Returns};
use atoll_ports::session::ParameterType;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::json::RawParam;
use super::session_context::Achieved;
use super::trace::Trace;

/// The result of a successful statement.
#[derive(Serialize, ToSchema)]
pub(super) struct QueryAnswer {
    /// Always true.
    pub(super) success: bool,
    /// The command tag: `SELECT 3`, `UPDATE 1` …
    pub(super) message: String,
    /// The rows, as objects keyed by column name.
    #[schema(value_type = Vec<Object>)]
    pub(super) data: Box<RawValue>,
    /// The column names and types, in order. Duplicate names get the suffix `_2`, `_3` and so on.
    pub(super) columns: Vec<AnswerColumn>,
    /// Rows returned, inserted, updated or deleted.
    pub(super) rows_affected: u64,
    /// The sites that were read or written, if any. A replica group is listed as its leader, or under its own name if a
    /// follower may have served the read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) executed_on: Option<Vec<String>>,
    /// For a write, a timestamp from the same source as `/timestamp`. Omitted if none was available.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) timestamp: Option<u64>,
    /// The acknowledgment counts. Present only after a write to a leaderless table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) achieved: Option<Achieved>,
    /// True if `data` omits rows because of the row limit.
    pub(super) truncated: bool,
    /// Notices and warnings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) notices: Vec<String>,
    /// True if this is the stored response of an earlier identical request.
    #[serde(skip)]
    pub(super) is_repeated: bool,
    /// The sites used by all statements of the request.
    #[serde(skip)]
    pub(super) trace: Trace,
}

impl QueryAnswer {
    /// Creates the response for a retried request from its stored columns and rows.
    pub(super) fn replayed(columns: Vec<AnswerColumn>, data: Box<RawValue>) -> Self {
        QueryAnswer {
            success: true,
            message: String::new(),
            data,
            columns,
            rows_affected: 0,
            executed_on: None,
            timestamp: None,
            achieved: None,
            truncated: false,
            notices: vec![],
            is_repeated: true,
            trace: Trace::default(),
        }
    }

    /// Checks that the result has the number of rows that `returns` requires.
    ///
    /// # Errors
    /// P0002 for no rows and 21000 for several if exactly one is required. 54000 if the result was truncated.
    pub(super) fn check(&self, returns: Returns) -> Result<()> {
        match self.rows_affected {
            0 if returns != Returns::Rows => return Err(Error::new(ErrorKind::NoRow, "no matching row was found")),
            2.. if returns != Returns::Rows => {
                return Err(Error::new(ErrorKind::Cardinality, "query returned more than one row"));
            }
            _ => {}
        }
        if self.truncated {
            return Err(Error::new(ErrorKind::ProgramLimit, "query result exceeds the row limit for HTTP responses")
                .hint("Add a LIMIT and a pagination parameter to the endpoint's query."));
        }
        Ok(())
    }
}

/// A result column.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub(super) struct AnswerColumn {
    /// The key in each row.
    pub(super) name: String,
    /// The SQL type.
    #[serde(rename = "type")]
    #[schema(example = "integer")]
    pub(super) ty: String,
}

/// SQL text to execute. May have parameters only if it is a single statement.
pub(super) struct SqlStep {
    pub(super) sql: String,
    /// The declared parameter types. `None` means that the type is inferred.
    pub(super) declared: Vec<Option<ParameterType>>,
    pub(super) params: Vec<RawParam>,
}
