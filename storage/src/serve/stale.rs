//! Reads that accept stale rows. They differ from ordinary reads only in being admitted while the node recovers staged rows.

use super::{Answer, Request, Service};
use hayloft_proto::message::stale::{ListStaleKeys, ReadStaleRange, ReadStaleRow, Stale};

fn ordinary<M>(Request { epoch, peer, message, body, left }: Request<Stale<M>>) -> Request<M> {
    Request { epoch, peer, message: message.0, body, left }
}

impl Service {
    pub(super) async fn read_stale_row(&self, request: Request<ReadStaleRow>) -> Answer {
        self.read_row(ordinary(request)).await
    }

    pub(super) async fn read_stale_range(&self, request: Request<ReadStaleRange>) -> Answer {
        self.read_range(ordinary(request)).await
    }

    pub(super) async fn list_stale_keys(&self, request: Request<ListStaleKeys>) -> Answer {
        self.list_keys(ordinary(request)).await
    }
}
