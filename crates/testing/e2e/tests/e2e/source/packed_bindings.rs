//! Checks that no `let` builds a tuple only to take it apart, which separates each name from its value.

use regex::Regex;
use std::path::{Path, PathBuf};
use std::{fs, io};

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn find_sources(path: &Path, sources: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| find_sources(&entry?.path(), sources));
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        sources.push(path.to_owned());
    }
    Ok(())
}

/// Returns the text after the parenthesis that closes one which was opened just before `text`.
fn after_group<'t>(text: &'t str, tokens: &Regex) -> Option<&'t str> {
    let mut depth = 1;
    for token in tokens.find_iter(text) {
        match token.as_str() {
            "(" => depth += 1,
            ")" if depth == 1 => return Some(&text[token.end()..]),
            ")" => depth -= 1,
            _ => {}
        }
    }
    None
}

struct Finder {
    /// Matches a `let` with a tuple pattern, up to the parenthesis that starts its value.
    start: Regex,
    /// Matches parentheses, and the literals in which they do not count.
    tokens: Regex,
}

impl Finder {
    fn new() -> Result<Finder, regex::Error> {
        let start = Regex::new(r"(?m)^ *let \([^;=]*=\s*\(")?;
        let tokens = Regex::new(r#"(?s)"(?:[^"\\]|\\.)*"|'[()"]'|[()]"#)?;
        Ok(Finder { start, tokens })
    }

    /// Returns the line numbers of the statements whose whole value is in parentheses.
    fn packed_lines(&self, text: &str) -> Vec<usize> {
        let is_packed = |end: usize| after_group(&text[end..], &self.tokens).is_some_and(|rest| rest.starts_with(';'));
        let packed = self.start.find_iter(text).filter(|found| is_packed(found.end()));
        packed.map(|found| text[..found.start()].matches('\n').count() + 1).collect()
    }
}

#[test]
fn no_let_packs_its_bindings() -> TestResult {
    let finder = Finder::new()?;
    let mut sources = vec![];
    find_sources(&atoll_e2e::repository().join("crates"), &mut sources)?;
    assert!(!sources.is_empty());
    let mut places = vec![];
    for path in sources {
        let lines = finder.packed_lines(&fs::read_to_string(&path)?);
        places.extend(lines.iter().map(|line| format!("{}:{line}", path.display())));
    }
    assert!(places.is_empty(), "write one `let` for each name:\n{}", places.join("\n"));
    Ok(())
}

#[test]
fn finds_packed_bindings_only() -> TestResult {
    let finder = Finder::new()?;
    for (code, expected) in [
        ("let (a, mut b) = (x, f(y));", vec![1]),
        ("f();\n    let (a, b): (u8, &str) =\n        (1, \")\");", vec![2]),
        ("let (a, b) = (')', 2);", vec![1]),
        ("let (a, b) = pair(x, y);", vec![]),
        ("let (a, b) = (0..9).partition(f);", vec![]),
        ("let (Some(a), Some(b)) = (x, y) else { return };", vec![]),
    ] {
        assert_eq!(finder.packed_lines(code), expected, "{code}");
    }
    Ok(())
}
