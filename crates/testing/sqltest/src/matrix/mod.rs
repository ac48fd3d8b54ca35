//! Evaluates each built-in operator, cast, function and aggregate on edge values, here and in PostgreSQL.
//!
//! Invariants:
//! - PostgreSQL is asked to run only functions that `atoll-sql` implements and that are neither volatile nor read the
//!   clock.
//! - The cases of a signature depend only on its name, the seed and the limit. A filter does not change them.

mod case;
mod formats;
mod options;
mod signature;
mod values;

use crate::pair::Pair;
use crate::reference::Reference;
use crate::report::{Report, Verdict};
use atoll_e2e::wire::Error;
use case::Form;
pub use options::Options;
use signature::Signature;

/// The settings under which signatures that depend on them are compared again.
const OTHER_SETTINGS: [&str; 2] = [
    "SET TimeZone = 'America/New_York'; SET DateStyle = 'Postgres, MDY'; SET IntervalStyle = 'postgres_verbose';",
    "SET TimeZone = 'Australia/Lord_Howe'; SET DateStyle = 'SQL, DMY'; SET IntervalStyle = 'sql_standard'; \
     SET extra_float_digits = 0; SET bytea_output = 'escape';",
];

/// Runs the selected part of the matrix.
///
/// # Errors
/// If a connection fails.
pub fn run(reference: &Reference, options: Options<'_>) -> Result<Report, Error> {
    let selected = signature::all().into_iter().filter(|signature| options.selects(&signature.name));
    let (signatures, missing): (Vec<_>, Vec<_>) = selected.partition(Signature::is_implemented);
    let mut report = Report::default();
    report.missing.extend(missing.into_iter().map(|signature| signature.name));
    report.missing.sort();

    let mut pair = Pair::new(reference, &[true])?;
    formats::compare_input(&mut pair, options, &mut report)?;
    formats::compare_binary_and_order(&mut pair.reference, options, &mut report)?;
    for signature in &signatures {
        compare(&mut pair, signature, options, &mut report)?;
    }
    for (settings, round) in OTHER_SETTINGS.into_iter().zip(1_u64..) {
        let options = Options { limit: options.limit.div_ceil(2), seed: options.seed.wrapping_add(round), ..options };
        pair.configure(settings)?;
        formats::compare_input(&mut pair, options, &mut report)?;
        for signature in signatures.iter().filter(|signature| signature.depends_on_settings()) {
            compare(&mut pair, signature, options, &mut report)?;
        }
    }
    Ok(report)
}

fn compare(pair: &mut Pair, signature: &Signature, options: Options<'_>, report: &mut Report) -> Result<(), Error> {
    let mut rng = options.rng_for(&signature.name);
    if let Some(aggregate) = signature.aggregate() {
        for _ in 0..options.limit {
            report.record(&signature.name, pair.compare(&case::aggregate(&mut rng, signature, aggregate))?);
        }
        return Ok(());
    }
    for arguments in case::argument_lists(&mut rng, signature, options.limit) {
        // The form is chosen first, so that the later cases do not depend on this case's verdict.
        let other_form = Form::random(&mut rng, arguments.len());
        let verdict = pair.compare(&case::scalar(signature, &arguments, Form::Typed))?;
        let is_same = verdict == Verdict::Same;
        report.record(&signature.name, verdict);
        if is_same && !arguments.is_empty() {
            // An untyped literal can select another overload, which may have no implementation.
            let statement = case::scalar(signature, &arguments, other_form);
            let is_untyped = matches!(other_form, Form::Untyped(_));
            let verdict = if is_untyped { pair.compare_if_supported(&statement)? } else { pair.compare(&statement)? };
            report.record(&signature.name, verdict);
        }
    }
    Ok(())
}
