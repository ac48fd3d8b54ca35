//! Runs the same script with different table layouts. Plain `CREATE TABLE` statements are rewritten so that rows are
//! stored on one site, distributed across several, or replicated to all. The script's results must not depend on the
//! layout.
//!
//! A comment before a `CREATE TABLE` controls the rewrite:
//!
//! - `-- layout: list(region: 'a', 'b' | 'c')` gives the column and the values of all fragments except the default one.
//! - `-- layout: colocate(parent, column)` derives the table's fragmentation from a parent.
//! - `-- layout: plain` leaves the statement unchanged.

/// The placement of a script's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// PostgreSQL itself.
    PostgreSql,
    /// The single site of a new standalone server.
    OneSite,
    /// Six fragments, hashed on the primary key, on three sites.
    Hash,
    /// List fragments and a default fragment, on three sites.
    List,
    /// Range fragments on three sites.
    Range,
    /// Like `Hash`, but tables that name a parent are co-located with it.
    Colocated,
    /// Every table is replicated to three sites.
    Replicated,
    /// Like `Hash`, on the nodes of a cluster, with connections assigned round-robin.
    Nodes,
    /// Three fragments on one node. The first connection goes to a different node.
    OtherNode,
    /// Like `Colocated`, on two PostgreSQL servers.
    PostgreSqlSites,
    /// Like `Colocated`, on two MariaDB servers.
    MariaDbSites,
    /// Like `Colocated`, on a PostgreSQL server, a MariaDB server and an embedded site.
    Engines,
    /// Like `Colocated`, on three replica groups with embedded members.
    Groups,
    /// Tables without placement options, on three nodes that replicate them by default.
    Default,
    /// Like `Default`, with the fragments that large tables have.
    Spread,
}

impl Layout {
    /// All layouts.
    pub const ALL: [Layout; 15] = [
        Layout::PostgreSql,
        Layout::OneSite,
        Layout::Hash,
        Layout::List,
        Layout::Range,
        Layout::Colocated,
        Layout::Replicated,
        Layout::Nodes,
        Layout::OtherNode,
        Layout::PostgreSqlSites,
        Layout::MariaDbSites,
        Layout::Engines,
        Layout::Groups,
        Layout::Default,
        Layout::Spread,
    ];

