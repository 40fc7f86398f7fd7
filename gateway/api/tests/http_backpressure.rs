//! What a client sees while the gateway holds back its upload, over streams in memory and with a paused clock.

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use hayloft_common::env::{Accepted, BoxStream, Env, Listener, Net};
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::NoObserver;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo, Server, ServerConfig};
use http::{Request, Response};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const HELD_FOR: Duration = Duration::from_secs(250);

/// A network whose listener accepts one connection.
struct OneConnection(Mutex<Option<DuplexStream>>);

#[async_trait]
impl Net for OneConnection {
    async fn dial(&self, _: &str) -> io::Result<BoxStream> {
        Err(io::ErrorKind::ConnectionRefused.into())
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Self(Mutex::new(self.0.lock().take()))))
    }
}

#[async_trait]
impl Listener for OneConnection {
    async fn accept(&self) -> io::Result<Accepted> {
        let Some(stream) = self.0.lock().take() else { return std::future::pending().await };
        Ok(Accepted::new(Box::new(stream), "127.0.0.1:1".into()))
    }

    fn local_addr(&self) -> String {
        "memory".into()
    }
}

struct SlowStore;

impl Handler for SlowStore {
    fn handle(&self, request: Request<RequestBody>, _: RequestInfo) -> BoxFuture<'_, Response<ResponseBody>> {
        async move {
            assert_eq!(request.into_body().count().await, 1);
            sleep(HELD_FOR).await;
            Response::new(ResponseBody::Empty)
        }
        .boxed()
    }

    fn refuse(&self, _: &http::request::Parts, _: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        panic!("{why:?}")
    }
}

/// All that the client receives, and its longest wait for a byte.
async fn upload(headers: &str) -> (String, Duration) {
    let (mut client, server) = tokio::io::duplex(4096);
    let env = Env { net: Arc::new(OneConnection(Mutex::new(Some(server)))), ..Env::real() };
    let config = ServerConfig::new("s3");
    let server = Server::bind(env.clone(), "", config, None, Arc::new(SlowStore), Arc::new(NoObserver));
    env.spawn("server", server.await.unwrap().run(CancellationToken::new()));
    let request = format!("PUT / HTTP/1.1\r\nconnection: close\r\ncontent-length: 1\r\n{headers}\r\nx");
    client.write_all(request.as_bytes()).await.unwrap();
    let (mut received, mut longest, mut since) = (Vec::new(), Duration::ZERO, Instant::now());
    while client.read_buf(&mut received).await.unwrap() > 0 {
        longest = longest.max(std::mem::replace(&mut since, Instant::now()).elapsed());
    }
    (String::from_utf8(received).unwrap(), longest)
}

#[tokio::test(start_paused = true)]
async fn a_client_that_expects_continue_keeps_getting_bytes_of_five_interim_responses() {
    let (received, longest) = upload("expect: 100-continue\r\n").await;
    let interim = |dots: &str| format!("HTTP/1.1 100 Continue\r\nx-hayloft-wait: {dots}\r\n\r\n");
    let start =
        ["HTTP/1.1 100 Continue\r\n\r\n", &interim(".").repeat(3), &interim("......"), "HTTP/1.1 200 OK"]
            .concat();
    assert!(received.starts_with(&start), "{received:?}");
    assert!(longest < Duration::from_secs(20), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn other_clients_get_no_interim_response() {
    let (received, longest) = upload("").await;
    assert!(received.starts_with("HTTP/1.1 200 OK") && longest >= HELD_FOR, "{received:?}");
}
