//! Other runs of a schedule that has failed. The subject may agree with the reference in any of them.

use crate::differences::{self, Case, Difference};
use crate::history::{History, Layout};
use crate::schedule::Schedule;
use std::collections::BTreeSet;

/// The number of statements whose restarts are tried in all combinations.
const MAX_RESTARTABLE_STEPS: usize = 5;

/// What determines the plans of the reference.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Plans {
    /// Statements for each session.
    pub settings: &'static str,
    pub reverses_rows: bool,
}

/// The generator avoids the known ways in which results depend on the plan, so only the first entry is often needed.
const PLANS: [Plans; 4] = [
    Plans { settings: "", reverses_rows: false },
    Plans { settings: "", reverses_rows: true },
    Plans {
        settings: "SET enable_indexscan = off; SET enable_bitmapscan = off; SET enable_nestloop = off; ",
        reverses_rows: true,
    },
    Plans {
        settings: "SET enable_seqscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off; ",
        reverses_rows: false,
    },
];

/// How a run differs from the first one.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    /// The steps that the reference starts again after their waits.
    pub restarted_steps: BTreeSet<usize>,
    /// True if the subject gets time to finish its rollbacks before a statement that does not wait for locks.
    pub awaits_rollbacks: bool,
    pub plans: Plans,
}

impl Variant {
    /// Returns the variant that awaits rollbacks, if that can change a history.
    pub fn with_pauses(&self, layout: Layout, schedule: &Schedule, history: &History) -> Option<Variant> {
        let steps = steps_with(&differences::LATE_RELEASE, layout, schedule, history);
        (!self.awaits_rollbacks && !steps.is_empty()).then(|| Variant { awaits_rollbacks: true, ..self.clone() })
    }

    /// Returns the variants in which the reference restarts other statements of a history.
    pub fn with_other_restarts(&self, layout: Layout, schedule: &Schedule, history: &History) -> Vec<Variant> {
        let mut restartable = steps_with(&differences::RESTART, layout, schedule, history);
        // The latest statement is the most likely cause of a mismatch.
        restartable.reverse();
        restartable.truncate(MAX_RESTARTABLE_STEPS);
        let variant = |subset: u32| {
            let steps = restartable.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
            let toggled: BTreeSet<usize> = steps.map(|(_, step)| *step).collect();
            Variant { restarted_steps: &self.restarted_steps ^ &toggled, ..self.clone() }
        };
        (1..1_u32 << restartable.len()).map(variant).collect()
    }

    /// Returns the variants in which the reference has other plans.
    pub fn with_other_plans(&self) -> Vec<Variant> {
        let others = PLANS.into_iter().filter(|plans| *plans != self.plans);
        others.map(|plans| Variant { plans, ..self.clone() }).collect()
    }

    pub fn has_other_plans(&self) -> bool {
        self.plans != Plans::default()
    }

    /// Returns the documented differences on which the variant relies.
    pub fn differences(&self) -> impl Iterator<Item = &'static Difference> + use<> {
        let restart = (!self.restarted_steps.is_empty()).then_some(&differences::RESTART);
        let late_release = self.awaits_rollbacks.then_some(&differences::LATE_RELEASE);
        restart.into_iter().chain(late_release)
    }
}

/// Returns the steps of a history that meet the conditions of a difference.
fn steps_with(difference: &Difference, layout: Layout, schedule: &Schedule, history: &History) -> Vec<usize> {
    let cases = history.events.iter().map(|event| Case { layout, schedule, history, event });
    cases.filter(|case| difference.applies_to(case)).map(|case| case.event.step).collect()
}
