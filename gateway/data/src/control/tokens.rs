//! Admin tokens: stored like access keys, but with only a hash of their secret.
//!
//! The same table records console sign-outs, as rows created as tombstones. Release 0.2 stores and replicates such rows, and never
//! mistakes one for a token.

use super::Control;
use super::confirmations::Item;
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::crdt::Lww;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{AdminTokenRow, Row as _};
use hayloft_common::stamp::Stamp;
use std::sync::Arc;

/// The number of sign-out rows per user, which bounds the storage that repeated sign-outs use. A sign-out also ends the user's older
/// sessions that share its row.
const SIGN_OUT_SLOTS: u64 = 4096;

/// The id of the row that records the sign-out of a session.
fn sign_out_id(user: &str, nonce: u64) -> String {
    let hash = Hash::of(format!("sign-out {} {user}", nonce % SIGN_OUT_SLOTS).as_bytes());
    hex::encode(&hash.as_bytes()[..12])
}

/// Changes to a token; `None` leaves a field as it is.
#[derive(Clone, Debug, Default)]
pub struct TokenChange {
    pub name: Option<String>,
    /// `Some(None)`: never expires.
    pub expires_ms: Option<Option<u64>>,
    pub scope: Option<Vec<String>>,
}

impl Control {
    #[boxed]
    pub async fn list_admin_tokens(&self) -> DomainResult<Vec<AdminTokenRow>> {
        Ok(self.rows.read_control_table().await?.0)
    }

    /// A token by its id, if it was not deleted; it may have expired.
    #[boxed]
    pub async fn admin_token(&self, id: &str) -> DomainResult<Option<Arc<AdminTokenRow>>> {
        let read_at = self.rows.env.now();
        if let Some(row) = self.tokens.get(read_at, id) {
            return Ok(Some(row));
        }
        let row: Option<AdminTokenRow> = self.control_row(id.as_bytes()).await?;
        let row = row.filter(|row| !row.deleted).map(Arc::new);
        if let Some(row) = &row {
            self.tokens.put(read_at, id.to_owned(), row.clone());
        }
        Ok(row)
    }

    /// Looks up a token by its bearer string (`id.secret`). `None` if it is invalid or expired.
    #[boxed]
    pub async fn find_admin_token(&self, text: &str) -> DomainResult<Option<Arc<AdminTokenRow>>> {
        let Some((id, secret)) = text.split_once('.').filter(|(id, _)| id.len() == 24) else {
            return Ok(None);
        };
        let row = self.admin_token(id).await?;
        let now_ms = self.rows.env.wall_millis();
        // Hashes of long random secrets need no constant-time comparison.
        Ok(row.filter(|row| row.secret == Hash::of(secret.as_bytes()) && !row.is_expired(now_ms)))
    }

    /// Creates a token. Returns it with its bearer string, which cannot be recovered later.
    #[boxed]
    pub async fn create_admin_token(&self, new: TokenChange) -> DomainResult<(AdminTokenRow, String)> {
        let (id, secret) =
            (hex::encode(self.rows.env.random_bytes::<12>()), self.rows.env.random_bytes::<32>());
        let (text, stamp) = (hex::encode(secret), self.rows.clock.next());
        let row = AdminTokenRow {
            secret: Hash::of(text.as_bytes()),
            created_ms: self.rows.env.wall_millis(),
            deleted: false,
            name: Lww::new(stamp, new.name.unwrap_or_default()),
            expires_ms: Lww::new(stamp, new.expires_ms.flatten()),
            scope: Lww::new(stamp, new.scope.unwrap_or_default()),
            id: id.clone(),
            tag: None,
        };
        self.write_admin_token(&row).await?;
        self.confirm_new(Item::Token(id.clone())).await;
        Ok((row, format!("{id}.{text}")))
    }

    async fn write_admin_token(&self, row: &AdminTokenRow) -> DomainResult<()> {
        row.validate().map_err(DomainError::invalid_argument)?;
        self.rows.write_merge(row).await?;
        self.tokens.remove(&row.id);
        Ok(())
    }

    #[boxed]
    pub async fn update_admin_token(
        &self,
        row: &AdminTokenRow,
        change: TokenChange,
    ) -> DomainResult<AdminTokenRow> {
        let mut row = row.clone();
        if let Some(name) = change.name {
            self.overwrite(&mut row.name, name);
        }
        if let Some(expires) = change.expires_ms {
            self.overwrite(&mut row.expires_ms, expires);
        }
        if let Some(scope) = change.scope {
            self.overwrite(&mut row.scope, scope);
        }
        self.write_admin_token(&row).await?;
        Ok(row)
    }

    #[boxed]
    pub async fn delete_admin_token(&self, row: &AdminTokenRow) -> DomainResult<()> {
        self.write_admin_token(&AdminTokenRow { deleted: true, ..row.clone() }).await
    }

    /// Ends, on all gateways, the console session of `user` that has this nonce and lasts until `until_secs`.
    #[boxed]
    pub async fn sign_out(&self, user: &str, nonce: u64, until_secs: u64) -> DomainResult<()> {
        // The session's expiry is the last-writer-wins timestamp, so the latest expiry wins regardless of write order.
        let stamp = Stamp { micros: until_secs.saturating_mul(1_000_000), writer: 0 };
        let row = AdminTokenRow {
            id: sign_out_id(user, nonce),
            secret: Hash::of(&[]),
            created_ms: 0,
            deleted: true,
            name: Lww::new(stamp, String::new()),
            expires_ms: Lww::new(stamp, Some(until_secs.saturating_mul(1000))),
            scope: Lww::new(stamp, Vec::new()),
            tag: None,
        };
        self.write_admin_token(&row).await
    }

    /// Whether [`Control::sign_out`] has ended that session. One round trip, not cached, so that a sign-out takes effect at once.
    #[boxed]
    pub async fn is_signed_out(&self, user: &str, nonce: u64, until_secs: u64) -> DomainResult<bool> {
        let row: Option<AdminTokenRow> = self.control_row(sign_out_id(user, nonce).as_bytes()).await?;
        Ok(row.is_some_and(|row| row.expires_ms.value >= Some(until_secs.saturating_mul(1000))))
    }
}
