//! Uses `cargo metadata` to check the dependency directions between crates, and that certain dependencies appear in
//! only one version. Also checks that the modules of each folder have no import cycles.
//!
//! The tables below are authoritative, and `ARCHITECTURE.md` gives the reasons. The tests fail for an unlisted
//! dependency and also for an unused entry, so the tables cannot become stale. Dev-dependencies are not restricted.

mod bare_tasks;
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// The workspace crates on which each crate may depend directly.
const ALLOWED: &[(&str, &[&str])] = &[
    ("atoll-allocator", &[]),
    ("atoll-macros", &[]),
    ("atoll-model", &[]),
    ("atoll-collation", &["atoll-model"]),
    ("atoll-protocol", &["atoll-model"]),
    ("atoll-sim", &["atoll-model", "atoll-protocol"]),
    ("atoll-defects", &["atoll-model"]),
    ("atoll-scheduler", &["atoll-model"]),
    ("atoll-ports", &["atoll-macros", "atoll-model", "atoll-scheduler"]),
    ("atoll-storage", &["atoll-collation", "atoll-model", "atoll-scheduler"]),
    ("atoll-tls", &[]),
    ("atoll-http", &[]),
    ("atoll-adapters", &["atoll-macros", "atoll-model", "atoll-ports", "atoll-storage", "atoll-tls", "atoll-http"]),
    ("atoll-node", &["atoll-macros", "atoll-model", "atoll-ports", "atoll-protocol"]),
    ("atoll-peers", &["atoll-macros", "atoll-model", "atoll-ports", "atoll-protocol", "atoll-storage"]),
    ("atoll-sql", &["atoll-collation", "atoll-macros", "atoll-model"]),
    ("atoll-sqltest", &["atoll-e2e", "atoll-macros", "atoll-model", "atoll-sql"]),
    ("atoll-hba", &["atoll-model", "atoll-ports", "atoll-sql"]),
    ("atoll-query", &["atoll-hba", "atoll-macros", "atoll-model", "atoll-ports", "atoll-sql"]),
    ("atoll-backup", &["atoll-macros", "atoll-model", "atoll-ports"]),
    (
        "atoll-session",
        &["atoll-backup", "atoll-hba", "atoll-macros", "atoll-model", "atoll-ports", "atoll-query", "atoll-sql"],
    ),
    ("atoll-front", &["atoll-hba", "atoll-macros", "atoll-model", "atoll-ports", "atoll-sql", "atoll-tls"]),
    ("atoll-cli", &["atoll-tls"]),
    ("atoll-bench", &["atoll-model", "atoll-cli", "atoll-http"]),
    (
        "atoll-server",
        &[
            "atoll-macros",
            "atoll-model",
            "atoll-ports",
            "atoll-protocol",
            "atoll-storage",
            "atoll-adapters",
            "atoll-backup",
            "atoll-node",
            "atoll-peers",
            "atoll-query",
            "atoll-session",
            "atoll-front",
        ],
    ),
    ("atoll-tools", &["atoll-cli", "atoll-front", "atoll-http", "atoll-model", "atoll-server", "atoll-sql"]),
    (
        "atoll",
        &[
            "atoll-adapters",
            "atoll-allocator",
            "atoll-backup",
            "atoll-bench",
            "atoll-cli",
            "atoll-front",
            "atoll-model",
            "atoll-peers",
            "atoll-ports",
            "atoll-server",
            "atoll-tools",
        ],
    ),
    ("atoll-client", &["atoll-model"]),
    // The black-box tests can only observe what a user can.
    ("atoll-e2e", &["atoll-cli", "atoll-http"]),
    ("atoll-schedules", &["atoll-e2e"]),
];

