//! Passes values to functions through DataFusion's configuration extensions.
//!
//! Invariant: these values are not real options. They cannot be set from text and are not listed.

/// Implements `ConfigExtension` for a type. The prefix must be unique.
macro_rules! impl_config_extension {
    ($name:ty, $prefix:literal) => {
        impl datafusion::common::config::ExtensionOptions for $name {
            fn as_any(&self) -> &dyn std::any::Any {
                self
            }
            fn as_any_mut(&mut self) -> &mut dyn std::any::Any {
                self
            }
            fn cloned(&self) -> Box<dyn datafusion::common::config::ExtensionOptions> {
                Box::new(self.clone())
            }
            fn set(&mut self, key: &str, _: &str) -> datafusion::common::Result<()> {
                datafusion::common::config_err!("{key} is not an option")
            }
            fn entries(&self) -> Vec<datafusion::common::config::ConfigEntry> {
                vec![]
            }
        }

        impl datafusion::common::config::ConfigExtension for $name {
            const PREFIX: &'static str = $prefix;
        }
    };
}

pub(crate) use impl_config_extension;
