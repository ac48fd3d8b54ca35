//! Tests that no name, body or option changes the meaning of `atoll dump`.

use super::dumps::{atoll_dump, output, program, restore};
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use regex::{Captures, Regex};
use std::collections::BTreeMap;

const PREREQUISITES: &str = "CREATE ROLE @owner; CREATE ROLE @reader; CREATE SITE @site";
const OBJECTS: &str = include_str!("hostile_dumps.sql");

/// Text that means something to the server or to psql.
#[rustfmt::skip]
const PIECES: [&str; 28] = [
    "'", "\"", "\\", "\\'", ";", "--", "/*", "*/", "\n", "\r", " ", ",", ".", "(", ")", "=", "$", "$$", "$endpoint$",
    "$consumer$", "$function$", "$procedure", "$do$", "$statement$", ":USER", "\n\\q\n", "\n\\.\n", "É",
];

/// Names that mean something in some position of a statement.
#[rustfmt::skip]
const WORDS: [&str; 30] = [
    "select", "table", "user", "left", "if", "nulls", "first", "top", "begin", "atomic", "end", "schema", "domain",
    "sequence", "function", "endpoint", "operator", "exclude", "like", "serial", "counter", "int4", "pg_class",
    "session_user", "PUBLIC", "only", "concurrently", "out", "C", "tsvector_update_trigger",
];

/// Describes the objects of a database that `pg_dump` omits, and the rows of the materialized view.
const QUERIES: [&str; 8] = [
    "SELECT rolname FROM pg_roles ORDER BY 1",
    "SELECT method, path, owner, definition FROM atoll.endpoints ORDER BY 1, 2",
    "SELECT name, topic, owner, definition FROM atoll.consumers ORDER BY 1",
    "SELECT name, definition FROM atoll.topics ORDER BY 1",
    "SELECT table_name, site FROM atoll.replicas WHERE table_name NOT LIKE 'atoll.%' ORDER BY 1, 2",
    "SELECT statement FROM atoll.definitions ORDER BY 1",
    "SELECT proname, prokind, pg_get_userbyid(proowner), proacl::text, obj_description(oid, 'pg_proc')
     FROM pg_proc WHERE pronamespace = 'public'::regnamespace ORDER BY 1, 2, 3",
    "TABLE public.@materialized",
];

/// Replaces the placeholders in SQL. A placeholder for a name always gets the same one.
struct Generator {
    rng: Rng,
    names: BTreeMap<String, String>,
    unused_words: Vec<&'static str>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Generator { rng: Rng::new(seed), names: BTreeMap::new(), unused_words: WORDS.to_vec() }
    }

    fn expand(&mut self, sql: &str) -> String {
        let placeholder = Regex::new("@([a-z]+)").expect("the pattern is valid");
        placeholder.replace_all(sql, |found: &Captures<'_>| self.replacement(&found[1])).into_owned()
    }

    fn replacement(&mut self, placeholder: &str) -> String {
        match placeholder {
            "text" => literal(&self.text(4)),
            "remark" => format!("-- {}\n-- {}", self.line(), self.line()) + if self.rng.chance(50) { "\n" } else { "" },
            "path" => literal("/a'\";--$$"),
            _ => match placeholder.strip_suffix("option") {
                Some(name) => literal(&self.replacement(name)),
                None => format!("\"{}\"", self.name(placeholder).replace('"', "\"\"")),
            },
        }
    }

    fn name(&mut self, placeholder: &str) -> String {
        if let Some(name) = self.names.get(placeholder) {
            return name.clone();
        }
        // Schemas and roles cannot have some of the words.
        let can_be_word =
            !["schema", "owner", "reader", "site"].contains(&placeholder) && !self.unused_words.is_empty();
        // An option lists sites with commas between them.
        let middle = if placeholder == "site" { "," } else { "" };
        let name = if can_be_word && self.rng.chance(40) {
            self.unused_words.swap_remove(self.rng.below(self.unused_words.len())).to_owned()
        } else {
            format!("{}{middle}{}{}", self.name_part(), self.names.len(), self.name_part())
        };
        self.names.insert(placeholder.to_owned(), name.clone());
        name
    }

    fn text(&mut self, pieces: usize) -> String {
        (0..pieces).map(|_| *self.rng.pick(&PIECES)).collect()
    }

    /// Atoll rejects names with a double quote after a backslash or after another double quote.
    fn name_part(&mut self) -> String {
        self.text(2).replace("\"\"", "\"").replace("\\\"", "\"")
    }

    fn line(&mut self) -> String {
        self.text(4).replace(['\n', '\r'], "")
    }
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the schema as `pg_dump` sees it, without its random key.
fn schema(server: &Atoll) -> Vec<String> {
    let dump = output(program("pg_dump").arg("--schema-only").arg(server.url()), "");
    dump.lines().filter(|line| !line.contains("restrict ")).map(str::to_owned).collect()
}

/// `ATOLL_DUMP_SEEDS` sets the number of seeds.
#[test]
fn hostile_definitions_survive_a_dump() {
    let seeds: Vec<u64> = match std::env::var("ATOLL_DUMP_SEEDS") {
        Ok(count) => (0..count.parse::<u64>().expect("a number")).collect(),
        Err(_) => atoll_e2e::sample(0..4, 4),
    };
    for seed in seeds {
        let mut generator = Generator::new(seed);
        let source = Atoll::start();
        let target = Atoll::start();
        let prerequisites = generator.expand(PREREQUISITES);
        run(&mut connect(&target), &prerequisites);
        run(&mut connect(&source), &prerequisites);
        run(&mut connect(&source), &generator.expand(OBJECTS));

        restore(&target, &atoll_dump(&source));
        for query in QUERIES.map(|query| generator.expand(query)) {
            let expected = rows(&mut connect(&source), &query);
            assert!(!expected.is_empty(), "{query}");
            assert_eq!(rows(&mut connect(&target), &query), expected, "seed {seed}: {query}");
        }
        assert_eq!(schema(&target), schema(&source), "seed {seed}");
    }
}
