//! What HTTP shows of replica groups: who leads, who lags, whom a commit waits for.
//!
//! Invariant: every figure is one that a group's driver has told; what it has not measured is null, and has no series.

use super::process::Process;
use super::{Failure, body, json};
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

/// What `/status` says of replica groups.
#[derive(Serialize, ToSchema)]
pub(super) struct Groups {
    /// All of them.
    groups: Vec<GroupStatus>,
    /// Of the first one, if there is any.
    #[serde(flatten)]
    #[schema(value_type = Primary)]
    first: Option<Primary>,
}

impl Groups {
    pub(super) fn new(groups: Vec<GroupInfo>) -> Groups {
        Groups { first: groups.first().map(Primary::of), groups: groups.into_iter().map(GroupStatus::from).collect() }
    }
}

/// A replica group as a primary with replicas.
#[derive(Serialize, ToSchema)]
struct Primary {
    /// Its leader. Null: it has none now.
    #[schema(example = "m1")]
    current_master: Option<String>,
    /// Whether that is the first of its `members`.
    #[schema(required = false)]
    master_is_original: bool,
    /// Its other members, also those that are down.
    #[schema(required = false)]
    replicas: Vec<String>,
}

impl Primary {
    fn of(group: &GroupInfo) -> Primary {
        let leads = |name: &&String| group.leader.as_ref() == Some(*name);
        let names = || group.members.iter().map(|member| &member.name);
        Primary {
            current_master: group.leader.clone(),
            master_is_original: names().next().is_some_and(|first| leads(&first)),
            replicas: names().filter(|name| !leads(name)).cloned().collect(),
        }
    }
}

/// A replica group.
#[derive(Serialize, ToSchema)]
struct GroupStatus {
    /// The name of its site.
    name: String,
    /// The member at which transactions run. Null: there is none now.
    leader: Option<String>,
    /// Since when.
    #[schema(format = DateTime)]
    leader_since: Option<String>,
    /// How often a leader has begun to serve since the driver's node was started.
    elections: u64,
    /// `majority` or `cabinet`.
    quorum: String,
    /// How many members commit.
    quorum_size: usize,
    /// The policy of its elections.
    election: String,
    /// The last batch of the log that is committed.
    committed: u64,
    /// Why it does not take commits. Null: it does.
    problem: Option<String>,
    /// In the order of the option `members`.
    members: Vec<MemberStatus>,
}

impl From<GroupInfo> for GroupStatus {
    fn from(group: GroupInfo) -> Self {
        GroupStatus {
            members: group.members.iter().map(MemberStatus::of).collect(),
            name: group.name,
            leader: group.leader,
            leader_since: group.leader_since.map(json::moment),
            elections: group.elections,
            quorum: group.quorum,
            quorum_size: group.commit_quorum,
            election: group.election,
            committed: group.committed,
            problem: group.problem,
        }
    }
}

/// A member of a replica group.
#[derive(Serialize, ToSchema)]
struct MemberStatus {
    /// The name of its site.
    name: String,
    /// `leader`, `follower`, `learner`, `rebuilding` or `down`.
    #[schema(example = "follower")]
    role: &'static str,
    /// Committed batches that its rows do not show yet.
    lag: u64,
    /// What a durable write takes there of late, in microseconds. Null: that was not measured.
    latency_us: Option<u64>,
    /// For how long it has been answering, in seconds.
    uptime_s: u64,
    /// How often it has stopped answering.
    crashes: u32,
    /// What went wrong there last, if that has not passed.
    problem: Option<String>,
}

