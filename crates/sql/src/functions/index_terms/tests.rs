//! Compares searches with the operators that they stand for, and pins the stored terms.

use super::*;
use crate::catalog::{self, Function};
use crate::functions::case_mapping::change_case;
use crate::functions::testing::Session;
use crate::functions::{Call, Implementation, lookup};
use crate::types::Settings;

const POOL_SIZE: usize = 24;

fn type_named(name: &str) -> Type {
    catalog::type_named(name).or_else(|| catalog::extension_type_named(name)).expect("a known type").into()
}

fn parse(ty: &str, text: &str) -> Result<Datum> {
    Datum::parse(text, &type_named(ty), &Settings::default())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

/// Existing indexes have these bytes.
#[test]
fn stored_terms_do_not_change() -> Result<()> {
    let stored = |kinds: &[Option<TermKind>], keys: &[Datum]| -> Result<Vec<String>> {
        Ok(packed::items(&pack(kinds, keys)?).map(hex).collect())
    };
    for (kind, ty, text, expected) in [
        (TermKind::Items, "jsonb", r#"{"a": [1]}"#, "00081b490735444769 00342c042862425f53"),
        (TermKind::Items, "_text", "{x}", "005739147c20434739"),
        (TermKind::Items, "text", "Ab", "00202061 00206162 00616220"),
        (TermKind::Items, "text", "İΣ٣²", "00202069 002069cf83 0069cf83d9a3 00cf83d9a320"),
        // These are letters only since Unicode 18.
        (TermKind::Items, "text", "\u{A7DD}a\u{558}", "00202061 00206120"),
        (TermKind::Items, "bpchar", "É ", "002020c3a9 0020c3a920"),
        (TermKind::Items, "citext", "É", "002020c3a9 0020c3a920"),
        (TermKind::Items, "_citext", "{É}", "000161220f085c5359"),
        (TermKind::Cells, "int4range", "[1,3)", "0001c0000000000000000000000000000006"),
        (TermKind::Cells, "int8multirange", "{[-5,0),[300,)}", "00107fffffffffffffffffffffffffffffdf"),
        (TermKind::Cells, "daterange", "[2020-01-01,2020-01-02)", "0000c0000000000000000000000003f0c0c3"),
        (TermKind::Cells, "numrange", "[0.5,1e400)", "0010dffffd00000000000000000000000000"),
        (TermKind::Cells, "int4range", "empty", "00ff"),
        (TermKind::Cells, "point", "(1,-2)", "0000c0ffffffffff3333333333333333333333333333333333333333333333333333"),
        (
            TermKind::Cells,
            "circle",
            "<(3,3),1>",
            "000eff00000000050000000000000000000000000000000000000000000000000000",
        ),
        (TermKind::Cells, "box", "(0,NaN),(1,1)", "00ff"),
        (TermKind::SortKey, "inet", "10.1.2.3/8", "0001200a000000080a010203"),
        (TermKind::SortKey, "ltree", "a.b", "0001612e620000"),
        (TermKind::SortKey, "citext", "ÉİΣ\u{A7DD}", "0001c3a969cf83ea9f9d0000"),
    ] {
        assert_eq!(stored(&[Some(kind)], &[parse(ty, text)?])?.join(" "), expected, "{ty} {text}");
    }
    let kinds = [Some(TermKind::SortKey), Some(TermKind::Cells)];
    let expected = [
        "00018000000000000007",
        "0101c0000000000000000000000000000006",
        "8106553c92eb1f09b201c0000000000000000000000000000006",
    ];
    assert_eq!(stored(&kinds, &[Datum::Int4(7), parse("int4range", "[1,3)")?])?, expected);

    // These trigrams show the lower case of every character, and whether it belongs to a word.
    let characters: String = ('\u{1}'..=char::MAX).collect();
    let trigrams = pack(&[Some(TermKind::Items)], &[parse("text", &characters)?])?;
    assert_eq!(hex(&packed::items(&trigrams).fold(Hash::EMPTY, Hash::with).bytes()), "11ae9b2e5403bbdc");
    Ok(())
}

#[test]
fn sort_keys_do_not_change() -> Result<()> {
    for (ty, text, expected) in [
        ("int8", "-2", "017ffffffffffffffe"),
        ("text", "ab", "0161620000"),
        ("numeric", "1.50", "01040100001000"),
        ("float8", "0.5", "01bfe0000000000000"),
        ("date", "2020-01-01", "018000000000001c89"),
        ("timestamptz", "2020-01-01 00:00+00", "0180023e0786c26000"),
        ("jsonb", r#"{"a": [1]}"#, "0106000000016100050000000103040100000b00"),
        ("int4range", "[1,3)", "0101018000000000000001000180000000000000030000"),
        ("_text", "{x}", "010178000000800000018000000180000001"),
    ] {
        assert_eq!(hex(&sort_keys::term(&parse(ty, text)?)?), expected, "{ty}");
    }
    Ok(())
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }

    /// Chooses one of the parts between the semicolons.
    fn pick<'c>(&mut self, choices: &'c str) -> &'c str {
        let choices: Vec<&str> = choices.split(';').collect();
        choices[self.below(choices.len())]
    }

    /// Returns valid values of a type. In one of the `templates`, each `#` becomes one of the `parts`.
    fn pool(&mut self, ty: &str, templates: &str, parts: &str) -> Pool {
        let mut values = Vec::new();
        while values.len() < POOL_SIZE {
            let mut pieces = self.pick(templates).split('#');
            let mut text = pieces.next().unwrap_or_default().to_owned();
            for piece in pieces {
                text.extend([self.pick(parts), piece]);
            }
            values.extend(parse(ty, &text).ok());
        }
        Pool { ty: type_named(ty), values }
    }
}

