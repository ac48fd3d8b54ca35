//! Splits Rust source into words and punctuation, and matches its brackets.

use regex::Regex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

/// Matches a comment, a string, a character or, as its first group, a token.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    let skipped = r##"//.*|r#"(?s:.*?)"#|"(?s:\\.|[^"\\])*"|'(?:\\.|[^'\\])'|#\[[^\]\n]*\]"##;
    Regex::new(&format!(r"{skipped}|([A-Za-z0-9_]+|=>|==|::|\.\.|[!-~])")).expect("the pattern should be valid")
});

/// The tokens of a file, without its comments, literals, attributes and unit tests.
pub struct Tokens<'a> {
    pub all: Vec<&'a str>,
    /// The position of the closing bracket for each opening one.
    pub groups: BTreeMap<usize, usize>,
    /// The opening bracket around each token.
    pub parents: Vec<Option<usize>>,
}

impl<'a> Tokens<'a> {
    pub fn of(source: &'a str) -> Self {
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let all: Vec<&str> = TOKEN.captures_iter(code).filter_map(|found| Some(found.get(1)?.as_str())).collect();
        let mut groups = BTreeMap::new();
        let mut parents = Vec::new();
        let mut open: Vec<usize> = Vec::new();
        for (position, token) in all.iter().enumerate() {
            if matches!(*token, ")" | "]" | "}") {
                groups.extend(open.pop().map(|start| (start, position)));
            }
            parents.push(open.last().copied());
            if matches!(*token, "(" | "[" | "{") {
                open.push(position);
            }
        }
        Tokens { all, groups, parents }
    }

    /// Returns the token at a distance from a position, or an empty string beyond the file.
    pub fn near(&self, position: usize, distance: isize) -> &'a str {
        position.checked_add_signed(distance).and_then(|at| self.all.get(at)).copied().unwrap_or_default()
    }

    /// Splits the contents of a group at its commas.
    pub fn items(&self, group: usize) -> Vec<Range<usize>> {
        let mut items = Vec::new();
        let mut start = group + 1;
        let mut position = start;
        while position < self.groups[&group] {
            if self.all[position] == "," {
                items.push(start..position);
                start = position + 1;
            }
            position = self.groups.get(&position).unwrap_or(&position) + 1;
        }
        items.extend((start < position).then_some(start..position));
        items
    }

    /// Returns true if a group is part of a pattern, as opposed to an expression.
    pub fn is_in_pattern(&self, mut group: usize) -> bool {
        loop {
            if matches!(self.near(self.groups[&group], 1), "=>" | "=" | "|" | "if" | "in" | ":") {
                return true;
            }
            let Some(parent) = self.parents[group] else { return false };
            if self.all[parent] == "{" && !self.near(parent, -1).starts_with(char::is_uppercase) {
                return false;
            }
            if self.near(parent, -2) == "matches" {
                return true;
            }
            group = parent;
        }
    }
}
