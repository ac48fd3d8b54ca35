//! Random tables and their fragmentation.

use super::statement::Statement;
use crate::rng::Rng;

/// The tables that a program can use. Child tables come after their parent.
pub(super) const TABLES: [&str; 3] = ["t0", "t1", "t2"];

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ty {
    Int,
    Big,
    Text,
    Numeric,
    Float,
    Bool,
    Date,
    Timestamp,
}

impl Ty {
    const ALL: [Ty; 8] = [Ty::Int, Ty::Big, Ty::Text, Ty::Numeric, Ty::Float, Ty::Bool, Ty::Date, Ty::Timestamp];

    fn sql(self) -> &'static str {
        match self {
            Ty::Int => "int",
            Ty::Big => "bigint",
            Ty::Text => "text",
            Ty::Numeric => "numeric(8,2)",
            Ty::Float => "float8",
            Ty::Bool => "boolean",
            Ty::Date => "date",
            Ty::Timestamp => "timestamp",
        }
    }

    /// Returns true if values of this type can be summed.
    pub fn is_number(self) -> bool {
        matches!(self, Ty::Int | Ty::Big | Ty::Numeric | Ty::Float)
    }
}

#[derive(Clone, Debug)]
pub struct Column {
    pub name: String,
    pub ty: Ty,
    pub not_null: bool,
}

#[derive(Clone, Debug)]
pub struct Table {
    pub name: String,
    /// The columns, starting with those of the primary key.
    pub columns: Vec<Column>,
    /// Number of primary key columns, or 0 if there is no primary key.
    pub key_len: usize,
    fragmentation: Fragmentation,
    replicated: bool,
    /// True if rows are placed by looking up their parent row, which a foreign key then requires to exist.
    pub needs_parent: bool,
    indexes: Vec<(bool, usize)>,
}

#[derive(Clone, Debug)]
enum Fragmentation {
    None,
    Hash {
        fragments: i64,
    },
    List {
        column: usize,
    },
    Range {
        column: usize,
    },
    /// Co-located with the first table, which this table references through its second column, `ref`.
    Colocated,
}

#[derive(Clone, Debug)]
pub struct Schema {
    pub tables: Vec<Table>,
}

impl Schema {
    pub fn random(rng: &mut Rng) -> Self {
        let count = rng.between(1, TABLES.len() as i64);
        let mut tables: Vec<Table> = (0..count).map(|n| Table::random(rng, n)).collect();
        // If the first table is fragmented by neither `id` nor `ref`, rows of co-located tables can be placed only by
        // looking up their parents.
        let by_value = tables[0].is_placed_by_reference();
        for table in tables.iter_mut().filter(|t| matches!(t.fragmentation, Fragmentation::Colocated)) {
            table.needs_parent = !by_value;
            table.columns[1].not_null |= table.needs_parent;
        }
        Schema { tables }
    }

    /// Generates tables of integer columns that share their column names.
    pub fn with_shared_column_names(rng: &mut Rng) -> Self {
        let mut tables: Vec<Table> = (0..TABLES.len() as i64)
            .map(|n| {
                let key = rng.below(2);
                let mut names = vec!["id", "ref"];
                names.extend(["x", "y", "z"].into_iter().filter(|_| rng.chance(50)));
                let column = |(column_index, name): (usize, &str)| Column {
                    name: name.into(),
                    ty: Ty::Int,
                    not_null: column_index < key,
                };
                Table::with_random_placement(rng, n, key, names.into_iter().enumerate().map(column).collect())
            })
            .collect();
        // Co-location requires that the referencing value alone determines the parent row's fragment.
        let can_co_locate = tables[0].key_len == 1 && tables[0].is_placed_by_reference();
        for table in &mut tables {
            if matches!(table.fragmentation, Fragmentation::Colocated) && !can_co_locate {
                table.fragmentation = Fragmentation::None;
            }
            // Unique violations are irrelevant to name resolution.
            table.indexes.iter_mut().for_each(|(unique, _)| *unique = false);
        }
        Schema { tables }
    }

