//! Tests of the engine. The expected results are PostgreSQL's.

use super::{Flags, Regex};
use crate::functions::pattern::testing::Session;
use crate::functions::string::outcome;
use atoll_model::Result;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

/// Describes the first match as its position followed by its text and groups. `-` is a group that is not set.
fn describe(text: &str, pattern: &str, session: &Session) -> Result<String> {
    let regex = Regex::cached(pattern, Flags::default())?;
    let mut matcher = regex.matcher(text, 0, session)?;
    let found = matcher.next_match()?;
    assert_eq!(regex.is_match(text, session)?, found.is_some(), "{pattern}");
    let Some(span) = found else { return Ok("none".to_owned()) };
    let groups: Vec<&str> =
        matcher.groups()?.iter().map(|group| group.clone().map_or("-", |span| &text[span])).collect();
    Ok(format!("{}:{}", text[..span.start].chars().count() + 1, groups.join(",")))
}

fn check(cases: &[(&str, &str, &str)]) {
    for &(text, pattern, expected) in cases {
        assert_eq!(outcome(describe(text, pattern, &Session::default())), expected, "{pattern}");
    }
}

#[test]
fn the_first_quantifier_decides_the_length() {
    check(&[
        ("xyz", ".|...", "1:xyz"),
        ("abcd", "bc|abcd?", "1:abcd"),
        ("XY1234Z", "Y*([0-9]{1,3})", "2:Y123,123"),
        ("XY1234Z", "Y*?([0-9]{1,3})", "2:Y1,1"),
        ("abc01234xyz", r"(.*?)(\d+)(.*)", "1:abc0,abc,0,"),
        ("abc01234xyz", r"(?:(.*?)(\d+)(.*)){1,1}", "1:abc01234xyz,abc,01234,xyz"),
        ("aab", "a{0}?a*", "1:aa"),
        ("aab", "((^){1,1})a+?", "1:a,,"),
        ("xéé", "é+", "2:éé"),
        ("abc", "", "1:"),
    ]);
}

#[test]
fn groups_follow_the_dissection_rules() {
    check(&[
        ("weeknights", "(week|wee)(night|knights)", "1:weeknights,wee,knights"),
        ("abcd", "(a|ab)(c|bcd)(d*)", "1:abcd,ab,c,d"),
        ("aaa", "(a*)+", "1:aaa,"),
        ("aaa", "(a*)*", "1:aaa,aaa"),
        ("b", "(a*)*", "1:,"),
        ("b", "(a*?)*", "1:,-"),
        ("aaa", "^(a+?)*$", "1:aaa,a"),
        ("aaaa", "^(a+?){0,2}$", "1:aaaa,aaa"),
        ("ab", "(?:(a)|b)*", "1:ab,-"),
        ("abc", "^(a|ab|bc)*$", "1:abc,bc"),
        ("aaa", "^a*?a*(a*)$", "1:aaa,"),
        ("a", "(a){0}a", "1:a,-"),
    ]);
}

#[test]
fn back_references_are_verified() {
    check(&[
        ("xabab", r"(..)\1", "2:abab,ab"),
        ("abcb", r"(\w).*?\1", "2:bcb,b"),
        ("ab ab ac", r"^(\w+)( \1)+$", "none"),
        ("aaaaa", r"(a+)\1", "1:aaaa,aa"),
        ("aa", r"(^a)\1", "1:aa,a"),
        ("éÉ", r"(?i)(é)\1", "1:éÉ,é"),
        ("b", r"(a)?b\1*", "none"),
        ("b", r"(a)?b(?:\1)*", "1:b,-"),
        ("a", r"()*\1", "1:,"),
        ("aabb", r"(?:(.)\1){2}", "1:aabb,b"),
    ]);
}

#[test]
fn constraints_see_the_whole_text() {
    check(&[
        ("ab ac", "a(?=c).", "4:ac"),
        ("ab ac", "a(?!b).", "4:ac"),
        ("ab cb", "(?<!a)b", "5:b"),
        ("aéb", "(?<=aé(?=b)).", "3:b"),
        ("é_x x", r"\mx\M", "5:x"),
        ("ab b", "[[:<:]]b", "4:b"),
        ("abc", r"\Y.\Y", "2:b"),
        ("a\nb", "(?n)^b$", "3:b"),
        ("a\nb", "^b", "none"),
        ("a\nb", "(?p)a[^x]b", "none"),
        ("ab", "(?=(a))(.)", "1:a,a"),
    ]);
}

