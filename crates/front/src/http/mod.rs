//! The HTTP server. Serves queries, status, metrics and the OpenAPI document on one port.
//!
//! Invariant: every response is JSON, except for `/metrics`, blobs and the console. The header size, body size,
//! duration and response size of a request are bounded, as is the number of connections.

mod actions;
mod auth;
mod backups;
mod blobs;
mod body;
mod built_in;
mod caller;
mod cluster;
mod console;
mod consumers;
mod cors;
mod data;
mod endpoints;
mod error;
mod groups;
mod idempotency;
mod json;
mod middleware;
mod process;
mod query;
mod request_metrics;
mod session_context;
mod signed_token;
mod step;
mod tables;
mod token;
mod trace;

pub use crate::origin::{CorsOrigin, InvalidOrigin};
pub use process::{Candidate, Election, NodeMetrics, Process, TableMetrics};

use crate::access::DatabaseAccess;
use crate::client::Client;
use crate::config::{FrontConfig, Tls};
use crate::listener::ClientListener;
use crate::login::Gate;
use crate::metrics::GaugeGuard;
use crate::process_ids::ProcessIds;
use crate::proxy::{self, AddressRange};
use atoll_model::{Error, ErrorKind, SchemaId};
use atoll_ports::task;
use auth::Authenticator;
use axum::extract::{DefaultBodyLimit, FromRef, Query, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;
use axum::routing::{any, get, post};
use axum::{Extension, Json, Router};
use cluster::ElectionHandlerState;
use endpoints::Endpoints;
use error::{ErrorAnswer, HttpError};
use groups::Groups;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::gauge;
use metrics_exporter_prometheus::PrometheusHandle;
use middleware::{MonitoringAuth, MonitoringRole};
use query::QueryRunner;
use serde::Serialize;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;
use trace::Tracer;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::{Modify, OpenApi, ToSchema};

/// Timeout for a PROXY header, for a TLS handshake, and for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request line and headers, in bytes.
const MAX_HEADER_BYTES: usize = 32 << 10;

#[derive(Clone)]
struct MonitoringState {
    access: DatabaseAccess,
    process: Arc<dyn Process>,
    metrics: Option<PrometheusHandle>,
}

impl FromRef<MonitoringState> for Arc<dyn Process> {
    fn from_ref(state: &MonitoringState) -> Self {
        state.process.clone()
    }
}

/// The status of a server and its cluster.
#[derive(Serialize, ToSchema)]
struct StatusAnswer {
    /// The version, nodes, sites, tables and other status fields.
    #[serde(flatten)]
    #[schema(value_type = Object)]
    process: serde_json::Value,
    #[serde(flatten)]
    groups: Groups,
}

/// Returns this node's view of the cluster.
#[utoipa::path(get, path = "/status", responses((status = 200, description = "The cluster status", body = StatusAnswer)))]
async fn status(State(process): State<Arc<dyn Process>>) -> Json<StatusAnswer> {
    Json(StatusAnswer { process: process.status().await, groups: Groups::new(process.groups().await) })
}

/// Reports that the process is alive.
#[utoipa::path(get, path = "/health", responses((status = 200, description = "Alive", body = Object)))]
async fn health() -> Json<serde_json::Value> {
    Json(serde_json::json!({ "status": "ok" }))
}

/// Reports whether the server can currently run SQL statements, and has caught up since it started.
#[utoipa::path(get, path = "/ready", params(
    ("require" = Option<String>, Query, description = "`majority` also requires a majority and up-to-date replicas")
), responses(
    (status = 200, description = "The server is ready", body = Object),
    (status = 503, description = "The server is not ready; the body gives the reason", body = ErrorAnswer)
))]
async fn ready(
    State(state): State<MonitoringState>,
    Query(parameters): Query<Vec<(String, String)>>,
) -> Result<Json<serde_json::Value>, HttpError> {
    state.access.check()?;
    state.process.check_ready()?;
    // The empty names stand for a role without settings of its own, in the default database.
    if state.access.current().is_some_and(|database| database.refuses_login("", "")) {
        let error =
            Error::new(ErrorKind::CannotConnectNow, "logins are refused because the audit log cannot be written");
        return Err(error.hint("The server's log shows the cause.").into());
    }
    for (_, value) in parameters.iter().filter(|(name, _)| name == "require") {
        if value != "majority" {
            let message = format!("invalid value for parameter \"require\": \"{value}\"");
            return Err(Error::invalid_value(message).hint("Use require=majority.").into());
        }
        state.process.check_majority()?;
    }
    Ok(Json(serde_json::json!({ "status": "ok" })))
}