/// Heavy dependencies, each with the workspace crates that may depend on it directly or transitively.
const CONFINED: &[(&str, &[&str])] = &[
    ("datafusion-common", &["atoll-query", "atoll-session"]),
    ("moka", &["atoll-storage", "atoll-adapters", "atoll-peers", "atoll-query", "atoll-session"]),
    ("fjall", &["atoll-storage", "atoll-adapters", "atoll-peers"]),
    ("openraft", &["atoll-peers"]),
    ("axum", &["atoll-front", "atoll-bench"]),
    // DataFusion depends on object_store, whose S3 client brings hyper, rustls and reqwest into `atoll-query`.
    (
        "hyper",
        &[
            "atoll-http",
            "atoll-e2e",
            "atoll-schedules",
            "atoll-sqltest",
            "atoll-adapters",
            "atoll-front",
            "atoll-query",
            "atoll-session",
            "atoll-bench",
        ],
    ),
    // The test crates get rustls and tokio-postgres through `atoll-cli`, which reserves their ports.
    (
        "rustls",
        &[
            "atoll-adapters",
            "atoll-front",
            "atoll-query",
            "atoll-session",
            "atoll-tls",
            "atoll-cli",
            "atoll-bench",
            "atoll-e2e",
            "atoll-schedules",
            "atoll-sqltest",
        ],
    ),
    ("reqwest", &["atoll-adapters", "atoll-query", "atoll-session"]),
    ("parquet", &["atoll-front"]),
    ("utoipa", &["atoll-front"]),
    ("metrics-exporter-prometheus", &["atoll-front"]),
    ("rdkafka", &["atoll-adapters", "atoll-bench"]),
    ("redis", &["atoll-adapters"]),
    ("ldap3", &["atoll-adapters"]),
    ("jsonwebtoken", &["atoll-adapters"]),
    ("mysql_async", &["atoll-adapters"]),
    (
        "tokio-postgres",
        &[
            "atoll-adapters",
            "atoll-client",
            "atoll-cli",
            "atoll-bench",
            "atoll-e2e",
            "atoll-schedules",
            "atoll-sqltest",
        ],
    ),
    // openraft uses clap for its configuration.
    ("clap", &["atoll-peers", "atoll-bench"]),
    ("tpchgen", &["atoll-bench"]),
    ("arrow-cast", &["atoll-front", "atoll-query", "atoll-session"]),
    (
        "arrow-array",
        &[
            "atoll-ports",
            "atoll-hba",
            "atoll-backup",
            "atoll-storage",
            "atoll-adapters",
            "atoll-node",
            "atoll-peers",
            "atoll-query",
            "atoll-session",
            "atoll-front",
        ],
    ),
    (
        "tokio",
        &[
            "atoll-http",
            "atoll-e2e",
            "atoll-schedules",
            "atoll-sqltest",
            "atoll-scheduler",
            "atoll-ports",
            "atoll-hba",
            "atoll-backup",
            "atoll-storage",
            "atoll-adapters",
            "atoll-node",
            "atoll-peers",
            "atoll-query",
            "atoll-session",
            "atoll-front",
            "atoll-client",
            "atoll-tls",
            "atoll-cli",
            "atoll-bench",
        ],
    ),
];

/// The crates that assemble a server. They may depend on any of the heavy dependencies.
const TOP_LAYER: &[&str] = &["atoll-server", "atoll-tools", "atoll"];