impl MemberStatus {
    fn of(member: &MemberInfo) -> MemberStatus {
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

/// What is known of a site that is a member of replica groups.
#[derive(Serialize, ToSchema)]
pub(super) struct MemberMetrics {
    /// Its name.
    member: String,
    /// What it does in each of them.
    groups: Vec<Membership>,
}

/// A site in one replica group.
#[derive(Serialize, ToSchema)]
struct Membership {
    /// The group.
    group: String,
    #[serde(flatten)]
    member: MemberStatus,
}

impl MemberMetrics {
    /// Of the site of this name, if it is a member.
    pub(super) fn of(name: &str, groups: &[GroupInfo]) -> Option<MemberMetrics> {
        let membership = |group: &GroupInfo| {
            let member = group.members.iter().find(|member| member.name == name)?;
            Some(Membership { group: group.name.clone(), member: MemberStatus::of(member) })
        };
        let groups: Vec<Membership> = groups.iter().filter_map(membership).collect();
        (!groups.is_empty()).then(|| MemberMetrics { member: name.to_owned(), groups })
    }
}

/// The group of this name; without one, the only group.
///
/// # Errors
/// 404: there is none of this name; 409: there is none at all; 400: there are several.
pub(super) async fn choose(process: &dyn Process, name: Option<&str>) -> Result<GroupInfo, Failure> {
    let mut groups = process.groups().await;
    let found = match name {
        Some(name) => groups.iter().position(|group| group.name == name),
        None => (groups.len() == 1).then_some(0),
    };
    if let Some(at) = found {
        return Ok(groups.swap_remove(at));
    }
    let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    let hint = match names.is_empty() {
        true => "CREATE SITE … ENGINE quorum makes one.".to_owned(),
        false => format!("Name one as \"group\": {}.", names.join(", ")),
    };
    Err(match name {
        Some(name) => {
            let error = Error::new(ErrorKind::UndefinedObject, format!("replica group \"{name}\" does not exist"));
            Failure::with_status(StatusCode::NOT_FOUND, error.hint(hint))
        }
        None if names.is_empty() => {
            Error::new(ErrorKind::NotInPrerequisiteState, "there is no replica group").hint(hint).into()
        }
        None => Error::new(ErrorKind::InvalidParameterValue, "there are several replica groups").hint(hint).into(),
    })
}

/// How the election of a replica group's leader has ended.
#[derive(Serialize, ToSchema)]
pub(super) struct LeaderElection {
    /// The group.
    group: String,
    /// By which policy.
    #[schema(example = "seer")]
    policy: String,
    /// Who has led before. Null: nobody.
    before: Option<String>,
    /// Who leads now.
    leader: String,
    /// All members.
    candidates: Vec<MemberScore>,
}

/// What an election has found of a member.
#[derive(Serialize, ToSchema)]
struct MemberScore {
    /// Its name.
    member: String,
    /// Its score in words, or why it has none.
    score: String,
}

impl LeaderElection {
    pub(super) fn new(group: String, GroupElection { policy, before, leader, candidates }: GroupElection) -> Self {
        let candidates = candidates.into_iter().map(|(member, score)| MemberScore { member, score }).collect();
        LeaderElection { group, policy, before, leader, candidates }
    }
}

/// What a quorum is wanted for.
#[derive(Clone, Copy, Default, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Operation {
    #[default]
    Write,
    Read,
}

/// Which quorum is wanted.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct QuorumRequest {
    /// `write`, if nothing is said.
    operation: Operation,
    /// The replica group. It can be left out where there is one.
    group: Option<String>,
}

/// The members that an operation waits for.
#[derive(Serialize, ToSchema)]
pub(super) struct QuorumAnswer {
    /// The replica group.
    group: String,
    /// As it was asked.
    operation: Operation,
    /// How many members it takes. Any so many of `candidates` commit a write; a read needs the leader alone.
    quorum_size: usize,
    /// For a write, those that are the quickest now; for a read, the leader.
    quorum: Vec<String>,
    /// All members that count for commits, the quickest first.
    candidates: Vec<MemberStatus>,
}

