//! `ts_headline`, which shows excerpts of a document with the query's words highlighted.
//!
//! Invariant: the excerpts appear in document order. Their text is unchanged, except that tags become spaces.

mod excerpts;
mod options;

use super::arguments::configured;
use super::dictionaries::Configuration;
use super::document;
use super::matching::{Hit, Matcher};
use super::tokens::Kind;
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::string::build::append;
use crate::stack::grow;
use crate::types::extended::tsquery::Operand;
use crate::types::extended::tsvector::Occurrence;
use crate::types::json::{self, Document, Escapes, Node};
use crate::types::{Datum, TsQuery};
use atoll_model::{Result, check_value_size};
use document::Word;
use excerpts::{Chooser, Span};
use options::Options;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "ts_headline" | "ts_headline_opt" | "ts_headline_byid" | "ts_headline_byid_opt" () => {
            let highlighter = Highlighter::new(call)?;
            highlighter.text(highlighter.call.argument(0)?)?
        };
        "ts_headline_json" | "ts_headline_json_opt" | "ts_headline_json_byid" | "ts_headline_json_byid_opt"
            | "ts_headline_jsonb" | "ts_headline_jsonb_opt" | "ts_headline_jsonb_byid"
            | "ts_headline_jsonb_byid_opt" () => {
            let highlighter = Highlighter::new(call)?;
            let mut out = String::new();
            let text = highlighter.call.argument::<&Datum>(0)?.to_text(call.settings());
            highlighter.json(Document::parse(&text, Escapes::Representable)?.root(), &mut out)?;
            Datum::parse(&out, call.result_type, call.settings())?
        };
    }
}

struct Highlighter<'a> {
    call: Call<'a>,
    configuration: Configuration<'a>,
    query: &'a TsQuery,
    options: Options,
}

impl<'a> Highlighter<'a> {
    fn new(call: &Call<'a>) -> Result<Self> {
        let (configuration, call) = configured(call)?;
        let options = Options::parse(call.argument::<Option<&str>>(2)?.unwrap_or_default())?;
        Ok(Highlighter { call, configuration, query: call.argument(1)?, options })
    }

    fn text(&self, text: &str) -> Result<String> {
        let options = &self.options;
        let mut matcher = Matcher::new(self.call.environment);
        let operands: Vec<&Operand> = self.query.operands().collect();
        // Only the words that the query mentions keep their lexeme.
        let mut words = Vec::new();
        document::analyze(text, &self.configuration, self.call.environment, &mut |mut word| {
            matcher.timer.tick(operands.len())?;
            word.lexeme.take_if(|lexeme| !operands.iter().any(|operand| operand.matches(lexeme)));
            words.push(word);
            check_value_size(size_of_val(words.as_slice()))
        })?;
        let mut is_shown = vec![options.highlight_all && options.max_fragments == 0; words.len()];
        if is_shown.first() == Some(&false) {
            let covers = self.covers(&words, &mut matcher)?;
            for (first, last) in Chooser::new(&words, options, matcher.timer).choose(&covers)? {
                is_shown[first..=last].fill(true);
            }
        }
        let mut out = String::new();
        let start = is_shown.iter().position(|is_shown| *is_shown).unwrap_or(0);
        for (index, word) in words.iter().enumerate().filter(|(index, _)| is_shown[*index]) {
            if index > start && !is_shown[index - 1] {
                append(&mut out, &options.delimiter)?;
            }
            let parts = match word.kind {
                kind if kind.is_compound() => continue,
                Kind::Tag if !options.highlight_all => ["", " ", ""],
                _ if word.lexeme.is_some() => [options.start.as_str(), word.text, options.stop.as_str()],
                _ => ["", word.text, ""],
            };
            parts.into_iter().try_for_each(|part| append(&mut out, part))?;
        }
        Ok(out)
    }

    /// For each word of the query in the document, returns the shortest span from it that matches the query.
    fn covers(&self, words: &[Word<'_>], matcher: &mut Matcher<'_>) -> Result<Vec<Span>> {
        let longest = (self.options.max_words * 10).max(100).saturating_mul(self.options.max_fragments.max(1));
        let (indexes, hits): (Vec<usize>, Vec<Hit<'_>>) = words
            .iter()
            .enumerate()
            .filter_map(|(index, word)| Some((index, (Occurrence::new(word.position, 0), word.lexeme.as_deref()?))))
            .unzip();
        let mut covers = Vec::new();
        for first in 0..hits.len() {
            for last in (first..hits.len()).take_while(|last| indexes[*last] - indexes[first] < longest) {
                if matcher.is_cover(self.query, &hits[first..=last], false)? {
                    covers.push((indexes[first], indexes[last]));
                    break;
                }
            }
        }
        Ok(covers)
    }

    /// Writes a JSON value with the headline of each string.
    fn json(&self, node: Node<'_>, out: &mut String) -> Result<()> {
        match node.kind() {
            json::Kind::String => json::write_quoted(&self.text(&node.unquoted()?)?, out),
            json::Kind::Array => {
                out.push('[');
                for (index, element) in node.children().enumerate() {
                    out.extend((index > 0).then_some(','));
                    grow(|| self.json(element, out))?;
                }
                out.push(']');
            }
            json::Kind::Object => {
                out.push('{');
                for (index, (key, value)) in node.members().enumerate() {
                    out.extend([if index > 0 { "," } else { "" }, key.text(), ":"]);
                    grow(|| self.json(value, out))?;
                }
                out.push('}');
            }
            _ => out.push_str(node.text()),
        }
        check_value_size(out.len())
    }
}
