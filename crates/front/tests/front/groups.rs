//! Tests of how the HTTP API presents the state of replica groups.

use crate::http::{JSON, request_json, start_front_with_process};
use crate::request::request;
use atoll_front::{Limits, Process};
use atoll_macros::dyn_async;
use atoll_model::{Result, SiteId};
use atoll_ports::group::{GroupElection, GroupInfo, MemberInfo, Role};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// A standalone server with the given replica groups.
struct ProcessWithGroups(Vec<GroupInfo>);

#[dyn_async]
impl Process for ProcessWithGroups {
    async fn status(&self) -> Value {
        json!({ "tables": 1 })
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        self.0.clone()
    }

    async fn elect_leader(&self, _group: &str, policy: Option<&str>) -> Result<GroupElection> {
        let candidates = vec![("m1".into(), "is down".into())];
        Ok(GroupElection {
            policy: policy.unwrap_or("seer").into(),
            previous_leader: None,
            leader: "m3".into(),
            candidates,
        })
    }
}

/// Returns a group whose first member is down and whose leader is not the fastest member.
fn shop() -> GroupInfo {
    let member = |name: &str, role, micros: Option<u64>| MemberInfo {
        name: name.into(),
        role,
        problem: None,
        stored: 9,
        applied: 7,
        lag: 2,
        latency: micros.map(Duration::from_micros),
        uptime: Duration::from_secs(5),
        crashes: 1,
    };
    GroupInfo {
        site: SiteId(9),
        name: "shop".into(),
        problem: None,
        leader: Some("m2".into()),
        leader_since: Some(86_400_000_000),
        elections: 2,
        epoch: 1,
        committed: 9,
        quorum: "cabinet".into(),
        commit_quorum: 2,
        seal_quorum: 3,
        election: "seer".into(),
        in_doubt: 0,
        members: vec![
            member("m1", Role::Down, Some(1)),
            member("m2", Role::Leader, Some(900)),
            member("m3", Role::Follower, None),
            member("m4", Role::Follower, Some(500)),
        ],
    }
}

#[tokio::test]
async fn group_name_is_optional_with_one_group() {
    let (front, _fake) = start_front_with_process(Limits::default(), Arc::new(ProcessWithGroups(vec![shop()]))).await;
    let (_, status) = request_json(&front, "GET", "/status", &[], "").await;
    let fields = ["tables", "current_master", "master_is_original", "replicas"].map(|field| &status[field]);
    assert_eq!(json!(fields), json!([1, "m2", false, ["m1", "m3", "m4"]]));
    assert_eq!(status["groups"][0]["leader_since"], "1970-01-02T00:00:00+00:00");

    for (body, quorum) in [("{}", json!(["m4", "m2"])), (r#"{"operation":"read"}"#, json!(["m2"]))] {
        let (_, response) = request_json(&front, "POST", "/select-quorum", &[JSON], body).await;
        assert_eq!(
            (&response["quorum"], &response["candidates"][2]["latency_us"]),
            (&quorum, &Value::Null),
            "{response}"
        );
    }
    let elected = json!({
        "group": "shop", "policy": "bully", "before": null, "leader": "m3", "candidates": [{ "member": "m1", "score": "is down" }],
    });
    assert_eq!(request_json(&front, "POST", "/elect-leader", &[JSON], r#"{"policy":"bully"}"#).await, (200, elected));

    let member = json!({ "member": "m4", "groups": [{
        "group": "shop", "name": "m4", "role": "follower", "lag": 2, "latency_us": 500, "uptime_s": 5, "crashes": 1, "problem": null,
    }] });
    assert_eq!(request_json(&front, "GET", "/metrics/m4", &[], "").await, (200, member));
    let (code, unknown) = request_json(&front, "GET", "/metrics/m5", &[], "").await;
    assert!(code == 404 && unknown["hint"].to_string().contains("m1, m2, m3, m4"), "{unknown}");
}

#[tokio::test]
async fn member_that_fails_to_apply_log_is_not_up() {
    let mut group = shop();
    group.members[2].problem = Some("a row is too large for site \"m3\"".into());
    let (front, _fake) = start_front_with_process(Limits::default(), Arc::new(ProcessWithGroups(vec![group]))).await;
    let (_, text) = request(front.http_addr(), "GET", "/metrics", &[], "").await;
    for line in [
        r#"atoll_member_up{group="shop",member="m3"} 0"#,
        r#"atoll_member_stuck{group="shop",member="m3"} 1"#,
        r#"atoll_member_stuck{group="shop",member="m4"} 0"#,
    ] {
        assert!(text.lines().any(|actual| actual == line), "no {line} in\n{text}");
    }
}

#[tokio::test]
async fn handles_unresponsive_group_among_several() {
    let problem = Some("its driver does not answer".into());
    let members = shop().members.into_iter().map(|member| MemberInfo { role: Role::Down, ..member }).collect();
    let unresponsive = GroupInfo { name: "a \"b\"".into(), problem, leader: None, epoch: 0, members, ..shop() };
    let (front, _fake) =
        start_front_with_process(Limits::default(), Arc::new(ProcessWithGroups(vec![shop(), unresponsive]))).await;
    for (path, body, code) in [
        ("/select-quorum", "{}", 400),
        ("/select-quorum", r#"{"group":"shop"}"#, 200),
        ("/select-quorum", r#"{"group":"shop","operation":"erase"}"#, 422),
        ("/select-quorum", r#"{"group":"a \"b\""}"#, 503),
        ("/select-quorum", r#"{"group":"none"}"#, 404),
        ("/elect-leader", "{}", 400),
        ("/elect-leader", r#"{"group":"shop"}"#, 200),
        ("/elect-leader", r#"{"group":"none"}"#, 404),
    ] {
        let (status, response) = request_json(&front, "POST", path, &[JSON], body).await;
        assert_eq!(status, code, "{path} {body}: {response}");
    }
    assert_eq!(request_json(&front, "POST", "/select-quorum", &["Host: evil.example"], "").await.0, 401);

    let (_, text) = request(front.http_addr(), "GET", "/metrics", &[], "").await;
    for line in [
        r#"atoll_group_up{group="shop"} 1"#,
        r#"atoll_group_up{group="a \"b\""} 0"#,
        r#"atoll_group_spare_members{group="shop"} 1"#,
        "# TYPE atoll_group_elections_total counter",
        r#"atoll_member_up{group="shop",member="m1"} 0"#,
        r#"atoll_member_leads{group="shop",member="m2"} 1"#,
        r#"atoll_member_latency_seconds{group="shop",member="m4"} 0.0005"#,
    ] {
        assert!(text.lines().any(|actual| actual == line), "no {line} in\n{text}");
    }
    for unknown in
        [r#"elections_total{group="a"#, r#"member_up{group="a"#, r#"latency_seconds{group="shop",member="m3"}"#]
    {
        assert!(!text.contains(unknown), "{unknown} in\n{text}");
    }
}
