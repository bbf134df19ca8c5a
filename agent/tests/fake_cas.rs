//! A fake coordinator's CAS service, for tests of agents that have their own blob store.

use std::sync::Arc;

use steading_cas::server::{Access, BlobOperation, Scope, Services, WritePermit, services};
use steading_cas::{ActionCache, ActionEntry, Store, TieredStore};
use steading_model::{Digest, Space};
use tonic::{Extensions, Status};

pub(crate) fn cache_services(store: &Store) -> Services {
    let front = TieredStore::new(store.clone(), ActionCache::open(store).unwrap(), None);
    services(front, Arc::new(BlobsOnly))
}

#[derive(Debug)]
struct BlobsOnly;

#[tonic::async_trait]
impl Access for BlobsOnly {
    async fn space(
        &self,
        _: &Extensions,
        instance: &str,
        _: BlobOperation,
    ) -> Result<Space, Status> {
        Space::parse(instance).ok_or_else(|| Status::not_found("unknown instance name"))
    }

    async fn read_scopes(&self, _: &Extensions, _: &str) -> Result<Vec<Scope>, Status> {
        Err(Status::not_found("no story has results"))
    }

    async fn authorize_write(
        &self,
        _: &Extensions,
        _: &str,
        _: &Digest,
    ) -> Result<WritePermit, Status> {
        Err(Status::permission_denied("no story writes results"))
    }

    fn trusts(&self, _: &ActionEntry) -> bool {
        true
    }
}
