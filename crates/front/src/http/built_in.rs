//! Shared code for the built-in routes `/data/…` and `/cluster/actions/…`. An endpoint (a user-defined route) at the
//! same path takes precedence.
//!
//! Invariants: each request runs one SQL statement with the caller's privileges. Identifiers come from the catalog and
//! are quoted. Request values are passed as parameters or quoted literals. Unrecognized parameters are rejected.

use std::sync::Arc;

use super::caller::Caller;
use super::error::not_found;
use super::query::QueryRunner;
use super::request_metrics::Route;
use super::{actions, cors, data};
use crate::client::Client;
use atoll_model::{DatabaseId, Privileges, Securable};
use atoll_ports::session::Database;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};

/// The built-in route that a path resolves to.
enum BuiltInRoute<'a> {
    Data(data::Target<'a>),
    Action(actions::Action),
}

/// Handles a request that matches no endpoint. `path` holds the percent-decoded path segments.
pub(super) async fn call(
    queries: &Arc<QueryRunner>,
    database: &dyn Database,
    client: Client,
    path: &[&str],
    request: Request,
) -> Response {
    let built_in_route = match path {
        ["data", rest @ ..] => data::Target::from_path(rest, request.uri().path()).map(BuiltInRoute::Data),
        ["cluster", "actions", name] => actions::Action::from_name(name).map(BuiltInRoute::Action),
        _ => None,
    };
    let Some(built_in_route) = built_in_route else { return not_found(request.uri().clone()).await.into_response() };
    let route = match &built_in_route {
        BuiltInRoute::Data(target) => target.route().to_owned(),
        BuiltInRoute::Action(_) => format!("/{}", path.join("/")),
    };
    let result = async {
        cors::reject(&request)?;
        let login = queries.authenticator.login(database, &client, request.headers(), request.uri()).await?;
        let caller = Caller { queries, database, catalog: database.catalog(), login };
        // The handlers' errors describe tables before a session has checked this.
        caller
            .catalog
            .security()
            .check_privileges(&caller.login.role, Securable::Database(DatabaseId::DEFAULT), Privileges::CONNECT)
            .inspect_err(|error| {
                let request = format!("{} {route}", request.method());
                database.record_denied_request(&caller.login.role, client.address, &request, error);
            })?;
        match built_in_route {
            BuiltInRoute::Data(target) => data::call(&caller, target, request).await,
            BuiltInRoute::Action(action) => actions::call(&caller, action, request).await,
        }
    };
    let mut response = result.await.into_response();
    response.extensions_mut().insert(Route(route));
    response
}
