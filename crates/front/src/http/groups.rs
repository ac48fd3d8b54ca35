//! HTTP status and metrics for replica groups: leaders, lag and commit quorums.
//!
//! Invariant: every value is reported by the group's driver, the task that runs the group's log and elections. A value
//! that the driver has not measured is null and has no metric series.

use super::error::HttpError;
use super::process::Process;
use super::{body, json};
use atoll_model::{Error, ErrorKind};
use atoll_ports::group::{GroupElection, GroupInfo, MemberInfo, Role};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use utoipa::ToSchema;

/// The replica group fields of `/status`.
#[derive(Serialize, ToSchema)]
pub(super) struct Groups {
    /// All replica groups.
    groups: Vec<GroupStatus>,
    /// A summary of the first group, if there is one.
    #[serde(flatten)]
    #[schema(value_type = Primary)]
    first: Option<Primary>,
}

impl Groups {
    pub(super) fn new(groups: Vec<GroupInfo>) -> Groups {
        Groups {
            first: groups.first().map(Primary::from_group),
            groups: groups.into_iter().map(GroupStatus::from).collect(),
        }
    }
}

/// A replica group described as a primary and its replicas.
#[derive(Serialize, ToSchema)]
struct Primary {
    /// The current leader, or null if there is none.
    #[schema(example = "m1")]
    current_master: Option<String>,
    /// True if the leader is the first entry of the group's `members`.
    #[schema(required = false)]
    master_is_original: bool,
    /// The other members, including those that are down.
    #[schema(required = false)]
    replicas: Vec<String>,
}

impl Primary {
    fn from_group(group: &GroupInfo) -> Primary {
        let is_leader = |name: &&String| group.leader.as_ref() == Some(*name);
        let names = || group.members.iter().map(|member| &member.name);
        Primary {
            current_master: group.leader.clone(),
            master_is_original: names().next().is_some_and(|first| is_leader(&first)),
            replicas: names().filter(|name| !is_leader(name)).cloned().collect(),
        }
    }
}

/// The status of a replica group.
#[derive(Serialize, ToSchema)]
struct GroupStatus {
    /// The group's site name.
    name: String,
    /// The member that runs transactions, or null if there is no leader.
    leader: Option<String>,
    /// The time at which the current leader took over.
    #[schema(format = DateTime)]
    leader_since: Option<String>,
    /// The number of leader changes since the node that manages the group started.
    elections: u64,
    /// The quorum type: `majority` or `cabinet`.
    quorum: String,
    /// The number of members required to commit.
    quorum_size: usize,
    /// The election policy.
    election: String,
    /// The index of the last committed log batch.
    committed: u64,
    /// The reason why the group cannot commit, or null if it can.
    problem: Option<String>,
    /// The members, in the order of the `members` option.
    members: Vec<MemberStatus>,
}

impl From<GroupInfo> for GroupStatus {
    fn from(group: GroupInfo) -> Self {
        GroupStatus {
            members: group.members.iter().map(MemberStatus::from_member).collect(),
            name: group.name,
            leader: group.leader,
            leader_since: group.leader_since.map(json::format_timestamp),
            elections: group.elections,
            quorum: group.quorum,
            quorum_size: group.commit_quorum,
            election: group.election,
            committed: group.committed,
            problem: group.problem,
        }
    }
}

/// The status of a replica group member.
#[derive(Serialize, ToSchema)]
struct MemberStatus {
    /// The member's site name.
    name: String,
    /// `leader`, `follower`, `learner`, `rebuilding` or `down`.
    #[schema(example = "follower")]
    role: &'static str,
    /// The number of committed batches that the member has not yet applied.
    lag: u64,
    /// The recent latency of a durable write in microseconds, or null if it has not been measured.
    latency_us: Option<u64>,
    /// The time for which the member has been responding, in seconds.
    uptime_s: u64,
    /// The number of times that the member has stopped responding.
    crashes: u32,
    /// The member's most recent error, or null if it has recovered.
    problem: Option<String>,
}

impl MemberStatus {
    fn from_member(member: &MemberInfo) -> MemberStatus {
        MemberStatus {
            name: member.name.clone(),
            role: member.role.name(),
            lag: member.lag,
            latency_us: member.latency.map(|time| time.as_micros().try_into().unwrap_or(u64::MAX)),
            uptime_s: member.uptime.as_secs(),
            crashes: member.crashes,
            problem: member.problem.clone(),
        }
    }
}

