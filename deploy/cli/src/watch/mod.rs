//! `hayloft watch`: prints the events of a bucket, which the gateway streams from its S3 port.
//!
//! The cursor advances only after its events are written to standard output. A reconnect or a restart may therefore repeat events, but
//! never skips one.

mod line;

use crate::ctl::table::printable;
use crate::http::{HttpClient, HttpError, encode};
use crate::s3::{AccessOptions, describe, is_transient};
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use clap::Args;
use clap::builder::PossibleValuesParser;
use hayloft_common::boxed;
use hayloft_common::env::{BackOff, Env};
use hayloft_common::errln;
use hayloft_common::file;
use hayloft_common::schema::setting::EventSet;
use hayloft_proto::http::body::Body;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use line::{Line, LineBuffer};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Exit code: events were lost.
pub const GAP: u8 = 77;

/// Seconds between the gateway's pings. A connection counts as dead after three are missed.
const PING_INTERVAL_SECS: &str = "5";
const IDLE_TIMEOUT: Duration = Duration::from_secs(17);
const RECONNECT: BackOff = BackOff { first: Duration::from_millis(250), longest: Duration::from_secs(10) };
const MAX_ERROR_BYTES: usize = 64 << 10;

/// Options of `hayloft watch`.
#[derive(Args, Debug)]
pub struct Options {
    /// The bucket, and optionally the prefix of the keys to watch
    #[arg(value_name = "BUCKET[/PREFIX]", value_parser = parse_location)]
    location: (String, String),
    /// Only keys that end with this text
    #[arg(long, value_name = "TEXT")]
    suffix: Option<String>,
    /// Only these kinds of events, separated by commas; by default, all
    #[arg(long, value_name = "KIND", value_delimiter = ',',
        value_parser = PossibleValuesParser::new(EventSet::SHORTHANDS.map(|(word, _)| word)))]
    event: Vec<String>,
    /// Save the position in this file, and continue from there if the file exists
    #[arg(long, value_name = "FILE")]
    resume: Option<PathBuf>,
    #[command(flatten)]
    s3: AccessOptions,
}

fn parse_location(text: &str) -> Result<(String, String), String> {
    let text = text.strip_prefix("s3://").unwrap_or(text);
    match text.split_once('/').unwrap_or((text, "")) {
        ("", _) => Err("write BUCKET or BUCKET/PREFIX".into()),
        (bucket, prefix) => Ok((bucket.into(), prefix.into())),
    }
}

/// Why the command ends, other than by an error or a signal.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// The reader closed standard output, as `head` does.
    OutputClosed,
    /// Events were lost, which has been reported on standard error.
    Gap,
}

/// Why a connection ended.
enum Interruption {
    /// Another attempt may succeed.
    Transient(String),
    Fatal(anyhow::Error),
}

impl From<HttpError> for Interruption {
    fn from(error: HttpError) -> Self {
        if error.is_transient() { Self::Transient(error.to_string()) } else { Self::Fatal(error.into()) }
    }
}

impl From<anyhow::Error> for Interruption {
    fn from(error: anyhow::Error) -> Self {
        Self::Fatal(error)
    }
}

/// Runs the command. `cluster` is the path of the JSON file that `hayloft dev` writes.
#[boxed]
pub async fn run(
    options: &Options,
    cluster: Option<&Path>,
    ca_cert: Option<&Path>,
    as_json: bool,
) -> anyhow::Result<End> {
    let (access, env) = (options.s3.access(cluster)?, Env::real());
    let mut watcher = Watcher {
        http: HttpClient::new(env.clone(), &access.endpoint, ca_cert)?.signing(access.credentials, "s3"),
        env,
        options,
        as_json,
        cursor: options.resume.as_deref().map(load_cursor).transpose()?.flatten(),
        is_connected: false,
    };
    let mut failures = 0u32;
    loop {
        let reason = match watcher.listen().await {
            Ok(end) => return Ok(end),
            Err(Interruption::Fatal(error)) => return Err(error),
            Err(Interruption::Transient(reason)) => reason,
        };
        failures = if std::mem::take(&mut watcher.is_connected) { 1 } else { failures.saturating_add(1) };
        if failures == 1 {
            errln!("hayloft: warning: {}; retrying", printable(&reason));
        }
        tokio::time::sleep(RECONNECT.jittered(failures, watcher.env.random_u64())).await;
    }
}

