//! The model of the objects that the workload changes, and the statements that take it from one version to the next.

use atoll_sim::Rng;

use crate::cluster::simulation::search::draw::one_of;

/// The table that is altered while other clients insert rows. Its permanent columns are `id` and `v`.
pub const ROWS: &str = "ddl_rows";
/// The table that a foreign key on `v` refers to.
pub const PARENTS: &str = "ddl_parents";
/// The beginning of the names of all columns, constraints and objects that come and go.
pub const PREFIX: &str = "ddl_part_";

/// The extension that the functions belong to. It has a script, which runs with the first of them.
const EXTENSION: &str = "earthdistance";

/// The most parts at a time, which bounds the cost of an inspection.
const MAX_PARTS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Column,
    Check,
    Unique,
    ForeignKey,
    Index,
    Table,
    View,
    MaterializedView,
    Function,
}

impl Kind {
    pub const ALL: [Kind; 9] = [
        Kind::Column,
        Kind::Check,
        Kind::Unique,
        Kind::ForeignKey,
        Kind::Index,
        Kind::Table,
        Kind::View,
        Kind::MaterializedView,
        Kind::Function,
    ];

    /// Returns a condition for the rows of [`ROWS`] that a constraint of this kind rejects.
    pub fn violation(self) -> Option<String> {
        match self {
            Kind::Check => Some("v < 0".to_owned()),
            Kind::Unique => Some(format!("EXISTS (SELECT FROM {ROWS} o WHERE o.v = {ROWS}.v AND o.id < {ROWS}.id)")),
            Kind::ForeignKey => Some(format!("v NOT IN (SELECT id FROM {PARENTS})")),
            _ => None,
        }
    }

    fn keyword(self) -> &'static str {
        match self {
            Kind::Column => "COLUMN",
            Kind::Check | Kind::Unique | Kind::ForeignKey => "CONSTRAINT",
            Kind::Index => "INDEX",
            Kind::Table => "TABLE",
            Kind::View => "VIEW",
            Kind::MaterializedView => "MATERIALIZED VIEW",
            Kind::Function => "FUNCTION",
        }
    }

    fn belongs_to_table(self) -> bool {
        matches!(self, Kind::Column | Kind::Check | Kind::Unique | Kind::ForeignKey)
    }
}

/// A column or constraint of [`ROWS`], or another object.
#[derive(Clone, Debug)]
pub struct Part {
    pub kind: Kind,
    pub name: String,
    /// The number that the part contains or returns. A column has it in every row, as its default.
    pub value: u64,
}

