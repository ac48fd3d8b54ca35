//! Checks that no code depends on the wording of an error, and that rewording an error keeps its cause.

use super::files::rust_files;
use regex::Regex;
use std::collections::BTreeSet;
use std::fs;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// The files that may read the text of an error, each with the reason.
const READERS: &[(&str, &str)] = &[
    ("model/src/error/wording.rs", "it derives the cause of another node's error"),
    ("model/src/error/violation.rs", "sites and other nodes send the key of a violation only as text"),
    ("adapters/src/site/mysql/connection.rs", "it reads the messages of MySQL's driver"),
    ("adapters/src/site/postgres/connection.rs", "it reads PostgreSQL's messages"),
    ("adapters/src/site/postgres/error.rs", "it reads PostgreSQL's messages"),
    ("backup/src/restore/mod.rs", "it looks for the name of a staging table in the error of any site"),
    ("server/src/cluster/healing/directory.rs", "it first searches the file that a stored error names"),
];

/// A call that returns a text of an error.
const TEXT: &str =
    r"(?:\.(?:message|detail_text|hint_text|context_text)\(\)|(?-u:\b)(?:e|err|error|cause)\.to_string\(\))";
/// What may stand between a text and its use, such as `?` or `.is_some_and(|text| text`.
const UNWRAPPING: &str = r"(?:\?|\s*\.(?:as_\w+|to_\w+|trim\w*|unwrap_or_default)\(\)|\s*\.\w+\(\|\w+\| \w+)*";
/// A search in a text, or its comparison with a fixed text.
const READING: &str = concat!(
    r"(?:\s*\.(?:contains|starts_with|ends_with|strip_\w+|r?find|r?split\w*|matches|eq\w*)\(",
    r#"|\s*\.replacen?\([^'\[c]|\s*[=!]=\s*(?:Some\()?(?:"|&?format!|[A-Z_]{2,}(?-u:\b)))"#,
);

struct Finder {
    /// Matches an expression that reads a text, or that copies only the kind of an error.
    expression: Regex,
    /// Matches a `let` that names a text.
    binding: Regex,
    end_of_function: Regex,
    unit_tests: Regex,
}

impl Finder {
    fn new() -> Result<Finder, regex::Error> {
        let forms = [
            format!("{TEXT}{UNWRAPPING}{READING}"),
            format!(r#"(?:"|(?-u:\b)[A-Z_]{{2,}})\s*[=!]=\s*\w+{TEXT}"#),
            format!(r#"(?:match |matches!\()\w+{TEXT}\s*[{{,]\s*(?:Some\()?""#),
            r"[^:\w]Error::new\(\s*\w+\.kind\(\)".to_owned(),
        ];
        Ok(Finder {
            expression: Regex::new(&forms.join("|"))?,
            binding: Regex::new(&format!(r"let (?:Some\()?(\w+)\)? = [\w.]*{TEXT}"))?,
            end_of_function: Regex::new(r"(?m)^(?:    )?\}$")?,
            unit_tests: Regex::new(r"#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{")?,
        })
    }

    /// Returns the numbers of the offending lines before the file's tests.
    fn lines(&self, text: &str) -> Result<Vec<usize>, regex::Error> {
        let code = self.unit_tests.split(text).next().unwrap_or(text);
        let mut offsets: Vec<usize> = self.expression.find_iter(code).map(|found| found.start()).collect();
        for binding in self.binding.captures_iter(code) {
            let Some(name) = binding.get(1) else { continue };
            let scope = self.end_of_function.split(&code[name.end()..]).next().unwrap_or_default();
            let reading = Regex::new(&format!(r"(?-u:\b){}{UNWRAPPING}{READING}", name.as_str()))?;
            offsets.extend(reading.find(scope).map(|found| name.end() + found.start()));
        }
        Ok(offsets.into_iter().map(|offset| code[..offset].matches('\n').count() + 1).collect())
    }
}

fn is_test_code(path: &str) -> bool {
    let mut parts = path.trim_end_matches(".rs").split('/');
    parts.any(|part| matches!(part, "testing" | "simulation" | "benches") || part.ends_with("tests"))
}

#[test]
fn no_code_depends_on_the_wording_of_errors() -> TestResult {
    let finder = Finder::new()?;
    let crates = atoll_e2e::repository().join("crates");
    let mut unused: BTreeSet<&str> = READERS.iter().map(|(file, _)| *file).collect();
    let mut places = vec![];
    for path in rust_files()? {
        let name = path.strip_prefix(&crates)?.display().to_string();
        if is_test_code(&name) {
            continue;
        }
        let lines = finder.lines(&fs::read_to_string(&path)?)?;
        if !lines.is_empty() && !unused.remove(name.as_str()) {
            places.extend(lines.iter().map(|line| format!("{name}:{line}")));
        }
    }
    assert!(places.is_empty(), "use `Error::cause` or `Error::reworded`:\n{}", places.join("\n"));
    assert!(unused.is_empty(), "remove these from `READERS`: {unused:?}");
    Ok(())
}

#[test]
fn finds_uses_of_wording_only() -> TestResult {
    let finder = Finder::new()?;
    for (code, expected) in [
        ("f();\nerror.message().ends_with(\"update\")", vec![2]),
        ("error\n    .message()\n    .strip_prefix(START)", vec![2]),
        ("error.message() != format!(\"column {name}\")", vec![1]),
        ("LOST == error.message()", vec![1]),
        ("error.hint_text() == Some(\"Retry.\")", vec![1]),
        ("error.detail_text().is_some_and(|text| text.contains(key))", vec![1]),
        ("error.to_string().to_lowercase().contains(\"lost\")", vec![1]),
        ("error.message().replace(\"table\", \"relation\")", vec![1]),
        ("match error.message() {\n    \"lost\" => f(),", vec![1]),
        ("let Some(detail) = error.detail_text() else { return };\ndetail.starts_with(\"Key\")", vec![2]),
        ("Err(Error::new(error.kind(), message))", vec![1]),
        ("    let text = error.message();\n}\ntext.contains(\"a\")", vec![]),
        ("logged != error.message()", vec![]),
        ("error.to_string().replace('\\n', \" \")", vec![]),
        ("io::Error::new(error.kind(), message)", vec![]),
        ("#[cfg(test)]\nmod tests {\n    error.message().contains(\"a\")", vec![]),
    ] {
        assert_eq!(finder.lines(code)?, expected, "{code}");
    }
    Ok(())
}
