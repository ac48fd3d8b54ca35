//! Generates the schema of an application: a tree of tables with skewed data and random indexes.

use atoll_e2e::rng::Rng;

/// The values of `status`, from the most common to one that no row has.
pub const STATUSES: [&str; 5] = ["done", "open", "held", "lost", "void"];

/// The indexes that a table may have besides those of its keys.
const INDEXES: [&str; 9] = [
    "(status)",
    "(created)",
    "(created, id)",
    "(status, created)",
    "(kind)",
    "(kind, amount)",
    "(name)",
    "(lower(code))",
    "(created) WHERE status = 'held'",
];

/// The indexes of which each child table has one.
const PARENT_INDEXES: [&str; 3] = ["(parent)", "(parent, created)", "(parent, status)"];

/// A table named `t` and its number. All tables have the same columns.
pub struct Table {
    pub rows: i64,
    /// The number of the table that `parent` refers to.
    pub parent: Option<usize>,
    /// The number of values of `kind`.
    pub kinds: i64,
    /// The exponent that concentrates `parent` and `kind` on their low values.
    skew: i64,
    indexes: Vec<&'static str>,
}

pub struct Schema {
    pub tables: Vec<Table>,
}

impl Schema {
    /// Generates a schema whose largest table has `rows` rows.
    pub fn generate(rng: &mut Rng, rows: i64) -> Schema {
        let shapes = [(rows / 100, None), (rows / 5, Some(0)), (rows, Some(1)), (rows / 2, Some(1 + rng.below(2)))];
        let mut table = |(rows, parent): (i64, Option<usize>)| {
            let mut indexes: Vec<&str> = INDEXES.into_iter().filter(|_| rng.chance(55)).collect();
            indexes.extend(parent.map(|_| *rng.pick(&PARENT_INDEXES)));
            Table { rows, parent, kinds: *rng.pick(&[8, 60, 400]), skew: rng.between(1, 3), indexes }
        };
        Schema { tables: shapes.map(&mut table).into() }
    }

    /// Returns the statements that create and fill the tables. They give the same rows on every server.
    pub fn statements(&self) -> Vec<String> {
        let mut statements = Vec::new();
        for (number, table) in self.tables.iter().enumerate() {
            statements.push(format!(
                "CREATE TABLE t{number} (id int PRIMARY KEY, parent int, status text NOT NULL, kind int NOT NULL,
                   created timestamp NOT NULL, amount int, name text NOT NULL, code text NOT NULL UNIQUE)"
            ));
            statements.push(self.insert(number));
            statements.extend(table.indexes.iter().map(|keys| format!("CREATE INDEX ON t{number} {keys}")));
        }
        statements.push("ANALYZE".to_owned());
        statements
    }

    fn insert(&self, number: usize) -> String {
        let Table { rows, parent, kinds, skew, .. } = &self.tables[number];
        let parent = parent.map_or_else(|| "NULL".to_owned(), |parent| skewed("a", self.tables[parent].rows, *skew));
        let kind = skewed("b", *kinds, *skew);
        format!(
            "INSERT INTO t{number}
             SELECT i, {parent},
                    CASE WHEN c % 1000 < 3 THEN 'lost' WHEN c % 1000 < 25 THEN 'held' WHEN c % 1000 < 150 THEN 'open'
                         ELSE 'done' END,
                    {kind}, timestamp '2025-01-01' + (10 * i + c % 10) * interval '1 minute',
                    nullif(d % 1000, 7), CASE WHEN d % 2 = 0 THEN upper(hash) ELSE hash END, 'C' || i
             FROM generate_series(1, {rows}) i, md5('{number}:' || i) hash,
                  LATERAL (SELECT {} AS a, {} AS b, {} AS c, {} AS d) random",
            random_bits(0),
            random_bits(1),
            random_bits(2),
            random_bits(3),
        )
    }
}

/// Returns an expression for a number below 65,536, from one part of `hash`.
fn random_bits(part: usize) -> String {
    format!(
        "get_byte(decode(hash, 'hex'), {})::bigint * 256 + get_byte(decode(hash, 'hex'), {})",
        2 * part,
        2 * part + 1
    )
}

/// Returns an expression that maps a number below 65,536 to one from 1 to `values`.
fn skewed(random: &str, values: i64, skew: i64) -> String {
    let product =
        (0..skew).fold(format!("{values} * 65536::bigint"), |product, _| format!("{product} * {random} / 65536"));
    format!("1 + {product} / 65536")
}
