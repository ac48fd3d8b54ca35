//! The columns whose values statements compare and change, with the SQL that suits each type.
//!
//! In a template, `@` stands for the column and `#` for one of its values.
//!
//! Invariant: no condition can fail, because the rows for which it is evaluated depend on the plan. An aggregate has
//! the same result in any order of its rows.

/// A column that all tables of a schema have.
#[derive(Debug, PartialEq)]
pub struct Column {
    pub name: &'static str,
    pub sql_type: &'static str,
    /// Constants, without NULL.
    pub values: &'static [&'static str],
    /// Templates for a new value.
    pub changes: &'static [&'static str],
    /// Templates for a condition.
    pub conditions: &'static [&'static str],
    /// Templates for an aggregate.
    pub aggregates: &'static [&'static str],
    pub indexes: &'static [Index],
}

/// An index that is not unique.
#[derive(Debug, PartialEq)]
pub struct Index {
    /// The template for what follows the table in `CREATE INDEX`.
    pub definition: &'static str,
    /// The template for a condition that the index serves.
    pub condition: &'static str,
}

const fn index(definition: &'static str, condition: &'static str) -> Index {
    Index { definition, condition }
}

/// Fills in a template.
pub fn fill(template: &str, column: &str, value: &str) -> String {
    // Operators such as `@>` and `<@` keep their character.
    let words = template.split(' ').map(|word| match word {
        "@>" | "<@" | "@@" => word.to_owned(),
        _ => word.replace('@', column).replace('#', value),
    });
    words.collect::<Vec<_>>().join(" ")
}

const COMPARISONS: &[&str] = &["@ = #", "@ <> #", "@ < #", "@ >= #", "@ IS NULL", "@ IS DISTINCT FROM #"];

const ORDERED_INDEXES: &[Index] = &[
    index("(@)", "@ = #"),
    index("(@ DESC NULLS LAST)", "@ >= #"),
    index("(v, @)", "v >= 0 AND @ <= #"),
    index("(v) INCLUDE (@)", "v >= 0 AND @ IS DISTINCT FROM #"),
    index("USING hash (@)", "@ = #"),
    index("USING brin (@)", "@ <= #"),
];

/// The column that every schema has. It has few values, so that a change often decides whether a row matches.
pub static HOT: Column = Column {
    name: "v",
    sql_type: "int",
    values: &["0", "1", "2", "3"],
    changes: &["#", "@ + 1", "@ + 1", "@ - 1", "3 - @", "3 - @", "(@ + 2) % 4", "@ * 2 + #", "@"],
    conditions: &["@ = #", "@ <> #", "@ < #", "@ >= #", "@ <= #", "@ % 2 = 0", "@ IN (1, #)", "(@ = # OR @ IS NULL)"],
    aggregates: &["sum(@)", "min(@)", "max(@)", "count(DISTINCT @)"],
    indexes: &[
        index("(@)", "@ = #"),
        index("(@ DESC, id)", "@ >= #"),
        index("(@) WHERE @ < 2", "@ < 2 AND @ <= #"),
        index("(id) WHERE @ % 2 = 0", "@ % 2 = 0 AND id > #"),
        index("((@ % 2))", "@ % 2 = #"),
        index("(@) INCLUDE (u)", "@ <= #"),
        index("USING hash (@)", "@ = #"),
        index("USING brin (@)", "@ >= #"),
        index("USING gin (@)", "@ = #"),
        index("USING gist (@)", "@ <= #"),
    ],
};

