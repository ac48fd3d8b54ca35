//! Other runs of a schedule that has failed. The subject may agree with the reference in any of them.

use crate::differences::{self, Case, Difference};
use crate::history::{History, Layout};
use crate::schedule::Schedule;

/// Settings that give the reference other plans, each with whether it also gets its rows in reverse order. The
/// generator avoids the known ways in which results depend on those, so this is rarely needed.
const OTHER_PLANS: [(&str, bool); 3] = [
    ("", true),
    ("SET enable_indexscan = off; SET enable_bitmapscan = off; SET enable_nestloop = off; ", true),
    ("SET enable_seqscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off; ", false),
];

/// How a run differs from the first one.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    /// The steps that the reference starts again after their waits.
    pub restarted_steps: Vec<usize>,
    /// The steps before which the subject gets time to finish its rollbacks.
    pub delayed_steps: Vec<usize>,
    /// Statements for each session of the reference.
    pub reference_settings: &'static str,
    pub reverses_reference_rows: bool,
}

impl Variant {
    /// Returns the variants that the documented differences permit after a history.
    pub fn documented(layout: Layout, schedule: &Schedule, history: &History) -> Vec<Variant> {
        let steps_with = |difference: &Difference| -> Vec<usize> {
            let cases = history.events.iter().map(|event| Case { layout, schedule, history, event });
            cases.filter(|case| difference.applies_to(case)).map(|case| case.event.step).collect()
        };
        let restartable = steps_with(&differences::RESTART);
        let delayed_steps = steps_with(&differences::LATE_RELEASE);
        let first_subset = u32::from(delayed_steps.is_empty());
        let variant = |subset: u32| {
            let steps = restartable.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
            let restarted_steps = steps.map(|(_, step)| *step).collect();
            Variant { restarted_steps, delayed_steps: delayed_steps.clone(), ..Variant::default() }
        };
        (first_subset..1_u32 << restartable.len()).map(variant).collect()
    }

    /// Returns the variants in which the reference has other plans.
    pub fn other_plans() -> [Variant; 3] {
        OTHER_PLANS.map(|(reference_settings, reverses_reference_rows)| Variant {
            reference_settings,
            reverses_reference_rows,
            ..Variant::default()
        })
    }

    /// Returns the documented differences on which the variant relies.
    pub fn differences(&self) -> impl Iterator<Item = &'static Difference> + use<> {
        let restart = (!self.restarted_steps.is_empty()).then_some(&differences::RESTART);
        let late_release = (!self.delayed_steps.is_empty()).then_some(&differences::LATE_RELEASE);
        restart.into_iter().chain(late_release)
    }
}
