//! The tables of a schedule and their first rows.
//!
//! Each table has the key `id`, a column `u` that may be unique, a column `p` that may refer to a parent, and the
//! schema's [columns](super::columns). Triggers and some statements append to the table `log`, which has no key.

use super::columns::{Column, Index, fill};
use std::collections::BTreeSet;
use std::fmt;

/// The role to which policies apply.
pub const ROLE: &str = "member";

/// The namespace of the views. Each has the name of its table.
pub const VIEW_SCHEMA: &str = "views";

/// What every schema needs.
pub const PRELUDE: &str = "CREATE ROLE member; CREATE SCHEMA views; GRANT USAGE ON SCHEMA views TO member; \
                           CREATE EXTENSION btree_gin; CREATE EXTENSION btree_gist; CREATE EXTENSION pg_trgm; \
                           CREATE EXTENSION bloom; CREATE EXTENSION ltree; \
                           CREATE FUNCTION log_copies(total bigint) RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN \
                           FOR n IN 1..5 LOOP INSERT INTO log VALUES (concat('copy ', n, ' of ', total)); END LOOP; \
                           RETURN total + 1; END $$";

/// The function of [`PRELUDE`]. It repeats an `INSERT` often enough for Atoll to postpone it.
pub const LOGGING_FUNCTION: &str = "log_copies";

/// Removes the tables of any schema.
pub const DROP_TABLES: &str = "DROP TABLE IF EXISTS a, b, c, log CASCADE";

/// The position of a table in its schema. It prints as the table's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId(pub usize);

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["a", "b", "c"][self.0])
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    pub columns: Vec<&'static Column>,
    pub tables: Vec<Table>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// True if `id` is only unique, so that Atoll stores the rows by a hidden key.
    pub lacks_primary_key: bool,
    pub has_generated_column: bool,
    pub check: Option<&'static str>,
    pub unique: Option<&'static UniqueKey>,
    pub foreign_key: Option<ForeignKey>,
    pub indexes: Vec<(&'static Column, &'static Index)>,
    pub triggers: Vec<&'static Trigger>,
    /// What follows the table in `CREATE POLICY`.
    pub policies: Vec<&'static str>,
    /// What follows the name in `CREATE VIEW`. `@` stands for the table.
    pub view: Option<&'static str>,
}

impl Table {
    /// Returns true if one of its keys is checked at commit.
    pub fn defers_checks(&self) -> bool {
        self.unique.is_some_and(|key| key.is_deferred) || self.foreign_key.as_ref().is_some_and(|key| key.is_deferred)
    }
}

/// A way to make `u` unique.
#[derive(Debug, PartialEq)]
pub struct UniqueKey {
    /// A statement in which `@` stands for the table.
    pub definition: &'static str,
    /// The target for `ON CONFLICT`, if the key can be one.
    pub conflict_target: Option<&'static str>,
    pub is_deferred: bool,
}

const fn unique(definition: &'static str, conflict_target: Option<&'static str>) -> UniqueKey {
    UniqueKey { definition, conflict_target, is_deferred: false }
}

/// The only key on `u` to which a foreign key can refer.
pub static PLAIN_UNIQUE: UniqueKey = unique("ALTER TABLE @ ADD UNIQUE (u)", Some("(u)"));

pub static EXCLUSION: UniqueKey = unique("ALTER TABLE @ ADD EXCLUDE USING gist (u WITH =)", None);

pub static UNIQUE_KEYS: [&UniqueKey; 7] = [
    &PLAIN_UNIQUE,
    &EXCLUSION,
    &unique("ALTER TABLE @ ADD UNIQUE NULLS NOT DISTINCT (u)", Some("(u)")),
    &unique("ALTER TABLE @ ADD UNIQUE (u, p)", Some("(u, p)")),
    &unique("CREATE UNIQUE INDEX ON @ (u) WHERE u <> 2", Some("(u) WHERE u <> 2")),
    &unique("CREATE UNIQUE INDEX ON @ ((u % 5))", Some("((u % 5))")),
    &UniqueKey { is_deferred: true, ..unique("ALTER TABLE @ ADD UNIQUE (u) INITIALLY DEFERRED", None) },
];

/// A foreign key on `p`.
#[derive(Clone, Debug, PartialEq)]
pub struct ForeignKey {
    /// The table itself or an earlier one.
    pub parent: TableId,
    pub parent_column: &'static str,
    pub on_delete: &'static str,
    pub on_update: &'static str,
    pub is_deferred: bool,
}

