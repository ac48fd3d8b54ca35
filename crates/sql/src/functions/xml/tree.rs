//! The nodes of an XML document, and their text as PostgreSQL prints it.
//!
//! Invariant: nodes are numbered in document order. An element is followed by its attributes, then its descendants.

use crate::functions::Environment;
use crate::functions::string::build::append;
use crate::stack::grow;
use crate::types::is_xml_document;
use crate::types::xml_scanner::{Scanner, Token, unescape};
use atoll_model::{Error, ErrorKind, Result};
use std::iter::successors;
use std::rc::Rc;

pub(super) const XML_NAMESPACE: &str = "http://www.w3.org/XML/1998/namespace";
const MAX_NODES: usize = 1 << 21;
const MAX_DEPTH: usize = 257;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    #[default]
    Root,
    Element,
    Attribute,
    Text,
    Cdata,
    Comment,
    Instruction,
}

#[derive(Default)]
pub(super) struct Node<'a> {
    pub kind: Kind,
    pub name: &'a str,
    pub value: String,
    pub parent: Option<usize>,
    /// The number that follows those of the node's attributes and descendants.
    pub end: usize,
    /// The node that declares the namespace of this one, and its URI.
    namespace: Option<(usize, Rc<str>)>,
    /// The prefixes and URIs that the node declares.
    declarations: Vec<(&'a str, Rc<str>)>,
}

impl<'a> Node<'a> {
    /// Returns the prefix and the local name.
    pub fn split_name(&self) -> (&'a str, &'a str) {
        self.name.split_once(':').unwrap_or(("", self.name))
    }

    pub fn uri(&self) -> &str {
        self.namespace.as_ref().map_or("", |(_, uri)| &**uri)
    }
}

pub(super) struct Tree<'a> {
    pub nodes: Vec<Node<'a>>,
    /// The number of namespace declarations, which count towards [`MAX_NODES`].
    declarations: usize,
}

fn malformed() -> Error {
    Error::with_sqlstate("2200M", "could not parse XML document")
}

/// Checks the characters of a URI reference. Brackets belong to an IPv6 host or to the fragment.
fn is_uri(text: &str) -> bool {
    let has_only = |part: &str, marks: &str| part.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c));
    let is_scheme = |part: &str| part.starts_with(char::is_alphabetic) && has_only(part, "+-.");
    let is_escape = |part: &str| part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let (address, fragment) = text.split_once('#').unwrap_or((text, ""));
    [address, fragment].into_iter().all(|part| has_only(part, "-._~:/?[]@!$&'()*+,;=%"))
        && (!address.contains(['[', ']']) || address.contains("//[") || address.contains("@["))
        && address.split_once(':').is_none_or(|(start, _)| start.contains(['/', '?']) || is_scheme(start))
        && text.split('%').skip(1).all(is_escape)
}

impl<'a> Tree<'a> {
    /// Parses a document whose lines end with line feeds.
    pub fn parse(text: &'a str, environment: &dyn Environment) -> Result<Self> {
        if !is_xml_document(text) {
            return Err(malformed());
        }
        let root = Node { declarations: vec![("xml", XML_NAMESPACE.into())], ..Node::default() };
        let mut tree = Tree { nodes: vec![root], declarations: 0 };
        let mut scanner = Scanner::new(text);
        scanner.declaration().ok_or_else(malformed)?;
        let mut open = 0;
        loop {
            environment.check_interrupt()?;
            match scanner.token().ok_or_else(malformed)? {
                Token::Text(_) if open == 0 => {}
                Token::Text(data) => tree.push(open, Kind::Text, "", unescape(data).ok_or_else(malformed)?)?,
                Token::Cdata(data) => tree.push_cdata(open, data)?,
                Token::Comment(data) => tree.push(open, Kind::Comment, "", data.to_owned())?,
                Token::Instruction { name, data } => tree.push(open, Kind::Instruction, name, data.to_owned())?,
                Token::Doctype => {
                    return Err(Error::unsupported("XPath is not supported for a document with a DOCTYPE"));
                }
                Token::StartTag(name) => {
                    tree.push(open, Kind::Element, name, String::new())?;
                    open = tree.nodes.len() - 1;
                }
                Token::Attribute { name, value } => tree.push_attribute(open, name, value)?,
                Token::TagEnd { is_empty: false } => {}
                Token::TagEnd { is_empty: true } | Token::EndTag(_) => {
                    tree.nodes[open].end = tree.nodes.len();
                    open = tree.nodes[open].parent.ok_or_else(malformed)?;
                }
                Token::End => break,
            }
        }
        tree.nodes[0].end = tree.nodes.len();
        for id in 0..tree.nodes.len() {
            environment.check_interrupt()?;
            tree.nodes[id].namespace = tree.find_namespace(id)?;
        }
        Ok(tree)
    }

