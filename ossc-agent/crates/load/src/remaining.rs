//! Estimates how many bytes a load has left to fetch, for its first message.

use std::collections::HashMap;

use crate::handle::Load;
use crate::plan::Plan;
use crate::recorded::missing_files;
use ossc_base::Object;

impl Plan<'_> {
    /// An estimate of the bytes that the load will fetch. This is the size of the missing files, minus the parts that
    /// earlier loads and the hub's client have already downloaded.
    #[must_use]
    pub fn bytes_to_fetch(&self) -> u64 {
        let model_dir = self.destination.model_dir();
        // A directory that does not exist yet has no records.
        let records = ossc_modeldir::file_records(model_dir).unwrap_or_default();
        let records: HashMap<_, _> = records.iter().map(|record| (&record.object().name, record)).collect();

        let remaining_bytes = |object: &Object| {
            // Both an earlier load and the hub's client may have left a part. Count only the larger one.
            let hidden = match records.get(&object.name) {
                Some(record) if record.object().etag == object.etag => record.resumable_bytes(),
                _ => 0,
            };
            let partial = match self.destination.cache() {
                Some(cache) => ossc_hub_cache::partial_length(cache, object),
                None => 0,
            };
            object.size.saturating_sub(hidden.max(partial))
        };

        let objects = &self.listing.objects;
        let missing = missing_files(model_dir, objects.clone()).unwrap_or_else(|_| objects.clone());
        missing.iter().map(remaining_bytes).sum()
    }
}

impl Load {
    /// The bytes that the files lack, minus the bytes that a load into memory resumes from the disk.
    #[must_use]
    pub fn bytes_to_fetch(&self) -> u64 {
        let mut bytes = 0;
        for (file, stored) in self.model.files().iter().zip(self.placement.model.files()) {
            // If the file on the disk is complete, this load fetches it again because the disk is slow. Only the bytes
            // in memory count then.
            let ready = if stored.is_complete() { file.ready() } else { stored.ready() };
            bytes += file.size() - ready.bytes();
        }
        bytes
    }
}
