//! The facts that only the system catalogs report, such as operator families, foreign keys and conformance.
//!
//! Invariant: no statement is bound or executed differently because of them.

use super::tsv::{list, number, rows};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// PostgreSQL's values in some columns of a system table, for its built-in objects.
#[derive(Debug)]
pub struct BuiltInRows {
    /// The names of the columns. The first has the object ID.
    pub columns: Vec<&'static str>,
    lines: BTreeMap<u32, &'static str>,
}

impl BuiltInRows {
    /// Returns the values for a table of `pg_catalog`, if there are any.
    pub fn of(table: &str) -> Option<&'static BuiltInRows> {
        macro_rules! files {
            ($($name:literal),+) => {
                match table {
                    $($name => {
                        const FILE: &str = include_str!(concat!("../../data/system/", $name, ".tsv"));
                        static ROWS: LazyLock<BuiltInRows> = LazyLock::new(|| BuiltInRows::parse(FILE));
                        Some(&*ROWS)
                    })+
                    _ => None,
                }
            };
        }
        files!("pg_aggregate", "pg_am", "pg_operator", "pg_proc", "pg_range", "pg_type")
    }

    fn parse(file: &'static str) -> Self {
        let mut lines = file.lines();
        let columns = lines.next().unwrap_or_default().split('\t').collect();
        let lines = lines.map(|line| (number(line.split('\t').next().unwrap_or_default()), line)).collect();
        BuiltInRows { columns, lines }
    }

    /// Returns the object IDs that have values.
    pub fn oids(&self) -> impl Iterator<Item = u32> {
        self.lines.keys().copied()
    }

    /// Returns an object's value in each of the columns. An empty text stands for no value.
    pub fn values(&self, oid: u32) -> impl Iterator<Item = &'static str> {
        self.lines.get(&oid).copied().into_iter().flat_map(|line| line.split('\t'))
    }

    /// Returns an object's value in one column.
    pub fn value(&self, oid: u32, column: &str) -> Option<&'static str> {
        let position = self.columns.iter().position(|own| *own == column)?;
        self.values(oid).nth(position).filter(|value| !value.is_empty())
    }
}

/// A function of PostgreSQL that SQL cannot call, such as the receive function of a type.
#[derive(Debug)]
pub struct UncallableFunction {
    /// The object ID.
    pub oid: u32,
    /// The name.
    pub name: &'static str,
    /// The object IDs of the argument types.
    pub arguments: Vec<u32>,
    /// The object ID of the result type.
    pub result: u32,
    /// True if it is never called with NULL.
    pub is_strict: bool,
    /// The code of `pg_proc.provolatile`.
    pub volatility: &'static str,
    /// True if it returns a set.
    pub returns_set: bool,
}

/// Returns the functions that SQL cannot call, ordered by ID.
pub fn uncallable_functions() -> &'static [UncallableFunction] {
    static FUNCTIONS: LazyLock<Vec<UncallableFunction>> = LazyLock::new(|| {
        let lines = rows::<7>(include_str!("../../data/uncallable_functions.tsv"));
        let functions =
            lines.map(|[oid, name, arguments, result, strict, volatility, returns_set]| UncallableFunction {
                oid: number(oid),
                name,
                arguments: list(arguments).map(number::<u32>).collect(),
                result: number(result),
                is_strict: strict == "t",
                volatility,
                returns_set: returns_set == "t",
            });
        functions.collect()
    });
    &FUNCTIONS
}

/// Looks up a function that SQL cannot call.
pub fn uncallable_function(oid: u32) -> Option<&'static UncallableFunction> {
    let all = uncallable_functions();
    all.binary_search_by_key(&oid, |function| function.oid).ok().map(|position| &all[position])
}

/// Returns the functions with a name that SQL cannot call.
pub fn uncallable_functions_named(name: &str) -> impl Iterator<Item = &'static UncallableFunction> {
    uncallable_functions().iter().filter(move |function| function.name == name)
}

/// One of PostgreSQL's operator families.
#[derive(Clone, Copy, Debug)]
pub struct OperatorFamily {
    /// The object ID.
    pub oid: u32,
    /// The object ID of the access method.
    pub method: u32,
    /// The name, which is unique for the method.
    pub name: &'static str,
    classes: &'static str,
    operators: &'static str,
    functions: &'static str,
}

impl OperatorFamily {
    /// Returns the names of the operator classes.
    pub fn classes(self) -> impl Iterator<Item = &'static str> {
        list(self.classes)
    }

    /// Returns the strategy number and the object ID of each operator, and the family that sorts its results, or 0.
    pub fn operators(self) -> impl Iterator<Item = [u32; 3]> {
        list(self.operators).map(numbers::<3>)
    }

    /// Returns the number, the left and right types, and the object ID of each support function that SQL can call.
    pub fn functions(self) -> impl Iterator<Item = [u32; 4]> {
        list(self.functions).map(numbers::<4>)
    }
}

fn numbers<const N: usize>(item: &str) -> [u32; N] {
    let mut fields = item.split(':');
    std::array::from_fn(|_| fields.next().map_or(0, number))
}

/// Returns the operator families of `pg_catalog`.
pub fn operator_families() -> impl Iterator<Item = OperatorFamily> {
    rows::<6>(include_str!("../../data/operator_families.tsv")).map(
        |[oid, method, name, classes, operators, functions]| OperatorFamily {
            oid: number(oid),
            method: number(method),
            name,
            classes,
            operators,
            functions,
        },
    )
}

/// A reference from one table of `pg_catalog` to another.
#[derive(Debug)]
pub struct CatalogForeignKey {
    /// The referencing table and its columns.
    pub from: (&'static str, Vec<&'static str>),
    /// The referenced table and its columns.
    pub to: (&'static str, Vec<&'static str>),
    /// True if the last referencing column is an array of references.
    pub is_array: bool,
    /// True if a reference can be 0.
    pub is_optional: bool,
}

/// Returns the references among the tables of `pg_catalog`.
pub fn foreign_keys() -> impl Iterator<Item = CatalogForeignKey> {
    rows::<6>(include_str!("../../data/foreign_keys.tsv")).map(|[from, columns, to, keys, is_array, is_optional]| {
        let from = (from, list(columns).collect());
        let to = (to, list(keys).collect());
        CatalogForeignKey { from, to, is_array: is_array == "t", is_optional: is_optional == "t" }
    })
}

/// Returns the flags that a setting has in PostgreSQL.
pub fn setting_flags(name: &str) -> Vec<&'static str> {
    let mut groups = rows::<2>(include_str!("../../data/setting_flags.tsv"));
    let group = groups.find(|&[_, settings]| list(settings).any(|own| own.eq_ignore_ascii_case(name)));
    group.map_or_else(Vec::new, |[flags, _]| list(flags).collect())
}

/// A feature or subfeature of the SQL standard.
#[derive(Debug)]
pub struct StandardFeature {
    /// The ID and the name of the feature.
    pub feature: (&'static str, &'static str),
    /// The ID and the name of the subfeature. Both are empty for a whole feature.
    pub subfeature: (&'static str, &'static str),
    /// True if Atoll supports it.
    pub is_supported: bool,
}

/// Returns each feature, followed by its subfeatures.
pub fn standard_features() -> impl Iterator<Item = StandardFeature> {
    let mut feature = ("", "");
    rows::<4>(include_str!("../../data/standard_features.tsv")).map(move |[id, sub_id, name, supported]| {
        let subfeature = if sub_id.is_empty() {
            feature = (id, name);
            ("", "")
        } else {
            (sub_id, name)
        };
        StandardFeature { feature, subfeature, is_supported: supported == "t" }
    })
}
