//! Checks that every field and variant of the syntax trees is read, so that no clause is parsed and then ignored.
//!
//! A reader is code of `sql`, `query` or `session` outside `sql/syntax`, so the deparser and the visitor do not count.
//! The check sees no types. A field counts as read if a pattern binds it, or if a function has `.field` and also names
//! its struct or something that holds one.

mod tokens;

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};
use tokens::Tokens;

/// The parts that nothing reads, each with the reason why that cannot change a result.
const UNREAD: &[(&str, &[&str])] = &[
    (
        "The statement or clause is rejected as a whole.",
        &[
            "ColumnAction::ForeignOptions.0",
            "CopyLocation::Program.0",
            "FunctionOption::Support.0",
            "FunctionOption::Transform.0",
            "ObjectKind::ForeignDataWrapper",
            "ObjectKind::ForeignServer",
            "ObjectKind::Parameter",
            "ObjectKind::Tablespace",
            "RoleOption::SystemId.0",
            "Statement::Cluster.index",
            "Statement::Cluster.options",
            "Statement::Cluster.table",
            "Statement::Unsupported.text",
            "TableAction::ForeignOptions.0",
            "TableAction::Inherit.0",
            "TableAction::NoInherit.0",
            "TableAction::SetRule.mode",
            "TableAction::SetRule.name",
            "TypeAction::SetOptions.0",
            "TypeDefinition::Base.0",
        ],
    ),
    (
        "It tunes PostgreSQL's storage or statistics.",
        &[
            "ColumnAction::SetCompression.0",
            "ColumnAction::SetStatistics.0",
            "ColumnAction::SetStorage.0",
            "LikeOption::Compression",
            "LikeOption::Statistics",
            "LikeOption::Storage",
            "TableAction::SetKeyStatistics.number",
            "TableAction::SetKeyStatistics.target",
        ],
    ),
    (
        "The reader names the other variants, and this is the remaining case.",
        &[
            "CastImplementation::Function",
            "CastImplementation::Text",
            "LabelPlacement::Before",
            "TableLockMode::ShareRowExclusive",
        ],
    ),
    (
        "Only hints for a planner, such as COMMUTATOR, name an operator.",
        &["OptionValue::Operator", "OptionValue::Operator.0"],
    ),
    ("Every sequence survives a crash.", &["SequenceOption::Logged", "SequenceOption::Logged.0"]),
    ("Nothing can depend on the constraint of a domain.", &["DomainAction::DropConstraint.cascade"]),
];

/// A field of a struct, a variant, or a field of a variant. The fields of a tuple are named by their numbers.
struct Part<'a> {
    owner: &'a str,
    variant: Option<&'a str>,
    field: Option<String>,
    /// The words in the type of a field.
    ty: Vec<&'a str>,
}

impl Part<'_> {
    fn name(&self) -> String {
        let variant = self.variant.map(|variant| format!("::{variant}")).unwrap_or_default();
        let field = self.field.as_ref().map(|field| format!(".{field}")).unwrap_or_default();
        format!("{}{variant}{field}", self.owner)
    }
}

fn fields<'a>(tokens: &Tokens<'a>, group: usize, owner: &'a str, variant: Option<&'a str>) -> Vec<Part<'a>> {
    let field = |(number, item): (usize, std::ops::Range<usize>)| {
        let words = &tokens.all[item];
        let (field, ty) = if tokens.all[group] == "(" {
            (number.to_string(), words)
        } else {
            let colon = words.iter().position(|word| *word == ":")?;
            (words[colon - 1].to_owned(), &words[colon + 1..])
        };
        Some(Part { owner, variant, field: Some(field), ty: ty.to_vec() })
    };
    tokens.items(group).into_iter().enumerate().filter_map(field).collect()
}

/// Returns the parts of the public structs and enums in a file.
fn parts<'a>(tokens: &Tokens<'a>) -> Vec<Part<'a>> {
    let mut parts = Vec::new();
    for &group in tokens.groups.keys().filter(|group| tokens.all[**group] == "{") {
        // A type has at most one parameter.
        let name = if tokens.near(group, -1) == ">" { -4 } else { -1 };
        let owner = tokens.near(group, name);
        let keywords = [tokens.near(group, name - 2), tokens.near(group, name - 1)];
        let is_phrase = tokens.parents[group].is_some_and(|parent| tokens.all[..parent].ends_with(&["phrases", "!"]));
        if keywords == ["pub", "struct"] {
            parts.extend(fields(tokens, group, owner, None));
        } else if keywords == ["pub", "enum"] || is_phrase {
            for item in tokens.items(group) {
                let variant = Some(tokens.all[item.start]);
                parts.push(Part { owner, variant, field: None, ty: Vec::new() });
                if tokens.groups.contains_key(&(item.start + 1)) {
                    parts.extend(fields(tokens, item.start + 1, owner, variant));
                }
            }
        }
    }
    parts
}

/// What one file may read.
struct Reader<'a> {
    words: BTreeSet<&'a str>,
    /// Each struct or variant in a pattern, with a field that the pattern does not ignore.
    bindings: BTreeSet<(&'a str, String)>,
    functions: Vec<Function<'a>>,
}

struct Function<'a> {
    words: BTreeSet<&'a str>,
    /// The words that follow a dot and are not called.
    fields: BTreeSet<&'a str>,
}