    fn check_limits(&self, parent: usize) -> Result<()> {
        if self.nodes.len() + self.declarations >= MAX_NODES || self.lineage(parent).count() > MAX_DEPTH {
            return Err(Error::new(ErrorKind::ProgramLimit, "XML document has too many nodes or levels"));
        }
        Ok(())
    }

    fn push(&mut self, parent: usize, kind: Kind, name: &'a str, value: String) -> Result<()> {
        self.check_limits(parent)?;
        let end = self.nodes.len() + 1;
        self.nodes.push(Node { kind, name, value, parent: Some(parent), end, ..Node::default() });
        Ok(())
    }

    /// Adjacent CDATA sections form one node.
    fn push_cdata(&mut self, parent: usize, data: &str) -> Result<()> {
        if let Some(last) = self.nodes.last_mut().filter(|last| last.kind == Kind::Cdata && last.parent == Some(parent))
        {
            last.value.push_str(data);
            return Ok(());
        }
        self.push(parent, Kind::Cdata, "", data.to_owned())
    }

    /// Adds an attribute, or the declaration of a namespace.
    fn push_attribute(&mut self, element: usize, name: &'a str, value: &str) -> Result<()> {
        let value = unescape(&value.replace(['\t', '\n'], " ")).ok_or_else(malformed)?;
        let ("xmlns", prefix) = name.split_once(':').unwrap_or((name, "")) else {
            return self.push(element, Kind::Attribute, name, value);
        };
        self.check_limits(self.nodes[element].parent.unwrap_or_default())?;
        if !is_uri(&value) {
            return Err(malformed().detail("A namespace is not a valid URI."));
        }
        self.declarations += 1;
        self.nodes[element].declarations.push((prefix, value.into()));
        Ok(())
    }

    fn find_namespace(&self, id: usize) -> Result<Option<(usize, Rc<str>)>> {
        let (prefix, _) = self.nodes[id].split_name();
        if prefix.is_empty() && self.nodes[id].kind != Kind::Element {
            return Ok(None);
        }
        let found = self.lineage(id).find_map(|holder| {
            let (_, uri) = self.nodes[holder].declarations.iter().find(|(own, _)| *own == prefix)?;
            Some((holder, uri.clone()))
        });
        match found.filter(|(_, uri)| !uri.is_empty()) {
            None if !prefix.is_empty() => Err(malformed().detail(format!("Namespace prefix {prefix} is not defined."))),
            found => Ok(found),
        }
    }

    /// Returns a node and its ancestors, nearest first.
    pub fn lineage(&self, id: usize) -> impl Iterator<Item = usize> {
        successors(Some(id), move |own| self.nodes[*own].parent)
    }

    pub fn attributes(&self, id: usize) -> impl Iterator<Item = usize> {
        (id + 1..self.nodes[id].end).take_while(move |own| self.nodes[*own].kind == Kind::Attribute)
    }