fn load_cursor(path: &Path) -> anyhow::Result<Option<String>> {
    let text = match hayloft_common::text::read_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    // Validate the content, so that an unrelated file passed by mistake is neither sent to the gateway nor overwritten.
    let cursor = text.trim();
    anyhow::ensure!(
        cursor.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)),
        "{} does not contain a cursor of `hayloft watch`. Name another file",
        path.display()
    );
    Ok((!cursor.is_empty()).then(|| cursor.to_owned()))
}

struct Watcher<'a> {
    env: Env,
    http: HttpClient,
    options: &'a Options,
    as_json: bool,
    /// The position after the last event that was printed.
    cursor: Option<String>,
    /// Whether the current connection has delivered a line.
    is_connected: bool,
}

impl Watcher<'_> {
    /// Prints the events of one connection.
    async fn listen(&mut self) -> Result<End, Interruption> {
        let mut body = self.connect().await?;
        let mut buffer = LineBuffer::default();
        while let Some(chunk) = self.http.next_chunk(&mut body, IDLE_TIMEOUT).await? {
            if let Some(end) = self.print(&buffer.push(&chunk)?)? {
                return Ok(end);
            }
        }
        Err(Interruption::Transient(format!("{} closed the connection", self.http.url())))
    }

    async fn connect(&self) -> Result<Body, Interruption> {
        let Options { location: (bucket, prefix), suffix, event, .. } = self.options;
        let is_wanted = |word: &str| event.is_empty() || event.iter().any(|wanted| wanted == word);
        let mut query = vec![("prefix", prefix.as_str()), ("ping", PING_INTERVAL_SECS)];
        query.extend(
            EventSet::SHORTHANDS
                .iter()
                .filter(|(word, _)| is_wanted(word))
                .map(|(_, name)| ("events", *name)),
        );
        query.extend(suffix.as_deref().map(|suffix| ("suffix", suffix)));
        query.extend(self.cursor.as_deref().map(|cursor| ("hayloft-after", cursor)));
        let request = self.http.request("GET", &format!("/{}", encode(bucket)), &query);
        let request = self.http.build(request, Bytes::new())?;
        let (head, mut body) = self.http.open(request, IDLE_TIMEOUT).await?.into_parts();
        if head.status == StatusCode::OK {
            if head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/x-ndjson") {
                return Ok(body);
            }
            let url = self.http.url();
            return Err(
                anyhow!("{url} did not answer with events: use the S3 port of Hayloft 0.3 or later").into()
            );
        }
        let mut document = Vec::new();
        while document.len() < MAX_ERROR_BYTES
            && let Some(chunk) = self.http.next_chunk(&mut body, IDLE_TIMEOUT).await?
        {
            document.extend_from_slice(&chunk);
        }
        let reason = describe(head.status, &document);
        if is_transient(head.status) {
            return Err(Interruption::Transient(reason));
        }
        if let Some(path) = &self.options.resume
            && String::from_utf8_lossy(&document).contains("<ArgumentName>hayloft-after<")
        {
            return Err(anyhow!(
                "cannot watch {}: {} does not contain a position in this bucket. Name another file, or delete it to start from now",
                printable(bucket),
                path.display()
            )
            .into());
        }
        Err(anyhow!("cannot watch {}: {}", printable(bucket), printable(&reason)).into())
    }

    /// Prints the events up to the first gap marker, which means that events were lost, and then saves the cursor.
    fn print(&mut self, lines: &[Line]) -> anyhow::Result<Option<End>> {
        let gap = lines.iter().position(Line::is_gap);
        let (events, last) = match gap {
            Some(at) => (&lines[..at], lines.get(at)),
            None => (lines, lines.last()),
        };
        let Some(last) = last else { return Ok(None) };
        let bucket = &self.options.location.0;
        let mut text = String::new();
        for record in events.iter().flat_map(|line| &line.records) {
            text += &if self.as_json { record.json(bucket) } else { record.text() };
            text.push('\n');
        }
        let mut stdout = io::stdout().lock();
        match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Some(End::OutputClosed)),
            written => written.context("cannot write to standard output")?,
        }
        if gap.is_some() {
            errln!(
                "hayloft: events of {0} were lost: the feed no longer has those that follow this position (see `hayloft bucket \
                 feed {0}`). List the bucket to catch up. With --resume, the next run continues after the gap",
                printable(bucket)
            );
        }
        self.save(&last.cursor)?;
        if !std::mem::replace(&mut self.is_connected, true) && gap.is_none() {
            errln!("hayloft: watching {}", printable(bucket));
        }
        Ok(gap.map(|_| End::Gap))
    }

    fn save(&mut self, cursor: &str) -> anyhow::Result<()> {
        if self.cursor.as_deref() == Some(cursor) {
            return Ok(());
        }
        if let Some(path) = &self.options.resume {
            file::replace_private(path, format!("{cursor}\n").as_bytes())
                .with_context(|| format!("cannot save the position in {}", path.display()))?;
        }
        self.cursor = Some(cursor.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        options: Options,
    }

    /// Runs the command against a server that gives one response to each connection. Also returns the request lines.
    async fn watch(resume: &Path, responses: &[String]) -> (anyhow::Result<End>, Vec<String>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cluster = resume.with_extension("json");
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let description = serde_json::json!({
            "s3": {"endpoints": [endpoint], "region": "r", "access_key": "k", "secret_key": "s", "bucket": "b"},
            "admin": {"url": endpoint, "token": "t"}, "processes": [], "config": {},
        });
        std::fs::write(&cluster, description.to_string()).unwrap();
        let cli = Cli::parse_from(["watch", "b/a b", "--event", "put", "--resume", resume.to_str().unwrap()]);
        let serve = async {
            let mut requests = Vec::new();
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                requests.push(head.lines().next().unwrap().to_owned());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            requests
        };
        tokio::join!(run(&cli.options, Some(&cluster), None, false), serve)
    }

    fn response(status: u16, kind: &str, body: &str) -> String {
        format!("HTTP/1.1 {status} X\r\ncontent-type: {kind}\r\nconnection: close\r\n\r\n{body}")
    }

    #[tokio::test]
    async fn it_reconnects_with_the_last_complete_cursor_and_stops_at_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let resume = dir.path().join("cursor");
        let lines = |body: &str| response(200, "application/x-ndjson", body);
        let responses = [
            lines("{\"Records\":[],\"Cursor\":\"one\"}\n{\"Records\":[],\"Cursor\":\"cut"),
            response(503, "application/xml", ""),
            lines(
                "{\"Records\":[{\"eventName\":\"hayloft:Gap\"}],\"Cursor\":\"two\"}\n{\"Records\":[],\"Cursor\":\"three\"}\n",
            ),
        ];
        let (end, requests) = watch(&resume, &responses).await;
        assert_eq!(end.unwrap(), End::Gap);
        assert_eq!(requests[0], "GET /b?events=s3%3AObjectCreated%3A%2A&ping=5&prefix=a%20b HTTP/1.1");
        assert!(requests[2].contains("&hayloft-after=one&"), "{requests:?}");

        let (end, requests) =
            watch(&resume, &[response(403, "application/xml", "<Code>AccessDenied</Code>")]).await;
        assert!(end.unwrap_err().to_string().contains("AccessDenied"));
        assert!(requests[0].contains("&hayloft-after=two&"), "{requests:?}");
    }

    #[tokio::test]
    async fn a_listing_and_a_foreign_file_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let resume = dir.path().join("cursor");
        let (end, _) = watch(&resume, &[response(200, "application/xml", "<ListBucketResult/>")]).await;
        assert!(end.unwrap_err().to_string().contains("did not answer with events"));
        std::fs::write(&resume, "my notes").unwrap();
        assert!(watch(&resume, &[]).await.0.unwrap_err().to_string().contains("does not contain a cursor"));
    }
}
