//! Encryption of the change feed. An event's body is encrypted and bound to its position. Watermarks, cursors and withdrawals are not
//! authenticated. By forging them, a storage node could hide events, but could not read or invent any.

use super::data::{open, seal};
use super::{Sealable, context};
use crate::crypt::{Generation, Keys, PLAINTEXT, Rejection, Sealed};
use crate::schema::feed::{EventBody, EventState, FeedEntry, FeedRow};

/// An event's body, and the associated data for encrypting it.
fn body_of(row: &mut FeedRow) -> Option<(&mut EventBody, Vec<u8>)> {
    let FeedEntry::Event { date, stamp, state } = &mut row.entry else { return None };
    let (body, field) = match state {
        EventState::Tentative(body) => (body, "tentative"),
        EventState::Committed(body) => (body, "committed"),
        EventState::Withdrawn => return None,
    };
    Some((body, context::<FeedRow>(field, &(row.bucket, row.shard, date, stamp))))
}

impl Sealable for FeedRow {
    fn generation(&self) -> Option<Generation> {
        let FeedEntry::Event { state, .. } = &self.entry else { return None };
        state.body().map(|body| match body {
            EventBody::Plain { .. } => PLAINTEXT,
            EventBody::Sealed(sealed) => Sealed::generation_in(&sealed.0),
        })
    }

    fn seal(&mut self, keys: &Keys) {
        if let Some((body, context)) = body_of(self)
            && let Some(sealed) = seal(keys, &context, body)
        {
            *body = EventBody::Sealed(sealed);
        }
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let Some((body, context)) = body_of(self) else { return Ok(()) };
        let EventBody::Sealed(sealed) = &*body else { return keys.accept_plaintext() };
        *body = open(keys, &context, sealed)?;
        Ok(())
    }
}
