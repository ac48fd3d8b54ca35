//! Checks that no `let` builds a tuple only to take it apart, which separates each name from its value.

use super::files::rust_files;
use regex::Regex;
use std::fs;

type TestResult = Result<(), Box<dyn std::error::Error>>;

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
    let mut places = vec![];
    for path in rust_files()? {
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
