//! Confirmations: in a quorum read, a distant replica sends the hash of its rows in place of the rows (`common/docs/design.md`, "Confirmations").
//!
//! The rows are the first field of every reply that can be confirmed. The other fields, such as the evidence of a decision, are always the
//! replica's own. A caller that has received rows with that hash from another replica puts them back, and so has exactly the bytes that the
//! replica would have sent. It verifies and merges them like any reply.

use bytes::Bytes;
use hayloft_common::codec::split_value;
use hayloft_common::hash::Hash;
use std::time::Duration;

/// A shorter reply shares its packet with the headers anyway.
const MIN_REPLY_BYTES: usize = 512;
/// A replica sends its rows if one of them is younger than this. Further writes may be in flight then, and a mismatch would cost a round trip.
pub const RECENT: Duration = Duration::from_millis(1500);
/// The first protocol version whose nodes confirm.
pub(crate) const PROTOCOL: u16 = 4;

/// A request is the msgpack array of the epoch and the message. Two more elements, `nil` and `true`, permit a confirmation.
const PLAIN_REQUEST: u8 = 0x92;
const PERMITTING_REQUEST: u8 = 0x94;
const PERMISSION: [u8; 2] = [0xc0, 0xc3];
/// The one byte that begins no msgpack value. It is followed by the hash, and by the reply without its rows.
const CONFIRMATION: u8 = 0xc1;

/// Lets the receiver of an encoded request answer with a confirmation.
pub(crate) fn permit(request: &Bytes) -> Bytes {
    match request.strip_prefix(&[PLAIN_REQUEST]) {
        Some(fields) => [&[PERMITTING_REQUEST], fields, &PERMISSION].concat().into(),
        None => request.clone(),
    }
}

/// Reverses [`permit`].
pub(crate) fn withdraw(request: &mut Bytes) {
    if is_permitted(request) {
        *request = [&[PLAIN_REQUEST], &request[1..request.len() - PERMISSION.len()]].concat().into();
    }
}

pub fn is_permitted(request: &[u8]) -> bool {
    request.first() == Some(&PERMITTING_REQUEST) && request.ends_with(&PERMISSION)
}

/// The array marker of an encoded reply, its rows, and its other fields.
fn split(reply: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (marker, fields) = reply.split_first().filter(|(marker, _)| (0x91..=0x9f).contains(*marker))?;
    split_value(fields).map(|(rows, rest)| (*marker, rows, rest))
}

/// What a replica sends for an encoded reply, if its caller permits a confirmation.
pub fn confirm(reply: Bytes, has_recent_row: impl FnOnce() -> bool) -> Bytes {
    if reply.len() < MIN_REPLY_BYTES || has_recent_row() {
        return reply;
    }
    match split(&reply) {
        Some((marker, rows, rest)) => {
            [&[CONFIRMATION][..], &Hash::of(rows).0, &[marker], rest].concat().into()
        }
        None => reply,
    }
}

/// A reply that lacks its rows.
pub(crate) struct Confirmation {
    rows: Hash,
    marker: u8,
    rest: Bytes,
}

impl Confirmation {
    /// `None` if `head` is a full reply.
    pub(crate) fn parse(head: &Bytes) -> Option<Self> {
        let (rows, reply) = head.strip_prefix(&[CONFIRMATION])?.split_first_chunk()?;
        let (marker, rest) = reply.split_first()?;
        Some(Self { rows: Hash(*rows), marker: *marker, rest: head.slice_ref(rest) })
    }

    /// The full reply, if `other`, the full reply of another replica, has the same rows.
    pub(crate) fn complete(&self, other: &[u8]) -> Option<Bytes> {
        let (_, rows, _) = split(other)?;
        (Hash::of(rows) == self.rows).then(|| [&[self.marker], rows, &self.rest].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::table::{ReadRangeReply, ReadRow};
    use crate::message::{decode_request, encode, encode_request};
    use hayloft_common::cas::Evidence;
    use hayloft_common::schema::TableId;
    use proptest::prelude::*;
    use serde_bytes::ByteBuf;

    fn page(rows: &[Vec<u8>], evidence: Evidence) -> Bytes {
        let (evidence, rows) =
            (vec![evidence; rows.len()], rows.iter().cloned().map(ByteBuf::from).collect());
        encode(&ReadRangeReply { rows, next: None, omitted: Vec::new(), evidence })
    }

    #[test]
    fn a_permission_leaves_the_request_readable_and_can_be_withdrawn() {
        let message =
            ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: PERMISSION.to_vec() };
        let plain = encode_request(7, &message);
        let mut request = permit(&plain);
        assert!(is_permitted(&request) && !is_permitted(&plain));
        assert_eq!(decode_request::<ReadRow>(&request).unwrap().message, message);
        withdraw(&mut request);
        assert_eq!(request, plain);
    }

    #[test]
    fn short_and_recent_replies_are_sent_in_full() {
        let (short, long) = (page(&[vec![1; 100]], Evidence::IDLE), page(&[vec![1; 1000]], Evidence::IDLE));
        assert_eq!(confirm(short.clone(), || false), short);
        assert_eq!(confirm(long.clone(), || true), long);
        assert!(Confirmation::parse(&long).is_none());
    }

    proptest! {
        #[test]
        fn only_the_same_rows_complete_a_confirmation_and_the_evidence_stays_its_own(
            rows in prop::collection::vec(prop::collection::vec(any::<u8>(), 200..300), 3..20),
            changed in any::<prop::sample::Index>(),
        ) {
            let own = page(&rows, Evidence::IDLE);
            let sent = confirm(own.clone(), || false);
            prop_assert!(sent.len() < 50 + rows.len());
            let confirmation = Confirmation::parse(&sent).unwrap();
            prop_assert_eq!(confirmation.complete(&page(&rows, Evidence::DECIDED)), Some(own));
            prop_assert_eq!(confirmation.complete(&page(&rows[1..], Evidence::IDLE)), None);
            let mut other = rows.clone();
            changed.get_mut(&mut other)[7] ^= 1;
            prop_assert_eq!(confirmation.complete(&page(&other, Evidence::IDLE)), None);
        }

        #[test]
        fn arbitrary_bytes_complete_nothing(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let sent = Bytes::from([&[CONFIRMATION], &bytes[..]].concat());
            prop_assert_eq!(Confirmation::parse(&sent).and_then(|parsed| parsed.complete(&bytes)), None);
        }
    }
}