/// Returns metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, description = "Counters", body = String, content_type = "text/plain")))]
async fn metrics_text(
    State(state): State<MonitoringState>,
    Extension(role): Extension<MonitoringRole>,
) -> impl IntoResponse {
    metrics::describe_gauge!("atoll_disk_degraded", "1 if the node's disk is much slower or fuller than the others");
    gauge!("atoll_disk_degraded").set(f64::from(u8::from(state.process.is_disk_degraded())));
    let mut text = state.metrics.as_ref().map(PrometheusHandle::render).unwrap_or_default();
    crate::statement_metrics::write_metrics(&mut text);
    cluster::write_gauges(&state.process.nodes(), &mut text);
    let groups = state.process.groups().await;
    let mut sizes = state.process.tables(&groups);
    sizes.retain(|table| role.sees_schema(table.schema));
    tables::write_metrics(&sizes, &mut text);
    groups::write_metrics(&groups, &mut text);
    if let Some(database) = state.access.current() {
        // Consumers belong to the default database.
        if role.sees_schema(SchemaId::PUBLIC) {
            consumers::write_metrics(&database.consumer_metrics(), &mut text);
        }
        backups::write_metrics(database.as_ref(), &mut text).await;
        let mut feeds = database.changefeed_metrics();
        feeds.retain(|feed| role.sees_changefeed(&feed.name));
        consumers::write_feed_metrics(&feeds, &mut text);
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

#[derive(OpenApi)]
#[openapi(
    info(title = "Atoll", description = "HTTP API of Atoll, a distributed SQL database."),
    paths(
        query::query,
        blobs::add,
        blobs::get,
        status,
        health,
        ready,
        metrics_text,
        cluster::node_metrics,
        cluster::elect,
        groups::select_quorum,
        cluster::timestamp,
        cluster::timestamps,
        token::issue,
        data::read::rows,
        data::read::row,
        data::read::range,
        data::read::index,
        data::write::insert,
        data::write::update,
        data::write::delete,
        actions::check_hot_partitions,
        actions::reset_metrics,
        actions::mark_hot_key,
        actions::split_partition,
        actions::merge_partitions,
        actions::rebalance
    ),
    components(schemas(blobs::BlobAnswer, query::QueryRequest, step::QueryAnswer, step::AnswerColumn, ErrorAnswer)),
    modifiers(&SecuritySchemes)
)]
struct ApiDoc;

struct SecuritySchemes;

impl Modify for SecuritySchemes {
    fn modify(&self, openapi: &mut utoipa::openapi::OpenApi) {
        let components = openapi.components.get_or_insert_default();
        for (name, scheme) in [("basic", HttpAuthScheme::Basic), ("bearer", HttpAuthScheme::Bearer)] {
            components.add_security_scheme(name, SecurityScheme::Http(HttpBuilder::new().scheme(scheme).build()));
        }
    }
}

async fn method_not_allowed(method: Method, uri: Uri) -> HttpError {
    let error = Error::unsupported(format!("path \"{}\" does not support method {method}", uri.path()))
        .hint("See /openapi.json for the methods that each path supports.");
    HttpError::with_status(StatusCode::METHOD_NOT_ALLOWED, error)
}

fn router(
    config: &FrontConfig,
    gate: Arc<Gate>,
    access: DatabaseAccess,
    process: Arc<dyn Process>,
    metrics: Option<PrometheusHandle>,
) -> Router {
    let authenticator = Arc::new(Authenticator { gate, database_name: config.database.clone() });
    let queries = Arc::new(QueryRunner {
        authenticator: authenticator.clone(),
        limits: config.limits.clone(),
        process_ids: ProcessIds::for_http(config.node_id),
        tracer: Tracer::new(process.clone()),
    });
    let elections = Arc::new(ElectionHandlerState { authenticator: authenticator.clone(), process: process.clone() });
    let tokens = post(token::issue).with_state(authenticator.clone());
    let monitoring_auth = from_fn_with_state(
        Arc::new(MonitoringAuth { authenticator, access: access.clone() }),
        middleware::authenticate_monitoring,
    );
    let monitoring = MonitoringState { access: access.clone(), process, metrics };
    let readiness = get(ready).with_state(monitoring.clone());
    let with_database = from_fn_with_state(access.clone(), middleware::with_database);
    let openapi = ApiDoc::openapi();
    let endpoints = Arc::new(Endpoints { queries: queries.clone(), access: access.clone(), openapi });
    let application: Router = Router::new()
        .route("/blobs", post(blobs::add).with_state(queries.clone()).route_layer(with_database.clone()))
        .route("/blobs/{id}", get(blobs::get).with_state(queries.clone()).route_layer(with_database.clone()))
        .route("/tokens", tokens.route_layer(with_database.clone()))
        .route("/", any(endpoints::call).with_state(endpoints.clone()).layer(from_fn(console::redirect_browsers)))
        .route("/health", get(health))
        .route("/ready", readiness)
        .route("/openapi.json", get(endpoints::describe).with_state(endpoints.clone()))
        .fallback_service(any(endpoints::call).with_state(endpoints))
        // Set this fallback before the CORS layer is added, so that the layer receives preflight requests for these
        // routes.
        .method_not_allowed_fallback(method_not_allowed);
    Router::new()
        .route("/status", get(status))
        .route("/metrics", get(metrics_text))
        .route("/metrics/{node}", get(cluster::node_metrics))
        .route("/select-quorum", post(groups::select_quorum))
        .route("/timestamp", get(cluster::timestamp).post(cluster::timestamps))
        .route_layer(monitoring_auth)
        .with_state(monitoring)
        .route("/query", post(query::query).with_state(queries).route_layer(with_database.clone()))
        .route("/elect-leader", post(cluster::elect).with_state(elections).route_layer(with_database))
        .route("/console", get(console::file))
        .route("/console/", get(console::file))
        .route("/console/{*file}", get(console::file))
        .method_not_allowed_fallback(method_not_allowed)
        .merge(cors::allow(application, &config.cors_origins))
        .layer(DefaultBodyLimit::max(config.limits.max_http_body_bytes))
        .layer(Extension(body::MaxBytes(config.limits.max_http_body_bytes)))
        .layer(from_fn(request_metrics::record_request_metrics))
}

