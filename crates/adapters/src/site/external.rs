//! The parts of the `Site` interface that are the same for every external database.
//!
//! The methods use the site's `shared` state, or call the engine's modules, which must be in scope. `#[dyn_async]` does
//! not see into a macro, so the futures are boxed here.

/// Defines the common methods of `Site`.
macro_rules! common_site_methods {
    () => {
        fn id(&self) -> SiteId {
            self.id
        }

        fn participant(&self) -> ParticipantId {
            self.participant
        }

        fn is_down(&self) -> bool {
            // Either pool may have detected the failure first: statements use the main pool, and finishing transactions
            // may use the control pool.
            self.shared.pool.is_down() || self.shared.control.is_down()
        }

        fn capacity(&self) -> Option<Capacity> {
            Some(self.shared.options.limits.capacity())
        }

        fn round_trip(&self) -> Option<Duration> {
            self.shared.pool.round_trip()
        }

        fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
            let cached = self.shared.statistics.get_or_refresh(fragment, |tasks| {
                let shared = self.shared.clone();
                tasks.spawn(async move {
                    if let Err(error) = shared.fetch_statistics(fragment).await {
                        tracing::debug!(site = shared.name.0, %error, "could not fetch table statistics");
                    }
                });
            });
            // Other clients may write to the site unnoticed, so `change_version` must differ on every call.
            FragmentStatistics { change_version: self.shared.clock().0, ..cached }
        }

        fn in_doubt(&self) -> BoxFuture<'_, Result<Vec<PreparedName>>> {
            Box::pin(async move { Ok(self.prepared().await?.into_iter().map(|branch| branch.name).collect()) })
        }

        fn finish_at<'a>(&'a self, name: &'a PreparedName, _: CommitTime) -> BoxFuture<'a, Result<FinishOutcome>> {
            self.finish(name, true)
        }

        fn estimation(&self) -> Option<&dyn Estimation> {
            Some(self)
        }

        fn pushdown(&self) -> Option<&dyn Pushdown> {
            Some(self)
        }

        fn introspection(&self) -> Option<&dyn Introspection> {
            Some(self)
        }

        fn external_database(&self) -> Option<&dyn ExternalDatabase> {
            Some(self)
        }

        fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
            None
        }

        fn local_store(&self) -> Option<&dyn LocalStore> {
            None
        }

        fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
            None
        }
    };
}

/// Defines the methods of `Estimation`.
macro_rules! estimation_methods {
    () => {
        fn refresh_size(&self, fragment: FragmentId) -> BoxFuture<'_, Result<()>> {
            Box::pin(self.shared.fetch_statistics(fragment))
        }

        fn sample<'a>(&'a self, replica: &'a Replica, effort: SampleEffort) -> BoxFuture<'a, Result<ReplicaSample>> {
            Box::pin(async move {
                self.shared.fetch_statistics(replica.fragment).await?;
                sampling::by_scan(self, replica, effort).await
            })
        }

        fn scan_advisor(&self, _: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
            None
        }
    };
}

/// Defines the common methods of `ExternalDatabase`.
macro_rules! common_database_methods {
    () => {
        fn check_member(&self) -> BoxFuture<'_, Result<()>> {
            Box::pin(async move { self.shared.control.with_control_timeout(member::check_server(&self.shared)).await })
        }

        fn check_member_table<'a>(&'a self, replica: &'a Replica) -> BoxFuture<'a, Result<()>> {
            Box::pin(async move {
                let layout = self.shared.layout(replica)?;
                self.shared.control.with_control_timeout(member::check_table(&self.shared, &layout)).await
            })
        }

        fn read_ownership_marker<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<StoredOwnershipMarker>> {
            Box::pin(async move { schema_claim::read_marker(&*self.shared, name).await })
        }

        fn swap_ownership_marker<'a>(
            &'a self,
            name: &'a str,
            old: Option<&'a str>,
            new: &'a str,
        ) -> BoxFuture<'a, Result<bool>> {
            Box::pin(async move {
                self.shared.control.with_control_timeout(ownership_markers::swap(&self.shared, name, old, new)).await
            })
        }

        fn set_cluster(&self, cluster: ClusterId) {
            self.shared.cluster.get_or_init(|| cluster);
        }

        fn claim_schema(&self) -> BoxFuture<'_, Result<()>> {
            Box::pin(async move { schema_claim::claim(&*self.shared).await })
        }
    };
}

pub(super) use {common_database_methods, common_site_methods, estimation_methods};