    /// Returns the layout's name in scripts and reports.
    pub fn name(self) -> &'static str {
        match self {
            Layout::PostgreSql => "postgres",
            Layout::OneSite => "one",
            Layout::Hash => "hash",
            Layout::List => "list",
            Layout::Range => "range",
            Layout::Colocated => "colocated",
            Layout::Replicated => "replicated",
            Layout::Nodes => "nodes",
            Layout::OtherNode => "other-node",
            Layout::PostgreSqlSites => "postgres-sites",
            Layout::MariaDbSites => "mariadb-sites",
            Layout::Engines => "engines",
            Layout::Groups => "groups",
            Layout::Default => "default",
            Layout::Spread => "spread",
        }
    }

    /// Returns true if the layout uses external databases as sites.
    pub fn has_external_databases(self) -> bool {
        matches!(self, Layout::PostgreSqlSites | Layout::MariaDbSites | Layout::Engines)
    }

    /// Returns true if `name` in a script condition selects this layout. Besides the layout's own name, `servers`
    /// selects layouts with external databases, `mysql` those that include MariaDB, and `atoll` all except PostgreSQL.
    pub fn matches_name(self, name: &str) -> bool {
        name == self.name()
            || (name == "servers" && self.has_external_databases())
            // These layouts group rows in the same way as `Hash` and differ only in placement.
            || (name == "hash" && matches!(self, Layout::Nodes | Layout::OtherNode))
            || (name == "mysql" && matches!(self, Layout::MariaDbSites | Layout::Engines))
            || (name == "atoll" && self != Layout::PostgreSql)
    }

    /// Returns the statements that create the layout's sites. The first sites use the external databases at `urls`, and
    /// the rest are embedded.
    pub fn setup_statements(self, urls: &[String]) -> Vec<String> {
        if matches!(self, Layout::PostgreSql | Layout::OneSite | Layout::Default | Layout::Spread) {
            return vec![];
        }
        let site = |n: usize| match urls.get(n - 1) {
            Some(url) => {
                let (engine, _) = url.split_once("://").unwrap_or_default();
                format!("CREATE SITE s{n} ENGINE {engine} OPTIONS (url '{url}')")
            }
            None if self == Layout::OtherNode => format!("CREATE SITE s{n} ENGINE embedded OPTIONS (node '2')"),
            None if self == Layout::Groups => format!("CREATE SITE s{n} ENGINE quorum OPTIONS (members 'm1, m2, m3')"),
            None => format!("CREATE SITE s{n} ENGINE embedded"),
        };
        let members = (1..=3).filter(|_| self == Layout::Groups).map(|n| format!("CREATE SITE m{n} ENGINE embedded"));
        members.chain((1..=3).map(site)).collect()
    }

    /// Rewrites one statement of a script into the statements to run for this layout.
    pub fn rewrite(self, sql: &str) -> Vec<String> {
        let unchanged = || vec![sql.to_string()];
        if matches!(self, Layout::PostgreSql | Layout::OneSite | Layout::Default | Layout::Spread) {
            return unchanged();
        }
        let directive = Directive::find(sql);
        let Some(table) = CreateTable::parse(sql) else {
            return unchanged();
        };
        if directive == Some(Directive::Plain) {
            return unchanged();
        }
        let appended = |clause: &str| vec![format!("{} {clause}", sql.trim_end().trim_end_matches(';'))];
        let placement = match self {
            Layout::OtherNode => "WITH (fragments = 3, sites = 's1')",
            _ => "WITH (fragments = 6, sites = 's1, s2, s3')",
        };
        let hash = || match table.key.as_slice() {
            [] => appended(placement),
            key => appended(&format!("PARTITION BY HASH ({}) {placement}", key.join(", "))),
        };
        match (self, directive) {
            (Layout::Replicated, _) => appended("WITH (sites = 's1, s2, s3', replication = 'all')"),
            (layout, Some(Directive::Colocate { parent, column }))
                if !matches!(layout, Layout::Hash | Layout::Nodes | Layout::OtherNode) =>
            {
                appended(&format!("WITH (colocate_with = '{parent}', colocate_on = '{column}')"))
            }
            (Layout::List, directive) => {
                let split = match directive {
                    Some(Directive::List { column, values }) => Some((column, values)),
                    _ => table.list_partitioning(),
                };
                let Some((column, values)) = split else {
                    return hash();
                };
                let mut statements = appended(&format!("PARTITION BY LIST ({column})"));
                for (n, values) in (1..).zip(&values) {
                    statements.push(format!(
                        "CREATE TABLE {0}_p{n} PARTITION OF {0} FOR VALUES IN ({values}) TABLESPACE s{n}",
                        table.name
                    ));
                }
                let last = values.len() + 1;
                statements
                    .push(format!("CREATE TABLE {0}_p{last} PARTITION OF {0} DEFAULT TABLESPACE s{last}", table.name));
                statements
            }
            (Layout::Range, _) => {
                let Some((column, low, high)) = table.range_partitioning() else {
                    return hash();
                };
                let name = &table.name;
                let part = |n: usize, from: &str, to: &str| {
                    format!(
                        "CREATE TABLE {name}_p{n} PARTITION OF {name} FOR VALUES FROM ({from}) TO ({to}) TABLESPACE s{n}"
                    )
                };
                let mut statements = appended(&format!("PARTITION BY RANGE ({column})"));
                statements.push(part(1, "MINVALUE", low));
                statements.push(part(2, low, high));
                statements.push(format!("CREATE TABLE {name}_p3 PARTITION OF {name} DEFAULT TABLESPACE s3"));
                statements
            }
            _ => hash(),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Directive {
    Plain,
    List { column: String, values: Vec<String> },
    Colocate { parent: String, column: String },
}

impl Directive {
    fn find(sql: &str) -> Option<Self> {
        let text = sql.lines().find_map(|l| l.trim().strip_prefix("-- layout:"))?.trim();
        if text == "plain" {
            return Some(Directive::Plain);
        }
        let inside = |name: &str| text.strip_prefix(name)?.strip_prefix('(')?.strip_suffix(')');
        if let Some((column, values)) = inside("list").and_then(|t| t.split_once(':')) {
            let values = values.split('|').map(|v| v.trim().to_string()).collect();
            return Some(Directive::List { column: column.trim().to_string(), values });
        }
        if let Some((parent, column)) = inside("colocate").and_then(|t| t.split_once(',')) {
            return Some(Directive::Colocate { parent: parent.trim().into(), column: column.trim().into() });
        }
        panic!("unknown layout directive: {text}")
    }
}

/// The parts of a `CREATE TABLE` statement that are needed to choose its layout.
#[derive(Debug, PartialEq, Eq)]
struct CreateTable {
    name: String,
    /// Name and type of each column.
    columns: Vec<(String, String)>,
    key: Vec<String>,
}

impl CreateTable {
    fn parse(sql: &str) -> Option<Self> {
        let text: String = sql.lines().filter(|l| !l.trim_start().starts_with("--")).collect::<Vec<_>>().join(" ");
        let text = text.trim().trim_end_matches(';').trim_end();
        let (head, body) = text.strip_suffix(')')?.split_once('(')?;
        let words: Vec<&str> = head.split_whitespace().collect();
        let name = match words.as_slice() {
            [create, table, name] if is_keyword(create, "CREATE") && is_keyword(table, "TABLE") => *name,
            [create, table, _if, _not, _exists, name] if is_keyword(create, "CREATE") && is_keyword(table, "TABLE") => {
                *name
            }
            _ => return None,
        };
        let mut columns = Vec::new();
        let mut key = Vec::new();
        for item in top_level_items(body) {
            let upper = item.to_ascii_uppercase();
            let mut words = item.split_whitespace();
            let first = words.next()?;
            let second = words.next().unwrap_or_default();
            if let Some(offset) = upper.find("PRIMARY KEY")
                && (is_keyword(first, "PRIMARY") || is_keyword(first, "CONSTRAINT"))
            {
                let columns = item[offset..].split_once('(')?.1.split_once(')')?.0;
                key = columns.split(',').map(|c| c.trim().to_string()).collect();
            } else if ["PRIMARY", "CONSTRAINT", "UNIQUE", "CHECK", "FOREIGN", "LIKE", "EXCLUDE"]
                .iter()
                .any(|w| is_keyword(first, w))
            {
            } else {
                if upper.contains("PRIMARY KEY") {
                    key = vec![first.to_string()];
                }
                columns.push((first.to_string(), second.to_ascii_lowercase()));
            }
        }
        Some(CreateTable { name: name.to_string(), columns, key })
    }

    /// Returns the fragmentation column: the first key column, or else the first column.
    fn fragmentation_column(&self) -> Option<&(String, String)> {
        match self.key.first() {
            Some(name) => self.columns.iter().find(|(n, _)| n == name),
            None => self.columns.first(),
        }
    }

    fn list_partitioning(&self) -> Option<(String, Vec<String>)> {
        let (name, ty) = self.fragmentation_column()?;
        let values: &[&str] = match ty.as_str() {
            "int" | "integer" | "bigint" | "smallint" | "serial" | "bigserial" => &["1, 4, 7, 10", "2, 5, 8, 11"],
            "text" | "varchar" => &["'a', 'b', 'x'", "'c', 'y'"],
            "boolean" | "bool" => &["true", "false"],
            _ => return None,
        };
        Some((name.clone(), values.iter().map(|v| (*v).to_string()).collect()))
    }

    fn range_partitioning(&self) -> Option<(String, &'static str, &'static str)> {
        let (name, ty) = self.fragmentation_column()?;
        let (low, high) = match ty.as_str() {
            "int" | "integer" | "bigint" | "smallint" | "serial" | "bigserial" => ("3", "6"),
            "text" | "varchar" => ("'b'", "'k'"),
            "date" => ("'2024-01-15'", "'2024-03-01'"),
            _ => return None,
        };
        Some((name.clone(), low, high))
    }
}

fn is_keyword(word: &str, keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword)
}

/// Splits at commas outside parentheses and string literals.
fn top_level_items(body: &str) -> Vec<String> {
    let mut items = Vec::new();
    let mut item = String::new();
    let mut depth = 0;
    let mut quoted = false;
    for c in body.chars() {
        match c {
            '\'' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => depth -= 1,
            ',' if !quoted && depth == 0 => {
                items.push(std::mem::take(&mut item).trim().to_string());
                continue;
            }
            _ => {}
        }
        item.push(c);
    }
    items.push(item.trim().to_string());
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_primary_key_from_columns_and_constraints() {
        let t = CreateTable::parse("CREATE TABLE t (a int, b numeric(5,2) DEFAULT 1, PRIMARY KEY (a, b))")
            .expect("the statement should parse");
        assert_eq!((t.key, t.columns.len()), (vec!["a".to_string(), "b".to_string()], 2));
        let t = CreateTable::parse("CREATE TABLE t (a text, b int PRIMARY KEY);").expect("the statement should parse");
        assert_eq!(t.key, ["b"]);
    }

    #[test]
    fn only_plain_tables_are_rewritten() {
        for sql in ["SELECT 1", "CREATE TABLE t AS SELECT 1 AS a", "CREATE INDEX i ON t (a)"] {
            assert_eq!(Layout::Hash.rewrite(sql), [sql]);
        }
        let sql = "CREATE TABLE t (a int PRIMARY KEY)";
        assert_eq!(Layout::OneSite.rewrite(sql), [sql]);
        assert_eq!(Layout::List.rewrite(sql).len(), 4);
    }
}
