//! Cluster routes: elections, timestamps, and metrics of nodes and replica group members.
//!
//! Invariant: only a superuser can change the coordinator or a group's leader. The other routes are open to any client
//! that may view the node's status.

use super::auth::Authenticator;
use super::error::HttpError;
use super::groups::{self, LeaderElection, MemberMetrics, Metric};
use super::process::{Election, NodeMetrics, Process};
use super::{body, idempotency};
use crate::client::Client;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::audit::RequestedElection;
use atoll_ports::cluster::NodeInfo;
use atoll_ports::session::{Database, Startup};
use atoll_ports::task;
use axum::Json;
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use utoipa::ToSchema;

/// Maximum number of timestamps per request.
const MAX_TIMESTAMPS: u16 = 1000;

/// Maximum number of nodes for which metric series are exported.
const MAX_EXPORTED_NODES: usize = 1000;

/// State of the election handler.
pub(super) struct ElectionHandlerState {
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) process: Arc<dyn Process>,
}

impl ElectionHandlerState {
    /// Logs a superuser in, and returns its name.
    async fn check_superuser(
        &self,
        database: &dyn Database,
        client: &Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<String> {
        let login = self.authenticator.login(database, client, headers, uri).await?;
        let startup = Startup {
            user: login.role.clone(),
            database: self.authenticator.database_name.clone(),
            client: Some(login.connection),
            is_http: true,
            ..Startup::default()
        };
        let settings = database.connect(startup).await?.reported_settings();
        if settings.iter().any(|(name, value)| name == "is_superuser" && value == "on") {
            return Ok(login.role);
        }
        let error = Error::new(ErrorKind::InsufficientPrivilege, "must be superuser to start an election");
        database.record_denied_request(&login.role, client.address, "POST /elect-leader", &error);
        Err(error)
    }
}

/// Options for an election.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ElectionRequest {
    /// The replica group whose leader to elect. If omitted, a cluster elects its coordinator, and a standalone server
    /// elects the leader of its only group.
    group: Option<String>,
    /// The election policy. `raft` picks any up-to-date candidate, `bully` the node with the highest number or the last
    /// member, and `seer` the candidate with the lowest predicted commit latency. Defaults to the group's policy, or
    /// the policy that the node was started with. For a group, `member:NAME` picks that member.
    #[schema(example = "seer")]
    policy: Option<String>,
}

/// The result of an election.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Elected {
    Coordinator(Election),
    Leader(LeaderElection),
}

