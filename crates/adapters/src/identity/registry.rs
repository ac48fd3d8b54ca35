//! The state of each provider of one kind.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of providers at which those that no login is using are forgotten. Only host rules add providers.
const MAX_IDLE_PROVIDERS: usize = 256;

/// Maps the address of a provider to its state, which all rules with this address share.
pub(super) struct Registry<K, V>(Mutex<HashMap<K, Arc<V>>>);

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Registry(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash, V> Registry<K, V> {
    /// Returns the provider at `address`, and creates it if it is new.
    pub(super) fn get(&self, address: K, create: impl FnOnce(K) -> V) -> Arc<V> {
        let mut providers = self.0.lock();
        if let Some(provider) = providers.get(&address) {
            return provider.clone();
        }
        if providers.len() >= MAX_IDLE_PROVIDERS {
            providers.retain(|_, provider| Arc::strong_count(provider) > 1);
        }
        let provider = Arc::new(create(address.clone()));
        providers.insert(address, provider.clone());
        provider
    }
}