/// The columns of which a schema has a few.
pub static OPTIONAL: [Column; 17] = [
    Column {
        name: "big",
        sql_type: "bigint",
        values: &["0", "-1", "2147483648", "9223372036854775807", "'-9223372036854775808'::bigint"],
        changes: &["#", "@ + 1", "-@", "@ / 2"],
        conditions: COMPARISONS,
        aggregates: &["sum(@)", "min(@)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "f8",
        sql_type: "float8",
        values: &["0::float8", "'-0'::float8", "1.5::float8", "'NaN'::float8", "'inf'::float8", "'-inf'::float8"],
        changes: &["#", "-@", "@ * 0", "@ + #"],
        conditions: COMPARISONS,
        // Adding zero hides which of 0 and -0 is the maximum.
        aggregates: &["sum(@)", "max(@) + 0", "count(DISTINCT @)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "f4",
        sql_type: "real",
        values: &["0::real", "'-0'::real", "'-2.25'::real", "'NaN'::real", "'inf'::real"],
        changes: &["#", "-@", "@ - #"],
        conditions: COMPARISONS,
        aggregates: &["sum(@)", "min(@) + 0"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "num",
        sql_type: "numeric",
        values: &["0", "1.0", "1.00", "-0.5", "1e40", "'NaN'::numeric", "'inf'::numeric"],
        changes: &["#", "@ * 1.0", "-@", "@ + #"],
        conditions: COMPARISONS,
        aggregates: &["sum(@)", "count(DISTINCT @)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "price",
        sql_type: "numeric(4, 2)",
        values: &["0", "0.005", "1.5", "99.99", "-99.99"],
        changes: &["#", "@ + 0.005", "-@", "@ / 3"],
        conditions: COMPARISONS,
        aggregates: &["sum(@)", "max(@)", "avg(@)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "word",
        sql_type: "text",
        values: &["''", "' '", "'abc'", "'ABC'", "'abcd'", "'äbc'"],
        changes: &["#", "@ || 'd'", "upper(@)", "nullif(@, #)"],
        conditions: &["@ = #", "@ < #", "@ >= #", "@ LIKE 'ab%'", "lower(@) = #", "@ IS NULL"],
        aggregates: &["min(@)", "string_agg(@, ',' ORDER BY @)"],
        indexes: &[
            index("(@)", "@ >= #"),
            index("(lower(@))", "lower(@) = #"),
            index("(@ text_pattern_ops)", "@ LIKE # || '%'"),
            index("USING hash (@)", "@ = #"),
            index("USING spgist (@)", "@ = #"),
            index("USING bloom (@)", "@ = #"),
            index("USING gin (@ gin_trgm_ops)", "@ ILIKE '%' || # || '%'"),
            index("USING gist (@ gist_trgm_ops)", "@ LIKE # || '%'"),
        ],
    },
    Column {
        name: "collated",
        sql_type: "text COLLATE \"de-x-icu\"",
        values: &["''", "'a'", "'A'", "'ä'", "'B'", "'z'"],
        changes: &["#", "@ || #", "upper(@)"],
        conditions: COMPARISONS,
        aggregates: &["max(@)", "string_agg(@, ',' ORDER BY @)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        // An embedded site stores a value of more than 4 KiB apart from its row.
        name: "body",
        sql_type: "text",
        values: &["''", "repeat('x', 4096)", "repeat('y', 5000)"],
        changes: &["#", "@ || 'z'", "left(@, 4096)", "@"],
        conditions: &["@ = #", "length(@) > 4096", "@ LIKE '%z'", "@ IS NULL"],
        aggregates: &["sum(length(@))"],
        indexes: &[index("(length(@))", "length(@) >= length(#)"), index("(md5(@))", "md5(@) = md5(#)")],
    },
    Column {
        name: "tags",
        sql_type: "int[]",
        values: &["'{}'::int[]", "'{1}'::int[]", "'{1,2}'::int[]", "'{2,NULL}'::int[]"],
        changes: &["#", "@ || 2", "array_remove(@, 1)"],
        conditions: &["@ @> #", "@ && #", "@ = #", "1 = ANY (@)"],
        aggregates: &["sum(cardinality(@))"],
        indexes: &[index("USING gin (@)", "@ @> #"), index("USING gin (@)", "@ && #"), index("(@)", "@ = #")],
    },
    Column {
        name: "doc",
        sql_type: "jsonb",
        values: &["'{}'::jsonb", r#"'{"k": 1}'::jsonb"#, r#"'{"k": 1.0}'::jsonb"#, r#"'{"k": null, "l": [2]}'::jsonb"#],
        changes: &["#", "@ || #", "@ - 'k'"],
        conditions: &["@ @> #", "@ ? 'k'", "@ = #", "@ ->> 'k' = '1'"],
        aggregates: &["count(DISTINCT @)"],
        indexes: &[
            index("USING gin (@)", "@ @> #"),
            index("USING gin (@ jsonb_path_ops)", "@ @> #"),
            index("((@ ->> 'k'))", "@ ->> 'k' = # ->> 'k'"),
        ],
    },
    Column {
        name: "span",
        sql_type: "int4range",
        values: &["'empty'::int4range", "int4range(1, 3)", "int4range(2, 5)", "int4range(3, NULL)"],
        changes: &["#", "@ * #", "range_merge(@, #)"],
        conditions: &["@ && #", "@ @> 2", "@ <@ #", "@ = #"],
        aggregates: &["range_agg(@)"],
        indexes: &[index("USING gist (@)", "@ && #"), index("USING spgist (@)", "@ <@ #")],
    },
    Column {
        name: "terms",
        sql_type: "tsvector",
        values: &["''::tsvector", "'cat'::tsvector", "'cat:1 dog:2'::tsvector", "'dog:1 catalog:2'::tsvector"],
        changes: &["#", "@ || #", "ts_delete(@, 'cat')"],
        conditions: &["@ @@ 'cat'", "@ @@ 'cat:*'", "@ @@ '!dog'", "@ @@ 'cat <-> dog'", "@ = #"],
        aggregates: &["sum(length(@))"],
        indexes: &[index("USING gin (@)", "@ @@ 'cat:*' AND @ <> #"), index("USING gist (@)", "@ @@ 'dog' AND @ <> #")],
    },
    Column {
        name: "place",
        sql_type: "point",
        values: &["point(0, 0)", "point(1, 1)", "point(-1.5, 2)", "point(1e10, -1e10)"],
        changes: &["#", "@ + #", "@ * point(0, 1)"],
        conditions: &["@ ~= #", "@ <@ box(point(0, 0), #)", "@ << #", "@ <@ circle(#, 1.5)", "@ IS NULL"],
        aggregates: &["count(@)"],
        indexes: &[
            index("USING gist (@)", "@ <@ box(point(0, 0), #)"),
            index("USING gist (@)", "@ <@ circle(#, 1.5)"),
            index("USING spgist (@)", "@ ~= #"),
        ],
    },
    Column {
        name: "address",
        sql_type: "inet",
        values: &["inet '10.0.0.0/8'", "inet '10.1.2.3'", "inet '10.1.2.3/16'", "inet '0.0.0.0/0'", "inet '::1'"],
        changes: &["#", "network(@)", "set_masklen(@, 16)"],
        conditions: &["@ <<= #", "@ >> #", "@ && #", "@ = #", "@ < #"],
        aggregates: &["min(@)", "count(DISTINCT @)"],
        indexes: &[
            index("(@)", "@ <<= #"),
            index("USING gist (@ inet_ops)", "@ && #"),
            index("USING spgist (@)", "@ >>= #"),
        ],
    },
    Column {
        name: "route",
        sql_type: "ltree",
        values: &["''::ltree", "'a'::ltree", "'a.b'::ltree", "'ab'::ltree", "'b.a.b'::ltree"],
        changes: &["#", "@ || #"],
        conditions: &["@ <@ #", "@ @> #", "@ ~ '*.b'", "@ = #", "@ < #"],
        aggregates: &["sum(nlevel(@))"],
        indexes: &[index("(@)", "@ >= #"), index("USING gist (@)", "@ <@ #"), index("USING gist (@)", "@ @> #")],
    },
    Column {
        name: "moment",
        sql_type: "timestamp",
        values: &[
            "timestamp 'epoch'",
            "timestamp '1999-12-31 23:59:59.999999'",
            "timestamp 'infinity'",
            "timestamp '-infinity'",
        ],
        changes: &["#", "@ + interval '1 microsecond'", "date_trunc('day', @)"],
        conditions: COMPARISONS,
        aggregates: &["min(@)", "max(@)"],
        indexes: ORDERED_INDEXES,
    },
    Column {
        name: "pause",
        sql_type: "interval",
        values: &["interval '0'", "interval '1 day'", "interval '24 hours'", "interval '-1 month'"],
        changes: &["#", "justify_hours(@)", "@ + #"],
        conditions: COMPARISONS,
        aggregates: &["sum(@)", "count(DISTINCT @)"],
        indexes: ORDERED_INDEXES,
    },
];