impl Part {
    /// Returns an expression for the value, unless the part has none or is a column.
    pub fn value_expression(&self) -> Option<String> {
        let name = &self.name;
        match self.kind {
            Kind::Table | Kind::View | Kind::MaterializedView => Some(format!("(SELECT sum(v)::bigint FROM {name})")),
            Kind::Function => Some(format!(
                "(SELECT count(*) * {name}() FROM pg_depend
                  WHERE classid = 'pg_proc'::regclass AND objid = '{name}'::regproc AND deptype = 'e')"
            )),
            Kind::Column | Kind::Check | Kind::Unique | Kind::ForeignKey | Kind::Index => None,
        }
    }

    fn create(&self, rng: &mut Rng) -> Vec<String> {
        let Part { kind, name, value } = self;
        let constrain = |definition: &str| {
            let repair = kind.violation().map(|violation| format!("UPDATE {ROWS} SET v = NULL WHERE {violation}"));
            repair.into_iter().chain([format!("ALTER TABLE {ROWS} ADD CONSTRAINT {name} {definition}")]).collect()
        };
        match kind {
            Kind::Column => vec![format!("ALTER TABLE {ROWS} ADD COLUMN {name} int DEFAULT {value}")],
            Kind::Check => constrain("CHECK (v >= 0)"),
            Kind::Unique => constrain("UNIQUE (v)"),
            Kind::ForeignKey => constrain(&format!("FOREIGN KEY (v) REFERENCES {PARENTS}")),
            Kind::Index => vec![format!("CREATE INDEX {name} ON {ROWS} ({})", one_of(rng, &["v", "(v + 1)"]))],
            Kind::Table => {
                let options = one_of(rng, &["", "WITH (fragments = 3)"]);
                vec![format!("CREATE TABLE {name} (id int, v int) {options}"), self.fill()]
            }
            Kind::View => vec![format!("CREATE OR REPLACE VIEW {name} AS SELECT {value} AS v")],
            Kind::MaterializedView => vec![format!("CREATE MATERIALIZED VIEW {name} AS SELECT {value} AS v")],
            Kind::Function => vec![format!("CREATE OR REPLACE FUNCTION {name}() RETURNS int RETURN {value}")],
        }
    }

    /// Inserts rows into a table, whose sum is the value only if none of them is lost or repeated.
    fn fill(&self) -> String {
        format!("INSERT INTO {} VALUES (1, 1000), (2, 20000), (3, {} - 21000)", self.name, self.value)
    }

    /// Gives the part a new value or new storage.
    fn replace(&mut self, value: u64, rng: &mut Rng) -> Vec<String> {
        let name = self.name.clone();
        let ty = one_of(rng, &["int", "bigint"]);
        match self.kind {
            Kind::Column => vec![format!("ALTER TABLE {ROWS} ALTER COLUMN {name} TYPE {ty} USING {name} + 0")],
            Kind::Index | Kind::Unique => vec![format!("REINDEX INDEX {name}")],
            Kind::Check | Kind::ForeignKey => vec![format!("ALTER TABLE {ROWS} ALTER COLUMN v TYPE {ty}")],
            Kind::MaterializedView => vec![format!("REFRESH MATERIALIZED VIEW {name}")],
            Kind::Table if rng.chance(400) => vec![format!("ALTER TABLE {name} ALTER COLUMN v TYPE {ty}")],
            Kind::Table => {
                self.value = value;
                vec![format!("TRUNCATE {name}"), self.fill()]
            }
            Kind::View | Kind::Function => {
                self.value = value;
                self.create(rng)
            }
        }
    }

    fn rename(&mut self, new: String) -> String {
        let old = std::mem::replace(&mut self.name, new.clone());
        let keyword = self.kind.keyword();
        if self.kind.belongs_to_table() {
            format!("ALTER TABLE {ROWS} RENAME {keyword} {old} TO {new}")
        } else {
            format!("ALTER {keyword} {old} RENAME TO {new}")
        }
    }

    fn drop_statement(&self) -> String {
        let target = format!("{} {}", self.kind.keyword(), self.name);
        if self.kind.belongs_to_table() {
            format!("ALTER TABLE {ROWS} DROP {target}")
        } else if self.kind == Kind::Function {
            format!("ALTER EXTENSION {EXTENSION} DROP {target}; DROP {target}")
        } else {
            format!("DROP {target}")
        }
    }
}

/// One version of the parts, in the order of their creation.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    pub parts: Vec<Part>,
}

impl Schema {
    /// Makes a random change, and returns its statements. New parts have one of the `kinds`.
    pub fn change(&mut self, kinds: &[Kind], rng: &mut Rng) -> Vec<String> {
        let value = rng.between(1, 999);
        let position = rng.below(MAX_PARTS);
        let name = self.draw_free_name(rng);
        if position >= self.parts.len() {
            let part = Part { kind: one_of(rng, kinds), name, value };
            let mut statements = part.create(rng);
            if part.kind == Kind::Function {
                statements.push(format!("CREATE EXTENSION IF NOT EXISTS {EXTENSION} CASCADE"));
                statements.push(format!("ALTER EXTENSION {EXTENSION} ADD FUNCTION {}", part.name));
            }
            self.parts.push(part);
            return statements;
        }
        match rng.below(5) {
            0 | 1 => self.parts[position].replace(value, rng),
            2 => vec![self.parts[position].rename(name)],
            _ => vec![self.parts.remove(position).drop_statement()],
        }
    }

    /// Names are soon reused, which a cache of plans or definitions must notice.
    fn draw_free_name(&self, rng: &mut Rng) -> String {
        let names = (0..=MAX_PARTS).map(|number| format!("{PREFIX}{number}"));
        let mut free: Vec<String> = names.filter(|name| self.parts.iter().all(|part| part.name != *name)).collect();
        free.swap_remove(rng.below(free.len().min(2)))
    }
}
