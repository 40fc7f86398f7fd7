//! Runs the K2V commands. Each is one API call, preceded by a read if it needs a causality token.

use super::client::{Call, K2vClient, K2vClientError, K2vResponse};
use super::options::{BatchCommand, K2vCommand, K2vOptions, Range};
use super::show;
use crate::ctl::table::{printable, quoted};
use anyhow::Context as _;
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::errln;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

/// Longest value or batch that is read from a file or standard input, in bytes.
const MAX_INPUT: u64 = 64 << 20;

/// Writes to standard output. A closed pipe (`| head`) is not an error.
fn print(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(bytes).and_then(|()| out.flush());
}

/// The output format.
struct Output {
    json: bool,
}

impl Output {
    /// Prints `json` with `--json`, and `text` otherwise.
    fn emit(&self, json: &Value, text: &str) -> anyhow::Result<()> {
        if self.json {
            print((serde_json::to_string_pretty(json)? + "\n").as_bytes());
        } else {
            print(text.as_bytes());
        }
        Ok(())
    }
}

/// Runs a K2V command. `cluster` is the path of the JSON file that `hayloft dev` writes.
#[boxed]
pub async fn run(
    options: &K2vOptions,
    cluster: Option<&Path>,
    ca_cert: Option<&Path>,
    json: bool,
) -> anyhow::Result<()> {
    let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let client = K2vClient::new(Env::real(), options.target.access(cluster, &env)?, ca_cert)?;
    let out = Output { json };
    match &options.command {
        K2vCommand::Read { partition_key, sort_key } => {
            let response = client.send(item_call("GET", partition_key, sort_key)).await?;
            show_item(&client, &response, &out)
        }
        K2vCommand::Insert { partition_key, sort_key, value, file, token, replace } => {
            let value = match value {
                Some(text) => text.clone().into_bytes(),
                None => input(file.as_deref())?,
            };
            let token = match (token, replace) {
                (None, true) => token_of(&client, partition_key, sort_key).await?,
                (token, _) => token.clone(),
            };
            let call = item_call("PUT", partition_key, sort_key);
            client.send(Call { token: token.as_deref(), body: value, ..call }).await?;
            Ok(())
        }
        K2vCommand::Delete { partition_key, sort_key, token } => {
            let token = match token {
                Some(token) => Some(token.clone()),
                None => token_of(&client, partition_key, sort_key).await?,
            };
            let token = token.context("the item does not exist")?;
            client.send(Call { token: Some(&token), ..item_call("DELETE", partition_key, sort_key) }).await?;
            Ok(())
        }
        K2vCommand::List { partition_key: None, range, limit, reverse, .. } => {
            list_partitions(&client, range, *limit, *reverse, &out).await
        }
        K2vCommand::List { partition_key: Some(key), range, limit, reverse, tombstones, conflicts } => {
            let search = json!({
                "partitionKey": key, "prefix": range.prefix, "start": range.start, "end": range.end,
                "limit": limit, "reverse": reverse, "tombstones": tombstones, "conflictsOnly": conflicts,
            });
            list(&client, search, &out).await
        }
        K2vCommand::Poll { partition_key, sort_key: Some(sort_key), range, since, timeout, follow } => {
            let no_range = range.prefix.is_none() && range.start.is_none() && range.end.is_none();
            anyhow::ensure!(no_range, "a range and a sort key can't both be given");
            let poll = PollItem { partition_key, sort_key, timeout: *timeout, follow: *follow };
            poll.run(&client, since.clone(), &out).await
        }
        K2vCommand::Poll { partition_key, sort_key: None, range, since, timeout, follow } => {
            let poll = PollRange { partition_key, range, timeout: *timeout, follow: *follow };
            poll.run(&client, since.clone(), &out).await
        }
        K2vCommand::Batch(command) => batch(&client, command).await,
    }
}

/// A file's content, or standard input's.
fn input(file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    let data = if let Some(path) = file {
        hayloft_common::text::read_bytes(path, MAX_INPUT)
            .with_context(|| format!("cannot read {}", path.display()))?
    } else {
        let mut data = Vec::new();
        let stdin = std::io::stdin().lock();
        stdin.take(MAX_INPUT + 1).read_to_end(&mut data).context("cannot read standard input")?;
        data
    };
    anyhow::ensure!(data.len() as u64 <= MAX_INPUT, "the input is longer than {MAX_INPUT} bytes");
    Ok(data)
}

fn item_call<'a>(method: &'a str, partition_key: &'a str, sort_key: &'a str) -> Call<'a> {
    Call {
        method,
        partition_key: Some(partition_key),
        query: vec![("sort_key", sort_key)],
        ..Call::default()
    }
}

/// The causality token of an item; `None` if it does not exist.
async fn token_of(client: &K2vClient, pk: &str, sk: &str) -> anyhow::Result<Option<String>> {
    match client.send(item_call("GET", pk, sk)).await {
        Ok(response) => Ok(response.token),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Prints a single value raw. Concurrent values get previews, and a hint on resolving the conflict.
fn show_item(client: &K2vClient, response: &K2vResponse, out: &Output) -> anyhow::Result<()> {
    let values = response.json(client.url())?;
    let token = response.token.clone().unwrap_or_default();
    if out.json {
        return out.emit(&json!({ "token": token, "values": values }), "");
    }
    let list = values.as_array().cloned().unwrap_or_default();
    match &list[..] {
        [Value::Null] => anyhow::bail!("the item is deleted"),
        [value] => print(&show::value_of(value).unwrap_or_default()),
        concurrent => {
            for (i, value) in concurrent.iter().enumerate() {
                print(format!("{}: {}\n", i + 1, show::preview(value)).as_bytes());
            }
            errln!(
                "hayloft: {} concurrent values exist (--json shows them in full). To resolve the conflict: hayloft k2v insert … --token {token}",
                concurrent.len()
            );
        }
    }
    Ok(())
}

async fn list_partitions(
    client: &K2vClient,
    range: &Range,
    limit: Option<u64>,
    reverse: bool,
    out: &Output,
) -> anyhow::Result<()> {
    let limit = limit.map(|limit| limit.to_string());
    let options =
        [("prefix", &range.prefix), ("start", &range.start), ("end", &range.end), ("limit", &limit)];
    let mut query: Vec<(&str, &str)> =
        options.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?))).collect();
    if reverse {
        query.push(("reverse", "true"));
    }
    let response = client.send(Call { method: "GET", query, ..Call::default() }).await?.json(client.url())?;
    let keys = response["partitionKeys"].as_array().cloned().unwrap_or_default();
    out.emit(&response, &(show::index(&keys) + &next_page_hint(&response)))
}

