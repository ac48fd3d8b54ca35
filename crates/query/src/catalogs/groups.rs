//! Views of replica groups and their members, as reported by the task that drives each group's protocol.

use super::table::{Context, Declaration, async_table, optional_text, t, texts, time};
use crate::rows::number;
use atoll_model::{Row, Value};
use atoll_ports::group::{GroupInfo, MemberInfo};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table(
            "groups",
            "name:text members:text[] leader:text leader_since:timestamptz elections:int8 quorum:text \
             commit_quorum:int8 seal_quorum:int8 election:text epoch:int8 committed:int8 in_doubt:int8 problem:text",
            |Context { cluster, .. }| {
                async move { cluster.views().groups().await.into_iter().map(group).collect() }.boxed()
            },
        ),
        async_table(
            "group_members",
            "group_name:text member:text role:text stored:int8 applied:int8 lag:int8 latency_us:int8 uptime_s:int8 \
             crashes:int8 problem:text stuck:bool",
            |Context { cluster, .. }| {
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