/// Shows which members of a replica group a write or a read would wait for now. It changes nothing.
#[utoipa::path(
    post,
    path = "/select-quorum",
    request_body = Option<QuorumRequest>,
    responses(
        (status = 200, description = "The quorum", body = QuorumAnswer),
        (status = 404, description = "There is no such group", body = super::ErrorAnswer),
        (status = 409, description = "There is no group at all", body = super::ErrorAnswer),
        (status = "4XX", description = "The request is wrong", body = super::ErrorAnswer),
        (status = 503, description = "The group has no quorum now", body = super::ErrorAnswer),
    ),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn select_quorum(
    State(process): State<Arc<dyn Process>>,
    request: Request,
) -> Result<Json<QuorumAnswer>, Failure> {
    let QuorumRequest { operation, group } = body::optional(request).await?;
    let group = choose(&*process, group.as_deref()).await?;
    let mut voters: Vec<&MemberInfo> = group.members.iter().filter(|member| member.role.votes()).collect();
    voters.sort_by_key(|member| (member.latency.unwrap_or(Duration::MAX), member.lag));
    let quickest = voters.iter().take(group.commit_quorum).map(|member| member.name.clone());
    let (quorum_size, quorum): (usize, Vec<String>) = match operation {
        Operation::Write => (group.commit_quorum, quickest.collect()),
        Operation::Read => (1, group.leader.iter().cloned().collect()),
    };
    if quorum.len() < quorum_size.max(1) {
        let detail = group.problem.unwrap_or_else(|| format!("{} of {quorum_size} members are there.", quorum.len()));
        let error = Error::new(ErrorKind::SiteUnavailable, format!("replica group \"{}\" has no quorum", group.name));
        return Err(error.detail(detail).hint("/status shows what is wrong with its members.").into());
    }
    let candidates = voters.into_iter().map(MemberStatus::of).collect();
    Ok(Json(QuorumAnswer { group: group.name, operation, quorum_size, quorum, candidates }))
}

/// A metric: name, description, and what it is of a group or member, if that is known.
pub(super) type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const OF_GROUPS: [Metric<GroupInfo>; 4] = [
    ("atoll_group_up", "1 for a replica group that takes commits", |g| Some(g.problem.is_none().into())),
    ("atoll_group_spare_members", "Members that count for commits, beyond a quorum", |g| {
        let voters = g.members.iter().filter(|member| member.role.votes()).count();
        is_told(g).then_some(voters as f64 - g.commit_quorum as f64)
    }),
    ("atoll_group_elections_total", "Leaders that have begun to serve", |g| is_told(g).then_some(g.elections as f64)),
    ("atoll_group_batches_total", "Batches of the log that are committed", |g| {
        is_told(g).then_some(g.committed as f64)
    }),
];

const OF_MEMBERS: [Metric<MemberInfo>; 6] = [
    ("atoll_member_up", "1 for a member that answers and can be used", |m| {
        Some((m.role != Role::Down && !m.is_stuck()).into())
    }),
    ("atoll_member_stuck", "1 for a member that stores the log but fails to apply it", |m| Some(m.is_stuck().into())),
    ("atoll_member_leads", "1 for the member at which transactions run", |m| Some((m.role == Role::Leader).into())),
    ("atoll_member_lag_batches", "Committed batches that a member's rows do not show yet", |m| Some(m.lag as f64)),
    ("atoll_member_latency_seconds", "Time of a durable write at a member", |m| Some(m.latency?.as_secs_f64())),
    ("atoll_member_crashes_total", "How often a member has stopped answering", |m| Some(m.crashes.into())),
];

/// Whether a driver has told its figures. If not, they have no series: members would seem down, and counters to begin anew.
fn is_told(group: &GroupInfo) -> bool {
    group.epoch != 0
}

/// Figures of groups and members in Prometheus' text format. They are written as they are known now, so that what is gone leaves no series behind.
pub(super) fn write_metrics(groups: &[GroupInfo], out: &mut String) {
    let mut members = vec![];
    for group in groups.iter().filter(|group| is_told(group)) {
        let labels = |member: &MemberInfo| format!("{},{}", label("group", &group.name), label("member", &member.name));
        members.extend(group.members.iter().map(|member| (labels(member), member)));
    }
    let groups: Vec<_> = groups.iter().map(|group| (label("group", &group.name), group)).collect();
    write_series(&OF_GROUPS, &groups, out);
    write_series(&OF_MEMBERS, &members, out);
}

pub(super) fn write_series<T>(metrics: &[Metric<T>], all: &[(String, &T)], out: &mut String) {
    for (name, help, figure) in metrics.iter().filter(|_| !all.is_empty()) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a string does not fail.
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in all.iter().filter_map(|(labels, one)| Some((labels, figure(one)?))) {
            let _ = writeln!(out, "{name}{{{labels}}} {value}");
        }
    }
}

pub(super) fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}
