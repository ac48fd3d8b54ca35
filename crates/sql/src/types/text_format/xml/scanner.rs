//! Splits XML into tokens, and checks each of them. The caller checks how they nest.
//!
//! Invariant: scanning is linear and not recursive. It neither reads external definitions nor expands their entities.

use std::collections::HashSet;

/// A part of a text. Character data and the values of attributes still contain their references.
#[derive(Clone, Copy)]
pub(crate) enum Token<'a> {
    Text(&'a str),
    Cdata(&'a str),
    Comment(&'a str),
    Instruction {
        name: &'a str,
        data: &'a str,
    },
    Doctype,
    /// `<name`. The attributes and a `TagEnd` follow.
    StartTag(&'a str),
    Attribute {
        name: &'a str,
        value: &'a str,
    },
    /// `>`, or `/>` if the element is empty.
    TagEnd {
        is_empty: bool,
    },
    EndTag(&'a str),
    /// The end of the text.
    End,
}

pub(super) fn is_character(c: char) -> bool {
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

/// Returns the character that a reference stands for, given the text between `&` and `;`.
fn referenced_character(name: &str) -> Option<char> {
    let code = match name {
        "lt" => return Some('<'),
        "gt" => return Some('>'),
        "amp" => return Some('&'),
        "apos" => return Some('\''),
        "quot" => return Some('"'),
        _ if name.contains('+') => return None,
        _ => match name.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16),
            None => name.strip_prefix('#')?.parse(),
        },
    };
    char::from_u32(code.ok()?).filter(|c| is_character(*c))
}

/// Replaces the references in a token's text. Returns `None` for an entity that a DOCTYPE declares.
pub(crate) fn unescape(mut rest: &str) -> Option<String> {
    let mut out = String::new();
    while let Some((before, reference)) = rest.split_once('&') {
        let (name, after) = reference.split_once(';')?;
        out.push_str(before);
        out.push(referenced_character(name)?);
        rest = after;
    }
    out.push_str(rest);
    Some(out)
}

/// Each method returns `None` if the text is malformed.
#[derive(Default)]
pub(crate) struct Scanner<'a> {
    rest: &'a str,
    /// True between a `StartTag` and its `TagEnd`.
    is_in_tag: bool,
    /// The entities that the DOCTYPE declares.
    entities: HashSet<&'a str>,
    /// True if an external definition or a parameter entity may declare further entities.
    has_unknown_entities: bool,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Scanner { rest: text, ..Scanner::default() }
    }

    /// Reads the next token.
    pub(crate) fn token(&mut self) -> Option<Token<'a>> {
        if self.is_in_tag {
            self.attribute_or_tag_end()
        } else if self.rest.is_empty() {
            Some(Token::End)
        } else if !self.eat("<") {
            self.text()
        } else if self.eat("!--") {
            self.comment()
        } else if self.eat("![CDATA[") {
            self.until("]]>").map(Token::Cdata)
        } else if self.eat("?") {
            self.instruction()
        } else if self.eat("!DOCTYPE") {
            self.doctype().map(|()| Token::Doctype)
        } else if self.eat("/") {
            self.name().filter(|_| self.eat_after_space(">")).map(Token::EndTag)
        } else {
            self.is_in_tag = true;
            self.name().map(Token::StartTag)
        }
    }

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

    /// Reads the XML declaration, if there is one. Call it first. Returns false for a version that only content may have.
    pub(crate) fn declaration(&mut self) -> Option<bool> {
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

    fn comment(&mut self) -> Option<Token<'a>> {
        let text = self.until("--")?;
        self.eat(">").then_some(Token::Comment(text))
    }

    fn instruction(&mut self) -> Option<Token<'a>> {
        let name = self.name().filter(|name| !name.eq_ignore_ascii_case("xml"))?;
        let data = self.until("?>").filter(|data| data.chars().next().is_none_or(|c| c.is_ascii_whitespace()))?;
        Some(Token::Instruction { name, data: data.trim_ascii_start() })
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
            return self.comment().map(drop);
        } else if self.eat("<?") {
            return self.instruction().map(drop);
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

    fn text(&mut self) -> Option<Token<'a>> {
        let (text, rest) = self.rest.split_at(self.rest.find('<').unwrap_or(self.rest.len()));
        self.rest = rest;
        (self.has_valid_references(text) && !text.contains("]]>")).then_some(Token::Text(text))
    }

    fn attribute_or_tag_end(&mut self) -> Option<Token<'a>> {
        let is_separated = self.rest.starts_with(|c: char| c.is_ascii_whitespace());
        if let Some(end) = [">", "/>"].into_iter().find(|end| self.eat_after_space(end)) {
            self.is_in_tag = false;
            return Some(Token::TagEnd { is_empty: end == "/>" });
        }
        let name = self.name().filter(|_| is_separated && self.eat_after_space("="))?;
        let value = self.quoted().filter(|value| !value.contains('<') && self.has_valid_references(value))?;
        Some(Token::Attribute { name, value })
    }

    fn has_valid_references(&self, text: &str) -> bool {
        let is_known = |name: &str| {
            referenced_character(name).is_some()
                || self.entities.contains(name)
                || (self.has_unknown_entities && is_name(name))
        };
        text.split('&').skip(1).all(|part| part.split_once(';').is_some_and(|(name, _)| is_known(name)))
    }
}
