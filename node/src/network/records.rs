//! The local record store of the Kademlia DHT, which tracks which nodes have which blobs and jobs.
//!
//! Invariants:
//! - The store is bounded and in memory. It never blocks on disk, because libp2p calls it inside
//!   `libp2p::Swarm::poll`.
//! - It holds only provider records. Value records are refused, so no copy of a job can outlive the
//!   job here.

use std::borrow::Cow;
use std::iter;

use libp2p::PeerId;
use libp2p::kad::store::{Error, MemoryStore, MemoryStoreConfig, RecordStore};
use libp2p::kad::{K_VALUE, ProviderRecord, Record, RecordKey};
use libp2p::multiaddr::Protocol;

/// The maximum number of blobs for which provider records are stored, which takes a few megabytes.
const PROVIDED_MAX: usize = 16_384;

/// An in-memory Kademlia record store that holds only provider records.
pub(super) struct DhtProviderRecordStore {
    me: PeerId,
    providers: MemoryStore,
}

impl DhtProviderRecordStore {
    pub(super) fn new(me: PeerId) -> Self {
        Self {
            me,
            providers: empty_store(me),
        }
    }
}

impl RecordStore for DhtProviderRecordStore {
    type RecordsIter<'a> = iter::Empty<Cow<'a, Record>>;
    type ProvidedIter<'a> = iter::Empty<Cow<'a, ProviderRecord>>;

    fn get(&self, _key: &RecordKey) -> Option<Cow<'_, Record>> {
        None
    }

    fn put(&mut self, _record: Record) -> Result<(), Error> {
        Err(Error::MaxRecords)
    }

    fn remove(&mut self, _key: &RecordKey) {}

    fn records(&self) -> Self::RecordsIter<'_> {
        iter::empty()
    }

    fn add_provider(&mut self, mut record: ProviderRecord) -> Result<(), Error> {
        // Replace the addresses, of which a peer could send kilobytes per blob, with just its peer
        // id. libp2p ignores a provider without any address.
        record.addresses = vec![Protocol::P2p(record.provider).into()];
        match self.providers.add_provider(record.clone()) {
            Err(Error::MaxProvidedKeys) => {
                // Clearing the full store is safe, because valid provider records are announced
                // again within a day.
                self.providers = empty_store(self.me);
                self.providers.add_provider(record)
            }
            added => added,
        }
    }

    fn providers(&self, key: &RecordKey) -> Vec<ProviderRecord> {
        self.providers.providers(key)
    }

    /// Returns no records for libp2p to republish, since `BlobAnnouncer` does that.
    fn provided(&self) -> Self::ProvidedIter<'_> {
        iter::empty()
    }

    fn remove_provider(&mut self, key: &RecordKey, provider: &PeerId) {
        self.providers.remove_provider(key, provider);
    }
}

fn empty_store(me: PeerId) -> MemoryStore {
    let max_provided_keys = PROVIDED_MAX;
    let max_providers_per_key = K_VALUE.get();
    let config = MemoryStoreConfig {
        max_provided_keys,
        max_providers_per_key,
        ..MemoryStoreConfig::default()
    };
    MemoryStore::with_config(me, config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_record_from_a_peer_is_neither_stored_nor_served() {
        let mut records = DhtProviderRecordStore::new(PeerId::random());
        let key = RecordKey::new(&[7; 32]);
        assert!(
            records
                .put(Record::new(key.clone(), b"PASSWORD".to_vec()))
                .is_err()
        );
        assert!(records.get(&key).is_none());
    }

    #[test]
    fn provider_records_use_bounded_memory() {
        let mut records = DhtProviderRecordStore::new(PeerId::random());
        let record = |number: usize| {
            let address = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
            ProviderRecord::new(
                number.to_be_bytes().to_vec(),
                PeerId::random(),
                vec![address; 100],
            )
        };
        (0..=PROVIDED_MAX).for_each(|number| records.add_provider(record(number)).unwrap());
        let kept = records.providers(&record(PROVIDED_MAX).key);
        assert_eq!((kept.len(), kept[0].addresses.len()), (1, 1));
        assert!(records.providers(&record(0).key).is_empty());
    }
}