struct Pool {
    ty: Type,
    values: Vec<Datum>,
}

impl Pool {
    fn fits(&self, declared: TypeId) -> bool {
        let is_range = self.ty.subtype().is_some();
        let is_multirange = self.ty.range().is_some();
        match declared {
            TypeId::ANYRANGE => is_range,
            TypeId::ANYMULTIRANGE => is_multirange,
            TypeId::ANYARRAY => self.ty.element().is_some(),
            TypeId::ANYELEMENT => !is_range && !is_multirange,
            _ => declared == self.ty.id,
        }
    }
}

/// Returns false also if the function fails.
fn is_true(function: &Function, arguments: &[Datum]) -> bool {
    let Some(Implementation::Scalar(code)) = lookup(function) else { return false };
    let call = Call {
        name: function.name,
        arguments,
        argument_types: &[],
        result_type: &Type::from(TypeId::BOOL),
        variadic: false,
        environment: &Session::default(),
    };
    code(&call).is_ok_and(|result| result == Datum::Bool(true))
}

/// The implementations that were true for some values, and those whose searches rejected some.
#[derive(Default)]
struct Seen {
    found: BTreeSet<&'static str>,
    rejected: BTreeSet<&'static str>,
}

impl Seen {
    /// Indexes the first `keys` pools, and applies all operators that they serve to all pools.
    fn check(&mut self, kind: TermKind, keys: usize, pools: &[Pool]) -> Result<()> {
        let predicates = catalog::all_functions().filter(|own| own.arguments.len() == 2 && own.result == TypeId::BOOL);
        for function in predicates {
            for side in 0..2 {
                for key in pools[..keys].iter().filter(|key| key.fits(function.arguments[side])) {
                    for operands in pools.iter().filter(|operands| operands.fits(function.arguments[1 - side])) {
                        self.check_operator(kind, function, side, key, operands)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn check_operator(
        &mut self,
        kind: TermKind,
        function: &Function,
        side: usize,
        key: &Pool,
        operands: &Pool,
    ) -> Result<()> {
        let name = function.implementation;
        let Some(operator) = TermOperator::find(kind, &key.ty, name, side) else { return Ok(()) };
        let kinds = [Some(kind)];
        let stored = key.values.iter().map(|value| pack(&kinds, std::slice::from_ref(value)));
        let stored: Vec<Value> = stored.collect::<Result<_>>()?;
        for operand in &operands.values {
            let Some(search) = search(&kinds, &[(0, &of_condition(&operator, operand, &Session::default()))]) else {
                continue;
            };
            for (value, terms) in key.values.iter().zip(&stored) {
                let mut arguments = [value.clone(), operand.clone()];
                arguments.rotate_left(side);
                if is_true(function, &arguments) {
                    assert!(search.is_satisfied_by(terms), "{name} on side {side}: {arguments:?}");
                    self.found.insert(name);
                } else if !self.rejected.contains(name) && !search.is_satisfied_by(terms) {
                    self.rejected.insert(name);
                }
            }
        }
        Ok(())
    }
}

fn check_ranges(random: &mut Random, seen: &mut Seen) -> Result<()> {
    for (prefix, element, bounds) in [
        ("int4", "int4", ";-2147483648;-1;0;1;2;15;16;17;256;70000;2147483646"),
        ("int8", "int8", ";-9223372036854775808;-1;0;1;4294967296;9223372036854775806"),
        ("num", "numeric", ";-Infinity;-1e400;-1e-400;0;1e-400;0.1;0.10000000000000000001;1;1e400;2e400;Infinity;NaN"),
        ("date", "date", ";-infinity;1999-12-31;2000-01-01;2000-01-02;2030-01-01;infinity"),
        ("ts", "timestamp", ";-infinity;2000-01-01;2000-01-01 00:00:00.000001;2000-01-01 00:00:00.000002;infinity"),
    ] {
        let pools = [
            random.pool(&format!("{prefix}range"), "[#,#);[#,#];(#,#];(#,#);[#,#);empty", bounds),
            random.pool(&format!("{prefix}multirange"), "{[#,#)};{(#,#],[#,#]};{[#,#),(#,#)}", bounds),
            random.pool(element, "#", bounds),
        ];
        seen.check(TermKind::Cells, 2, &pools)?;
    }
    Ok(())
}

fn check_shapes(random: &mut Random, seen: &mut Seen) -> Result<()> {
    let near = "0;-0;1e-7;-9e-7;1;1.0000009;0.9999991;2;3;-1;-3";
    let far = "0;1;1000;1e-300;-1e-9;268435456;268435457;1e20;-1e20;1e300;Infinity;-Infinity;NaN";
    for parts in [near, far] {
        let pools = [
            random.pool("point", "(#,#)", parts),
            random.pool("box", "(#,#),(#,#)", parts),
            random.pool("polygon", "((#,#),(#,#),(#,#));((#,#));((-3,-3),(3,-3),(3,3),(#,#))", parts),
            random.pool("circle", "<(#,#),#>", parts),
        ];
        seen.check(TermKind::Cells, 4, &pools)?;
        let cubes = "();(#);(#),(#);(#,#),(#,#);(#,#,#);(-3,-3,#),(3,3,#);(0,1,#,0,#);(-3,-3,-3,#),(3,3,3,#)";
        seen.check(TermKind::Cells, 1, &[random.pool("cube", cubes, parts)])?;
    }
    Ok(())
}

fn check_sort_keys(random: &mut Random, seen: &mut Seen) -> Result<()> {
    let networks = "10.#.0.#;10.#.#.0/24;10.#.0.0/16;10.0.0.#/8;255.255.255.#;#.0.0.0/0;::#;::#/127;ffff::#/16;::/0";
    seen.check(TermKind::SortKey, 1, &[random.pool("inet", networks, "0;1;255")])?;
    let long = format!("{0}.{0}.{0}", "x".repeat(200));
    let labels = format!("a;ab;b;{long}");
    let paths = [
        random.pool("ltree", ";#;#.#;#.#.#", &labels),
        random.pool("_ltree", "{#};{#.#,#}", &labels),
        random.pool("lquery", "#;#.#;#.*;*.#;a*.*;A@.*;!a.*;a|b.*;a{0,2}.#;#.*{1}", &labels),
        random.pool("_lquery", "{#.*,#}", &labels),
    ];
    seen.check(TermKind::SortKey, 1, &paths)?;
    seen.check(TermKind::SortKey, 1, &[random.pool("int4", "#", "-1;0;1;255;256")])?;
    seen.check(TermKind::SortKey, 1, &[random.pool("text", ";#;##;#%;#_#", &labels)])
}

fn check_items(random: &mut Random, seen: &mut Seen) -> Result<()> {
    seen.check(TermKind::Items, 1, &[random.pool("_int4", "{};{#};{#,#};{#,#,#}", "1;2;3;NULL")])?;
    let name = random.pool("text", "#", "a;b;c");
    let names = random.pool("_text", "{};{#};{#,#}", "a;b;c;NULL");
    let scalars = r#"1;1.0;2;"a";null"#;
    let documents = r#"#;[#,#];{"a": #};{"a": [#,#], "b": #};{"a": {"b": #}};{"a": [{"b": #}, {"c": #}]};[{"a": #}]"#;
    let paths = "$ == #;$.a == #;strict $.a[*] == #;$.a.b == # || $.b == #;$.a[0] == # && $.b == #;!($.a == #);\
                 $.a ? (@ == #);$.a ? (@.b == #).c;$.* ? (@ == #);exists($.a[*] ? (@.c == # || $.b == #));\
                 $.a.size() == #;$.a != #;($.a == #) is unknown";
    let json = [random.pool("jsonb", documents, scalars), random.pool("jsonpath", paths, scalars), name, names];
    seen.check(TermKind::Items, 1, &json)?;
    let [_, _, name, names] = json;
    seen.check(TermKind::Items, 1, &[random.pool("hstore", ";#=>#;#=>#,#=>NULL", "a;b;c"), name, names])?;
    let words = format!("a;ab;b;{0}1;{0}2", "x".repeat(70));
    let queries = "#;#:*;# & #;# | #;!#;# & !#;(# & #) | (# & #:*);# <-> #";
    seen.check(
        TermKind::Items,
        1,
        &[random.pool("tsvector", "#:1;#:1 #:2;#:1 #:2 #:3", &words), random.pool("tsquery", queries, &words)],
    )?;
    let parts = "ab;Ab;abc;b;c; ;-;é;É;ς;Σ";
    let patterns = r"##;%#%;%##%;#_#%;%#\%;^##;##$;#+#;#*##;(##|##)#;(##)?#;\m##\M;#[a-c]#;(?i)##;(#)\1";
    seen.check(TermKind::Items, 1, &[random.pool("text", "#;##;###;####", parts), random.pool("text", patterns, parts)])
}

#[test]
fn searches_find_every_value_that_satisfies_an_operator() -> Result<()> {
    let mut seen = Seen::default();
    for seed in 0..2 {
        let mut random = Random(seed);
        check_ranges(&mut random, &mut seen)?;
        check_shapes(&mut random, &mut seen)?;
        check_sort_keys(&mut random, &mut seen)?;
        check_items(&mut random, &mut seen)?;
    }
    let names = "range_overlaps range_adjacent multirange_contains_range elem_contained_by_range box_overlap on_pb \
                 poly_contain circle_contained point_eq network_sub network_supeq ltree_isparent ltq_regex \
                 text_starts_with arraycontains jsonb_contains jsonb_path_match_opr jsonb_path_exists_opr \
                 hstore_exists_all ts_match_vq texticlike texticregexeq similarity_op word_similarity_op \
                 cube_contains cube_contained cube_overlap";
    for name in names.split(' ') {
        assert!(seen.found.contains(name) && seen.rejected.contains(name), "{name}");
    }
    Ok(())
}

/// Under a locale, ILIKE receives both operands in the lower case of that locale.
#[test]
fn trigrams_allow_for_the_case_mapping_of_locales() -> Result<()> {
    let ilike = catalog::functions_named("texticlike")[0];
    let operator = TermOperator::find(TermKind::Items, &type_named("text"), "texticlike", 0).expect("an operator");
    let kinds = [Some(TermKind::Items)];
    let mut random = Random(1);
    let mut matches = 0;
    for round in 0..4000 {
        let text: String = (0..5).map(|_| random.pick("a;I;i;ı;İ;\u{307};Σ;σ;ς;ß;ẞ; ")).collect();
        let lowered = change_case(&text, ["en", "tr"][round % 2], "lower")?;
        let inner: String = lowered.chars().skip(random.below(3)).take(3 + random.below(4)).collect();
        let pattern = Datum::from(format!("{}{inner}{}", random.pick("%;%;"), random.pick("%;%;")));
        let search = search(&kinds, &[(0, &of_condition(&operator, &pattern, &Session::default()))]);
        if let Some(search) = search.filter(|_| is_true(ilike, &[lowered.into(), pattern.clone()])) {
            assert!(search.is_satisfied_by(&pack(&kinds, &[text.as_str().into()])?), "{text} {pattern:?}");
            matches += 1;
        }
    }
    assert!(matches > 500, "{matches}");
    Ok(())
}

/// A search with several conditions finds exactly the rows that satisfy them, because integers lose no precision.
#[test]
fn conditions_on_several_keys_are_combined() -> Result<()> {
    let kinds = [Some(TermKind::SortKey), Some(TermKind::Cells)];
    let terms = |kind: TermKind, ty: &str, implementation: &str, text: &str| -> Result<Terms> {
        let operator = TermOperator::find(kind, &type_named(ty), implementation, 0).expect("an operator");
        Ok(of_condition(&operator, &parse(ty, text)?, &Session::default()))
    };
    let room = |implementation: &str, text: &str| terms(TermKind::SortKey, "int4", implementation, text);
    let during = |implementation: &str, text: &str| terms(TermKind::Cells, "int4range", implementation, text);
    let cases = [
        (vec![(0, room("=", "1")?), (1, during("range_overlaps", "[25,35)")?)], 1, vec![12, 13]),
        (vec![(0, room(">", "0")?), (0, room("<=", "1")?), (1, during("range_contains", "[0,1)")?)], 2, vec![10]),
        (vec![(1, during("range_after", "[0,70)")?), (1, during("range_before", "[80,90)")?)], 1, vec![7, 17, 27]),
    ];
    for (conditions, clauses, expected) in cases {
        let conditions: Vec<(usize, &Terms)> = conditions.iter().map(|(key, terms)| (*key, terms)).collect();
        let search = search(&kinds, &conditions).expect("a search");
        let mut found = Vec::new();
        for row in 0..30 {
            let start = row % 10 * 10;
            let keys = [Datum::Int4(row / 10), parse("int4range", &format!("[{start},{})", start + 10))?];
            found.extend(search.is_satisfied_by(&pack(&kinds, &keys)?).then_some(row));
        }
        assert_eq!((search.0.len(), found), (clauses, expected));
    }
    Ok(())
}