/// The permitted cycles: a folder, the modules that take part, and the reason. Only recursion over one tree qualifies.
const RECURSIVE: &[(&str, &str, &str)] = &[
    ("adapters/site/postgres", "exact values", "an array's elements are values"),
    ("e2e/diff/names", "condition scope", "generated conditions and FROM clauses contain each other"),
    ("model/catalog/objects/tables", "rekey repartition_state table", "a table contains the definition of its targets"),
    ("model/text", "array self", "an array's elements are values"),
    ("node/transaction/write", "cascade self", "a write cascades to the child rows, whose writes cascade in turn"),
    (
        "query/lower",
        "aggregate collected joins relation row_aggregate set_function subquery window",
        "lowering descends the relations",
    ),
    ("query/lower", "comparison expr", "lowering descends the expressions"),
    ("query/row", "execution nested triggers", "a statement evaluates its triggers and routines as statements"),
    ("query/row/bound", "plan rules summary", "a plan contains the plans of its triggers and constraints"),
    (
        "query/row/execution",
        "backend batch chunked_write computed conflicts flush recursions",
        "a statement evaluates its parts and index expressions as statements",
    ),
    ("session/routines", "plpgsql script self sql_function statements", "a routine's statements call routines"),
    ("session/routines/plpgsql", "control loops", "the interpreter descends the statements"),
    (
        "sql/algebra",
        "computed expr modify path relation routine subplan table",
        "relations and expressions contain each other",
    ),
    (
        "sql/bind",
        "annotations binder calls changes clause expressions installed lenient policies queries rules scope self \
         typing",
        "the binder descends the syntax tree",
    ),
    (
        "sql/bind/calls",
        "aggregate call candidates extension operator overload polymorphic routine type_call user_operators window",
        "the binder descends the syntax tree",
    ),
    ("sql/bind/changes", "assign returning target_table", "the binder descends the syntax tree"),
    (
        "sql/bind/expressions",
        "comparison constructor expr indirection json reference row_address subquery system_column",
        "the binder descends the syntax tree",
    ),
    (
        "sql/bind/queries",
        "from from_functions grouping join ordering query recursion search_cycle select with",
        "the binder descends the syntax tree",
    ),
    ("sql/bind/typing", "coerce domain type_name", "the binder descends the syntax tree"),
    ("sql/bind/typing/collation", "derive operators", "collations are derived through subqueries"),
    (
        "sql/eval",
        "aggregate cursor expression frame frame_aggregate generated identities integers join key_set limit lock \
         machine matcher measure memo merge_join modify nearest neighbors operators percentile plain_aggregate \
         read_ahead remainder rescan routine row_batch scalar scan sets sort sorted_groups sorted_join sorter source \
         spill spool subquery temporary_index upsert values window",
        "the evaluator descends the algebra, in which expressions contain subqueries",
    ),
    ("sql/functions/json/path", "evaluate predicate", "paths and predicates contain each other"),
    ("sql/planner", "joins operators", "the planner descends the algebra"),
    ("sql/syntax/deparse", "expr special", "the printer descends the syntax tree"),
    ("sql/syntax/deparse/layout", "expr query self", "the printer descends the syntax tree"),
    (
        "sql/syntax/parser",
        "call clauses constant cursor dml expr from json lenient names predicate primary query select special \
         statement types window with",
        "the parser descends the grammar",
    ),
    (
        "sql/syntax/parser/statement",
        "alter alter_table backup create definition function grant layout object operator role self setting trigger \
         utility",
        "statements contain statements",
    ),
    ("sql/syntax/plpgsql", "control statements", "the parser descends the grammar"),
    ("sql/syntax/tree", "dml expr json query self statement", "statements, queries and expressions contain each other"),
    (
        "sql/syntax/tree/statement",
        "alter_table cluster definition function layout object role self table",
        "statements contain statements",
    ),
    ("sql/types", "array datum extended range record", "arrays, ranges and records contain values"),
    ("sql/types", "sql_type user_type", "domains and composite types contain types"),
    ("sql/types/text_format", "array range record self", "arrays, ranges and records contain values"),
    ("sqltest/random", "expr from query window", "generated queries and expressions contain each other"),
];

/// Crate families that must appear in only one version, because their types cross crate boundaries.
const ONE_VERSION: &[&str] = &["arrow", "datafusion", "tokio", "postgres-protocol", "rustls"];

/// The relevant parts of the output of `cargo metadata`.
struct DependencyGraph {
    /// Maps the name of each workspace crate to its package ID.
    workspace_crates: BTreeMap<String, String>,
    names: BTreeMap<String, String>,
    versions: BTreeMap<String, BTreeSet<String>>,
    /// Maps each package ID to its dependencies, excluding dev-dependencies.
    dependencies: BTreeMap<String, Vec<String>>,
}

impl DependencyGraph {
    fn read() -> Result<DependencyGraph, Box<dyn std::error::Error>> {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let output = |args: &[&str]| -> Result<Vec<u8>, Box<dyn std::error::Error>> {
            let output = Command::new(&cargo).args(args).output()?;
            if !output.status.success() {
                return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
            }
            Ok(output.stdout)
        };
        // Restrict to the host platform, because dependencies for other platforms may not have been fetched.
        let version = String::from_utf8(output(&["-vV"])?)?;
        let host =
            version.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("cargo -vV did not report a host")?;
        let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Cargo.toml");
        let args = ["metadata", "--format-version", "1", "--offline", "--manifest-path", manifest];
        let metadata: Value = serde_json::from_slice(&output(&[&args[..], &["--filter-platform", host]].concat())?)?;

        let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let members: BTreeSet<String> = list(&metadata["workspace_members"]).iter().map(text).collect();
        let mut graph = DependencyGraph {
            workspace_crates: BTreeMap::new(),
            names: BTreeMap::new(),
            versions: BTreeMap::new(),
            dependencies: BTreeMap::new(),
        };
        for package in list(&metadata["packages"]) {
            let id = text(&package["id"]);
            let name = text(&package["name"]);
            if members.contains(&id) {
                graph.workspace_crates.insert(name.clone(), id.clone());
            }
            graph.versions.entry(name.clone()).or_default().insert(text(&package["version"]));
            graph.names.insert(id, name);
        }
        for node in list(&metadata["resolve"]["nodes"]) {
            let is_not_dev = |dep: &&Value| list(&dep["dep_kinds"]).iter().any(|kind| kind["kind"] != "dev");
            let dependency_ids = list(&node["deps"]).iter().filter(is_not_dev).map(|dep| text(&dep["pkg"])).collect();
            graph.dependencies.insert(text(&node["id"]), dependency_ids);
        }
        Ok(graph)
    }

