//! Counts the bytes on all connections of a test cluster.

use hayloft_common::env::{BoxStream, Env, Listener, Net};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::io::{InspectReader, InspectWriter};

#[derive(Clone, Default)]
pub(crate) struct Traffic(Arc<AtomicU64>);

impl Traffic {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// A real environment whose outgoing connections are counted in both directions.
    pub(super) fn env(&self) -> Env {
        let env = Env::real();
        Env { net: Arc::new(CountingNet { inner: env.net.clone(), traffic: self.clone() }), ..env }
    }
}

struct CountingNet {
    inner: Arc<dyn Net>,
    traffic: Traffic,
}

#[async_trait::async_trait]
impl Net for CountingNet {
    async fn dial(&self, addr: &str) -> io::Result<BoxStream> {
        let total = self.traffic.0.clone();
        let count = move |bytes: &[u8]| _ = total.fetch_add(bytes.len() as u64, Relaxed);
        Ok(Box::new(InspectWriter::new(
            InspectReader::new(self.inner.dial(addr).await?, count.clone()),
            count,
        )))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>> {
        self.inner.listen(addr).await
    }
}