impl<'a> Reader<'a> {
    fn of(source: &'a str) -> Self {
        let tokens = Tokens::of(source);
        let mut bindings = BTreeSet::new();
        for &group in tokens.groups.keys() {
            let name = tokens.near(group, -1);
            if !name.starts_with(char::is_uppercase) || !tokens.is_in_pattern(group) {
                continue;
            }
            for (number, item) in tokens.items(group).into_iter().enumerate() {
                let field = match &tokens.all[item] {
                    [] | [.., "_" | ".."] => continue,
                    _ if tokens.all[group] == "(" => number.to_string(),
                    ["ref", "mut", field, ..] | ["ref" | "mut", field, ..] | [field, ..] => (*field).to_owned(),
                };
                bindings.insert((name, field));
            }
        }
        let function = |body: &[&'a str]| Function {
            words: body.iter().copied().collect(),
            fields: body.windows(3).filter(|three| three[0] == "." && three[2] != "(").map(|three| three[1]).collect(),
        };
        let functions = tokens.all.split(|token| *token == "fn").map(function).collect();
        Reader { words: tokens.all.iter().copied().collect(), bindings, functions }
    }

    /// `holders` has the words by which a function can refer to the part's struct.
    fn reads(&self, part: &Part<'_>, holders: &[&str]) -> bool {
        let names_owner = self.words.contains(part.owner);
        let Some(field) = &part.field else {
            return names_owner && part.variant.is_some_and(|variant| self.words.contains(variant));
        };
        let pattern = part.variant.unwrap_or(part.owner);
        let accesses = |function: &Function<'_>| {
            function.fields.contains(field.as_str()) && holders.iter().any(|holder| function.words.contains(*holder))
        };
        (names_owner && self.bindings.iter().any(|(name, bound)| *name == pattern && bound == field))
            || (part.variant.is_none() && self.functions.iter().any(accesses))
    }
}

/// Returns the names of the parts of `trees` that none of `readers` reads. Positions only serve error messages.
fn unread(trees: &[String], readers: &[String]) -> BTreeSet<String> {
    let parts: Vec<Part<'_>> = trees.iter().flat_map(|source| parts(&Tokens::of(source))).collect();
    let readers: Vec<Reader<'_>> = readers.iter().map(|source| Reader::of(source)).collect();
    let is_read = |part: &Part<'_>| {
        let variable = part.owner.to_lowercase();
        let holders = parts.iter().filter(|other| other.ty.contains(&part.owner));
        let holders = holders.filter_map(|other| other.variant.or(other.field.as_deref()));
        let holders: Vec<&str> = holders.chain([part.owner, variable.as_str()]).collect();
        part.ty == ["Position"] || readers.iter().any(|reader| reader.reads(part, &holders))
    };
    parts.iter().filter(|part| !is_read(part)).map(Part::name).collect()
}

fn read_sources(path: &Path, skipped: &[&str], sources: &mut Vec<String>) -> io::Result<()> {
    if skipped.iter().any(|name| path.ends_with(name)) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| read_sources(&entry?.path(), skipped, sources));
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        sources.push(fs::read_to_string(path)?);
    }
    Ok(())
}

#[test]
fn every_part_of_the_syntax_is_read_or_has_a_reason() -> io::Result<()> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut trees = Vec::new();
    for path in ["sql/src/syntax/tree", "sql/src/syntax/plpgsql/tree.rs"] {
        read_sources(&crates.join(path), &[], &mut trees)?;
    }
    let mut readers = Vec::new();
    for path in ["sql/src", "query/src", "session/src"] {
        read_sources(&crates.join(path), &["sql/src/syntax", "tests", "tests.rs"], &mut readers)?;
    }
    let actual = unread(&trees, &readers);
    let listed: BTreeSet<String> = UNREAD.iter().flat_map(|(_, names)| *names).map(|name| (*name).to_owned()).collect();
    let ignored: Vec<_> = actual.difference(&listed).collect();
    assert!(ignored.is_empty(), "implement or reject these, or add to UNREAD why they change no result: {ignored:#?}");
    let stale: Vec<_> = listed.difference(&actual).collect();
    assert!(stale.is_empty(), "remove these from UNREAD: {stale:#?}");
    Ok(())
}

#[test]
fn parts_that_are_only_built_or_skipped_count_as_unread() {
    let tree = "
        pub struct Reference { pub name: Name, pub only: bool, pub position: Position }
        pub enum Action { Drop { table: Reference, cascade: bool }, Tune(i32, i32), Freeze }";
    let reader = r#"
        fn bind(action: &Action) -> Action {
            match action {
                // The field table.only does not matter.
                Action::Drop { table, cascade: _ } => drop(table.name, "table.only", table.only()),
                Action::Tune(first, _) => Action::Tune(*first, 0),
                _ => Action::Drop { table: Reference { name, only, position }, cascade },
            }
        }
        fn unrelated(filter: Filter) -> bool { filter.only }"#;
    let expected = ["Action::Drop.cascade", "Action::Freeze", "Action::Tune.1", "Reference.only"];
    assert_eq!(Vec::from_iter(unread(&[tree.to_owned()], &[reader.to_owned()])), expected);
}