#[test]
fn each_syntax_has_its_special_characters() {
    check(&[
        ("a*", "***=a*", "1:a*"),
        ("a.", "(?q)a.", "1:a."),
        ("*aa+", r"(?b)*\(a\)\1\{1\}+", "1:*aa+,a"),
        ("d)", r"(?e)\d)", "1:d)"),
        ("aab", "(?x) a {2} b # c", "1:aab"),
        ("ab", "a(?#c)b", "1:ab"),
        ("a{,1}", "a{,1}", "1:a{,1}"),
        ("AB?7", r"\x41\u0042\777", "1:AB?7"),
        ("]-a", "[]a-]+", "1:]-a"),
        ("~-", "[[.tilde.][=hyphen=]]+", "1:~-"),
        ("a1é ", r"[^\W\d]\d[[:alpha:]]", "1:a1é"),
        ("ÀZ", "(?i)[à-ÿa-z]+", "1:ÀZ"),
        ("ǅ", "(?i)ǅ", "none"),
        ("z", "[a-zb-c]", "1:z"),
    ]);
}

#[test]
fn invalid_patterns_are_rejected() {
    let cases = [
        ("(a", "parentheses () not balanced"),
        ("a)", "parentheses () not balanced"),
        ("[a", "brackets [] not balanced"),
        ("a{1", "braces {} not balanced"),
        ("a{256}", "invalid repetition count(s)"),
        ("a{2,1}", "invalid repetition count(s)"),
        ("a**", "quantifier operand invalid"),
        ("^*", "quantifier operand invalid"),
        (r"\q", r"invalid escape \ sequence"),
        (r"\1", "invalid backreference number"),
        (r"(a\1)", "invalid backreference number"),
        (r"(a)(?=\1)", "invalid backreference number"),
        ("[[:x:]]", "invalid character class"),
        ("[[.xx.]]", "invalid collating element"),
        ("[b-a]", "invalid character range"),
        (r"[\w-a]", "invalid character range"),
        ("(?z)a", "invalid embedded option"),
        ("***?", "invalid regexp (reg version 0.8)"),
        ("((a{255}){255}){255}", "regular expression is too complex"),
    ];
    for (pattern, reason) in cases {
        let error = Regex::cached(pattern, Flags::default()).err().map(|error| error.to_string());
        assert_eq!(error, Some(format!("invalid regular expression: {reason}")), "{pattern}");
    }
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    let nested = |depth: usize| format!("{}a{}", "(?:".repeat(depth), ")".repeat(depth));
    check(&[("a", nested(1500).as_str(), "1:a"), ("a", nested(50_000).as_str(), "2201B")]);
}

#[test]
fn ambiguous_patterns_take_no_exponential_time() {
    let text = "a".repeat(5000);
    check(&[(text.as_str(), "(a*)*b", "none"), (text.as_str(), "(a|aa)+(?=a*b)", "none")]);
}

#[test]
fn long_searches_can_be_cancelled() {
    let session = Session { cancelled: true, ..Session::default() };
    assert_eq!(outcome(describe(&"a".repeat(100_000), "a*b", &session)), "57014");
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn no_pattern_causes_a_panic(text in "[aé ]{0,6}", pattern in r"(\(\?[beix]\))?[-aé1,:=<.*+?|^$(){}\[\]\\]{0,10}") {
        let _ = describe(&text, &pattern, &Session::default());
    }

    #[test]
    fn groups_in_a_row_cover_the_match(text in "[aé]{0,8}", pattern in r"(\((a|é|\.|a\|aé)[*+?]\??\)){1,4}") {
        let description = outcome(describe(&text, &pattern, &Session::default()));
        if let Some((whole, groups)) = description.split_once(':').and_then(|(_, spans)| spans.split_once(',')) {
            prop_assert_eq!(whole, groups.replace(',', ""));
        }
    }
}