    /// Returns the direct dependencies of a workspace crate.
    fn direct(&self, name: &str) -> BTreeSet<&str> {
        let dependency_ids = self.workspace_crates.get(name).and_then(|id| self.dependencies.get(id));
        dependency_ids.into_iter().flatten().filter_map(|id| self.names.get(id)).map(String::as_str).collect()
    }

    /// Returns the transitive dependencies of a workspace crate.
    fn transitive(&self, name: &str) -> BTreeSet<&str> {
        let mut visited: BTreeSet<&str> = BTreeSet::new();
        let mut pending: Vec<&str> = self.workspace_crates.get(name).map(String::as_str).into_iter().collect();
        while let Some(id) = pending.pop() {
            for dependency in self.dependencies.get(id).into_iter().flatten() {
                if visited.insert(dependency) {
                    pending.push(dependency);
                }
            }
        }
        visited.into_iter().filter_map(|id| self.names.get(id)).map(String::as_str).collect()
    }
}

/// Returns one error that lists all violations, if there are any.
fn report(violations: &[String]) -> TestResult {
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n").into()) }
}

#[test]
fn crates_depend_only_on_lower_layers() -> TestResult {
    let graph = DependencyGraph::read()?;
    let mut violations = vec![];
    for name in graph.workspace_crates.keys().filter(|name| ALLOWED.iter().all(|(listed_name, _)| listed_name != *name))
    {
        violations.push(format!("{name} has no entry in ALLOWED"));
    }
    for (name, allowed) in ALLOWED {
        if !graph.workspace_crates.contains_key(*name) {
            violations.push(format!("ALLOWED lists {name}, which is not a workspace crate"));
            continue;
        }
        let direct = graph.direct(name);
        let internal: BTreeSet<&str> =
            direct.iter().copied().filter(|dependency| graph.workspace_crates.contains_key(*dependency)).collect();
        let allowed: BTreeSet<&str> = allowed.iter().copied().collect();
        violations
            .extend(internal.difference(&allowed).map(|dependency| format!("{name} must not depend on {dependency}")));
        violations.extend(
            allowed
                .difference(&internal)
                .map(|dependency| format!("{name} no longer depends on {dependency}: remove it from ALLOWED")),
        );
    }
    report(&violations)
}

#[test]
fn heavy_dependencies_are_confined() -> TestResult {
    let graph = DependencyGraph::read()?;
    let mut violations = vec![];
    for (heavy, allowed) in CONFINED {
        if !graph.versions.contains_key(*heavy) {
            violations.push(format!("CONFINED lists {heavy}, which is unused"));
        }
        for name in graph.workspace_crates.keys().filter(|name| !TOP_LAYER.contains(&name.as_str())) {
            match (allowed.contains(&name.as_str()), graph.transitive(name).contains(heavy)) {
                (false, true) => violations.push(format!("{name} must not depend on {heavy}, even transitively")),
                (true, false) => {
                    violations.push(format!("{name} no longer depends on {heavy}: remove it from CONFINED"))
                }
                _ => {}
            }
        }
    }
    report(&violations)
}

#[test]
fn only_query_uses_datafusion() -> TestResult {
    let graph = DependencyGraph::read()?;
    let uses_datafusion = |name: &str| graph.direct(name).iter().any(|dependency| dependency.starts_with("datafusion"));
    let users: Vec<_> = graph.workspace_crates.keys().filter(|name| uses_datafusion(name)).collect();
    assert_eq!(users, ["atoll-query"]);
    Ok(())
}

#[test]
fn shared_dependencies_have_one_version() -> TestResult {
    let graph = DependencyGraph::read()?;
    let mut violations = vec![];
    for family in ONE_VERSION {
        let members: Vec<_> = graph
            .versions
            .iter()
            .filter(|(name, _)| *name == family || name.strip_prefix(family).is_some_and(|rest| rest.starts_with('-')))
            .collect();
        if members.is_empty() {
            violations.push(format!("ONE_VERSION lists {family}, which is unused"));
        }
        for (name, versions) in members.iter().filter(|(_, versions)| versions.len() > 1) {
            violations.push(format!("{name} is in the tree in several versions: {versions:?}"));
        }
    }
    // The crates in each of these families are released together and share types.
    for family in ["arrow", "datafusion"] {
        let versions: BTreeSet<_> = graph
            .versions
            .iter()
            .filter(|(name, _)| *name == family || name.strip_prefix(family).is_some_and(|rest| rest.starts_with('-')))
            .flat_map(|(_, versions)| versions)
            .collect();
        if versions.len() != 1 {
            violations.push(format!("the {family} crates have different versions: {versions:?}"));
        }
    }
    report(&violations)
}