    pub fn create(&self, rng: &mut Rng) -> Vec<Statement> {
        let mut statements = Vec::new();
        for table in &self.tables {
            let (base_sql, atoll) = table.create(rng);
            statements.push(Statement { atoll_statements: Some(atoll), ..Statement::from_sql(base_sql) });
            for (n, (unique, column)) in table.indexes.iter().enumerate() {
                let unique = if *unique { "UNIQUE " } else { "" };
                let name = &table.name;
                statements.push(Statement::from_sql(format!(
                    "CREATE {unique}INDEX {name}_i{n} ON {name} ({})",
                    table.columns[*column].name
                )));
            }
        }
        statements
    }
}

impl Table {
    /// Returns true if the column has a unique index.
    pub fn is_unique(&self, column: &str) -> bool {
        self.indexes.iter().any(|(unique, column_index)| *unique && self.columns[*column_index].name == column)
    }

    /// Returns true if the table is not list- or range-fragmented on a column other than `id` or `ref`. A co-located
    /// table can then place its rows without looking up their parents.
    fn is_placed_by_reference(&self) -> bool {
        match self.fragmentation {
            Fragmentation::List { column } | Fragmentation::Range { column } => column < 2,
            _ => true,
        }
    }

    fn random(rng: &mut Rng, n: i64) -> Self {
        let mut columns = vec![
            Column { name: "id".to_string(), ty: Ty::Int, not_null: true },
            Column { name: "ref".to_string(), ty: Ty::Int, not_null: false },
        ];
        // Other tables are co-located with the first one, so its key is `id` alone.
        let key = if n == 0 { 1 } else { *rng.pick(&[0, 1, 1, 1, 2]) };
        if key == 2 {
            columns[1].not_null = true;
        }
        for c in 0..rng.between(1, 5) {
            let ty = *rng.pick(&Ty::ALL);
            columns.push(Column { name: format!("c{c}"), ty, not_null: rng.chance(20) });
        }
        Table::with_random_placement(rng, n, key, columns)
    }

    /// Generates the fragmentation and indexes for a table with the given columns.
    fn with_random_placement(rng: &mut Rng, n: i64, key_len: usize, columns: Vec<Column>) -> Self {
        let splittable: Vec<usize> = (0..columns.len())
            .filter(|c| matches!(columns[*c].ty, Ty::Int | Ty::Big | Ty::Text | Ty::Date | Ty::Bool))
            .collect();
        let column = *rng.pick(&splittable);
        let fragmentation = match rng.below(10) {
            0 => Fragmentation::None,
            1..=3 => Fragmentation::List { column },
            4..=5 if columns[column].ty != Ty::Bool => Fragmentation::Range { column },
            6..=7 if n > 0 => Fragmentation::Colocated,
            _ if key_len > 0 => Fragmentation::Hash { fragments: rng.between(2, 7) },
            _ => Fragmentation::None,
        };
        let replicated = matches!(fragmentation, Fragmentation::None) && rng.chance(60);
        let mut indexes = Vec::new();
        for c in 0..columns.len() {
            if rng.chance(15) {
                indexes.push((rng.chance(15), c));
            }
        }
        Table { name: format!("t{n}"), columns, key_len, fragmentation, replicated, needs_parent: false, indexes }
    }

