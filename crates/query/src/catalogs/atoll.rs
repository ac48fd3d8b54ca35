//! The `atoll.*` views of sites, tables, fragments, replicas and their activity.

use super::class::table_size;
use super::show_create::endpoint_ddl;
use super::table::{Declaration, b, o, optional_float, optional_text, t, table};
use crate::rows::number;
use crate::system::definitions as def;
use atoll_model::{ClusterSetting, ClusterSettings, Endpoint, ErrorKind, Fragmentation, KeySource, Returns, Value};
use std::collections::BTreeSet;

pub(super) fn tables() -> Vec<Declaration> {
    let mut tables = vec![
        table("sites", "site_id:int8 name:text engine:text node:int8 fragments:int8", |s| {
            s.catalog
                .sites()
                .values()
                .chain(s.catalog.services().values())
                .map(|site| {
                    let fragment_count = s
                        .catalog
                        .tables()
                        .values()
                        .flat_map(|x| &x.fragments)
                        .filter(|f| f.all_replicas().any(|replica_site| replica_site == site.id))
                        .count();
                    let node = site.node().map_or(Value::Null, |node| Value::Int8(node.0.into()));
                    vec![o(site.id.0), t(&site.name), t(site.engine.name()), node, Value::Int8(fragment_count as i64)]
                })
                .collect()
        }),
        table(
            "tables",
            "table_id:int8 name:text fragmentation:text fragments:int8 replication:text rows:int8 bytes:int8 \
             on_replica_down:text",
            |s| {
                s.catalog
                    .tables()
                    .values()
                    .map(|x| {
                        let (rows, bytes, _) = table_size(s, x);
                        let fragmentation = match &x.fragmentation {
                            Fragmentation::None => "none".into(),
                            Fragmentation::Regional(columns) => {
                                format!("region ({})", x.column_names(columns).join(", "))
                            }
                            Fragmentation::Derived { parent, .. } => {
                                format!("as {}", s.catalog.tables().get(parent).map_or("?", |p| p.name.as_str()))
                            }
                            _ => def::partition_key(x, None).unwrap_or_default().to_lowercase(),
                        };
                        vec![
                            o(x.id.0),
                            t(s.catalog.display_name(&x.name)),
                            t(fragmentation),
                            Value::Int8(x.fragments.len() as i64),
                            t(def::replication(s.catalog, x).name()),
                            Value::Int8(rows),
                            Value::Int8(bytes),
                            t(x.on_replica_down.name()),
                        ]
                    })
                    .collect()
            },
        ),
        table("table_names", "table_id:int8 name:text database:text schema_name:text relation:text", |s| {
            let rows = s.catalog.tables().values().map(|x| {
                let schema = x.name.schema();
                vec![
                    o(x.id.0),
                    t(s.catalog.display_name(&x.name)),
                    t(s.catalog.databases().name_of(s.catalog.schemas().database_of(schema))),
                    t(x.name.system_name().map_or(s.catalog.schemas().name_of(schema), |_| super::table::ATOLL)),
                    t(x.name.system_name().unwrap_or(x.name.as_str())),
                ]
            });
            rows.collect()
        }),
        super::fragments::definition(),
        super::segments::definition(),
        table("replicas", "fragment_id:int8 table_name:text fragment:text site:text state:text", |s| {
            let mut rows = vec![];
            for x in s.catalog.tables().values() {
                for f in &x.fragments {
                    for id in f.all_replicas() {
                        let site = s.catalog.sites().get(&id).map(|site| site.name.clone());
                        let state = match () {
                            () if f.replicas.contains(&id) && f.lost => "lost",
                            () if f.replicas.contains(&id) => "serving",
                            () if f.joining.contains_key(&id) => "joining",
                            () => "behind",
                        };
                        rows.push(vec![
                            o(f.id.0),
                            t(s.catalog.display_name(&x.name)),
                            t(&f.name),
                            optional_text(site),
                            t(state),
                        ]);
                    }
                }
            }
            rows
        }),
        table("site_states", "site:text state:text", |s| {
            let state = |id| if s.cluster.sites().is_down(id) { "down" } else { "up" };
            s.catalog.sites().values().map(|site| vec![t(&site.name), t(state(site.id))]).collect()
        }),
        table("replica_uses", "fragment_id:int8 site:text reads:int8 writes:int8", |s| {
            let fragments = s.catalog.tables().values().flat_map(|x| &x.fragments);
            let row = |(fragment, site)| {
                let [reads, writes] = s.session.replica_usage(fragment, site);
                vec![o(fragment.0), t(s.catalog.sites().name_of(site)), number(reads), number(writes)]
            };
            fragments.flat_map(|f| f.all_replicas().map(|site| (f.id, site))).map(row).collect()
        }),
        table("indexes", "table_name:text name:text columns:text[] is_unique:bool", |s| {
            let mut rows = vec![];
            for x in s.catalog.tables().values() {
                for i in x.declared_indexes() {
                    let definition = x.new_index(i).declared();
                    let columns = definition.keys.iter().map(|key| match &key.source {
                        KeySource::Column(text) | KeySource::Expression { text, .. } => t(text),
                    });
                    let columns = Value::Array(columns.collect());
                    rows.push(vec![t(s.catalog.display_name(&x.name)), t(&i.name), columns, b(definition.unique)]);
                }
            }
            rows
        }),
        table(
            "endpoints",
            "endpoint_id:int8 method:text path:text returns:text status:int8 owner:text definition:text \
             parameters:text[] calls:int8 failed:int8 p95_ms:float8 disabled_reason:text",
            |s| {
                let row = |endpoint: &Endpoint| {
                    let definition = &endpoint.definition;
                    let parameters: BTreeSet<_> =
                        definition.statements.iter().flat_map(|statement| &statement.parameters).collect();
                    let requests = s.session.endpoint_stats(endpoint.id);
                    vec![
                        o(endpoint.id.0),
                        t(definition.method.name()),
                        t(&definition.path),
                        t(match definition.returns {
                            Returns::Rows => "rows",
                            Returns::Row => "row",
                            Returns::Blob => "blob",
                        }),
                        definition.status.map_or(Value::Null, |status| Value::Int8(status.into())),
                        t(s.catalog.security().owner_of(endpoint.id)),
                        t(endpoint_ddl(definition)),
                        Value::Array(parameters.into_iter().map(t).collect()),
                        number(requests.calls),
                        number(requests.failed),
                        optional_float(requests.p95_ms()),
                        s.catalog.routes().disabled_reason(endpoint).map_or(Value::Null, t),
                    ]
                };
                s.catalog.endpoints().values().map(|endpoint| row(endpoint)).collect()
            },
        ),
        table("cluster_settings", "name:text value:text default_value:text description:text", |s| {
            let row = |setting: ClusterSetting| {
                let value = setting.get(s.catalog.cluster_settings());
                let default = setting.get(&ClusterSettings::NEW_CLUSTER);
                vec![t(setting.name), t(value), t(default), t(setting.description)]
            };
            ClusterSetting::ALL.into_iter().map(row).collect()
        }),
        table("error_codes", "code:text sqlstate:text", |_| {
            ErrorKind::ALL.iter().map(|k| vec![t(k.code()), t(k.sqlstate())]).collect()
        }),
    ];
    tables.extend(super::transactions::tables());
    tables.extend(super::groups::tables());
    tables.extend(super::leaderless::tables());
    tables.push(super::maps::table());
    tables.push(super::moves::table());
    tables.push(super::moves::layout_changes());
    tables.push(super::nodes::table());
    tables.push(super::under_replicated::table());
    tables
}