/// A hint for fetching the next page.
fn next_page_hint(page: &Value) -> String {
    let Some(next) = page["nextStart"].as_str() else { return String::new() };
    match printable(next) {
        Cow::Borrowed(next) => format!("More results: --start {}\n", quoted(next)),
        Cow::Owned(_) => "More results: pass the `nextStart` that --json shows to --start\n".to_owned(),
    }
}

async fn post_batch(client: &K2vClient, query: &'static str, body: Vec<u8>) -> Result<Value, K2vClientError> {
    let call = Call { method: "POST", query: vec![(query, "")], body, ..Call::default() };
    client.send(call).await?.json(client.url())
}

async fn list(client: &K2vClient, request: Value, out: &Output) -> anyhow::Result<()> {
    let response = post_batch(client, "search", serde_json::to_vec(&json!([request]))?).await?;
    let page = &response[0];
    let found = page["items"].as_array().cloned().unwrap_or_default();
    out.emit(page, &(show::items(&found) + &next_page_hint(page)))
}

struct PollItem<'a> {
    partition_key: &'a str,
    sort_key: &'a str,
    timeout: u64,
    follow: bool,
}

impl PollItem<'_> {
    async fn run(&self, client: &K2vClient, since: Option<String>, out: &Output) -> anyhow::Result<()> {
        let mut causality_token = match since {
            Some(token) => token,
            None => token_of(client, self.partition_key, self.sort_key)
                .await?
                .context("the item does not exist yet: wait for it with `hayloft k2v poll PARTITION_KEY --prefix SORT_KEY`")?,
        };
        let timeout = self.timeout.to_string();
        loop {
            let mut call = item_call("GET", self.partition_key, self.sort_key);
            call.query.extend([("causality_token", causality_token.as_str()), ("timeout", &timeout)]);
            call.wait = Duration::from_secs(self.timeout);
            let response = client.send(call).await?;
            if response.status == hyper::StatusCode::NOT_MODIFIED {
                anyhow::ensure!(self.follow, "nothing changed");
                continue;
            }
            match show_item(client, &response, out) {
                Err(deleted) if self.follow => errln!("hayloft: {deleted}"),
                other => other?,
            }
            if !self.follow {
                return Ok(());
            }
            print(b"\n");
            causality_token = response.token.context("the response has no causality token")?;
        }
    }
}

struct PollRange<'a> {
    partition_key: &'a str,
    range: &'a Range,
    timeout: u64,
    follow: bool,
}

impl PollRange<'_> {
    async fn poll_once(&self, client: &K2vClient, marker: Option<&str>) -> anyhow::Result<Option<Value>> {
        let body = json!({
            "prefix": self.range.prefix, "start": self.range.start, "end": self.range.end,
            "timeout": self.timeout, "seenMarker": marker,
        });
        let call = Call {
            method: "POST",
            partition_key: Some(self.partition_key),
            query: vec![("poll_range", "")],
            body: serde_json::to_vec(&body)?,
            wait: Duration::from_secs(self.timeout),
            ..Call::default()
        };
        let response = client.send(call).await?;
        if response.status == hyper::StatusCode::NOT_MODIFIED {
            return Ok(None);
        }
        Ok(Some(response.json(client.url())?))
    }

    async fn run(&self, client: &K2vClient, since: Option<String>, out: &Output) -> anyhow::Result<()> {
        let marker_of = |response: &Value| {
            response["seenMarker"].as_str().map(str::to_owned).context("the response has no marker")
        };
        let mut marker = match since {
            Some(marker) => marker,
            // The first response lists the existing items. Skip them, and wait for later changes.
            None => marker_of(&self.poll_once(client, None).await?.context("the response has no marker")?)?,
        };
        loop {
            let Some(response) = self.poll_once(client, Some(&marker)).await? else {
                anyhow::ensure!(self.follow, "nothing changed");
                continue;
            };
            marker = marker_of(&response)?;
            let found = response["items"].as_array().cloned().unwrap_or_default();
            out.emit(&response, &show::items(&found))?;
            if !self.follow {
                return Ok(());
            }
        }
    }
}

async fn batch(client: &K2vClient, command: &BatchCommand) -> anyhow::Result<()> {
    let response = match command {
        BatchCommand::Insert { file } => {
            let body = input(file.as_deref())?;
            client.send(Call { method: "POST", body, ..Call::default() }).await?;
            return Ok(());
        }
        BatchCommand::Read { file } => post_batch(client, "search", input(file.as_deref())?).await?,
        BatchCommand::Delete { file } => post_batch(client, "delete", input(file.as_deref())?).await?,
    };
    print((serde_json::to_string_pretty(&response)? + "\n").as_bytes());
    Ok(())
}
