//! Searches keys whose only term is their sort key: the scalars of `btree_gist` and `btree_gin`, networks and paths.
//!
//! The values that a network or a path contains follow it in the sort order. Those that contain it are its prefixes.

use crate::catalog::TypeId;
use crate::functions::terms::Terms;
use crate::types::extended::{Lquery, Ltree};
use crate::types::{Datum, Extended, Inet};
use atoll_model::Result;
use atoll_model::term_search::TermSet;

/// The first byte of the sort key of every value.
const VALUE: u8 = 1;
/// The length up to which a path's ancestors are listed. The longer ones are found by their common prefix.
const MAX_ANCESTOR_BYTES: usize = 512;

pub(super) fn term(value: &Datum) -> Result<Vec<u8>> {
    let mut key = Vec::new();
    value.append_key(&mut key).map(|()| key)
}

/// How the indexed value must relate to the operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Equal,
    Below {
        inclusive: bool,
    },
    Above {
        inclusive: bool,
    },
    StartsWith,
    Like,
    /// It is a subnet or a descendant, or it matches an `lquery`.
    Within,
    /// It is a supernet or an ancestor.
    Contains,
    Overlaps,
}

impl Test {
    pub(super) fn find(key: TypeId, implementation: &str, side: usize) -> Option<Test> {
        let is_text = matches!(key, TypeId::TEXT | TypeId::VARCHAR);
        let inclusive = implementation.ends_with('=');
        Some(match (implementation, side) {
            ("=", _) => Test::Equal,
            ("<" | "<=", 0) | (">" | ">=", 1) => Test::Below { inclusive },
            (">" | ">=", 0) | ("<" | "<=", 1) => Test::Above { inclusive },
            ("text_starts_with", 0) if is_text => Test::StartsWith,
            ("textlike", 0) if is_text => Test::Like,
            ("network_sub" | "network_subeq", 0) | ("network_sup" | "network_supeq", 1) => Test::Within,
            ("network_sup" | "network_supeq", 0) | ("network_sub" | "network_subeq", 1) => Test::Contains,
            ("network_overlap", _) => Test::Overlaps,
            _ if key != TypeId::LTREE => return None,
            ("ltree_risparent" | "_ltree_r_isparent" | "ltq_regex" | "lt_q_regex", 0)
            | ("ltree_isparent" | "_ltree_isparent" | "ltq_rregex" | "lt_q_rregex", 1) => Test::Within,
            ("ltree_isparent" | "_ltree_r_risparent", 0) | ("ltree_risparent" | "_ltree_risparent", 1) => {
                Test::Contains
            }
            _ => return None,
        })
    }

    pub(super) fn terms(self, operand: &Datum) -> Terms {
        match (self, operand) {
            (Test::Equal | Test::Below { .. } | Test::Above { .. }, _) => self.compared(operand),
            (Test::StartsWith, Datum::Text(prefix)) => text_prefix(prefix),
            (Test::Like, Datum::Text(pattern)) => {
                text_prefix(pattern.split(['%', '_', '\\']).next().unwrap_or_default())
            }
            (_, Datum::Array(alternatives)) => Terms::any(alternatives.elements().iter().map(|it| self.terms(it))),
            (Test::Within, Datum::Inet(network) | Datum::Cidr(network)) => subnets(*network),
            (Test::Contains, Datum::Inet(network) | Datum::Cidr(network)) => supernets(*network),
            (Test::Overlaps, Datum::Inet(network) | Datum::Cidr(network)) => {
                Terms::any([subnets(*network), supernets(*network)])
            }
            (Test::Within, Datum::Extended(Extended::Ltree(path))) => descendants(path.as_str()),
            (Test::Within, Datum::Extended(Extended::Lquery(query))) => of_query(query),
            (Test::Contains, Datum::Extended(Extended::Ltree(path))) => ancestors(path),
            _ => Terms::Everything,
        }
    }

    fn compared(self, operand: &Datum) -> Terms {
        let Ok(key) = term(operand) else { return Terms::Everything };
        let cut = |is_after: bool| if is_after { [key.as_slice(), &[0]].concat() } else { key.clone() };
        match self {
            Test::Below { inclusive } => Terms::In(TermSet::Range(vec![VALUE], cut(inclusive))),
            Test::Above { inclusive } => Terms::In(TermSet::Range(cut(!inclusive), vec![VALUE + 1])),
            _ => Terms::one(key),
        }
    }
}

/// Requires a text or a path that starts with a string.
fn text_prefix(prefix: &str) -> Terms {
    if prefix.is_empty() { Terms::Everything } else { Terms::prefix([&[VALUE], prefix.as_bytes()].concat()) }
}

/// Returns the start of the sort keys of the values with this network address and prefix length.
fn network_key(network: Inet) -> Vec<u8> {
    let address = network.network().number().to_be_bytes();
    let address = &address[usize::from(128 - network.width()) / 8..];
    [[VALUE, network.width()].as_slice(), address, [network.prefix()].as_slice()].concat()
}

fn subnets(network: Inet) -> Terms {
    let last = network.with_number(network.number() | network.host_mask()).with_prefix(network.width());
    let mut end = network_key(last);
    // No prefix is that long.
    end.pop();
    end.push(u8::MAX);
    Terms::In(TermSet::Range(network_key(network), end))
}

fn supernets(network: Inet) -> Terms {
    Terms::any((0..=network.prefix()).map(|prefix| Terms::prefix(network_key(network.with_prefix(prefix)))))
}

fn path_key(path: &str) -> Vec<u8> {
    [[VALUE].as_slice(), path.as_bytes(), [0, 0].as_slice()].concat()
}

/// Includes the path itself. The dot sorts before every character of a label.
fn descendants(path: &str) -> Terms {
    if path.is_empty() {
        return Terms::Everything;
    }
    let end = [[VALUE].as_slice(), path.as_bytes(), [b'.' + 1].as_slice()].concat();
    Terms::In(TermSet::Range(path_key(path), end))
}

/// Includes the path itself and the empty path.
fn ancestors(path: &Ltree) -> Terms {
    let path = path.as_str();
    let mut terms = vec![Terms::one(path_key(""))];
    for end in path.match_indices('.').map(|(offset, _)| offset).chain([path.len()]) {
        if end > MAX_ANCESTOR_BYTES {
            terms.push(text_prefix(&path[..end]));
            break;
        }
        terms.push(Terms::one(path_key(&path[..end])));
    }
    Terms::any(terms)
}

/// Requires the labels with which a query starts.
fn of_query(query: &Lquery) -> Terms {
    let labels: Vec<&str> = query.0.iter().map_while(|step| step.only_label()).collect();
    let path = labels.join(".");
    if labels.len() == query.0.len() { Terms::one(path_key(&path)) } else { descendants(&path) }
}
