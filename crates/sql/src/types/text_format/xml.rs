//! Checks that the text of an `xml` value is well-formed content.
//!
//! Invariant: the check is linear and not recursive. It neither reads external definitions nor expands entities.

use atoll_model::datetime::XmlInput;
use atoll_model::{Error, Result};
use std::collections::HashSet;

pub(super) fn validate(text: &str, input: XmlInput) -> Result<&str> {
    match input {
        XmlInput::Content if !is_xml_content(text) => Err(Error::with_sqlstate("2200N", "invalid XML content")),
        XmlInput::Document if !is_xml_document(text) => Err(Error::with_sqlstate("2200M", "invalid XML document")),
        _ => Ok(text),
    }
}

/// Returns true if the text is well-formed. With a DOCTYPE, it must be a document.
pub(crate) fn is_xml_content(text: &str) -> bool {
    scan(text).is_some()
}

/// Returns true if the text is well-formed, and has one root element with no character data around it.
pub(crate) fn is_xml_document(text: &str) -> bool {
    scan(text) == Some(true)
}

fn scan(text: &str) -> Option<bool> {
    Scanner { rest: text, ..Scanner::default() }.content().filter(|_| text.chars().all(is_character))
}

fn is_character(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

fn starts_name(c: char) -> bool {
    matches!(c, ':' | '_' | 'A'..='Z' | 'a'..='z' | 'À'..='Ö' | 'Ø'..='ö' | 'ø'..='\u{2ff}' | '\u{370}'..='\u{37d}'
        | '\u{37f}'..='\u{1fff}' | '\u{200c}' | '\u{200d}' | '\u{2070}'..='\u{218f}' | '\u{2c00}'..='\u{2fef}'
        | '\u{3001}'..='\u{d7ff}' | '\u{f900}'..='\u{fdcf}' | '\u{fdf0}'..='\u{effff}')
}

fn continues_name(c: char) -> bool {
    starts_name(c) || matches!(c, '0'..='9' | '-' | '.' | '·' | '\u{300}'..='\u{36f}' | '\u{203f}' | '\u{2040}')
}

fn is_name(text: &str) -> bool {
    text.starts_with(starts_name) && text.chars().all(continues_name)
}

/// Each method returns `None` if the text is malformed.
#[derive(Default)]
struct Scanner<'a> {
    rest: &'a str,
    /// The entities that the DOCTYPE declares.
    entities: HashSet<&'a str>,
    /// True if an external definition or a parameter entity may declare further entities.
    has_unknown_entities: bool,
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

    fn space(&mut self) -> Option<()> {
        self.rest = self.rest.strip_prefix([' ', '\t', '\n', '\r'])?.trim_ascii_start();
        Some(())
    }

    fn name(&mut self) -> Option<&'a str> {
        let (name, rest) = self.rest.split_at(self.rest.find(|c: char| !continues_name(c))?);
        self.rest = rest;
        name.starts_with(starts_name).then_some(name)
    }

    fn quoted(&mut self) -> Option<&'a str> {
        let quote = ["\"", "'"].into_iter().find(|quote| self.eat_after_space(quote))?;
        self.until(quote)
    }

    /// Reads the XML declaration, if there is one. Returns false for a version that only content may have.
    fn declaration(&mut self) -> Option<bool> {
        if self.rest.strip_prefix("<?xml").is_none_or(|rest| rest.starts_with(continues_name)) {
            return Some(true);
        }
        self.eat("<?xml");
        let mut values = [None; 3];
        for (value, name) in values.iter_mut().zip(["version", "encoding", "standalone"]) {
            if self.rest.trim_ascii_start().starts_with(name) {
                self.space().filter(|()| self.eat(name) && self.eat_after_space("="))?;
                *value = Some(self.quoted().filter(|text| text.is_ascii())?);
            }
        }
        let [version, _, standalone] = values;
        let is_valid = matches!(standalone, None | Some("yes" | "no")) && self.eat_after_space("?>");
        is_valid.then_some(version?.starts_with("1."))
    }

    fn comment(&mut self) -> Option<()> {
        self.until("--")?;
        self.eat(">").then_some(())
    }

    fn instruction(&mut self) -> Option<()> {
        self.name().filter(|name| !name.eq_ignore_ascii_case("xml"))?;
        self.until("?>")?.chars().next().is_none_or(|c| c.is_ascii_whitespace()).then_some(())
    }

    fn doctype(&mut self) -> Option<()> {
        self.rest = self.rest.trim_ascii_start();
        self.name()?;
        let identifiers = if self.eat_after_space("PUBLIC") { 2 } else { usize::from(self.eat("SYSTEM")) };
        for _ in 0..identifiers {
            self.space()?;
            self.quoted()?;
            self.has_unknown_entities = true;
        }
        if self.eat_after_space("[") {
            while !self.eat_after_space("]") {
                self.definition()?;
            }
        }
        self.eat_after_space(">").then_some(())
    }

    /// Reads an item within the brackets of a DOCTYPE. What follows the name that it defines is only skipped.
    fn definition(&mut self) -> Option<()> {
        if self.eat("<!--") {
            return self.comment();
        } else if self.eat("<?") {
            return self.instruction();
        } else if self.eat("%") {
            self.has_unknown_entities = true;
            return is_name(self.until(";")?).then_some(());
        }
        let kind = ["<!ENTITY", "<!ELEMENT", "<!ATTLIST", "<!NOTATION"].into_iter().find(|kind| self.eat(kind))?;
        self.space()?;
        if !self.eat("%") {
            let name = self.name()?;
            self.entities.extend((kind == "<!ENTITY").then_some(name));
        }
        loop {
            self.rest = &self.rest[self.rest.find(['"', '\'', '<', '>'])?..];
            if self.eat(">") {
                return Some(());
            }
            self.quoted()?;
        }
    }

    /// Returns true if the content is also a document.
    fn content(&mut self) -> Option<bool> {
        let mut open = Vec::new();
        let mut roots = 0;
        let mut has_doctype = false;
        let mut is_document = self.declaration()?;
        while let Some(text) = self.until("<") {
            self.character_data(text)?;
            is_document &= !open.is_empty() || text.trim_ascii().is_empty();
            if self.eat("!--") {
                self.comment()?;
            } else if self.eat("![CDATA[") {
                is_document &= !open.is_empty();
                self.until("]]>")?;
            } else if self.eat("?") {
                self.instruction()?;
            } else if roots == 0 && !has_doctype && self.eat("!DOCTYPE") {
                has_doctype = true;
                self.doctype()?;
            } else if self.eat("/") {
                self.name().filter(|name| open.pop() == Some(*name) && self.eat_after_space(">"))?;
            } else {
                let name = self.name()?;
                roots += usize::from(open.is_empty());
                open.extend(self.attributes()?.then_some(name));
            }
        }
        self.character_data(self.rest)?;
        is_document &= roots == 1 && self.rest.trim_ascii().is_empty();
        (open.is_empty() && (is_document || !has_doctype)).then_some(is_document)
    }

    fn character_data(&self, text: &str) -> Option<()> {
        self.references(text).filter(|()| !text.contains("]]>"))
    }

    fn is_entity(&self, name: &str) -> bool {
        ["lt", "gt", "amp", "apos", "quot"].contains(&name)
            || self.entities.contains(name)
            || (self.has_unknown_entities && is_name(name))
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
            let value = self.quoted().filter(|value| !value.contains('<'))?;
            self.references(value)?;
        }
    }

    fn references(&self, text: &str) -> Option<()> {
        text.split('&').skip(1).try_for_each(|part| {
            let (name, _) = part.split_once(';')?;
            let code = match (name.strip_prefix("#x"), name.strip_prefix('#')) {
                (Some(digits), _) => u32::from_str_radix(digits, 16),
                (_, Some(digits)) => digits.parse(),
                _ => return self.is_entity(name).then_some(()),
            };
            char::from_u32(code.ok()?).is_some_and(|c| is_character(c) && !name.contains('+')).then_some(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    const SAMPLE: &str = "<?xml version='1.0'?><é a=\"&lt;\" b = '&#x41;'><!-- c --><![CDATA[<&]]><d/>&#65;</é >";
    const WITH_DOCTYPE: &str = "<!DOCTYPE a [<!ELEMENT a ANY><!--'--><?p?><!ENTITY % p ''><!ENTITY e ']>'>]><a>&e;</a>";

    #[test]
    fn only_well_formed_content_is_accepted() {
        for text in [
            SAMPLE,
            WITH_DOCTYPE,
            "",
            "text <a/><b/>",
            "<?xml version='2.0'?>",
            "<?xml-s a?>",
            "<!DOCTYPE a SYSTEM 'a'><a>&e;</a>",
        ] {
            assert!(is_xml_content(text), "{text}");
        }
        for text in [
            "<a>",
            "</a>",
            "<a></b>",
            "<1/>",
            "a & b",
            "&e;",
            "&#0;",
            "<a b/>",
            "<a b='' b=''/>",
            "<!-- -- -->",
            "<?xml?>",
            " <?xml version='1.0'?>",
            "<?xml version='1.0' standalone='y'?>",
            "<?a'?>",
            "]]>",
            "&#+65;",
            "&#12;",
            "&#xFFFE;",
            "<a×/>",
            "<!DOCTYPE a>",
            "<!DOCTYPE a b><a/>",
            "<!DOCTYPE a [x]><a/>",
            "<!DOCTYPE a><a>&e;</a>",
            "x<!DOCTYPE a><a/>",
            "<a/><!DOCTYPE a>",
        ] {
            assert!(validate(text, XmlInput::Content).is_err(), "{text}");
            assert!(validate(text, XmlInput::Unchecked).is_ok(), "{text}");
        }
    }

    #[test]
    fn nesting_uses_no_stack() {
        assert!(is_xml_document(&["<a>".repeat(50_000), "</a>".repeat(50_000)].concat()));
    }

    proptest! {
        #![proptest_config(Config {
            cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default()
        })]

        #[test]
        fn a_document_has_one_root(index in 0..2_usize, cut in 0..90_usize, inserted in "[<>&'é?!%;# /]{0,2}") {
            let sample = [SAMPLE, WITH_DOCTYPE][index];
            let start: String = sample.chars().take(cut).chain(inserted.chars()).collect();
            let whole: String = start.chars().chain(sample.chars().skip(cut + 1)).collect();
            for text in [start, whole].into_iter().filter(|text| is_xml_document(text)) {
                prop_assert!(!is_xml_document(&(text + "<b/>")));
            }
        }
    }
}