    pub fn children(&self, id: usize) -> impl Iterator<Item = usize> {
        let first = id + 1 + self.attributes(id).count();
        let all = successors(Some(first), move |own| self.nodes.get(*own).map(|node| node.end));
        all.take_while(move |own| *own < self.nodes[id].end)
    }

    /// Returns the string value that XPath defines.
    pub fn text(&self, id: usize) -> String {
        let node = &self.nodes[id];
        let inner = self.nodes[id + 1..node.end].iter().filter(|own| matches!(own.kind, Kind::Text | Kind::Cdata));
        inner.chain([node]).map(|own| own.value.as_str()).collect()
    }

    /// Appends a node as part of the markup of the node `top`.
    pub fn write(&self, id: usize, top: usize, out: &mut String) -> Result<()> {
        let Node { kind, name, value, .. } = &self.nodes[id];
        match kind {
            Kind::Root => {
                append(out, "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n")?;
                for child in self.children(id) {
                    self.write(child, top, out)?;
                    append(out, "\n")?;
                }
                Ok(())
            }
            Kind::Element => grow(|| self.write_element(id, top, out)),
            Kind::Attribute | Kind::Text if id == top => append(out, &escape(value)?),
            Kind::Attribute => write_attribute(name, value, top != 0, out),
            Kind::Text => append(out, &escape(value)?.replace("&#x0d;", "&#13;")),
            Kind::Cdata => append(out, &format!("<![CDATA[{}]]>", value.replace("]]>", "]]]]><![CDATA[>"))),
            Kind::Comment => append(out, &format!("<!--{value}-->")),
            Kind::Instruction if value.is_empty() => append(out, &format!("<?{name}?>")),
            Kind::Instruction => append(out, &format!("<?{name} {value}?>")),
        }
    }

    fn write_element(&self, id: usize, top: usize, out: &mut String) -> Result<()> {
        let node = &self.nodes[id];
        let mut declarations: Vec<(&str, &str)> = node.declarations.iter().map(|(own, uri)| (*own, &**uri)).collect();
        if id == top {
            // The element leaves its ancestors, so it repeats those of their declarations that it needs.
            let mut repeated = std::collections::HashSet::new();
            for inner in &self.nodes[id..node.end] {
                let is_inherited = inner.namespace.as_ref().is_some_and(|(holder, _)| (1..id).contains(holder));
                if is_inherited && repeated.insert(inner.split_name().0) {
                    declarations.push((inner.split_name().0, inner.uri()));
                }
            }
        }
        append(out, &format!("<{}", node.name))?;
        for (prefix, uri) in declarations {
            write_attribute(format!("xmlns:{prefix}").trim_end_matches(':'), uri, false, out)?;
        }
        self.attributes(id).try_for_each(|own| self.write(own, top, out))?;
        if self.children(id).next().is_none() {
            return append(out, "/>");
        }
        append(out, ">")?;
        self.children(id).try_for_each(|own| self.write(own, top, out))?;
        append(out, &format!("</{}>", node.name))
    }
}

fn write_attribute(name: &str, value: &str, only_ascii: bool, out: &mut String) -> Result<()> {
    append(out, &format!(" {name}=\""))?;
    for character in value.chars() {
        let escaped = match character {
            '"' => "&quot;".to_owned(),
            '\t' | '\n' | '\r' => format!("&#{};", u32::from(character)),
            _ if only_ascii && !character.is_ascii() => format!("&#x{:X};", u32::from(character)),
            _ => escape(character.encode_utf8(&mut [0; 4]))?,
        };
        append(out, &escaped)?;
    }
    append(out, "\"")
}

pub(super) fn escape(text: &str) -> Result<String> {
    let mut out = String::new();
    let mut buffer = [0; 4];
    for character in text.chars() {
        let escaped: &str = match character {
            '&' => "&amp;",
            '<' => "&lt;",
            '>' => "&gt;",
            '\r' => "&#x0d;",
            other => other.encode_utf8(&mut buffer),
        };
        append(&mut out, escaped)?;
    }
    Ok(out)
}
