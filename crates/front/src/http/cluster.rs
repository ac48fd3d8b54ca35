//! What a node shows of its cluster and does for it: elections, timestamps, figures of nodes and members.
//!
//! Invariant: only a superuser changes who coordinates or leads; what changes nothing is for whoever may see the node's state.

use super::auth::Guard;
use super::groups::{self, LeaderElection, MemberMetrics};
use super::process::{Election, NodeMetrics, Process};
use super::{Failure, body, once};
use crate::client::Client;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::cluster::NodeInfo;
use atoll_ports::session::{Database, Startup};
use axum::Json;
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use utoipa::ToSchema;

/// Timestamps in one answer, at most.
const TIMESTAMPS: u16 = 1000;

/// Nodes that have series of their own, at most.
const NODES: usize = 1000;

/// Who may ask for elections, and who makes them.
pub(super) struct Elections {
    pub(super) guard: Arc<Guard>,
    pub(super) database_name: String,
    pub(super) process: Arc<dyn Process>,
}

impl Elections {
    async fn check_superuser(
        &self,
        database: &dyn Database,
        client: Client,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<()> {
        let user = self.guard.user(database, client, headers, uri).await?;
        let startup = Startup { user, database: self.database_name.clone(), ..Startup::default() };
        let settings = database.connect(startup).await?.reported_settings();
        if settings.iter().any(|(name, value)| name == "is_superuser" && value == "on") {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InsufficientPrivilege, "must be superuser to ask for an election"))
    }
}

/// How to elect.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ElectionRequest {
    /// The replica group whose leader is elected. Without it: in a cluster, the node that coordinates; otherwise the leader of the only group.
    group: Option<String>,
    /// `raft`: any that is up to date; `bully`: the node with the highest number, or the last member; `seer`: the one with the shortest predicted delay of a
    /// commit. Without it, the group's own, or the one that the node was started with.
    #[schema(example = "seer")]
    policy: Option<String>,
}

/// How an election has ended.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Elected {
    Coordinator(Election),
    Leader(LeaderElection),
}