/// The metrics of a site that belongs to one or more replica groups.
#[derive(Serialize, ToSchema)]
pub(super) struct MemberMetrics {
    /// The site name.
    member: String,
    /// The site's status in each group.
    groups: Vec<Membership>,
}

/// The status of a site in one replica group.
#[derive(Serialize, ToSchema)]
struct Membership {
    /// The group name.
    group: String,
    #[serde(flatten)]
    member: MemberStatus,
}

impl MemberMetrics {
    /// Collects the metrics of the site `name`. Returns `None` if it is not in any group.
    pub(super) fn for_site(name: &str, groups: &[GroupInfo]) -> Option<MemberMetrics> {
        let membership = |group: &GroupInfo| {
            let member = group.members.iter().find(|member| member.name == name)?;
            Some(Membership { group: group.name.clone(), member: MemberStatus::from_member(member) })
        };
        let groups: Vec<Membership> = groups.iter().filter_map(membership).collect();
        (!groups.is_empty()).then(|| MemberMetrics { member: name.to_owned(), groups })
    }
}

/// Returns the group called `name`, or the only group if `name` is `None`.
///
/// # Errors
/// 404 if the named group does not exist. Without a name, 409 if there are no groups and 400 if there are several.
pub(super) async fn resolve_group(process: &dyn Process, name: Option<&str>) -> Result<GroupInfo, HttpError> {
    let mut groups = process.groups().await;
    let position = match name {
        Some(name) => groups.iter().position(|group| group.name == name),
        None => (groups.len() == 1).then_some(0),
    };
    if let Some(index) = position {
        return Ok(groups.swap_remove(index));
    }
    let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    let hint = match names.is_empty() {
        true => "Use CREATE SITE … ENGINE quorum to create a replica group.".to_owned(),
        false => format!("Set \"group\" to one of: {}.", names.join(", ")),
    };
    Err(match name {
        Some(name) => {
            let error = Error::new(ErrorKind::UndefinedObject, format!("replica group \"{name}\" does not exist"));
            HttpError::with_status(StatusCode::NOT_FOUND, error.hint(hint))
        }
        None if names.is_empty() => {
            Error::new(ErrorKind::NotInPrerequisiteState, "no replica groups exist").hint(hint).into()
        }
        None => Error::invalid_value("group must be specified when several replica groups exist").hint(hint).into(),
    })
}

/// The result of a leader election in a replica group.
#[derive(Serialize, ToSchema)]
pub(super) struct LeaderElection {
    /// The group name.
    group: String,
    /// The election policy that was used.
    #[schema(example = "seer")]
    policy: String,
    /// The previous leader, or null if there was none.
    before: Option<String>,
    /// The new leader.
    leader: String,
    /// The scores of all members.
    candidates: Vec<MemberScore>,
}

/// A member's score in an election.
#[derive(Serialize, ToSchema)]
struct MemberScore {
    /// The member name.
    member: String,
    /// A description of the score, or the reason why the member has none.
    score: String,
}

impl LeaderElection {
    pub(super) fn new(
        group: String,
        GroupElection { policy, previous_leader, leader, candidates }: GroupElection,
    ) -> Self {
        let candidates = candidates.into_iter().map(|(member, score)| MemberScore { member, score }).collect();
        LeaderElection { group, policy, before: previous_leader, leader, candidates }
    }
}

/// The kind of operation for which to select a quorum.
#[derive(Clone, Copy, Default, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Operation {
    #[default]
    Write,
    Read,
}

/// A request to select a quorum.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct QuorumRequest {
    /// The kind of operation. Defaults to `write`.
    operation: Operation,
    /// The replica group. Optional if there is only one.
    group: Option<String>,
}

/// The members that an operation waits for.
#[derive(Serialize, ToSchema)]
pub(super) struct QuorumAnswer {
    /// The replica group.
    group: String,
    /// The operation from the request.
    operation: Operation,
    /// The number of members required. A write commits on any `quorum_size` of the `candidates`. A read needs only the
    /// leader.
    quorum_size: usize,
    /// For a write, the members with the lowest current latency. For a read, the leader.
    quorum: Vec<String>,
    /// All voting members, in order of increasing latency.
    candidates: Vec<MemberStatus>,
}

