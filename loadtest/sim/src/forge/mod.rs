//! A dishonest storage node: a wrapper around a node's handler that forges the rows in its replies to gateways.
//!
//! The node has none of the cluster's keys. It makes only changes that encryption must detect, so a gateway must reject every altered row. Encryption
//! cannot detect withheld rows, stale rows or changes to unauthenticated fields, so these are not simulated.

mod rows;

pub(super) use rows::plain_object;

use super::intercept::{Answer, Interceptor, request};
use bytes::Bytes;
use hayloft_common::cas::Evidence;
use hayloft_common::codec;
use hayloft_common::schema::{Row, TableId};
use hayloft_proto::message::cas::{PrepareRow, PrepareRowReply};
use hayloft_proto::message::feed::{EventPage, ReadEvents};
use hayloft_proto::message::k2v::{
    K2vEntryRow, ReadK2vItems, ReadK2vItemsReply, ReadK2vItemsWithin, ReadK2vRange, ReadK2vRangeReply,
    ReadK2vRangeWithin,
};
use hayloft_proto::message::table::{
    ListEntry, ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply, RowBytes,
};
use hayloft_proto::message::{self, Message, MessageError};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::Role;
use hayloft_proto::transport::server::{Handler, Incoming};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rows::{RequestKind, TECHNIQUES};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The fraction of replies that are forged. The rest are honest, so that gateways keep using the node as a replica.
const FORGED_FRACTION: f64 = 0.7;
/// How many genuine rows are remembered per table as donors: rows whose content is copied into forgeries.
const MAX_DONORS: usize = 32;

/// A row that no gateway wrote.
#[derive(Clone)]
pub(super) struct ForgedRow {
    pub(super) place: ReadRow,
    pub(super) row: RowBytes,
}

impl ForgedRow {
    pub(crate) fn is_at<R: Row>(&self, row: &R) -> bool {
        let place = &self.place;
        place.table == R::TABLE
            && place.sort_key == row.sort_key()
            && place.partition_key == row.partition_key()
    }
}

impl ForgedRow {
    pub(super) fn of<R: Row>(row: &R) -> Self {
        Self {
            place: ReadRow { table: R::TABLE, partition_key: row.partition_key(), sort_key: row.sort_key() },
            row: RowBytes { table: R::TABLE, bytes: codec::encode(row) },
        }
    }
}

/// The state of the dishonest node, which survives its restarts. Cheap to clone.
#[derive(Clone)]
pub(super) struct Forger(Arc<Mutex<State>>);

struct State {
    random: StdRng,
    is_active: bool,
    forged_rows: Vec<ForgedRow>,
    donors: BTreeMap<TableId, VecDeque<Vec<u8>>>,
    /// Forgeries by message and by technique.
    counts: BTreeMap<String, u64>,
}

impl Forger {
    /// Creates a forger that behaves honestly until [`Forger::set_active`] enables it.
    pub(super) fn new(random: StdRng) -> Self {
        let (donors, counts) = (BTreeMap::new(), BTreeMap::new());
        Self(Arc::new(Mutex::new(State {
            random,
            is_active: false,
            forged_rows: Vec::new(),
            donors,
            counts,
        })))
    }

    pub(super) fn set_active(&self, is_active: bool) {
        self.0.lock().is_active = is_active;
    }

    /// Sets the rows that the node injects into every reply to a matching read.
    pub(super) fn set_forged_rows(&self, forged_rows: Vec<ForgedRow>) {
        self.0.lock().forged_rows = forged_rows;
    }

    pub(super) fn forged_rows(&self) -> Vec<ForgedRow> {
        self.0.lock().forged_rows.clone()
    }

    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        self.0.lock().counts.clone()
    }
}

/// The rows of a reply.
type Rows<'a> = Vec<&'a mut Vec<u8>>;

impl State {
    fn count(&mut self, what: String) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// The reply to a read of a forged row, which the node gives even for a partition that it does not hold.
    fn forged_reply(&mut self, method: u16, head: &[u8]) -> Option<Bytes> {
        if !self.is_active || method != ReadRow::METHOD {
            return None;
        }
        let read = request::<ReadRow>(head).ok()?;
        let row = self.forged_rows.iter().find(|forged_row| forged_row.place == read)?.row.bytes.clone();
        self.count("forgery: invented row".into());
        Some(message::encode(&ReadRowReply { row: Some(row.into()), evidence: Some(Evidence::DECIDED) }))
    }

    fn forged_in(&self, table: TableId, partition_key: &[u8]) -> Vec<Vec<u8>> {
        let is_in_partition =
            |it: &&ForgedRow| it.place.table == table && it.place.partition_key == partition_key;
        self.forged_rows
            .iter()
            .filter(is_in_partition)
            .map(|forged_row| forged_row.row.bytes.clone())
            .collect()
    }

