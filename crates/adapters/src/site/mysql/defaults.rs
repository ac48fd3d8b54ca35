//! Translates the defaults of a site's columns to PostgreSQL's dialect.
//!
//! The catalog shows a default in MySQL's dialect, and inexactly: it rounds floats, truncates binary strings, and
//! replaces some characters with `?`. The server therefore computes all but the simplest constants.
//!
//! Invariant: a translation is a literal or one of the calls in this module, and never the site's own expression.

use super::connection::Flavor;
use super::layout::{literal, quote};
use super::site_connection::SiteConnection;
use super::values::{Params, decode_row};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, text};

/// The keywords and functions whose results depend only on their operands.
#[rustfmt::skip]
const CONSTANT_WORDS: &[&str] = &[
    "_ascii", "_binary", "_latin1", "_utf8", "_utf8mb3", "_utf8mb4", "abs", "and", "as", "b", "case", "cast", "ceiling",
    "char", "char_length", "charset", "coalesce", "concat", "concat_ws", "date", "decimal", "div", "else", "end", "exp",
    "false", "floor", "greatest", "hex", "if", "ifnull", "json_array", "json_object", "lcase", "least", "left",
    "length", "ln", "lower", "lpad", "ltrim", "md5", "mod", "not", "null", "nullif", "octet_length", "or", "pi", "pow",
    "repeat", "replace", "reverse", "right", "round", "rpad", "rtrim", "sign", "signed", "space", "sqrt", "substr",
    "then", "time", "timestamp", "trim", "true", "truncate", "ucase", "unhex", "upper", "utf8mb4", "when", "x", "xor",
];

/// What a default becomes.
pub(super) enum Translation {
    Null,
    Expression(String),
    Unsupported,
}

/// A column's default, as the catalog shows it.
pub(super) struct SiteDefault<'a> {
    /// The quoted and qualified name of the table.
    pub(super) relation: &'a str,
    pub(super) column: &'a str,
    pub(super) ty: &'a SqlType,
    pub(super) shown: &'a str,
    /// False if `shown` is a value without quotes, as MySQL shows a literal.
    pub(super) is_expression: bool,
}

