//! The functions of the extension `citext`.
//!
//! Invariant: each string function is its counterpart for `text`, called so that it ignores case.

use std::sync::LazyLock;

use crate::catalog::TypeId;
use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions};
use crate::functions::{Call, Implementation, general, network, pattern, string};
use crate::types::extended::lowercase;
use crate::types::{Array, Datum, Extended};
use atoll_model::{Error, Result};

/// The built-in functions that those of `citext` call.
static COUNTERPARTS: LazyLock<Registry> = LazyLock::new(|| {
    let mut registry = Registry::default();
    general::register(&mut registry);
    network::register(&mut registry);
    pattern::register(&mut registry);
    string::register(&mut registry);
    registry
});

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "citext(bpchar)" (text: &str) => Extended::parse(text.trim_end_matches(' '), TypeId::CITEXT)?;
        "citext(bool)" (value: bool) => Extended::parse(&value.to_string(), TypeId::CITEXT)?;
        "citext(inet)" () => Extended::parse(scalar("network_show", call, call.arguments)?.get()?, TypeId::CITEXT)?;
        "citext_smaller" (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_lt() { a } else { b });
        "citext_larger" (a: &Datum, b: &Datum) => Datum::clone(if a.compare(b)?.is_gt() { a } else { b });
        "citext_pattern_lt" () => scalar("<", call, call.arguments)?;
        "citext_pattern_le" () => scalar("<=", call, call.arguments)?;
        "citext_pattern_gt" () => scalar(">", call, call.arguments)?;
        "citext_pattern_ge" () => scalar(">=", call, call.arguments)?;
        "strpos(citext,citext)" (text: &str, part: &str) => scalar("textpos", call, &[lower(text), lower(part)])?;
        "regexp_match(citext,citext)" | "regexp_match(citext,citext,text)" () =>
            scalar("regexp_match", call, &with_flags(call, 2)?)?;
        "regexp_replace(citext,citext,text)" | "regexp_replace(citext,citext,text,text)" () =>
            scalar("textregexreplace", call, &with_flags(call, 3)?)?;
        "regexp_split_to_array(citext,citext)" | "regexp_split_to_array(citext,citext,text)" () =>
            scalar("regexp_split_to_array", call, &with_flags(call, 2)?)?;
        "replace(citext,citext,citext)" (text: &str, from: &str, to: &str) =>
            scalar("textregexreplace", call, &[text, from, to, "giq"].map(Datum::from))?;
        "split_part(citext,citext,int4)" (text: &str, delimiter: &str, number: i32) =>
            scalar("regexp_split_to_array", call, &[text, delimiter, "iq"].map(Datum::from))?
                .get::<&Array>()?
                .get(&[number]);
        "translate(citext,citext,text)" (text: &str, from: &str, to: &str) => {
            let text = scalar("translate", call, &[text.into(), lower(from), to.into()])?;
            scalar("translate", call, &[text, scalar("upper", call, &[from.into()])?, to.into()])?
        };
    }
    set_functions! { registry, call;
        "regexp_matches(citext,citext)" | "regexp_matches(citext,citext,text)" () => rows("regexp_matches", call)?;
        "regexp_split_to_table(citext,citext)" | "regexp_split_to_table(citext,citext,text)" () =>
            rows("regexp_split_to_table", call)?;
    }
}

fn lower(text: &str) -> Datum {
    lowercase(text).collect::<String>().into()
}

/// Returns the arguments as `text`. The flags at `index` start with `i`, which an explicit `c` overrides.
fn with_flags(call: &Call<'_>, index: usize) -> Result<Vec<Datum>> {
    let flags = format!("i{}", call.argument::<Option<&str>>(index)?.unwrap_or_default());
    (0..index).map(|index| call.argument::<&str>(index).map(Datum::from)).chain([Ok(flags.into())]).collect()
}

fn scalar(key: &str, call: &Call<'_>, arguments: &[Datum]) -> Result<Datum> {
    match COUNTERPARTS.entries.get(key) {
        Some(Implementation::Scalar(code)) => code(&Call { arguments, ..*call }),
        _ => Err(Error::internal(format!("function {key} is not registered"))),
    }
}

fn rows(key: &str, call: &Call<'_>) -> Result<Rows> {
    match COUNTERPARTS.entries.get(key) {
        Some(Implementation::Set(code)) => code(&Call { arguments: &with_flags(call, 2)?, ..*call }),
        _ => Err(Error::internal(format!("function {key} is not registered"))),
    }
}
