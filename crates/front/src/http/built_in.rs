//! The paths at which Atoll answers unless an endpoint does: `/data/…` and `/cluster/actions/…`. What their handlers share.
//!
//! Invariants: such a request is one SQL statement with the caller's own privileges. Names get into it from the catalog, quoted; what the request says, as a parameter
//! or a quoted text. Whatever it says that nobody asks for is refused.

use super::endpoints::Endpoints;
use super::json::Given;
use super::measure::Route;
use super::query::{Queries, QueryAnswer, Step, Terms};
use super::{Failure, actions, cors, data, not_found};
use crate::client::Client;
use atoll_model::{Catalog, Error, ErrorKind, Result, SYSTEM_SCHEMA, Table};
use atoll_ports::session::Database;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use std::str::FromStr;
use std::sync::Arc;

/// The table of a request that names none.
const DEFAULT_TABLE: &str = "records";

/// What a path leads to.
enum Found<'a> {
    Data(data::Target<'a>),
    Action(actions::Action),
}

/// Answers a request for which there is no endpoint. `path`: its parts, decoded.
pub(super) async fn call(
    endpoints: &Endpoints,
    database: &dyn Database,
    client: Client,
    path: &[&str],
    request: Request,
) -> Response {
    let found = match path {
        ["data", rest @ ..] => data::Target::of(rest, request.uri().path()).map(Found::Data),
        ["cluster", "actions", name] => actions::Action::named(name).map(Found::Action),
        _ => None,
    };
    let Some(found) = found else { return not_found(request.uri().clone()).await.into_response() };
    let route = match &found {
        Found::Data(target) => target.route().to_owned(),
        Found::Action(_) => format!("/{}", path.join("/")),
    };
    let answer = async {
        cors::reject(&request)?;
        let user = endpoints.queries.guard.user(database, client, request.headers(), request.uri()).await?;
        let caller = Caller { queries: &endpoints.queries, database, catalog: database.catalog(), user };
        match found {
            Found::Data(target) => data::call(&caller, target, request).await,
            Found::Action(action) => actions::call(&caller, action, request).await,
        }
    };
    let mut response = answer.await.into_response();
    response.extensions_mut().insert(Route(route));
    response
}

/// Who has asked.
pub(super) struct Caller<'a> {
    pub(super) queries: &'a Arc<Queries>,
    pub(super) database: &'a dyn Database,
    pub(super) catalog: Arc<Catalog>,
    pub(super) user: String,
}

impl Caller<'_> {
    /// A user's table.
    ///
    /// # Errors
    /// 404
    pub(super) fn table(&self, name: Option<&str>) -> Result<&Table, Failure> {
        let wanted = name.unwrap_or(DEFAULT_TABLE);
        let table = self.catalog.table(wanted).filter(|table| !table.name.starts_with(SYSTEM_SCHEMA));
        table.map(|table| &**table).ok_or_else(|| {
            let error = Error::new(ErrorKind::UndefinedTable, format!("table \"{wanted}\" does not exist"));
            Failure::with_status(
                StatusCode::NOT_FOUND,
                if name.is_none() { error.hint("Name one: table=…") } else { error },
            )
        })
    }

    /// Runs a statement.
    ///
    /// # Errors
    /// Its own, without a position: the caller has not written it.
    pub(super) async fn ask(&self, sql: String, params: Vec<Given>, terms: Terms) -> Result<QueryAnswer> {
        let (startup, step) = (self.queries.startup(self.user.clone(), None), Step { sql, declared: vec![], params });
        self.queries.clone().ask(self.database, startup, vec![step], terms).await.map_err(Error::without_position)
    }
}

/// The query string of a request, from which handlers take what they know.
pub(super) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// # Errors
    /// 22021 for what is not UTF-8, which would be written with other characters in its place.
    pub(super) fn of(uri: &Uri) -> Result<Parameters> {
        let decoded = |text: &str| {
            let text = text.replace('+', " ");
            let decoded = percent_decode_str(&text).decode_utf8().map(String::from);
            decoded.map_err(|_| Error::new(ErrorKind::InvalidEncoding, "the query string is not UTF-8"))
        };
        let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.map(|(name, value)| Ok((decoded(name)?, decoded(value)?))).collect::<Result<_>>().map(Parameters)
    }

    /// All values of a name, in their order.
    pub(super) fn all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(known, _)| known == name).map(|(_, value)| value).collect()
    }

    /// # Errors
    /// 22023: it is given several times, or is no `T`.
    pub(super) fn optional<T: FromStr>(&mut self, name: &str) -> Result<Option<T>> {
        match self.all(name).as_slice() {
            [] => Ok(None),
            [one] => one.parse().map(Some).map_err(|_| invalid(format!("invalid value for \"{name}\": \"{one}\""))),
            _ => Err(invalid(format!("\"{name}\" is given more than once"))),
        }
    }

    /// # Errors
    /// As [`Parameters::optional`]; 42P02.
    pub(super) fn required<T: FromStr>(&mut self, name: &str) -> Result<T> {
        self.optional(name)?.ok_or_else(|| missing(name))
    }

    /// All that is left.
    pub(super) fn rest(self) -> Vec<(String, String)> {
        self.0
    }

    /// # Errors
    /// 42P02 if anything is left.
    pub(super) fn end(self) -> Result<()> {
        let Some((name, _)) = self.0.first() else { return Ok(()) };
        Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter \"{name}\""))
            .hint("/openapi.json describes what each path takes."))
    }
}

pub(super) fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

pub(super) fn missing(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedParameter, format!("the parameter \"{name}\" is missing"))
}

/// A name, as SQL has it.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The answer to another method than those `allowed`.
pub(super) fn not_allowed(method: &Method, uri: &Uri, allowed: &str) -> Response {
    let error =
        Error::unsupported(format!("{} does not take {method}", uri.path())).hint(format!("It takes {allowed}."));
    let mut response = Failure::with_status(StatusCode::METHOD_NOT_ALLOWED, error).into_response();
    if let Ok(allowed) = HeaderValue::from_str(allowed) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}