/// Returns the code of a source file, or of all files in a directory, without comments and unit tests.
fn read_code(path: &Path) -> std::io::Result<String> {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return Ok(String::new());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.map(|entry| read_code(&entry?.path())).collect();
    }
    let text = if path.extension().is_some_and(|extension| extension == "rs") {
        fs::read_to_string(path)?
    } else {
        String::new()
    };
    let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    Ok(text.lines().filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]).collect())
}

/// Returns the directory with the sources of the crate `atoll-{name}`.
fn source_directory(name: &str) -> PathBuf {
    let is_testing = ["defects", "e2e", "schedules", "sim", "sqltest"].contains(&name);
    let parent = if is_testing { "crates/testing" } else { "crates" };
    atoll_e2e::repository().join(parent).join(name).join("src")
}

#[test]
fn sibling_modules_have_no_import_cycles() -> TestResult {
    let mut violations = vec![];
    let mut unused = RECURSIVE.to_vec();
    for (name, _) in ALLOWED {
        let name = name.trim_start_matches("atoll-");
        for cycle in imports::cycles(&source_directory(name))? {
            let folder = [vec![name.to_owned()], cycle.folder].concat().join("/");
            let modules = cycle.modules.join(" ");
            match unused.iter().position(|entry| entry.0 == folder && entry.1 == modules) {
                Some(index) => _ = unused.remove(index),
                None => violations.push(format!("these modules of {folder} import each other: {modules}")),
            }
        }
    }
    for (folder, modules, _) in unused {
        violations.push(format!("RECURSIVE lists a cycle that {folder} does not have: {modules}"));
    }
    report(&violations)
}

#[test]
fn wall_clock_has_one_reader() -> TestResult {
    const READS: [&str; 7] =
        ["SystemTime::now", "EPOCH.elapsed", "Utc::now", "Local::now", "UnixTime::now", "Timestamp::now", "Zoned::now"];
    // The other crates cannot use `atoll_model`.
    for (name, _) in ALLOWED.iter().filter(|(name, uses)| *name == "atoll-model" || uses.contains(&"atoll-model")) {
        let name = name.trim_start_matches("atoll-");
        let code = read_code(&source_directory(name))?;
        assert!(!code.is_empty(), "found no code in {name}");
        let reads: Vec<&str> = READS.into_iter().filter(|read| code.contains(read)).collect();
        let count: usize = reads.iter().map(|read| code.matches(read).count()).sum();
        assert_eq!(count, usize::from(name == "model"), "{name} must use atoll_model::clock instead of {reads:?}");
        if ["model", "protocol", "sql"].contains(&name) {
            let calls = ["clock::now", "clock::since_epoch", "clock::seconds_since", "atoll_model::clock"];
            assert!(!calls.iter().any(|call| code.contains(call)), "{name} must get the time from its caller");
        }
    }
    Ok(())
}

#[test]
fn finds_import_cycles_in_every_folder() -> TestResult {
    let source = tempfile::tempdir()?;
    fs::create_dir(source.path().join("b"))?;
    for (file, text) in [
        ("lib.rs", "mod a; mod b; mod c; pub use a::*;"),
        ("a.rs", "use crate::{b::{B as Renamed}, c}; define! { pub struct A(c::C); }"),
        ("b/mod.rs", "mod inner; mod leaf; pub use leaf::Leaf; pub struct B(inner::Inner);"),
        ("b/inner.rs", "pub struct Inner(&'static super::B, crate::A);"),
        ("b/leaf.rs", "pub struct Leaf(super::B);"),
        ("c.rs", "// crate::A\n#[cfg(test)] mod tests { use crate::A; } pub struct C; const S: &str = \"crate::A\";"),
    ] {
        fs::write(source.path().join(file), text)?;
    }
    let describe = |cycle: &imports::Cycle| format!("{}: {}", cycle.folder.join("/"), cycle.modules.join(" "));
    assert_eq!(imports::cycles(source.path())?.iter().map(describe).collect::<Vec<_>>(), [": a b", "b: inner self"]);
    Ok(())
}
