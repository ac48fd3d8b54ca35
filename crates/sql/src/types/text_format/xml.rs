//! Checks that the text of an `xml` value is well-formed content.
//!
//! Invariant: the check is linear and not recursive. It neither reads a document type definition nor expands entities.

use atoll_model::{Error, Result};
use std::collections::HashSet;

pub(super) fn validate(text: &str) -> Result<&str> {
    scan(text).map(|_| text).ok_or_else(|| Error::with_sqlstate("2200N", "invalid XML content"))
}

/// Returns true if the text is well-formed, and has one root element with no character data around it.
pub(crate) fn is_xml_document(text: &str) -> bool {
    // The scanner takes a form feed for white space, but XML forbids it.
    scan(text) == Some(true) && !text.contains('\x0c')
}

fn scan(text: &str) -> Option<bool> {
    let has_controls = text.contains(|c: char| c < ' ' && !c.is_ascii_whitespace());
    Scanner { rest: text, has_doctype: false }.content().filter(|_| !has_controls)
}

/// Each method returns `None` if the text is malformed.
struct Scanner<'a> {
    rest: &'a str,
    /// True if further entities may have been declared.
    has_doctype: bool,
}

impl<'a> Scanner<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn eat_after_space(&mut self, prefix: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.eat(prefix)
    }

    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (before, after) = self.rest.split_once(end)?;
        self.rest = after;
        Some(before)
    }

    fn name(&mut self) -> Option<&'a str> {
        let end = self.rest.find(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && !"_:.-".contains(c))?;
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest;
        name.starts_with(|c: char| !c.is_ascii_digit() && !".-".contains(c)).then_some(name)
    }

    /// Returns true if the content is also a document.
    fn content(&mut self) -> Option<bool> {
        let (mut open, mut roots, mut is_document) = (Vec::new(), 0, true);
        let length = self.rest.len();
        while let Some(text) = self.until("<") {
            self.references(text)?;
            is_document &= !text.contains("]]>") && (!open.is_empty() || text.trim_ascii().is_empty());
            if self.eat("!--") {
                self.until("--").filter(|_| self.eat(">"))?;
            } else if self.eat("![CDATA[") {
                is_document &= !open.is_empty();
                self.until("]]>")?;
            } else if self.eat("?") {
                let is_first = self.rest.len() + "<?".len() == length;
                is_document &= !self.name()?.eq_ignore_ascii_case("xml") || is_first;
                self.until("?>")?;
            } else if open.is_empty() && !self.has_doctype && self.eat("!DOCTYPE") {
                self.has_doctype = true;
                is_document &= roots == 0;
                let has_subset = self.rest[self.rest.find(['[', '>'])?..].starts_with('[');
                self.until(if has_subset { "]" } else { "" }).and(self.until(">"))?;
            } else if self.eat("/") {
                self.name().filter(|name| open.pop() == Some(*name) && self.eat_after_space(">"))?;
            } else {
                let name = self.name()?;
                roots += usize::from(open.is_empty());
                open.extend(self.attributes()?.then_some(name));
            }
        }
        self.references(self.rest)?;
        open.is_empty().then_some(is_document && roots == 1 && self.rest.trim_ascii().is_empty())
    }

    /// Reads the rest of a tag. Returns true if the element needs an end tag.
    fn attributes(&mut self) -> Option<bool> {
        let mut names = HashSet::new();
        loop {
            let is_separated = self.rest.starts_with(|c: char| c.is_ascii_whitespace());
            if let Some(end) = [">", "/>"].into_iter().find(|end| self.eat_after_space(end)) {
                return Some(end == ">");
            }
            self.name().filter(|name| is_separated && names.insert(*name) && self.eat_after_space("="))?;
            let quote = ["\"", "'"].into_iter().find(|quote| self.eat_after_space(quote))?;
            let value = self.until(quote).filter(|value| !value.contains('<'))?;
            self.references(value)?;
        }
    }

    fn references(&self, text: &str) -> Option<()> {
        text.split('&').skip(1).try_for_each(|part| {
            let (name, _) = part.split_once(';')?;
            let code = match (name.strip_prefix("#x"), name.strip_prefix('#')) {
                (Some(digits), _) => u32::from_str_radix(digits, 16),
                (_, Some(digits)) => digits.parse(),
                _ => return (self.has_doctype || ["lt", "gt", "amp", "apos", "quot"].contains(&name)).then_some(()),
            };
            char::from_u32(code.ok()?).is_some_and(|c| c >= ' ' || c.is_ascii_whitespace()).then_some(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "<?xml version='1.0'?><é a=\"&lt;\" b = '&#x41;'><!-- c --><![CDATA[<&]]><d/>&#65;</é >";

    #[test]
    fn only_well_formed_content_is_accepted() {
        for text in [SAMPLE, "", "text <a/><b/>", "<!DOCTYPE a [<!ENTITY e 'x'>]><a>&e;</a>"] {
            assert!(validate(text).is_ok(), "{text}");
        }
        for text in
            ["<a>", "</a>", "<a></b>", "<1/>", "a & b", "&e;", "&#0;", "<a b/>", "<a b='' b=''/>", "<!-- -- -->"]
        {
            assert!(validate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn mutations_cause_no_panic() {
        for (offset, original) in SAMPLE.char_indices() {
            let (before, after) = (&SAMPLE[..offset], &SAMPLE[offset + original.len_utf8()..]);
            for replacement in ["", "<", ">", "&", "'", "é", "<!DOCTYPE"] {
                let _ = validate(&[before, replacement, after].concat());
                let _ = validate(&[before, replacement].concat());
            }
        }
    }
}