/// State shared by all HTTP connections.
pub(crate) struct Server {
    router: Router,
    tls: Option<Tls>,
    trusted_proxies: Vec<AddressRange>,
    grace: Duration,
    /// Limits the number of open connections. Each holds one permit.
    connection_permits: Arc<Semaphore>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
    /// Aborts the remaining connections when the shutdown grace period expires.
    abort: CancellationToken,
}

impl Server {
    pub(crate) fn new(
        config: &FrontConfig,
        gate: Arc<Gate>,
        access: DatabaseAccess,
        process: Arc<dyn Process>,
        metrics: Option<PrometheusHandle>,
        shutdown: CancellationToken,
    ) -> Self {
        Server {
            router: router(config, gate, access, process, metrics),
            tls: config.tls.clone(),
            trusted_proxies: config.trusted_proxies.clone(),
            grace: config.limits.shutdown_grace,
            connection_permits: Arc::new(Semaphore::new(config.limits.max_http_connections)),
            tasks: TaskTracker::new(),
            shutdown,
            abort: CancellationToken::new(),
        }
    }

    /// Spawns the task that serves a connection.
    ///
    /// # Errors
    /// `TooManyConnections` if the connection limit has been reached.
    fn spawn_connection(&self, connection: impl Future<Output = ()> + Send + 'static) -> Result<(), Error> {
        let permit = self.connection_permits.clone().try_acquire_owned().map_err(|_| {
            metrics::counter!("atoll_connections_refused_total", "reason" => "too_many_http").increment(1);
            Error::new(ErrorKind::TooManyConnections, "too many HTTP connections")
        })?;
        let abort = self.abort.clone();
        task::spawn(self.tasks.track_future(async move {
            let _open = GaugeGuard::new(gauge!("atoll_connections", "entrance" => "http"));
            tokio::select! {
                biased;
                () = connection => {}
                () = abort.cancelled() => {}
            }
            drop(permit);
        }));
        Ok(())
    }

    async fn handle_connection(&self, mut socket: TcpStream, peer: SocketAddr) {
        let _ = socket.set_nodelay(true);
        let reading = proxy::addresses(&mut socket, peer, &self.trusted_proxies);
        let Ok(Ok(addresses)) = tokio::time::timeout(HEADER_TIMEOUT, reading).await else { return };
        match self.tls.clone() {
            None => self.serve_requests(socket, Client::plain(addresses)).await,
            Some(tls) => {
                if let Ok(Ok(stream)) = tokio::time::timeout(HEADER_TIMEOUT, tls.http().accept(socket)).await {
                    let client = Client::with_tls(addresses, stream.get_ref().1, &tls);
                    self.serve_requests(stream, client).await;
                }
            }
        }
    }

    /// Serves HTTP requests on `stream` until the connection closes.
    async fn serve_requests<S>(&self, stream: S, client: Client)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let router = self.router.clone();
        let peer = client.address;
        let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
            request.extensions_mut().insert(client.clone());
            router.clone().call(request)
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(MAX_HEADER_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        let result = tokio::select! {
            biased;
            () = self.shutdown.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
            result = connection.as_mut() => result,
        };
        if let Err(error) = result {
            tracing::debug!(%peer, %error, "HTTP connection failed");
        }
    }
}

/// Serves HTTP until shutdown. The grace period starts when `draining` is cancelled.
pub(crate) async fn serve(listener: ClientListener, server: Arc<Server>, draining: CancellationToken) {
    let on_accept = |socket, address| {
        let shared = server.clone();
        // A connection over the limit is closed immediately.
        let _ = server.spawn_connection(async move { shared.handle_connection(socket, address).await });
    };
    let finished = async {
        listener.accept_until_shutdown(&server.shutdown, on_accept).await;
        server.tasks.close();
        server.tasks.wait().await;
    };
    let expired = async {
        draining.cancelled().await;
        tokio::time::sleep(server.grace).await;
    };
    tokio::select! {
        () = finished => {}
        () = expired => {}
    }
    server.tasks.close();
    if !server.tasks.is_empty() {
        tracing::warn!("aborting HTTP requests that are still running after the shutdown grace period");
        server.abort.cancel();
        server.tasks.wait().await;
    }
}
