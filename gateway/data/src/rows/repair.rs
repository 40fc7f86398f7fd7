//! Read repair: writing the merged result of a quorum read back to the replicas.

use super::{Rows, all};
use crate::error::{DomainError, DomainResult};
use crate::limits::{WRITE_BACK_BYTES, WRITE_BACK_ROWS};
use crate::rows::dual_instant::DualInstant;
use crate::store::{WriteOutcome, row_bytes};
use hayloft_common::hash::Hash;
use hayloft_common::schema::{Row, placement_hash_of};
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::table::{RowBytes, WriteMode};

impl Rows {
    /// Writes a merged row back in the background. This is best effort: it is skipped if too many repairs are running
    /// or the read is too old, and anti-entropy repairs the row later.
    pub(super) fn repair<R: Row>(&self, read_at: DualInstant, row: &R) {
        let Ok(permit) = self.repairs.clone().try_acquire_owned() else { return };
        let (env, store) = (self.env.clone(), self.store.clone());
        let (placement, row) = (placement_hash_of(&row.partition_key()), row_bytes(row));
        self.env.spawn("read repair", async move {
            let remaining = REPAIR_MAX_AGE.saturating_sub(read_at.age(&env));
            if remaining.is_zero() {
                tracing::debug!("read repair skipped: the read is too old");
                return;
            }
            let write = store.write_rows(placement, WriteMode::Merge, vec![row]);
            if let Ok(Err(error)) = tokio::time::timeout(remaining, write).await {
                tracing::debug!(%error, "read repair failed; anti-entropy will repair the row");
            }
            drop(permit);
        });
    }

    /// Writes merged rows of one partition to a write quorum, in concurrent batches. Fails with `Unavailable` unless
    /// that completes within `REPAIR_MAX_AGE` of the read.
    pub(crate) async fn write_back(
        &self,
        read_at: DualInstant,
        placement: Hash,
        rows: Vec<RowBytes>,
    ) -> DomainResult<()> {
        let failed = |detail: String| {
            DomainError::unavailable(format!(
                "the value read could not be confirmed on enough nodes: {detail}"
            ))
        };
        let write = |batch| async move {
            let remaining = REPAIR_MAX_AGE.saturating_sub(read_at.age(&self.env));
            if remaining.is_zero() {
                return Err(failed("the read took too long".into()));
            }
            match tokio::time::timeout(remaining, self.store.write_rows(placement, WriteMode::Merge, batch))
                .await
            {
                Ok(Ok(WriteOutcome::Done)) => Ok(()),
                Ok(Ok(WriteOutcome::Outdated(_))) => {
                    Err(failed("the nodes rejected the write-back as outdated".into()))
                }
                Ok(Err(error)) => Err(failed(error.to_string())),
                Err(_) => Err(failed("the write-back timed out".into())),
            }
        };
        all(batches(rows).into_iter().map(write).collect()).await?;
        Ok(())
    }
}

/// Splits rows into batches of bounded count and size. A row above the size limit gets a batch of its own.
fn batches(rows: Vec<RowBytes>) -> Vec<Vec<RowBytes>> {
    let mut out: Vec<Vec<RowBytes>> = Vec::new();
    let mut bytes = 0;
    for row in rows {
        let fits = bytes + row.bytes.len() <= WRITE_BACK_BYTES;
        if let Some(batch) = out.last_mut().filter(|batch| fits && batch.len() < WRITE_BACK_ROWS) {
            bytes += row.bytes.len();
            batch.push(row);
        } else {
            bytes = row.bytes.len();
            out.push(vec![row]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::TableId;

    #[test]
    fn batches_keep_order_and_bounds() {
        let row = |len: usize| RowBytes { table: TableId::Part, bytes: vec![0; len] };
        let sizes = |rows: Vec<RowBytes>| -> Vec<usize> { batches(rows).iter().map(Vec::len).collect() };
        assert_eq!(sizes(Vec::new()), Vec::<usize>::new());
        assert_eq!(sizes(vec![row(1); WRITE_BACK_ROWS + 1]), [WRITE_BACK_ROWS, 1]);
        let (large, half) = (row(2 * WRITE_BACK_BYTES), row(WRITE_BACK_BYTES / 2));
        assert_eq!(sizes(vec![large, half.clone(), half.clone(), half]), [1, 2, 1]);
    }
}
