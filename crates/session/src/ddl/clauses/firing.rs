//! Binds the ENABLE and DISABLE actions of triggers and event triggers.

use atoll_model::TriggerFiring;
use atoll_sql::syntax::tree::FiringMode;

pub(in crate::ddl) fn bind(mode: FiringMode) -> TriggerFiring {
    match mode {
        FiringMode::Always => TriggerFiring::Always,
        FiringMode::Replica => TriggerFiring::Replica,
        FiringMode::Enabled => TriggerFiring::Origin,
        FiringMode::Disabled => TriggerFiring::Disabled,
    }
}