/// Finds out now which member should lead a replica group, or which node should coordinate the cluster. If it is another one than before, that takes over.
#[utoipa::path(
    post,
    path = "/elect-leader",
    request_body = Option<ElectionRequest>,
    responses(
        (status = 200, description = "Who leads or is nominated, and how each one scored", body = Elected),
        (status = 403, description = "The user is no superuser", body = super::ErrorAnswer),
        (status = 404, description = "There is no such group", body = super::ErrorAnswer),
        (status = 409, description = "There is neither a cluster nor a group", body = super::ErrorAnswer),
        (status = "4XX", description = "The request is wrong", body = super::ErrorAnswer),
        (status = "5XX", description = "No election is possible now", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn elect(
    State(elections): State<Arc<Elections>>,
    Extension(client): Extension<Client>,
    Extension(database): Extension<Arc<dyn Database>>,
    request: Request,
) -> Result<Json<Elected>, Failure> {
    elections.check_superuser(&*database, client, request.headers(), request.uri()).await?;
    once::reject(request.headers())?;
    let ElectionRequest { group, policy } = body::optional(request).await?;
    let process = &*elections.process;
    if group.is_none() && !process.nodes().is_empty() {
        return Ok(Json(Elected::Coordinator(process.elect(policy.as_deref()).await?)));
    }
    let group = groups::choose(process, group.as_deref()).await?.name;
    let election = process.elect_leader(&group, policy.as_deref()).await?;
    Ok(Json(Elected::Leader(LeaderElection::new(group, election))))
}

/// How many timestamps.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TimestampRequest {
    /// One, if nothing is said.
    #[schema(minimum = 1, maximum = 1000)]
    count: Option<u16>,
}

/// Timestamps.
#[derive(Serialize, ToSchema)]
pub(super) struct TimestampAnswer {
    /// In ascending order.
    timestamps: Vec<u64>,
}

/// Draws a timestamp: unique in the database, and greater than each that was received anywhere before this was asked.
#[utoipa::path(
    get,
    path = "/timestamp",
    responses(
        (status = 200, description = "A timestamp", body = TimestampAnswer),
        (status = "5XX", description = "Too few timestamp servers answer", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn timestamp(State(process): State<Arc<dyn Process>>) -> Result<Json<TimestampAnswer>, Failure> {
    draw(&*process, 1).await
}

/// Draws several timestamps at once.
#[utoipa::path(
    post,
    path = "/timestamp",
    request_body = Option<TimestampRequest>,
    responses(
        (status = 200, description = "So many timestamps", body = TimestampAnswer),
        (status = "4XX", description = "The request is wrong", body = super::ErrorAnswer),
        (status = "5XX", description = "Too few timestamp servers answer", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn timestamps(
    State(process): State<Arc<dyn Process>>,
    request: Request,
) -> Result<Json<TimestampAnswer>, Failure> {
    let TimestampRequest { count } = body::optional(request).await?;
    let count = count.unwrap_or(1);
    if !(1..=TIMESTAMPS).contains(&count) {
        let message = format!("from 1 to {TIMESTAMPS} timestamps can be drawn at once, not {count}");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message).into());
    }
    draw(&*process, count).await
}

async fn draw(process: &dyn Process, count: u16) -> Result<Json<TimestampAnswer>, Failure> {
    let drawn = process.timestamps(count).await?;
    Ok(Json(TimestampAnswer { timestamps: drawn.into_iter().map(|timestamp| timestamp.0).collect() }))
}

/// Figures of a node, or of a member of replica groups.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Metrics {
    Node(NodeMetrics),
    Member(MemberMetrics),
}

/// Shows what this node knows of a node of the cluster, or of a member of replica groups.
#[utoipa::path(
    get,
    path = "/metrics/{node}",
    params(("node" = String, Path, description = "A node's number, or a member's name")),
    responses(
        (status = 200, description = "Its state and figures", body = Metrics),
        (status = 404, description = "There is no such node or member", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn node_metrics(
    State(process): State<Arc<dyn Process>>,
    Path(name): Path<String>,
) -> Result<Json<Metrics>, Failure> {
    let mut nodes = process.nodes();
    if let Some(at) = nodes.iter().position(|node| node.node.to_string() == name) {
        return Ok(Json(Metrics::Node(nodes.swap_remove(at))));
    }
    let groups = process.groups().await;
    if let Some(member) = MemberMetrics::of(&name, &groups) {
        return Ok(Json(Metrics::Member(member)));
    }
    let known: Vec<String> = nodes.iter().take(NODES).map(|node| node.node.to_string()).collect();
    let mut hint = match known.is_empty() {
        true => "This process is a database by itself: its metrics are at /metrics.".to_owned(),
        false => format!("The nodes of this cluster are {}.", known.join(", ")),
    };
    let members: BTreeSet<&str> = groups.iter().flat_map(|group| &group.members).map(|m| m.name.as_str()).collect();
    if !members.is_empty() {
        hint += &format!(" The members of replica groups are {}.", Vec::from_iter(members).join(", "));
    }
    let error = Error::new(ErrorKind::UndefinedObject, format!("there is no node or member \"{name}\"")).hint(hint);
    Err(Failure::with_status(StatusCode::NOT_FOUND, error))
}

/// A metric of nodes: name, description, and what it is of a node, if that is known.
type Gauge = (&'static str, &'static str, fn(&NodeMetrics) -> Option<f64>);

const GAUGES: [Gauge; 9] = [
    ("atoll_node_alive", "1 for a node that is heard", |n| flag(n.state == NodeInfo::ALIVE)),
    ("atoll_node_coordinates", "1 for the node that runs the transactions", |n| flag(n.coordinates)),
    ("atoll_node_leads", "1 for the node that leads the replicated catalog", |n| flag(n.leads)),
    ("atoll_node_lag_entries", "Entries of the catalog's log that a node has yet to get", |n| Some(n.lag? as f64)),
    ("atoll_node_round_trip_seconds", "Time of a question to a node and its answer", |n| seconds(n.round_trip_us?)),
    ("atoll_node_uptime_seconds", "For how long a node has been up", |n| Some(n.uptime_s as f64)),
    ("atoll_node_crashes", "Runs of a node that ended without leaving", |n| Some(n.crashes.into())),
    ("atoll_node_load_ratio", "The part of its processors that a node uses", |n| Some(n.load)),
    ("atoll_node_apply_seconds", "Time in which a node writes a change durably", |n| seconds(n.apply_us)),
];

fn flag(is_so: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_so)))
}

fn seconds(micros: u64) -> Option<f64> {
    Some(micros as f64 / 1e6)
}

/// Figures of nodes in Prometheus' text format. They are written as they are known now, so that a node that is gone leaves no series behind.
pub(super) fn write_gauges(nodes: &[NodeMetrics], out: &mut String) {
    let nodes = &nodes[..nodes.len().min(NODES)];
    for (name, help, figure) in GAUGES.iter().filter(|_| !nodes.is_empty()) {
        // Writing to a string does not fail.
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (node, value) in nodes.iter().filter_map(|node| Some((node.node, figure(node)?))) {
            let _ = writeln!(out, "{name}{{node=\"{node}\"}} {value}");
        }
    }
}
