//! Responses whose body is read piece by piece, because it may never end.

use super::{HttpClient, HttpError, root_cause};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::timeout;

/// The body of a response. Dropping it closes the connection.
pub struct Streaming {
    client: HttpClient,
    body: Incoming,
    connection: BoxFuture<'static, Infallible>,
    silence: Duration,
}

impl HttpClient {
    /// Sends a request and returns when the response's head has arrived. `silence` limits the wait for the head, and for each
    /// piece of the body.
    pub async fn open(
        &self,
        request: Request<Bytes>,
        silence: Duration,
    ) -> Result<Response<Streaming>, HttpError> {
        let open = async {
            let (mut sender, connection) = http1::handshake(TokioIo::new(self.connect().await?))
                .await
                .map_err(|error| self.unreachable(root_cause(&error)))?;
            // A connection error also reaches the response or its body, which reports it.
            let mut connection = connection.then(|_| std::future::pending::<Infallible>()).boxed();
            let response = tokio::select! {
                biased;
                response = sender.send_request(request.map(Full::new)) => response,
                never = &mut connection => match never {},
            };
            let response = response.map_err(|error| self.no_response(&error))?;
            Ok(response.map(|body| Streaming { client: self.clone(), body, connection, silence }))
        };
        timeout(silence, open)
            .await
            .map_err(|_| HttpError::Timeout { url: self.url.clone(), limit: silence })?
    }
}

impl Streaming {
    /// The next piece of the body, or `None` at its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, HttpError> {
        let frame = tokio::select! {
            biased;
            frame = self.body.frame() => frame,
            never = &mut self.connection => match never {},
            () = tokio::time::sleep(self.silence) => {
                return Err(HttpError::Timeout { url: self.client.url.clone(), limit: self.silence });
            }
        };
        let frame = frame.transpose().map_err(|error| self.client.interrupted(root_cause(&error)))?;
        // Trailers have no data.
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}
