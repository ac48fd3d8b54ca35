//! Checks whether a MySQL or MariaDB server, or an existing table on it, can be used in a replica group.
//!
//! The server must not use its own replication to follow another server. Stopped replication resumes when the server
//! restarts, so a configured source is treated like an active one. MariaDB shows every user whether replication is
//! running, but shows configured sources only with `REPLICA MONITOR`. MySQL shows neither without `REPLICATION CLIENT`.
//!
//! Invariant: the checks change nothing on the server. Checking a suitable server takes two statements.

use super::connection::Flavor;
use super::layout::{Layout, literal, quote};
use super::shared::SharedSite;
use super::site_connection::SiteConnection;
use super::values::{column_string, column_u64};
use crate::site::member::{self, UnmetRequirement};
use atoll_model::{ErrorKind, Result};
use mysql_async::Row;
use std::collections::HashMap;
use std::sync::atomic::Ordering;

/// The variables to check. No server has all of them.
const VARIABLES: &str = "'read_only', 'super_read_only', 'transaction_read_only', 'tx_read_only', 'innodb_read_only', \
'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog', 'wsrep_on', 'group_replication_group_name'";

/// The server's global variables, by name.
struct Variables(HashMap<String, String>);

impl Variables {
    async fn fetch(conn: &SiteConnection) -> Result<Self> {
        let sql = match conn.flavor {
            Flavor::MySql => format!("SHOW GLOBAL VARIABLES WHERE Variable_name IN ({VARIABLES})"),
            Flavor::MariaDb => format!(
                "SELECT * FROM information_schema.GLOBAL_VARIABLES WHERE VARIABLE_NAME IN ({VARIABLES}) \
                 UNION ALL SELECT * FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'slaves_running'"
            ),
        };
        let rows = conn.query_text(&sql).await?;
        Ok(Variables(rows.iter().map(|row| (column_string(row, 0).to_lowercase(), column_string(row, 1))).collect()))
    }