    /// Returns the CREATE statement for PostgreSQL, and the statements for Atoll.
    fn create(&self, rng: &mut Rng) -> (String, Vec<String>) {
        let mut items: Vec<String> = (self.columns.iter())
            .map(|c| format!("{} {}{}", c.name, c.ty.sql(), if c.not_null { " NOT NULL" } else { "" }))
            .collect();
        if self.key_len > 0 {
            let key: Vec<&str> = self.columns[..self.key_len].iter().map(|c| c.name.as_str()).collect();
            items.push(format!("PRIMARY KEY ({})", key.join(", ")));
        }
        let name = &self.name;
        let base_sql = format!("CREATE TABLE {} ({})", self.name, items.join(", "));
        let postgres_sql = if self.needs_parent {
            format!("CREATE TABLE {name} ({}, FOREIGN KEY (ref) REFERENCES t0 (id))", items.join(", "))
        } else {
            base_sql.clone()
        };
        let column = |c: usize| &self.columns[c];
        let atoll = match self.fragmentation {
            Fragmentation::None if self.replicated => {
                vec![format!("{base_sql} WITH (sites = 's1, s2, s3', replication = 'all')")]
            }
            Fragmentation::None => vec![base_sql.clone()],
            Fragmentation::Hash { fragments } => {
                vec![format!("{base_sql} PARTITION BY HASH (id) WITH (fragments = {fragments}, sites = 's1, s2, s3')")]
            }
            Fragmentation::Colocated => {
                vec![format!("{base_sql} WITH (colocate_with = 't0', colocate_on = 'ref')")]
            }
            Fragmentation::List { column: c } => {
                let mut statements = vec![format!("{base_sql} PARTITION BY LIST ({})", column(c).name)];
                let mut values: Vec<String> = (0..20).map(|_| literal(rng, column(c).ty)).collect();
                values.sort();
                values.dedup();
                let half = values.len().div_ceil(2);
                for (n, part) in (1..).zip([&values[..half], &values[half..]]) {
                    // The remaining values go to the default fragment.
                    let part: Vec<String> = part.iter().take(4).cloned().collect();
                    if !part.is_empty() {
                        let part = part.join(", ");
                        statements.push(format!(
                            "CREATE TABLE {name}_p{n} PARTITION OF {name} FOR VALUES IN ({part}) TABLESPACE s{n}"
                        ));
                    }
                }
                statements.push(format!("CREATE TABLE {name}_p3 PARTITION OF {name} DEFAULT TABLESPACE s3"));
                statements
            }
            Fragmentation::Range { column: c } => {
                let (low, high) = match column(c).ty {
                    Ty::Text => ("'b'", "'e'"),
                    Ty::Date => ("'2024-01-05'", "'2024-01-12'"),
                    _ => ("7", "14"),
                };
                vec![
                    format!("{base_sql} PARTITION BY RANGE ({})", column(c).name),
                    format!(
                        "CREATE TABLE {name}_p1 PARTITION OF {name} FOR VALUES FROM (MINVALUE) TO ({low}) TABLESPACE s1"
                    ),
                    format!(
                        "CREATE TABLE {name}_p2 PARTITION OF {name} FOR VALUES FROM ({low}) TO ({high}) TABLESPACE s2"
                    ),
                    format!("CREATE TABLE {name}_p3 PARTITION OF {name} DEFAULT TABLESPACE s3"),
                ]
            }
        };
        (postgres_sql, atoll)
    }
}

/// Generates a literal of type `ty` from a small domain, so that values often collide.
pub fn literal(rng: &mut Rng, ty: Ty) -> String {
    match ty {
        Ty::Int => rng.between(-2, 20).to_string(),
        Ty::Big => rng.pick(&["-7", "0", "3", "12", "5000000000", "9"]).to_string(),
        Ty::Text => {
            rng.pick(&["''", "'a'", "'b'", "'bb'", "'c'", "'A'", "'d e'", "'ä'", "'it''s'", "'f%'"]).to_string()
        }
        Ty::Numeric => format!("{}.{:02}", rng.between(-3, 30), rng.between(0, 99)),
        // Sums of multiples of 0.25 are exact in any order.
        Ty::Float => format!("{}", rng.between(-20, 80) as f64 / 4.0),
        Ty::Bool => rng.pick(&["true", "false"]).to_string(),
        Ty::Date => format!("'2024-01-{:02}'", rng.between(1, 20)),
        Ty::Timestamp => {
            format!("'2024-01-{:02} {:02}:00:00'", rng.between(1, 9), rng.between(0, 23))
        }
    }
}