/// A trigger whose effect does not depend on the order of the rows.
#[derive(Debug, PartialEq)]
pub struct Trigger {
    pub name: &'static str,
    /// What follows `CREATE` up to `EXECUTE`. `#` stands for the name, and `@` for the table.
    pub definition: &'static str,
    /// The statements of its function, in which `@` stands for the table.
    pub body: &'static str,
}

/// The only trigger that locks rows. The first table cannot have it, because it would fire itself.
pub static COUNTING_TRIGGER: Trigger = Trigger {
    name: "count_in_a",
    definition: "TRIGGER # AFTER INSERT OR UPDATE OR DELETE ON @ FOR EACH ROW",
    body: "UPDATE a SET v = v + 1 WHERE id = coalesce(NEW.id, OLD.id); RETURN NULL;",
};

pub static TRIGGERS: [&Trigger; 9] = [
    &COUNTING_TRIGGER,
    &Trigger {
        name: "add_old_value",
        definition: "TRIGGER # BEFORE UPDATE ON @ FOR EACH ROW",
        body: "NEW.v = (NEW.v + OLD.v) % 5; RETURN NEW;",
    },
    &Trigger {
        name: "keep_twos",
        definition: "TRIGGER # BEFORE UPDATE OF v ON @ FOR EACH ROW WHEN (OLD.v = 2)",
        body: "RETURN NULL;",
    },
    &Trigger {
        name: "log_before",
        definition: "TRIGGER # BEFORE INSERT OR UPDATE OR DELETE ON @ FOR EACH ROW",
        body: "INSERT INTO log VALUES (concat('before ', TG_OP, OLD.id, ' ', OLD.v, ' ', NEW.v)); \
               RETURN coalesce(NEW, OLD);",
    },
    &Trigger {
        name: "log_after",
        definition: "TRIGGER # AFTER INSERT OR UPDATE OR DELETE ON @ FOR EACH ROW",
        body: "INSERT INTO log VALUES (concat('after ', TG_OP, OLD, NEW)); RETURN NULL;",
    },
    // These read only the locked row, because any other would depend on the order of the rows and of the waiters.
    &Trigger {
        name: "store_read_value",
        definition: "TRIGGER # BEFORE UPDATE ON @ FOR EACH ROW",
        body: "NEW.v = (NEW.v + (SELECT v FROM public.@ WHERE id = OLD.id)) % 5; RETURN NEW;",
    },
    &Trigger {
        name: "log_stored_row",
        definition: "TRIGGER # AFTER INSERT OR UPDATE ON @ FOR EACH ROW",
        body: "INSERT INTO log SELECT concat('stored ', id, ' ', v) FROM public.@ WHERE id = NEW.id; RETURN NULL;",
    },
    &Trigger {
        name: "log_statement",
        definition: "TRIGGER # AFTER UPDATE ON @ REFERENCING OLD TABLE o NEW TABLE n FOR EACH STATEMENT",
        body: "INSERT INTO log SELECT concat('from ', (SELECT sum(v) FROM o), ' to ', sum(v)) FROM n \
               HAVING count(*) > 0; RETURN NULL;",
    },
    &Trigger {
        name: "reject_at_commit",
        definition: "CONSTRAINT TRIGGER # AFTER UPDATE ON @ INITIALLY DEFERRED FOR EACH ROW",
        body: "IF NEW.v = 4 THEN RAISE 'rejected'; END IF; RETURN NULL;",
    },
];

/// A row of a table, or of an `INSERT`.
#[derive(Clone, Debug)]
pub struct Row {
    pub table: TableId,
    pub id: i64,
    pub unique_value: Option<i64>,
    pub parent: Option<i64>,
    /// A constant for each column of the schema.
    pub values: Vec<(&'static Column, &'static str)>,
}

impl Row {
    /// Returns the column list of an `INSERT`.
    pub fn columns_sql(&self) -> String {
        let names: String = self.values.iter().map(|(column, _)| format!(", {}", column.name)).collect();
        format!("(id, u, p{names})")
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nullable = |value: Option<i64>| value.map_or("NULL".to_owned(), |value| value.to_string());
        write!(f, "({}, {}, {}", self.id, nullable(self.unique_value), nullable(self.parent))?;
        self.values.iter().try_for_each(|(_, value)| write!(f, ", {value}"))?;
        f.write_str(")")
    }
}

impl Schema {
    pub fn table(&self, id: TableId) -> &Table {
        &self.tables[id.0]
    }

