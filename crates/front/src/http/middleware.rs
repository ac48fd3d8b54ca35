//! Middleware that waits for the database and restricts access to the monitoring routes.

use super::auth::{Authenticator, is_local};
use super::error::HttpError;
use crate::access::DatabaseAccess;
use crate::client::Client;
use atoll_model::{Catalog, Privileges, SchemaId, Securable};
use axum::extract::{Extension, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use std::sync::Arc;

/// Waits until the database is available, then passes it to the handler as a request extension.
pub(super) async fn with_database(
    State(access): State<DatabaseAccess>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    request.extensions_mut().insert(access.wait_for_database().await?);
    Ok(next.run(request).await)
}

/// State of the middleware that authenticates monitoring requests.
pub(super) struct MonitoringAuth {
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) access: DatabaseAccess,
}

/// The role of a monitoring request, and the catalog with its privileges. A local request has none, and sees everything.
#[derive(Clone)]
pub(super) struct MonitoringRole(Option<(String, Arc<Catalog>)>);

impl MonitoringRole {
    /// Returns true if the role has CONNECT on the database of a schema.
    pub(super) fn sees_schema(&self, schema: SchemaId) -> bool {
        self.0.as_ref().is_none_or(|(user, catalog)| {
            catalog
                .security()
                .privileges_of(user, Securable::Database(catalog.schemas().database_of(schema)))
                .contains(Privileges::CONNECT)
        })
    }

    /// Returns true if the role sees all tables of a changefeed.
    pub(super) fn sees_changefeed(&self, name: &str) -> bool {
        let Some((_, catalog)) = &self.0 else { return true };
        catalog.changefeeds().values().find(|feed| feed.name == name).is_some_and(|feed| {
            feed.tables
                .iter()
                .filter_map(|id| catalog.tables().get(id))
                .all(|table| self.sees_schema(table.name.schema()))
        })
    }
}

/// Authenticates requests to the monitoring routes. They expose no table data, so local requests need no credentials
/// unless host rules are set. While the database is unavailable, all logins fail, and local requests show why.
pub(super) async fn authenticate_monitoring(
    State(auth): State<Arc<MonitoringAuth>>,
    Extension(client): Extension<Client>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let headers = request.headers();
    let uri = request.uri();
    let has_rules = auth.access.current().is_some_and(|database| database.catalog().has_host_rules());
    let role = if is_local(&client, headers, uri) && !has_rules {
        None
    } else {
        let database = auth.access.wait_for_database().await?;
        Some((auth.authenticator.login(&*database, &client, headers, uri).await?.role, database.catalog()))
    };
    request.extensions_mut().insert(MonitoringRole(role));
    Ok(next.run(request).await)
}
