//! Checks whether a MySQL or MariaDB server, or an adopted table on it, can be used in a replica group.
//!
//! Stopped replication resumes when the server restarts, so a configured source is treated like an active one. MariaDB
//! shows every user whether replication is running, but shows configured sources only with `REPLICA MONITOR`. MySQL
//! shows neither without `REPLICATION CLIENT`.
//!
//! Invariant: the checks change nothing on the server. Checking a suitable server takes two statements.

use super::connection::Flavor;
use super::layout::{Layout, literal, quote};
use super::link::Link;
use super::site::Shared;
use super::values::{number, string};
use crate::site::member::{self, Flaw};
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
    async fn ask(link: &Link) -> Result<Self> {
        let sql = match link.flavor {
            Flavor::MySql => format!("SHOW GLOBAL VARIABLES WHERE Variable_name IN ({VARIABLES})"),
            Flavor::MariaDb => format!(
                "SELECT * FROM information_schema.GLOBAL_VARIABLES WHERE VARIABLE_NAME IN ({VARIABLES}) \
                 UNION ALL SELECT * FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'slaves_running'"
            ),
        };
        let rows = link.text(&sql).await?;
        Ok(Variables(rows.iter().map(|row| (string(row, 0).to_lowercase(), string(row, 1))).collect()))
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
pub(super) async fn check_server(site: &Shared) -> Result<()> {
    let link = site.control("").await?;
    let variables = Variables::ask(&link).await?;
    let mut flaws = of_sources(&link, &variables).await?;
    flaws.extend(of_clusters(&variables));
    flaws.extend(of_writing(&variables));
    flaws.extend(of_flushing(link.flavor, &variables));
    drop(link);
    // Close idle connections. A session keeps its initial privileges and access mode, so it would not see the fix.
    if !flaws.is_empty() {
        site.control.close_idle();
    }
    if variables.is_set("transaction_read_only") || variables.is_set("tx_read_only") {
        site.pool.close_idle();
    }
    member::judge_server(&site.name, &flaws)
}

/// Reads `max_allowed_packet`. If it has changed, the site's pools replace their connections.
pub(super) async fn packet_limit(site: &Shared) -> Result<Option<usize>> {
    let link = site.control("").await?;
    let rows = link.text("SELECT @@global.max_allowed_packet").await?;
    let limit = rows.first().and_then(|row| usize::try_from(number(row, 0)).ok());
    if let Some(limit) = limit {
        link.packet_limit.store(limit, Ordering::Relaxed);
    }
    Ok(limit)
}

/// Reports each replication source of the server.
async fn of_sources(link: &Link, variables: &Variables) -> Result<Vec<Flaw>> {
    let sql = match link.flavor {
        Flavor::MariaDb => "SHOW ALL REPLICAS STATUS",
        Flavor::MySql => "SHOW REPLICA STATUS",
    };
    match (link.text(sql).await, link.flavor) {
        (Ok(rows), flavor) => Ok(rows.iter().map(|row| of_source(flavor, row)).collect()),
        (Err(error), _) if error.kind() != ErrorKind::InsufficientPrivilege => Err(error),
        (Err(_), Flavor::MariaDb) if variables.is_set("slaves_running") => {
            // Once the privilege is granted, the next check can name any remaining replication connections.
            let statements =
                format!("STOP ALL REPLICAS; RESET REPLICA ALL; {}", grant(link, "REPLICA MONITOR ON *.*").await?);
            Ok(vec![Flaw::new("it replicates from another server").run(statements)])
        }
        (Err(_), Flavor::MariaDb) => Ok(vec![]),
        (Err(_), Flavor::MySql) => {
            let flaw = Flaw::new("the site's user is not permitted to check whether it replicates from another server");
            Ok(vec![flaw.run(grant(link, "REPLICATION CLIENT ON *.*").await?)])
        }
    }
}

fn of_source(flavor: Flavor, row: &Row) -> Flaw {
    // Look columns up by name, because their positions differ between versions.
    let cell = |name: &str| {
        let at = row.columns_ref().iter().position(|column| column.name_str() == name);
        at.map(|at| string(row, at)).unwrap_or_default()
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
    Flaw::new(format!("it replicates from {host}:{port}")).run(statements)
}

fn of_clusters(variables: &Variables) -> Vec<Flaw> {
    let mut flaws = vec![];
    if variables.is_set("wsrep_on") {
        flaws.push(Flaw::new("it is a node of a Galera cluster").configure("wsrep_on", "OFF"));
    }
    if variables.is_set("group_replication_group_name") {
        let flaw = Flaw::new("it is set up for Group Replication");
        flaws.push(flaw.run("STOP GROUP_REPLICATION; SET GLOBAL read_only = OFF; UNINSTALL PLUGIN group_replication"));
    }
    flaws
}

/// Reports read-only settings. `read_only` is reported even if Atoll's user can write despite it, because such a server
/// does not list its prepared transactions.
fn of_writing(variables: &Variables) -> Vec<Flaw> {
    let all = ["super_read_only", "read_only", "transaction_read_only", "tx_read_only", "innodb_read_only"];
    let flaw = |name: &str| {
        let flaw = Flaw::new(format!("it is read-only ({name})"));
        // `innodb_read_only` cannot be changed while the server is running.
        if name == "innodb_read_only" { flaw.configure(name, "OFF") } else { set(flaw, name, "OFF") }
    };
    all.into_iter().filter(|name| variables.is_set(name)).map(flaw).collect()
}

fn of_flushing(flavor: Flavor, variables: &Variables) -> Vec<Flaw> {
    const REDO: &str = "innodb_flush_log_at_trx_commit";
    if flavor == Flavor::MariaDb && variables.value(REDO) == "3" {
        return vec![];
    }
    // With a binary log, InnoDB flushes only the prepare record. Crash recovery commits a transaction only if it is in
    // the binary log.
    let logs = [Some(REDO), variables.is_set("log_bin").then_some("sync_binlog")];
    let flaw = |name: &str| {
        set(Flaw::new(format!("it does not flush its commits ({name} = {})", variables.value(name))), name, "1")
    };
    logs.into_iter().flatten().filter(|name| variables.value(name) != "1").map(flaw).collect()
}

/// Adds a fix that sets a global variable, both now and in the configuration.
fn set(flaw: Flaw, name: &str, value: &str) -> Flaw {
    // MariaDB's startup option has a different name from the variable.
    let option = if name == "tx_read_only" { "transaction_read_only" } else { name };
    flaw.run(format!("SET GLOBAL {name} = {value}")).configure(option, value)
}

/// Returns the statement that grants a privilege to Atoll's user.
async fn grant(link: &Link, privilege: &str) -> Result<String> {
    let account = link.text("SELECT CURRENT_USER()").await?.first().map(|row| string(row, 0)).unwrap_or_default();
    let (user, host) = account.rsplit_once('@').unwrap_or((&account, "%"));
    Ok(format!("GRANT {privilege} TO {}@{}", quote(user), quote(host)))
}

/// Checks that a table has no triggers or foreign keys. Foreign keys of tables on which the user has no privileges are
/// not detected.
pub(super) async fn check_table(site: &Shared, layout: &Layout) -> Result<()> {
    let link = site.control("").await?;
    let mut flaws = of_triggers(&link, layout).await?;
    let (from, to) = (
        is_table(layout, "TABLE_SCHEMA", "TABLE_NAME"),
        is_table(layout, "REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME"),
    );
    let sql = format!(
        "SELECT DISTINCT TABLE_SCHEMA, TABLE_NAME, CONSTRAINT_NAME, {from} FROM information_schema.KEY_COLUMN_USAGE \
         WHERE REFERENCED_TABLE_NAME IS NOT NULL AND ({from} OR {to}) ORDER BY 1, 2, 3"
    );
    for row in link.text(&sql).await? {
        let [schema, table, name] = [0, 1, 2].map(|at| quote(&string(&row, at)));
        let what = match number(&row, 3) {
            0 => format!("foreign key {name} of {schema}.{table} refers to it"),
            _ => format!("it has foreign key {name}"),
        };
        flaws.push(Flaw::new(what).run(format!("ALTER TABLE {schema}.{table} DROP FOREIGN KEY {name}")));
    }
    member::judge_table(&site.name, &layout.relation, &flaws)
}

async fn of_triggers(link: &Link, layout: &Layout) -> Result<Vec<Flaw>> {
    // MariaDB lists triggers to any user who may write to the table.
    if link.flavor == Flavor::MySql && !sees_triggers(link, layout).await? {
        let flaw = Flaw::new("the site's user is not permitted to check whether it has triggers");
        return Ok(vec![flaw.run(grant(link, &format!("TRIGGER ON {}", layout.relation)).await?)]);
    }
    let sql = format!(
        "SELECT TRIGGER_NAME FROM information_schema.TRIGGERS WHERE {} ORDER BY 1",
        is_table(layout, "EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE")
    );
    let flaw = |row: &Row| {
        let name = quote(&string(row, 0));
        Flaw::new(format!("it has trigger {name}")).run(format!("DROP TRIGGER {}.{name}", quote(&layout.schema)))
    };
    Ok(link.text(&sql).await?.iter().map(flaw).collect())
}

/// Returns true if the user has been granted `TRIGGER` directly. Without it, MySQL silently lists no triggers.
async fn sees_triggers(link: &Link, layout: &Layout) -> Result<bool> {
    let granted = "PRIVILEGE_TYPE = 'TRIGGER' AND REPLACE(GRANTEE, '''', '') = REPLACE(CURRENT_USER(), '''', '')";
    // Avoid a derived table. To push the condition down, MySQL would print it with quote escapes that it cannot parse
    // in the session's SQL mode.
    let sql = format!(
        "SELECT 1 FROM information_schema.USER_PRIVILEGES WHERE {granted} \
         UNION ALL SELECT 1 FROM information_schema.SCHEMA_PRIVILEGES WHERE {granted} AND {} LIKE TABLE_SCHEMA ESCAPE '\\' \
         UNION ALL SELECT 1 FROM information_schema.TABLE_PRIVILEGES WHERE {granted} AND {}",
        literal(&layout.schema),
        is_table(layout, "TABLE_SCHEMA", "TABLE_NAME")
    );
    Ok(!link.text(&sql).await?.is_empty())
}

/// Returns a condition that two `information_schema` columns name the table. It adds a binary comparison, because
/// MariaDB ignores case there even if table names are case-sensitive.
fn is_table(layout: &Layout, schema: &str, name: &str) -> String {
    let is = |column: &str, text: &str| {
        let text = literal(text);
        format!("{column} = {text} AND (@@lower_case_table_names > 0 OR CAST({column} AS BINARY) = {text})")
    };
    format!("({} AND {})", is(schema, &layout.schema), is(name, &layout.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::name::SiteName;

    #[test]
    fn nodes_of_clusters_are_refused() {
        for (name, value, refused) in [
            ("wsrep_on", "ON", true),
            ("wsrep_on", "OFF", false),
            ("group_replication_group_name", "8a94f357-aab4-11df-86ab-c80aa9429562", true),
            ("group_replication_group_name", "", false),
        ] {
            let flaws = of_clusters(&Variables([(name.to_owned(), value.to_owned())].into()));
            assert_eq!(member::judge_server(&SiteName("s".into()), &flaws).is_err(), refused, "{name} = {value}");
        }
    }
}