    pub fn table_ids(&self) -> impl Iterator<Item = TableId> + use<> {
        (0..self.tables.len()).map(TableId)
    }

    /// Returns the names of all tables, including the log.
    pub fn table_names(&self) -> Vec<String> {
        self.table_ids().map(|id| id.to_string()).chain(["log".to_owned()]).collect()
    }

    /// Returns a table with all those that foreign keys and triggers connect to it.
    pub fn connected_tables(&self, start: TableId) -> BTreeSet<TableId> {
        let mut connected = BTreeSet::from([start]);
        for _ in &self.tables {
            for id in self.table_ids() {
                let parent = self.table(id).foreign_key.as_ref().map(|key| key.parent);
                let counted = self.table(id).triggers.contains(&&COUNTING_TRIGGER).then_some(TableId(0));
                for other in parent.into_iter().chain(counted) {
                    if connected.contains(&id) || connected.contains(&other) {
                        connected.extend([id, other]);
                    }
                }
            }
        }
        connected
    }

    /// Returns the statements that create the tables.
    pub fn definitions(&self) -> Vec<String> {
        let mut statements = vec!["CREATE TABLE log (entry text)".to_owned()];
        for id in self.table_ids() {
            statements.extend(self.table_definitions(id));
        }
        statements.push(format!("GRANT ALL ON {} TO {ROLE}", self.table_names().join(", ")));
        statements
    }

    fn table_definitions(&self, id: TableId) -> Vec<String> {
        let table = self.table(id);
        let name = id.to_string();
        let key = if table.lacks_primary_key { "NOT NULL UNIQUE" } else { "PRIMARY KEY" };
        let mut parts = vec![format!("id int {key}, u int, p int")];
        parts.extend(self.columns.iter().map(|column| format!("{} {}", column.name, column.sql_type)));
        parts.extend(table.has_generated_column.then(|| "g int GENERATED ALWAYS AS (v * 2 + id) STORED".to_owned()));
        parts.extend(table.check.map(|check| format!("CHECK ({check})")));

        let mut statements = vec![format!("CREATE TABLE {id} ({})", parts.join(", "))];
        statements.extend(table.unique.map(|key| fill(key.definition, &name, "")));
        if let Some(ForeignKey { parent, parent_column, on_delete, on_update, is_deferred }) = &table.foreign_key {
            let timing = if *is_deferred { " INITIALLY DEFERRED" } else { "" };
            statements.push(format!(
                "ALTER TABLE {id} ADD FOREIGN KEY (p) REFERENCES {parent} ({parent_column}) \
                 ON DELETE {on_delete} ON UPDATE {on_update}{timing}"
            ));
        }
        for (position, (column, index)) in table.indexes.iter().enumerate() {
            statements
                .push(format!("CREATE INDEX {id}_{position} ON {id} {}", fill(index.definition, column.name, "")));
        }
        for Trigger { name: trigger, definition, body } in &table.triggers {
            let function = format!("{trigger}_{id}");
            let body = fill(body, &name, "");
            statements.push(format!(
                "CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body} END $$"
            ));
            statements.push(format!("CREATE {} EXECUTE FUNCTION {function}()", fill(definition, &name, trigger)));
        }
        if !table.policies.is_empty() {
            statements.push(format!("ALTER TABLE {id} ENABLE ROW LEVEL SECURITY"));
        }
        for (position, policy) in table.policies.iter().enumerate() {
            statements.push(format!("CREATE POLICY p{position} ON {id} {policy}"));
        }
        if let Some(view) = table.view {
            statements.push(format!("CREATE VIEW {VIEW_SCHEMA}.{id} {}", fill(view, &name, "")));
            statements.push(format!("GRANT ALL ON {VIEW_SCHEMA}.{id} TO {ROLE}"));
        }
        statements
    }

    /// Returns the statements that replace all rows, without firing triggers.
    pub fn load(&self, rows: &[Row]) -> Vec<String> {
        let mut statements = vec!["SET session_replication_role = replica".to_owned()];
        statements.extend(self.table_names().iter().map(|name| format!("DELETE FROM {name}")));
        for id in self.table_ids() {
            let own: Vec<&Row> = rows.iter().filter(|row| row.table == id).collect();
            let Some(first) = own.first() else { continue };
            let values: Vec<String> = own.iter().map(ToString::to_string).collect();
            statements.push(format!("INSERT INTO {id} {} VALUES {}", first.columns_sql(), values.join(", ")));
        }
        statements.push("RESET session_replication_role".to_owned());
        statements
    }
}