/// Returns the members of a replica group that a write or read would currently wait for. Has no side effects.
#[utoipa::path(
    post,
    path = "/select-quorum",
    request_body = Option<QuorumRequest>,
    responses(
        (status = 200, description = "The quorum", body = QuorumAnswer),
        (status = 404, description = "The group does not exist", body = super::error::ErrorAnswer),
        (status = 409, description = "No replica groups exist", body = super::error::ErrorAnswer),
        (status = "4XX", description = "The request is invalid", body = super::error::ErrorAnswer),
        (status = 503, description = "The group currently has no quorum", body = super::error::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn select_quorum(
    State(process): State<Arc<dyn Process>>,
    request: Request,
) -> Result<Json<QuorumAnswer>, HttpError> {
    let QuorumRequest { operation, group } = body::optional(request).await?;
    let group = resolve_group(&*process, group.as_deref()).await?;
    let mut voters: Vec<&MemberInfo> = group.members.iter().filter(|member| member.role.votes()).collect();
    voters.sort_by_key(|member| (member.latency.unwrap_or(Duration::MAX), member.lag));
    let fastest = voters.iter().take(group.commit_quorum).map(|member| member.name.clone());
    let (quorum_size, quorum): (usize, Vec<String>) = match operation {
        Operation::Write => (group.commit_quorum, fastest.collect()),
        Operation::Read => (1, group.leader.iter().cloned().collect()),
    };
    if quorum.len() < quorum_size.max(1) {
        let detail = group
            .problem
            .unwrap_or_else(|| format!("Only {} of {quorum_size} required members are available.", quorum.len()));
        let error = Error::group_outage(&group.name, "has no quorum");
        return Err(error.detail(detail).hint("See /status for the state of each member.").into());
    }
    let candidates = voters.into_iter().map(MemberStatus::from_member).collect();
    Ok(Json(QuorumAnswer { group: group.name, operation, quorum_size, quorum, candidates }))
}

/// A metric's name, help text and value. The value is `None` while it is unknown.
pub(super) type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const GROUP_METRICS: [Metric<GroupInfo>; 4] = [
    ("atoll_group_up", "1 if the replica group accepts commits", |g| Some(g.problem.is_none().into())),
    ("atoll_group_spare_members", "Voting members in excess of the commit quorum", |g| {
        let voters = g.members.iter().filter(|member| member.role.votes()).count();
        has_driver_report(g).then_some(voters as f64 - g.commit_quorum as f64)
    }),
    ("atoll_group_elections_total", "Number of times that a leader has taken over", |g| {
        has_driver_report(g).then_some(g.elections as f64)
    }),
    ("atoll_group_batches_total", "Committed log batches", |g| has_driver_report(g).then_some(g.committed as f64)),
];

const MEMBER_METRICS: [Metric<MemberInfo>; 6] = [
    ("atoll_member_up", "1 if the member responds and is usable", |m| {
        Some((m.role != Role::Down && !m.is_stuck()).into())
    }),
    ("atoll_member_stuck", "1 if the member stores the log but fails to apply it", |m| Some(m.is_stuck().into())),
    ("atoll_member_leads", "1 if the member is the leader of its group", |m| Some((m.role == Role::Leader).into())),
    ("atoll_member_lag_batches", "Committed batches that the member has not yet applied", |m| Some(m.lag as f64)),
    ("atoll_member_latency_seconds", "Latency of a durable write at the member", |m| Some(m.latency?.as_secs_f64())),
    ("atoll_member_crashes_total", "Number of times that the member has stopped responding", |m| {
        Some(m.crashes.into())
    }),
];

/// Returns true if the group's driver has reported its state. Otherwise the series are omitted, because members would
/// appear to be down and counters would appear to reset.
fn has_driver_report(group: &GroupInfo) -> bool {
    group.epoch != 0
}

/// Appends the group and member series in the Prometheus text format. They are rebuilt for each scrape, so a removed
/// group or member leaves none behind.
pub(super) fn write_metrics(groups: &[GroupInfo], out: &mut String) {
    let mut members = vec![];
    for group in groups.iter().filter(|group| has_driver_report(group)) {
        let labels = |member: &MemberInfo| format!("{},{}", label("group", &group.name), label("member", &member.name));
        members.extend(group.members.iter().map(|member| (labels(member), member)));
    }
    let groups: Vec<_> = groups.iter().map(|group| (label("group", &group.name), group)).collect();
    write_series(&GROUP_METRICS, &groups, out);
    write_series(&MEMBER_METRICS, &members, out);
}

pub(super) fn write_series<T>(metrics: &[Metric<T>], series: &[(String, &T)], out: &mut String) {
    for (name, help, value_of) in metrics.iter().filter(|_| !series.is_empty()) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a string does not fail.
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in series.iter().filter_map(|(labels, item)| Some((labels, value_of(item)?))) {
            let _ = writeln!(out, "{name}{{{labels}}} {value}");
        }
    }
}

pub(super) fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}
