//! Copies all entries into an engine, in batches and without a sync.

use super::{Batch, Direction, Engine, FullScan, KeyRange, MetaError, Space, Step, View};
use bytes::Bytes;

const BATCH_BYTES: usize = 4 << 20;

/// Copies a running engine. Returns the number of entries.
pub(crate) fn from_scan(scan: FullScan, target: &dyn Engine) -> Result<u64, MetaError> {
    let mut writer = BatchWriter::new(target);
    for (space, mut entries) in scan {
        entries.try_for_each(|entry| writer.add(space, entry?))?;
    }
    writer.finish()
}

/// Copies a view that does not change. Returns the number of entries.
pub(crate) fn from_view(view: &dyn View, target: &dyn Engine) -> Result<u64, MetaError> {
    let mut writer = BatchWriter::new(target);
    for space in Space::ALL {
        let mut result = Ok(());
        view.scan(space, &KeyRange::all(), Direction::Forward, &mut |key, value| {
            result = writer.add(space, (key.clone(), value.clone()));
            if result.is_ok() { Step::Next } else { Step::Stop }
        })?;
        result?;
    }
    writer.finish()
}

struct BatchWriter<'a> {
    target: &'a dyn Engine,
    batch: Batch,
    entries: u64,
}

impl<'a> BatchWriter<'a> {
    fn new(target: &'a dyn Engine) -> Self {
        Self { target, batch: Batch::new(), entries: 0 }
    }

    fn add(&mut self, space: Space, (key, value): (Bytes, Bytes)) -> Result<(), MetaError> {
        self.batch.put(space, key, value);
        self.entries += 1;
        if self.batch.bytes() >= BATCH_BYTES {
            self.target.commit(std::mem::take(&mut self.batch), false)?;
        }
        Ok(())
    }

    fn finish(self) -> Result<u64, MetaError> {
        self.target.commit(self.batch, false).map(|()| self.entries)
    }
}