impl SiteDefault<'_> {
    /// Translates the default. This may create a temporary table in the database `own_schema`.
    pub(super) async fn translate(&self, conn: &SiteConnection, own_schema: &str) -> Result<Translation> {
        if self.is_expression && self.shown == "NULL" {
            return Ok(Translation::Null);
        }
        if let Some(value) = self.simple_value() {
            return Ok(self.constant(&value));
        }
        if self.is_expression && !is_constant(conn.flavor, self.shown) {
            return Ok(self.call().map_or(Translation::Unsupported, Translation::Expression));
        }
        match self.compute(conn, own_schema).await {
            Ok(value) => Ok(self.constant(&value)),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => Err(error),
            // The statement may not import this table at all.
            Err(error) => {
                tracing::warn!(%error, table = self.relation, column = self.column, "could not compute column default");
                Ok(Translation::Unsupported)
            }
        }
    }

    /// Returns the value of a literal that the catalog shows exactly.
    fn simple_value(&self) -> Option<Value> {
        let shown = self.shown;
        match self.ty {
            SqlType::Bool => matches!(shown, "0" | "1").then(|| Value::Bool(shown == "1")),
            SqlType::Float4 => (shown == "0").then_some(Value::Float4(0.0)),
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(_) => {
                shown.parse::<f64>().ok().and_then(|_| text::parse(self.ty, shown).ok())
            }
            SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) => {
                let value = if self.is_expression { shown.strip_prefix('\'')?.strip_suffix('\'')? } else { shown };
                (!value.contains(['\'', '\\', '?'])).then(|| Value::Text(value.to_owned()))
            }
            _ => None,
        }
    }

    fn constant(&self, value: &Value) -> Translation {
        match value {
            Value::Null => Translation::Null,
            Value::Text(value) if value.contains('\0') => Translation::Unsupported,
            Value::Bool(value) => Translation::Expression(value.to_string()),
            _ => Translation::Expression(literal(&text::to_text(self.ty, value))),
        }
    }

    /// Translates a call that returns the current time or a random value.
    fn call(&self) -> Option<String> {
        use SqlType::{Char, Date, Float4, Float8, Text, Time, Timestamp, TimestampTz, Varchar};
        let call = self.shown.to_lowercase();
        let (name, argument) =
            call.strip_suffix(')').and_then(|call| call.split_once('(')).unwrap_or((call.as_str(), ""));
        let digits: u8 = if argument.is_empty() { 0 } else { argument.parse().ok()? };
        Some(match (name, self.ty) {
            ("current_timestamp" | "now", Timestamp(_) | TimestampTz(_)) => format!("CURRENT_TIMESTAMP({digits})"),
            ("current_timestamp" | "now" | "curdate", Date | Timestamp(_) | TimestampTz(_)) => "CURRENT_DATE".into(),
            ("current_timestamp" | "now" | "curtime", Time(_)) => format!("LOCALTIME({digits})"),
            ("utc_timestamp", Timestamp(_)) => format!("CURRENT_TIMESTAMP({digits}) AT TIME ZONE 'UTC'"),
            ("uuid", Text | Varchar(_) | Char(_)) => "gen_random_uuid()::text".into(),
            ("rand", Float4 | Float8) if argument.is_empty() => "random()".into(),
            _ => return None,
        })
    }

    /// Reads a `float` literal with DEFAULT(), because a copy of the column would round it to six digits.
    async fn float_literal(&self, conn: &SiteConnection) -> Result<Value> {
        let column = quote(self.column);
        let relation = self.relation;
        let first_row = format!("(SELECT {column} FROM {relation} LIMIT 1) atoll_first");
        // On MySQL, the first query returns NULL for a NOT NULL column of an empty table.
        for sql in [
            format!("SELECT DEFAULT({column}) + 0e0 FROM (SELECT 1) atoll_row LEFT JOIN {first_row} ON true"),
            format!("SELECT ANY_VALUE(DEFAULT({column})) + 0e0, count(*) FROM {relation}"),
        ] {
            let rows = conn.query(&sql, Params::none()).await?;
            if let Some(mysql_async::Value::Double(value)) = rows.first().and_then(|row| row.as_ref(0)) {
                return Ok(Value::Float4(*value as f32));
            }
        }
        Err(Error::unsupported("site does not report all digits of the default"))
    }

    /// Inserts a row into a temporary copy of the column, and returns its value.
    async fn compute(&self, conn: &SiteConnection, own_schema: &str) -> Result<Value> {
        let copy = format!("{}.atoll_default", quote(own_schema));
        let column = quote(self.column);
        let relation = self.relation;
        if *self.ty == SqlType::Float4
            && self.shown.parse::<f32>().is_ok()
            && (conn.flavor == Flavor::MariaDb || !self.is_expression)
        {
            return self.float_literal(conn).await;
        }
        // The site may have no table of Atoll's yet.
        conn.query_text(&format!("CREATE DATABASE IF NOT EXISTS {}", quote(own_schema))).await?;
        let remove = format!("DROP TEMPORARY TABLE IF EXISTS {copy}");
        // A failed attempt leaves its table on the connection.
        conn.query_text(&remove).await?;
        let create = format!("CREATE TEMPORARY TABLE {copy} CHARSET utf8mb4 SELECT {column} FROM {relation} LIMIT 0");
        conn.query_text(&create).await?;
        conn.query_text(&format!("INSERT INTO {copy} VALUES ()")).await?;
        let row = conn.query(&format!("SELECT {column} FROM {copy}"), Params::none()).await?.pop();
        conn.query_text(&remove).await?;
        let values = row.map(|row| decode_row(row, std::iter::once(self.ty))).transpose()?;
        values
            .and_then(|mut values| values.pop())
            .ok_or_else(|| Error::internal("site lost a row of a temporary table"))
    }
}

/// Returns true if an expression is known to have the same value for every row.
fn is_constant(flavor: Flavor, shown: &str) -> bool {
    let unescaped = match flavor {
        // MySQL misreads the escapes in its own stored expressions under NO_BACKSLASH_ESCAPES, which Atoll sets.
        Flavor::MySql if shown.contains(r"\\") => return false,
        Flavor::MySql => shown.replace(r"\'", "'"),
        Flavor::MariaDb => shown.replace(r"\\", "").replace(r"\'", ""),
    }
    .to_lowercase();
    let is_known =
        |word: &str| word.chars().next().is_none_or(|c| c.is_ascii_digit()) || CONSTANT_WORDS.contains(&word);
    let mut outside_strings = unescaped.split('\'').step_by(2);
    outside_strings.all(|code| {
        !code.contains(['`', '"', '@']) && code.split(|c: char| !c.is_alphanumeric() && c != '_').all(is_known)
    })
}
