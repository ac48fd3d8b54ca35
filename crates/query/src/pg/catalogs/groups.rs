//! Views of replica groups and their members, as reported by the task that drives each group's protocol.

use super::table::{AsyncRowContext, SystemTableDefinition, async_table, optional_text, t, texts, time};
use crate::rows::number;
use atoll_model::{Row, Value};
use atoll_ports::group::{GroupInfo, MemberInfo};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<SystemTableDefinition> {
    vec![
        async_table(
            "groups",
            "name:t members:T leader:t leader_since:z elections:l quorum:t commit_quorum:l seal_quorum:l election:t epoch:l committed:l \
             in_doubt:l problem:t",
            |AsyncRowContext { cluster, .. }| {
                async move { cluster.views().groups().await.into_iter().map(group).collect() }.boxed()
            },
        ),
        async_table(
            "group_members",
            "group_name:t member:t role:t stored:l applied:l lag:l latency_us:l uptime_s:l crashes:l problem:t stuck:b",
            |AsyncRowContext { cluster, .. }| {
                let members = |GroupInfo { name, members, .. }| members.into_iter().map(move |x| member(&name, x));
                async move { cluster.views().groups().await.into_iter().flat_map(members).collect() }.boxed()
            },
        ),
    ]
}

fn group(x: GroupInfo) -> Row {
    vec![
        t(x.name),
        texts(x.members.into_iter().map(|member| member.name)),
        optional_text(x.leader),
        time(x.leader_since),
        number(x.elections),
        t(x.quorum),
        number(x.commit_quorum as u64),
        number(x.seal_quorum as u64),
        t(x.election),
        number(x.epoch),
        number(x.committed),
        number(x.in_doubt as u64),
        optional_text(x.problem),
    ]
}

fn member(group: &str, x: MemberInfo) -> Row {
    let is_stuck = x.is_stuck();
    vec![
        t(group),
        t(x.name),
        t(x.role.name()),
        number(x.stored),
        number(x.applied),
        number(x.lag),
        x.latency.map_or(Value::Null, |time| number(time.as_micros().try_into().unwrap_or(u64::MAX))),
        number(x.uptime.as_secs()),
        Value::Int8(x.crashes.into()),
        optional_text(x.problem),
        Value::Bool(is_stuck),
    ]
}
