//! Leaves out the roles that `--exclude-role` names.
//!
//! The dump can mention a role in many kinds of statements. An excluded role is therefore created like the others, and
//! dropped again in the same transaction.

use atoll_cli::client::quote_literal;

use super::connection::{Connection, Result};
use super::messages::warn;
use super::schema;
use super::source::RELATIONS;

/// The excluded roles that the target lacks.
pub(super) struct ExcludedRoles {
    /// Their names, quoted as the dump does.
    names: Vec<String>,
}

impl ExcludedRoles {
    /// Finds the roles that match some patterns, in which `*` stands for any characters.
    pub(super) async fn find(source: &mut Connection, target: &mut Connection, patterns: &[String]) -> Result<Self> {
        let existing = target.column("SELECT rolname FROM pg_roles").await?;
        let mut names = vec![];
        for pattern in patterns {
            let like = pattern.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_").replace('*', "%");
            let sql = format!(
                "SELECT rolname, quote_ident(rolname) FROM pg_roles WHERE rolname LIKE {} AND rolname !~ '^pg_'",
                quote_literal(&like)
            );
            let matching = source.rows::<2>(&sql).await?;
            if matching.is_empty() {
                warn(format_args!("--exclude-role {pattern} matches no role."));
            }
            names.extend(matching.into_iter().filter(|[name, _]| !existing.contains(name)).map(|[_, quoted]| quoted));
        }
        names.sort_unstable();
        names.dedup();
        if !names.is_empty() {
            let list = names.join(", ");
            warn(format_args!("these roles are not moved, and their members lose their privileges: {list}."));
        }
        Ok(Self { names })
    }

    /// Returns the reasons why the roles cannot be excluded.
    pub(super) async fn problems(&self, source: &mut Connection) -> Result<Vec<String>> {
        let names: Vec<String> = self.names.iter().map(|name| quote_literal(name)).collect();
        let filter = format!("quote_ident(rolname) = ANY (ARRAY[{}]::text[])", names.join(", "));
        let excluded = format!(", excluded AS (SELECT oid, rolname FROM pg_roles WHERE {filter})\n");
        source.column(&[RELATIONS, &excluded, include_str!("exclusion.sql")].concat()).await
    }

    /// Returns true if a statement sets the attributes or the settings of an excluded role.
    pub(super) fn are_altered_by(&self, sql: &str) -> bool {
        matches!(schema::words(sql)[..], ["ALTER", "ROLE", role, ..] if self.names.iter().any(|name| name == role))
    }

    /// Returns the statements that drop the roles with their privileges. The target's user gets their objects.
    pub(super) fn removal(&self) -> Vec<String> {
        let statements = |role: &String| {
            [
                format!("REASSIGN OWNED BY {role} TO CURRENT_USER;"),
                format!("DROP OWNED BY {role};"),
                format!("DROP ROLE {role};"),
            ]
        };
        self.names.iter().flat_map(statements).collect()
    }
}
