//! Conditional row reads. Each read of a small object, and each seek in a large one, reads a long row, which a distant node must not send each time.
//!
//! The caller appends to its request the hash of the last reply that this node gave to it. The node handles the request as always, and sends
//! an empty head if its reply has that hash. The caller so gets exactly the bytes that the node would have sent. Older nodes ignore the hash.

use crate::message::Message as _;
use crate::message::table::ReadRow;
use bytes::Bytes;
use hayloft_common::cache::ReadCache;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::sync::Arc;

/// A shorter reply takes about one packet anyway.
const MIN_REPLY_BYTES: usize = 1536;
/// The msgpack markers of a request without and with the hash, and of the hash.
const TWO_FIELDS: u8 = 0x92;
const THREE_FIELDS: u8 = 0x93;
const HASH_MARKER: [u8; 2] = [0xc4, 32];

pub(super) fn applies(method: u16) -> bool {
    method == ReadRow::METHOD
}

/// The hash of the reply that the sender of `request` has already.
pub(super) fn known_reply(method: u16, request: &[u8]) -> Option<Hash> {
    let (rest, hash) = request.strip_prefix(&[THREE_FIELDS])?.split_last_chunk()?;
    (method == ReadRow::METHOD && rest.ends_with(&HASH_MARKER)).then_some(Hash(*hash))
}

pub(super) fn omit_if_known(reply: Bytes, known: Option<Hash>) -> Bytes {
    if known.is_some_and(|known| known == Hash::of(&reply)) { Bytes::new() } else { reply }
}

/// Holds a cached reply while its call runs.
pub(super) struct Lookup<'a> {
    cache: &'a ReadCache,
    key: Hash,
    known: Option<Arc<Bytes>>,
}

/// Makes `request` conditional, if an earlier reply of `node` is cached.
pub(super) fn look_up<'a>(cache: &'a ReadCache, node: NodeId, request: &mut Bytes) -> Lookup<'a> {
    let key = ReadCache::key("reply", &[&node.0, request]);
    let known = cache.get::<Bytes>(&key);
    if let (Some(known), Some(fields)) = (&known, request.strip_prefix(&[TWO_FIELDS])) {
        // Hashed at each use, so that a damaged entry matches nothing.
        *request = [&[THREE_FIELDS], fields, &HASH_MARKER, &Hash::of(known).0].concat().into();
    }
    Lookup { cache, key, known }
}

impl Lookup<'_> {
    /// Returns the reply that `head` stands for.
    pub(super) fn resolve(self, head: Bytes) -> Bytes {
        if head.is_empty() {
            return self.known.map_or(head, |known| Bytes::clone(&known));
        }
        if head.len() >= MIN_REPLY_BYTES {
            // `head` may keep a much larger read buffer alive.
            self.cache.insert(self.key, Arc::new(Bytes::copy_from_slice(&head)), head.len());
        } else if self.known.is_some() {
            self.cache.remove(&self.key);
        }
        head
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{decode_request, encode_request};
    use hayloft_common::cache::CacheLimits;
    use hayloft_common::env::Env;
    use hayloft_common::schema::TableId;

    fn cache() -> ReadCache {
        ReadCache::new(Env::real(), CacheLimits { bytes: 4 << 20, ..CacheLimits::default() })
    }

    fn request(key: u8) -> ReadRow {
        ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![key; 40] }
    }

    /// Returns how many bytes the node sends for a row that consists of `fill`.
    fn read(cache: &ReadCache, node: u8, key: u8, fill: u8) -> usize {
        let message = request(key);
        let (mut request, reply) = (encode_request(7, &message), Bytes::from(vec![fill; 100_000]));
        let lookup = look_up(cache, NodeId([node; 32]), &mut request);
        assert_eq!(decode_request::<ReadRow>(&request).unwrap().message, message);
        let sent = omit_if_known(reply.clone(), known_reply(ReadRow::METHOD, &request));
        assert_eq!(lookup.resolve(sent.clone()), reply);
        sent.len()
    }

    #[tokio::test]
    async fn only_an_unchanged_reply_of_the_same_node_is_omitted() {
        let cache = cache();
        let reads = [(1, 1, 1), (1, 1, 1), (2, 1, 1), (1, 2, 1), (1, 1, 2), (1, 1, 2)];
        let omitted = reads.map(|(node, key, fill)| read(&cache, node, key, fill) == 0);
        assert_eq!(omitted, [false, true, false, false, false, true]);
    }

    #[tokio::test]
    async fn an_evicted_or_damaged_reply_is_sent_again() {
        let cache = cache();
        assert!((0..100).chain([50]).all(|key| read(&cache, 1, key, 1) > 0));
        let Lookup { key, known, .. } = look_up(&cache, NodeId([1; 32]), &mut encode_request(7, &request(0)));
        let damaged = Bytes::from([&[0], &known.unwrap()[1..]].concat());
        cache.insert(key, Arc::new(damaged), 100_000);
        assert!(read(&cache, 1, 0, 1) > 0);
    }
}
