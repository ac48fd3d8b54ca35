//! The user and the query parameters of a request to a built-in endpoint.

use std::str::FromStr;
use std::sync::Arc;

use atoll_model::{Catalog, Error, ErrorKind, RelationName, Result, SYSTEM_SCHEMA, Table};
use atoll_ports::session::Database;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use percent_encoding::percent_decode_str;

use super::error::HttpError;
use super::json::RawParam;
use super::query::{ExecutionOptions, QueryRunner};
use super::step::{QueryAnswer, SqlStep};
use crate::login::Login;

/// The table used when a request does not specify one.
const DEFAULT_TABLE: &str = "records";

/// The authenticated user of a request, and the handles needed to run statements as that user.
pub(super) struct Caller<'a> {
    pub(super) queries: &'a Arc<QueryRunner>,
    pub(super) database: &'a dyn Database,
    pub(super) catalog: Arc<Catalog>,
    pub(super) login: Login,
}

impl Caller<'_> {
    /// Looks up a user table by name, or the default table if `name` is `None`.
    ///
    /// # Errors
    /// 404 if the table does not exist.
    pub(super) fn table(&self, name: Option<&str>) -> Result<&Table, HttpError> {
        let table_name = name.unwrap_or(DEFAULT_TABLE);
        let table =
            self.catalog.table(RelationName::public(table_name)).filter(|table| !table.name.starts_with(SYSTEM_SCHEMA));
        table.map(|table| &**table).ok_or_else(|| {
            let error = Error::new(ErrorKind::UndefinedTable, format!("table \"{table_name}\" does not exist"));
            HttpError::with_status(
                StatusCode::NOT_FOUND,
                if name.is_none() { error.hint("Specify a table with the \"table\" parameter.") } else { error },
            )
        })
    }

    /// Runs a statement as the caller.
    ///
    /// # Errors
    /// The statement's error, without its position, because the client did not write the SQL.
    pub(super) async fn execute(
        &self,
        sql: String,
        params: Vec<RawParam>,
        options: ExecutionOptions,
    ) -> Result<QueryAnswer> {
        let startup = self.queries.startup(&self.login, None);
        let step = SqlStep { sql, declared: vec![], params };
        self.queries.clone().execute(self.database, startup, vec![step], options).await.map_err(Error::without_position)
    }
}

/// The query parameters of a request. Handlers remove the parameters that they recognize.
pub(super) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Parses the query string of `uri`.
    ///
    /// # Errors
    /// 22021 for invalid UTF-8. Lossy decoding would store different characters than the client sent.
    pub(super) fn from_uri(uri: &Uri) -> Result<Parameters> {
        let decoded = |text: &str| {
            let text = text.replace('+', " ");
            let decoded = percent_decode_str(&text).decode_utf8().map(String::from);
            decoded.map_err(|_| Error::new(ErrorKind::InvalidEncoding, "query string is not valid UTF-8"))
        };
        let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.map(|(name, value)| Ok((decoded(name)?, decoded(value)?))).collect::<Result<_>>().map(Parameters)
    }

    /// Removes and returns all values of a parameter, in request order.
    pub(super) fn take_all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(key, _)| key == name).map(|(_, value)| value).collect()
    }

    /// Removes and parses a parameter, if present.
    ///
    /// # Errors
    /// 22023 if it is repeated or is not a valid `T`.
    pub(super) fn optional<T: FromStr>(&mut self, name: &str) -> Result<Option<T>> {
        match self.take_all(name).as_slice() {
            [] => Ok(None),
            [one] => one
                .parse()
                .map(Some)
                .map_err(|_| Error::invalid_value(format!("invalid value for \"{name}\": \"{one}\""))),
            _ => Err(Error::invalid_value(format!("parameter \"{name}\" specified more than once"))),
        }
    }

    /// Removes and parses a required parameter.
    ///
    /// # Errors
    /// 42P02 if it is missing. See also [`Parameters::optional`].
    pub(super) fn required<T: FromStr>(&mut self, name: &str) -> Result<T> {
        self.optional(name)?.ok_or_else(|| missing_parameter(name))
    }

    /// Returns the remaining parameters.
    pub(super) fn into_remaining(self) -> Vec<(String, String)> {
        self.0
    }

    /// Checks that all parameters have been consumed.
    ///
    /// # Errors
    /// 42P02 if any remain.
    pub(super) fn reject_remaining(self) -> Result<()> {
        let Some((name, _)) = self.0.first() else { return Ok(()) };
        Err(Error::new(ErrorKind::UndefinedParameter, format!("unrecognized parameter \"{name}\""))
            .hint("See /openapi.json for the parameters that each path accepts."))
    }
}

pub(super) fn missing_parameter(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedParameter, format!("missing required parameter \"{name}\""))
}

/// Builds a 405 response that lists the `allowed` methods.
pub(super) fn not_allowed(method: &Method, uri: &Uri, allowed: &str) -> Response {
    let error = Error::unsupported(format!("path \"{}\" does not support method {method}", uri.path()))
        .hint(format!("Allowed methods: {allowed}."));
    let mut response = HttpError::with_status(StatusCode::METHOD_NOT_ALLOWED, error).into_response();
    if let Ok(allowed) = HeaderValue::from_str(allowed) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}