    /// Returns a variable's value, or an empty string if the server does not have it.
    fn value(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn is_set(&self, name: &str) -> bool {
        !matches!(self.value(name), "" | "0" | "OFF")
    }
}

/// Checks that the server accepts writes, flushes commits, and does not replicate from another server.
pub(super) async fn check_server(site: &SharedSite) -> Result<()> {
    let conn = site.control("").await?;
    let variables = Variables::fetch(&conn).await?;
    let mut problems = replication_problems(&conn, &variables).await?;
    problems.extend(cluster_problems(&variables));
    problems.extend(read_only_problems(&variables));
    problems.extend(durability_problems(conn.flavor, &variables));
    drop(conn);
    // Close idle connections. A session keeps its initial privileges and access mode, so it would still fail the check
    // after the administrator has fixed the problem.
    if !problems.is_empty() {
        site.control.close_idle();
    }
    if variables.is_set("transaction_read_only") || variables.is_set("tx_read_only") {
        site.pool.close_idle();
    }
    member::check_server_requirements(&site.name, &problems)
}

/// Reads `max_allowed_packet`. If it has changed, the site's pools replace their connections.
pub(super) async fn packet_limit(site: &SharedSite) -> Result<Option<usize>> {
    let conn = site.control("").await?;
    let rows = conn.query_text("SELECT @@global.max_allowed_packet").await?;
    let limit = rows.first().and_then(|row| usize::try_from(column_u64(row, 0)).ok());
    if let Some(limit) = limit {
        conn.packet_limit.store(limit, Ordering::Relaxed);
    }
    Ok(limit)
}

/// Reports each replication source of the server.
async fn replication_problems(conn: &SiteConnection, variables: &Variables) -> Result<Vec<UnmetRequirement>> {
    let sql = match conn.flavor {
        Flavor::MariaDb => "SHOW ALL REPLICAS STATUS",
        Flavor::MySql => "SHOW REPLICA STATUS",
    };
    match (conn.query_text(sql).await, conn.flavor) {
        (Ok(rows), flavor) => Ok(rows.iter().map(|row| source_problem(flavor, row)).collect()),
        (Err(error), _) if error.kind() != ErrorKind::InsufficientPrivilege => Err(error),
        (Err(_), Flavor::MariaDb) if variables.is_set("slaves_running") => {
            // Once the privilege is granted, the next check can name any remaining replication connections.
            let statements = format!(
                "STOP ALL REPLICAS; RESET REPLICA ALL; {}",
                grant_statement(conn, "REPLICA MONITOR ON *.*").await?
            );
            Ok(vec![UnmetRequirement::new("it replicates from another server").with_fix(statements)])
        }
        (Err(_), Flavor::MariaDb) => Ok(vec![]),
        (Err(_), Flavor::MySql) => {
            let problem = UnmetRequirement::new(
                "the site's user is not permitted to check whether it replicates from another server",
            );
            Ok(vec![problem.with_fix(grant_statement(conn, "REPLICATION CLIENT ON *.*").await?)])
        }
    }
}

fn source_problem(flavor: Flavor, row: &Row) -> UnmetRequirement {
    // Look columns up by name, because their positions differ between versions.
    let cell = |name: &str| {
        let position = row.columns_ref().iter().position(|column| column.name_str() == name);
        position.map(|position| column_string(row, position)).unwrap_or_default()
    };
    let (host, port, statements) = match flavor {
        Flavor::MariaDb => {
            let name = literal(&cell("Connection_name"));
            (cell("Master_Host"), cell("Master_Port"), format!("STOP REPLICA {name}; RESET REPLICA {name} ALL"))
        }
        Flavor::MySql => {
            let channel = format!("FOR CHANNEL {}", literal(&cell("Channel_Name")));
            (cell("Source_Host"), cell("Source_Port"), format!("STOP REPLICA {channel}; RESET REPLICA ALL {channel}"))
        }
    };
    UnmetRequirement::new(format!("it replicates from {host}:{port}")).with_fix(statements)
}

fn cluster_problems(variables: &Variables) -> Vec<UnmetRequirement> {
    let mut problems = vec![];
    if variables.is_set("wsrep_on") {
        problems.push(UnmetRequirement::new("it is a node of a Galera cluster").with_setting("wsrep_on", "OFF"));
    }
    if variables.is_set("group_replication_group_name") {
        let problem = UnmetRequirement::new("it is set up for Group Replication");
        problems.push(
            problem.with_fix("STOP GROUP_REPLICATION; SET GLOBAL read_only = OFF; UNINSTALL PLUGIN group_replication"),
        );
    }
    problems
}

/// Reports read-only settings. `read_only` is reported even if Atoll's user can write despite it, because such a server
/// does not list its prepared transactions.
fn read_only_problems(variables: &Variables) -> Vec<UnmetRequirement> {
    let names = ["super_read_only", "read_only", "transaction_read_only", "tx_read_only", "innodb_read_only"];
    let problem = |name: &str| {
        let problem = UnmetRequirement::new(format!("it is read-only ({name})"));
        // `innodb_read_only` cannot be changed while the server is running.
        if name == "innodb_read_only" {
            problem.with_setting(name, "OFF")
        } else {
            fix_by_global_variable(problem, name, "OFF")
        }
    };
    names.into_iter().filter(|name| variables.is_set(name)).map(problem).collect()
}

fn durability_problems(flavor: Flavor, variables: &Variables) -> Vec<UnmetRequirement> {
    const REDO: &str = "innodb_flush_log_at_trx_commit";
    if flavor == Flavor::MariaDb && variables.value(REDO) == "3" {
        return vec![];
    }
    // With a binary log, InnoDB flushes only the prepare record. Crash recovery commits a transaction only if it is in
    // the binary log.
    let flush_settings = [Some(REDO), variables.is_set("log_bin").then_some("sync_binlog")];
    let problem = |name: &str| {
        fix_by_global_variable(
            UnmetRequirement::new(format!("it does not flush its commits ({name} = {})", variables.value(name))),
            name,
            "1",
        )
    };
    flush_settings.into_iter().flatten().filter(|name| variables.value(name) != "1").map(problem).collect()
}

/// Adds a fix that sets a global variable, both now and in the configuration.
fn fix_by_global_variable(problem: UnmetRequirement, name: &str, value: &str) -> UnmetRequirement {
    // MariaDB's startup option has a different name from the variable.
    let option = if name == "tx_read_only" { "transaction_read_only" } else { name };
    problem.with_fix(format!("SET GLOBAL {name} = {value}")).with_setting(option, value)
}

/// Returns the statement that grants a privilege to Atoll's user.
async fn grant_statement(conn: &SiteConnection, privilege: &str) -> Result<String> {
    let account =
        conn.query_text("SELECT CURRENT_USER()").await?.first().map(|row| column_string(row, 0)).unwrap_or_default();
    let (user, host) = account.rsplit_once('@').unwrap_or((&account, "%"));
    Ok(format!("GRANT {privilege} TO {}@{}", quote(user), quote(host)))
}

/// Checks that a table has no triggers or foreign keys. Foreign keys of tables on which the user has no privileges are
/// not detected.
pub(super) async fn check_table(site: &SharedSite, layout: &Layout) -> Result<()> {
    let conn = site.control("").await?;
    let mut problems = trigger_problems(&conn, layout).await?;
    let from = table_condition(layout, "TABLE_SCHEMA", "TABLE_NAME");
    let to = table_condition(layout, "REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME");
    let sql = format!(
        "SELECT DISTINCT TABLE_SCHEMA, TABLE_NAME, CONSTRAINT_NAME, {from} FROM information_schema.KEY_COLUMN_USAGE \
         WHERE REFERENCED_TABLE_NAME IS NOT NULL AND ({from} OR {to}) ORDER BY 1, 2, 3"
    );
    for row in conn.query_text(&sql).await? {
        let [schema, table, name] = [0, 1, 2].map(|position| quote(&column_string(&row, position)));
        let description = match column_u64(&row, 3) {
            0 => format!("foreign key {name} of {schema}.{table} refers to it"),
            _ => format!("it has foreign key {name}"),
        };
        problems.push(
            UnmetRequirement::new(description)
                .with_fix(format!("ALTER TABLE {schema}.{table} DROP FOREIGN KEY {name}")),
        );
    }
    member::check_table_requirements(&site.name, &layout.relation, &problems)
}

/// Returns true if the table may have triggers, or if a foreign key refers to it.
pub(super) async fn has_dependents(site: &SharedSite, layout: &Layout) -> Result<bool> {
    let conn = site.control("").await?;
    let to = table_condition(layout, "REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME");
    let sql = format!("SELECT 1 FROM information_schema.KEY_COLUMN_USAGE WHERE {to}");
    Ok(!trigger_problems(&conn, layout).await?.is_empty() || !conn.query_text(&sql).await?.is_empty())
}

async fn trigger_problems(conn: &SiteConnection, layout: &Layout) -> Result<Vec<UnmetRequirement>> {
    // MariaDB lists triggers to any user who may write to the table.
    if conn.flavor == Flavor::MySql && !can_list_triggers(conn, layout).await? {
        let problem = UnmetRequirement::new("the site's user is not permitted to check whether it has triggers");
        return Ok(vec![problem.with_fix(grant_statement(conn, &format!("TRIGGER ON {}", layout.relation)).await?)]);
    }
    let sql = format!(
        "SELECT TRIGGER_NAME FROM information_schema.TRIGGERS WHERE {} ORDER BY 1",
        table_condition(layout, "EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE")
    );
    let problem = |row: &Row| {
        let name = quote(&column_string(row, 0));
        UnmetRequirement::new(format!("it has trigger {name}"))
            .with_fix(format!("DROP TRIGGER {}.{name}", quote(&layout.schema)))
    };
    Ok(conn.query_text(&sql).await?.iter().map(problem).collect())
}

/// Returns true if the user has been granted `TRIGGER` directly. Without it, MySQL silently lists no triggers.
async fn can_list_triggers(conn: &SiteConnection, layout: &Layout) -> Result<bool> {
    let granted = "PRIVILEGE_TYPE = 'TRIGGER' AND REPLACE(GRANTEE, '''', '') = REPLACE(CURRENT_USER(), '''', '')";
    // Avoid a derived table. To push the condition down, MySQL would print it with quote escapes that it cannot parse
    // in the session's SQL mode.
    let sql = format!(
        "SELECT 1 FROM information_schema.USER_PRIVILEGES WHERE {granted} \
         UNION ALL SELECT 1 FROM information_schema.SCHEMA_PRIVILEGES WHERE {granted} AND {} LIKE TABLE_SCHEMA ESCAPE '\\' \
         UNION ALL SELECT 1 FROM information_schema.TABLE_PRIVILEGES WHERE {granted} AND {}",
        literal(&layout.schema),
        table_condition(layout, "TABLE_SCHEMA", "TABLE_NAME")
    );
    Ok(!conn.query_text(&sql).await?.is_empty())
}

/// Returns a condition that two `information_schema` columns name the table. It adds a binary comparison, because
/// MariaDB ignores case there even if table names are case-sensitive.
fn table_condition(layout: &Layout, schema: &str, name: &str) -> String {
    let equals = |column: &str, text: &str| {
        let text = literal(text);
        format!("{column} = {text} AND (@@lower_case_table_names > 0 OR CAST({column} AS BINARY) = {text})")
    };
    format!("({} AND {})", equals(schema, &layout.schema), equals(name, &layout.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::name::SiteName;

    #[test]
    fn rejects_galera_and_group_replication_nodes() {
        for (name, value, is_rejected) in [
            ("wsrep_on", "ON", true),
            ("wsrep_on", "OFF", false),
            ("group_replication_group_name", "8a94f357-aab4-11df-86ab-c80aa9429562", true),
            ("group_replication_group_name", "", false),
        ] {
            let problems = cluster_problems(&Variables([(name.to_owned(), value.to_owned())].into()));
            assert_eq!(
                member::check_server_requirements(&SiteName("s".into()), &problems).is_err(),
                is_rejected,
                "{name} = {value}"
            );
        }
    }
}