/// Starts an election for a replica group's leader or the cluster's coordinator. The winner takes over if it does not
/// already hold the role.
#[utoipa::path(
    post,
    path = "/elect-leader",
    request_body = Option<ElectionRequest>,
    responses(
        (status = 200, description = "The leader or nominee, and each candidate's score", body = Elected),
        (status = 403, description = "The user is not a superuser", body = super::error::ErrorAnswer),
        (status = 404, description = "The group does not exist", body = super::error::ErrorAnswer),
        (status = 409, description = "The server is not in a cluster and has no replica group", body = super::error::ErrorAnswer),
        (status = "4XX", description = "The request is invalid", body = super::error::ErrorAnswer),
        (status = "5XX", description = "The election could not be held", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn elect(
    State(elections): State<Arc<ElectionHandlerState>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Json<Elected>, HttpError> {
    let user = elections.check_superuser(&*database, &client, request.headers(), request.uri()).await?;
    idempotency::reject(request.headers())?;
    let ElectionRequest { group, policy } = body::optional(request).await?;
    database.check_election(&user)?;
    let address = client.address;
    // In a task of its own, the election gets its record even if the client hangs up.
    let recorded = task::spawn(async move {
        let election = RequestedElection { user: &user, address, group: group.as_deref(), policy: policy.as_deref() };
        let result = hold_election(&*elections.process, election.group, election.policy).await;
        database.record_election(election, result.as_ref().err().map(|failure| &failure.error));
        result
    });
    recorded.await.map_err(task::TaskError::into_error)?.map(Json)
}

async fn hold_election(process: &dyn Process, group: Option<&str>, policy: Option<&str>) -> Result<Elected, HttpError> {
    if group.is_none() && !process.nodes().is_empty() {
        return Ok(Elected::Coordinator(process.elect(policy).await?));
    }
    let group = groups::resolve_group(process, group).await?.name;
    let election = process.elect_leader(&group, policy).await?;
    Ok(Elected::Leader(LeaderElection::new(group, election)))
}

/// A request for timestamps.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TimestampRequest {
    /// The number of timestamps. Defaults to 1.
    #[schema(minimum = 1, maximum = 1000)]
    count: Option<u16>,
}

/// The allocated timestamps.
#[derive(Serialize, ToSchema)]
pub(super) struct TimestampAnswer {
    /// The timestamps in ascending order.
    timestamps: Vec<u64>,
}

/// Allocates a timestamp. The timestamp is unique in the database and greater than any that a client received before
/// this request.
#[utoipa::path(
    get,
    path = "/timestamp",
    responses(
        (status = 200, description = "A timestamp", body = TimestampAnswer),
        (status = "5XX", description = "Too few timestamp servers are available", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn timestamp(State(process): State<Arc<dyn Process>>) -> Result<Json<TimestampAnswer>, HttpError> {
    allocate_timestamps(&*process, 1).await
}

/// Allocates several timestamps at once.
#[utoipa::path(
    post,
    path = "/timestamp",
    request_body = Option<TimestampRequest>,
    responses(
        (status = 200, description = "The requested timestamps", body = TimestampAnswer),
        (status = "4XX", description = "The request is invalid", body = super::error::ErrorAnswer),
        (status = "5XX", description = "Too few timestamp servers are available", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn timestamps(
    State(process): State<Arc<dyn Process>>,
    request: Request,
) -> Result<Json<TimestampAnswer>, HttpError> {
    let TimestampRequest { count } = body::optional(request).await?;
    let count = count.unwrap_or(1);
    if !(1..=MAX_TIMESTAMPS).contains(&count) {
        let message = format!("timestamp count must be between 1 and {MAX_TIMESTAMPS}, not {count}");
        return Err(Error::invalid_value(message).into());
    }
    allocate_timestamps(&*process, count).await
}

async fn allocate_timestamps(process: &dyn Process, count: u16) -> Result<Json<TimestampAnswer>, HttpError> {
    let allocated = process.timestamps(count).await?;
    Ok(Json(TimestampAnswer { timestamps: allocated.into_iter().map(|timestamp| timestamp.0).collect() }))
}

/// The metrics of a node or a replica group member.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Metrics {
    Node(NodeMetrics),
    Member(MemberMetrics),
}

/// Returns this node's view of a cluster node or a replica group member.
#[utoipa::path(
    get,
    path = "/metrics/{node}",
    params(("node" = String, Path, description = "A node number or a member name")),
    responses(
        (status = 200, description = "The state and metrics of the node or member", body = Metrics),
        (status = 404, description = "The node or member does not exist", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn node_metrics(
    State(process): State<Arc<dyn Process>>,
    Path(name): Path<String>,
) -> Result<Json<Metrics>, HttpError> {
    let mut nodes = process.nodes();
    if let Some(position) = nodes.iter().position(|node| node.node.to_string() == name) {
        return Ok(Json(Metrics::Node(nodes.swap_remove(position))));
    }
    let groups = process.groups().await;
    if let Some(member) = MemberMetrics::for_site(&name, &groups) {
        return Ok(Json(Metrics::Member(member)));
    }
    let node_ids: Vec<String> = nodes.iter().take(MAX_EXPORTED_NODES).map(|node| node.node.to_string()).collect();
    let mut hint = match node_ids.is_empty() {
        true => "This is a standalone server. Its metrics are at /metrics.".to_owned(),
        false => format!("The nodes of this cluster are {}.", node_ids.join(", ")),
    };
    let members: BTreeSet<&str> = groups.iter().flat_map(|group| &group.members).map(|m| m.name.as_str()).collect();
    if !members.is_empty() {
        hint += &format!(" The members of replica groups are {}.", Vec::from_iter(members).join(", "));
    }
    let error = Error::new(ErrorKind::UndefinedObject, format!("node or member \"{name}\" does not exist")).hint(hint);
    Err(HttpError::with_status(StatusCode::NOT_FOUND, error))
}

const GAUGES: [Metric<NodeMetrics>; 9] = [
    ("atoll_node_alive", "1 if the node is alive according to the failure detector", |n| {
        flag(n.state == NodeInfo::ALIVE)
    }),
    ("atoll_node_coordinates", "1 if the node is the cluster coordinator", |n| flag(n.coordinates)),
    ("atoll_node_leads", "1 if the node is the leader of the catalog log", |n| flag(n.leads)),
    ("atoll_node_lag_entries", "Catalog log entries that the node has not yet received", |n| Some(n.lag? as f64)),
    ("atoll_node_round_trip_seconds", "Round-trip time of a request to the node", |n| seconds(n.round_trip_us?)),
    ("atoll_node_uptime_seconds", "Time since the node started", |n| Some(n.uptime_s as f64)),
    ("atoll_node_crashes", "Number of times that the node stopped without a clean shutdown", |n| {
        Some(n.crashes.into())
    }),
    ("atoll_node_load_ratio", "CPU utilization of the node, from 0 to 1", |n| Some(n.load)),
    ("atoll_node_apply_seconds", "Time that the node takes to write a change durably", |n| seconds(n.apply_us)),
];

fn flag(value: bool) -> Option<f64> {
    Some(f64::from(u8::from(value)))
}

fn seconds(micros: u64) -> Option<f64> {
    Some(micros as f64 / 1e6)
}

/// Appends the node gauges to `out` in the Prometheus text format. The series are rebuilt for each scrape, so a removed
/// node leaves none behind.
pub(super) fn write_gauges(nodes: &[NodeMetrics], out: &mut String) {
    let nodes = &nodes[..nodes.len().min(MAX_EXPORTED_NODES)];
    let series: Vec<_> = nodes.iter().map(|node| (groups::label("node", &node.node.to_string()), node)).collect();
    groups::write_series(&GAUGES, &series, out);
}
