//! Checks that the text of an `xml` value is well-formed content.
//!
//! Invariant: the check is linear and not recursive.

pub(crate) mod scanner;

use atoll_model::datetime::XmlInput;
use atoll_model::{Error, Result};
use scanner::{Scanner, Token, is_character};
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

/// Returns `None` if the text is malformed, and otherwise whether it is a document.
fn scan(text: &str) -> Option<bool> {
    let mut scanner = Scanner::new(text);
    let mut is_document = scanner.declaration()?;
    let mut open = Vec::new();
    let mut attributes = HashSet::new();
    let mut roots = 0;
    let mut has_doctype = false;
    loop {
        match scanner.token()? {
            Token::Text(data) => is_document &= !open.is_empty() || data.trim_ascii().is_empty(),
            Token::Cdata(_) => is_document &= !open.is_empty(),
            Token::Comment(_) | Token::Instruction { .. } => {}
            Token::Doctype if roots > 0 || has_doctype => return None,
            Token::Doctype => has_doctype = true,
            Token::StartTag(name) => {
                roots += usize::from(open.is_empty());
                open.push(name);
                // Clearing takes time in proportion to the capacity that an earlier tag needed.
                attributes = HashSet::new();
            }
            Token::Attribute { name, .. } => attributes.insert(name).then_some(())?,
            Token::TagEnd { is_empty: false } => {}
            Token::TagEnd { is_empty: true } => open.pop().map(drop)?,
            Token::EndTag(name) => (open.pop() == Some(name)).then_some(())?,
            Token::End => break,
        }
    }
    is_document &= roots == 1;
    (open.is_empty() && (is_document || !has_doctype) && text.chars().all(is_character)).then_some(is_document)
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
