//! The option that tells the physical optimizer that a plan reads many rows.

use datafusion_common::Result;
use datafusion_common::config::{ConfigEntry, ConfigExtension, ExtensionOptions};

/// Marks plans that read many rows. Projection pushdown runs only for these, because for small plans it costs more than
/// it saves.
#[derive(Clone, Debug, Default)]
pub(super) struct LargeReadMarker;

impl ExtensionOptions for LargeReadMarker {
    fn as_any(&self) -> &dyn std::any::Any {
        self
    }
    fn as_any_mut(&mut self) -> &mut dyn std::any::Any {
        self
    }
    fn cloned(&self) -> Box<dyn ExtensionOptions> {
        Box::new(self.clone())
    }
    fn set(&mut self, key: &str, _: &str) -> Result<()> {
        datafusion_common::config_err!("{key} is not an option")
    }
    fn entries(&self) -> Vec<ConfigEntry> {
        vec![]
    }
}

impl ConfigExtension for LargeReadMarker {
    const PREFIX: &'static str = "atoll_large_read";
}
