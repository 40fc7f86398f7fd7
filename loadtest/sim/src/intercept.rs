//! Lets the simulator observe or alter a storage node's RPCs by wrapping its request handler.

use async_trait::async_trait;
use bytes::Bytes;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::{self, Message, MessageError};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::bridge::Bridge;
use hayloft_proto::transport::join::Registrar;
use hayloft_proto::transport::server::{Connection, Handler, Incoming};
use std::sync::Arc;

pub(super) type Answer = Result<(Bytes, Body), RpcError>;

pub(super) trait Interceptor: Send + Sync + Sized + 'static {
    fn intercept(&self, call: Incoming, inner: &dyn Handler) -> impl Future<Output = Answer> + Send;

    fn wrap(self, inner: Arc<dyn Handler>) -> Arc<dyn Handler> {
        Arc::new(Intercepted { interceptor: self, inner })
    }
}

pub(super) fn request<M: Message>(head: &[u8]) -> Result<M, MessageError> {
    Ok(message::decode_request::<M>(head)?.message)
}

struct Intercepted<I> {
    interceptor: I,
    inner: Arc<dyn Handler>,
}

#[async_trait]
impl<I: Interceptor> Handler for Intercepted<I> {
    async fn handle(&self, call: Incoming) -> Answer {
        self.interceptor.intercept(call, &*self.inner).await
    }

    fn connected(&self, connection: &Connection<'_>) {
        self.inner.connected(connection);
    }

    fn disconnected(&self, number: u64) {
        self.inner.disconnected(number);
    }

    fn bridge(&self) -> Option<&Bridge> {
        self.inner.bridge()
    }

    fn registrar(&self) -> Option<&dyn Registrar> {
        self.inner.registrar()
    }
}
