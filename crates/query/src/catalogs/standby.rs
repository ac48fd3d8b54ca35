//! `atoll.standby`, which has the cluster's role and its progress as a standby, and `atoll.standby_omissions`, which
//! lists what the change log does not carry to a standby.
//!
//! Invariant: only superusers see the names of objects, and errors, which may quote a value.

use super::table::{Context, Declaration, async_table, optional_float, optional_text, t, time};
use crate::subscriptions;
use atoll_model::{Catalog, Row, Table, Value, clock};
use atoll_ports::standby::ReplayStatus;
use futures::FutureExt as _;

const STATUS: &str = "state:text repository:text delay_seconds:float8 lag_seconds:float8 applied_until:timestamptz \
    last_commit_at:timestamptz position:text leaderless_as_of:timestamptz problem:text";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table("standby", STATUS, |cx| status(cx).boxed()),
        async_table("standby_omissions", "kind:text name:text effect:text", |cx| omissions(cx).boxed()),
    ]
}

async fn status(cx: Context<'_>) -> Vec<Row> {
    let catalog = cx.cluster.catalog();
    let Some(standby) = catalog.standby() else {
        return vec![std::iter::once(t("primary")).chain(std::iter::repeat_n(Value::Null, 8)).collect()];
    };
    let loaded = ReplayStatus::load(&**cx.cluster).await;
    let is_copying = standby.phase.follows() && loaded.as_ref().is_ok_and(|status| status.applied.is_none());
    let ReplayStatus { applied, problem } =
        loaded.unwrap_or_else(|error| ReplayStatus { applied: None, problem: Some(error.message().to_owned()) });
    let applied_until = applied.map(|own| own.position.stamp.time);
    let has_leaderless = catalog.tables().values().any(|table| table.leaderless().is_some());
    let is_superuser = cx.rights.roles().is_superuser(cx.user);
    let hidden = || "<insufficient privilege>".to_owned();
    vec![vec![
        t(if is_copying { "copying" } else { standby.phase.name() }),
        optional_text(catalog.standby_repository().filter(|_| is_superuser).map(|own| own.name.clone())),
        optional_float(Some(standby.options.delay.as_secs_f64())),
        optional_float(applied_until.map(|until| (clock::now() - until).max(0) as f64 / 1e6)),
        time(applied_until),
        time(applied.and_then(|own| own.last_commit)),
        optional_text(applied.map(|own| own.position.stamp.to_string())),
        time(applied.and_then(|own| own.leaderless_as_of).filter(|_| has_leaderless)),
        optional_text(problem.map(|text| if is_superuser { text } else { hidden() })),
    ]]
}

async fn omissions(cx: Context<'_>) -> Vec<Row> {
    if !cx.rights.roles().is_superuser(cx.user) {
        return vec![];
    }
    let catalog = cx.cluster.catalog();
    let row = |kind: &str, name: &str, effect: &str| vec![t(kind), t(name), t(effect)];
    let mut rows = vec![];
    for table in catalog.tables().values() {
        if let Some((kind, effect)) = table_omission(&catalog, table) {
            rows.push(row(kind, &catalog.display_name(&table.name), effect));
        }
    }
    for feed in catalog.changefeeds().values() {
        rows.push(row("changefeed", &feed.name, "A standby does not have it. Create it again after a promotion."));
    }
    for (_, name) in subscriptions::list(&catalog) {
        rows.push(row("subscription", &name, "A standby has its tables, but not its connection string."));
    }
    if catalog.logging().stream().is_some() {
        let effect = "A standby does not have it. Its reader must copy the tables again after a promotion.";
        match cx.cluster.slots().list().await {
            Ok(slots) => rows.extend(slots.iter().map(|slot| row("replication slot", &slot.definition.name, effect))),
            Err(_) => rows.push(vec![t("replication slot"), Value::Null, t(effect)]),
        }
    }
    if catalog.host_rules().is_some() && !catalog.is_standby() {
        rows.push(vec![t("host rules"), Value::Null, t("A standby has its own. Set them there too.")]);
    }
    rows
}

/// Returns the kind of a table whose changes the log may lack, and the effect on a standby.
fn table_omission(catalog: &Catalog, table: &Table) -> Option<(&'static str, &'static str)> {
    if catalog.schemas().is_temporary(table.name.schema()) {
        None
    } else if table.leaderless().is_some() {
        Some(("leaderless table", "A standby has the rows of the last backup."))
    } else if catalog.topics().broker_topic(table.id).is_some() {
        Some(("Kafka topic", "Its events stay on the broker. A standby needs its own Kafka site."))
    } else if table.fragments.iter().any(|fragment| !fragment.adopted.is_empty()) {
        Some(("adopted table", "A standby lacks the writes that bypass Atoll."))
    } else {
        None
    }
}