    /// Remembers one of the rows of a reply to `M`, and usually forges it.
    fn forge<M: Message>(&mut self, table: TableId, request_kind: RequestKind, mut rows: Rows<'_>) {
        if rows.is_empty() {
            return;
        }
        let row = rows.swap_remove(self.random.random_range(0..rows.len()));
        let donors = self.donors.entry(table).or_default();
        if !donors.contains(&*row) {
            donors.push_front(row.clone());
            donors.truncate(MAX_DONORS);
        }
        if !self.random.random_bool(FORGED_FRACTION) {
            return;
        }
        let technique = TECHNIQUES[self.random.random_range(0..TECHNIQUES.len())];
        let attempt = rows::Attempt { technique, request_kind, choice: self.random.random_range(0..1 << 16) };
        if let Some(forged) = attempt.forge(table, row, donors.make_contiguous()) {
            *row = forged;
            self.count(format!("forgery: in {}", M::NAME));
            self.count(format!("forgery: {technique:?}"));
        }
    }

    /// Appends a forged copy of one event. The genuine event stays in the page, because a gateway cannot detect a withheld event.
    fn add_forged_event(&mut self, page: &mut EventPage) {
        let mut copies = page.events.clone();
        self.forge::<ReadEvents>(
            TableId::Feed,
            RequestKind::Range,
            copies.iter_mut().map(|event| &mut *event.row).collect(),
        );
        let forged = copies.into_iter().zip(&page.events).find(|(copy, genuine)| copy != *genuine);
        let forged = forged.map(|(copy, _)| copy);
        page.events.extend(forged);
    }

    /// What the node sends instead of an honest reply.
    fn alter(&mut self, method: u16, head: &[u8], honest: Bytes) -> Result<Bytes, MessageError> {
        Ok(match method {
            _ if !self.is_active => honest,
            ReadRow::METHOD => {
                let mut reply: ReadRowReply = message::decode(ReadRow::NAME, &honest)?;
                let rows = reply.row.iter_mut().map(|row| &mut **row).collect();
                self.forge::<ReadRow>(request::<ReadRow>(head)?.table, RequestKind::Row, rows);
                message::encode(&reply)
            }
            PrepareRow::METHOD => {
                let mut reply: PrepareRowReply = message::decode(PrepareRow::NAME, &honest)?;
                let companions = reply.companion_rows.iter_mut().map(|row| &mut row.bytes).collect();
                self.forge::<PrepareRow>(TableId::Object, RequestKind::Range, companions);
                let rows = reply.row.iter_mut().map(|row| &mut **row).collect();
                self.forge::<PrepareRow>(request::<PrepareRow>(head)?.row.table, RequestKind::Row, rows);
                message::encode(&reply)
            }
            ReadRange::METHOD => {
                let read = request::<ReadRange>(head)?;
                let mut reply: ReadRangeReply = message::decode(ReadRange::NAME, &honest)?;
                let rows = reply.rows.iter_mut().map(|row| &mut **row).collect();
                self.forge::<ReadRange>(read.table, RequestKind::Range, rows);
                for row in self.forged_in(read.table, &read.partition_key) {
                    reply.rows.push(row.into());
                }
                message::encode(&reply)
            }
            ListKeys::METHOD => {
                let list = request::<ListKeys>(head)?;
                let mut reply: ListKeysReply = message::decode(ListKeys::NAME, &honest)?;
                let rows = reply.entries.iter_mut().map(|entry| match entry {
                    ListEntry::Row(row) | ListEntry::Prefix { witness: row, .. } => row,
                });
                self.forge::<ListKeys>(list.table, RequestKind::Range, rows.collect());
                let invented = self.forged_in(list.table, &list.partition_key);
                reply.entries.extend(invented.into_iter().map(ListEntry::Row));
                message::encode(&reply)
            }
            ReadK2vItems::METHOD | ReadK2vItemsWithin::METHOD => {
                let mut reply: ReadK2vItemsReply = message::decode(ReadK2vItems::NAME, &honest)?;
                let rows = reply.rows.iter_mut().flatten().map(|row| &mut **row).collect();
                self.forge::<ReadK2vItems>(TableId::K2vItem, RequestKind::Row, rows);
                message::encode(&reply)
            }
            ReadK2vRange::METHOD | ReadK2vRangeWithin::METHOD => {
                let mut reply: ReadK2vRangeReply = message::decode(ReadK2vRange::NAME, &honest)?;
                let rows = reply.entries.iter_mut().filter_map(|entry| match &mut entry.row {
                    K2vEntryRow::Row(row) => Some(row),
                    K2vEntryRow::Hash(_) => None,
                });
                // Each entry names its sort key, so its row is checked like that of a point read.
                self.forge::<ReadK2vRange>(TableId::K2vItem, RequestKind::Row, rows.collect());
                message::encode(&reply)
            }
            ReadEvents::METHOD => {
                let mut reply: EventPage = message::decode(ReadEvents::NAME, &honest)?;
                self.add_forged_event(&mut reply);
                message::encode(&reply)
            }
            _ => honest,
        })
    }
}

impl Interceptor for Forger {
    async fn intercept(&self, call: Incoming, honest: &dyn Handler) -> Answer {
        if call.peer_role != Role::Gateway {
            return honest.handle(call).await;
        }
        let (method, head) = (call.method, call.head.clone());
        let invented = self.0.lock().forged_reply(method, &head);
        if let Some(reply) = invented {
            return Ok((reply, Body::empty()));
        }
        let (reply, body) = honest.handle(call).await?;
        let reply = self.0.lock().alter(method, &head, reply)?;
        Ok((reply, body))
    }
}
