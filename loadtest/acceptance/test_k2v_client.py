"""The crate k2v-client 0.0.4, the client that applications such as Aerogramme use: a session of all its calls.

Its licence is the AGPL, so it is no dependency of Hayloft: this test makes a Cargo project of its own, outside the
workspace, which builds the crate from the registry. Without a registry it is skipped.
"""

import os
import shutil
import subprocess

import pytest
from conftest import ROOT

MANIFEST = """\
[package]
name = "k2v-session"
version = "0.0.0"
edition = "2021"

[workspace]

[dependencies]
k2v-client = "=0.0.4"
tokio = { version = "1", features = ["macros", "rt-multi-thread", "time"] }
"""

SESSION = r"""
use k2v_client::*;
use std::collections::BTreeMap;
use std::time::Duration;

fn value(text: &str) -> K2vValue {
    K2vValue::Value(text.as_bytes().to_vec())
}

fn keys<V>(page: &PaginatedRange<V>) -> Vec<&str> {
    page.items.keys().map(String::as_str).collect()
}

fn client() -> K2vClient {
    let var = |name| std::env::var(name).expect(name);
    K2vClient::new(K2vClientConfig {
        endpoint: var("K2V_ENDPOINT"),
        region: var("AWS_REGION"),
        aws_access_key_id: var("AWS_ACCESS_KEY_ID"),
        aws_secret_access_key: var("AWS_SECRET_ACCESS_KEY"),
        bucket: var("K2V_BUCKET"),
        user_agent: None,
    })
    .expect("a client")
}

async fn items(c: &K2vClient) {
    assert!(matches!(c.read_item("p", "s").await, Err(Error::NotFound)));
    c.insert_item("p", "s", b"one".to_vec(), None).await.expect("insert");
    let one = c.read_item("p", "s").await.expect("read");
    assert_eq!(one.value, [value("one")]);
    c.insert_item("p", "s", b"two".to_vec(), Some(one.causality.clone())).await.expect("overwrite");
    c.insert_item("p", "s", b"three".to_vec(), Some(one.causality.clone())).await.expect("conflict");
    let both = c.read_item("p", "s").await.expect("read");
    assert_eq!(both.value.len(), 2);
    assert!(both.value.contains(&value("two")) && both.value.contains(&value("three")));

    let second = Some(Duration::from_secs(1));
    assert!(c.poll_item("p", "s", both.causality.clone(), second).await.expect("poll").is_none());
    let poll = c.poll_item("p", "s", both.causality.clone(), Some(Duration::from_secs(30)));
    let write = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        c.insert_item("p", "s", b"merged".to_vec(), Some(both.causality.clone())).await.expect("merge");
    };
    let (polled, ()) = tokio::join!(poll, write);
    let polled = polled.expect("poll").expect("news");
    assert_eq!(polled.value, [value("merged")]);
    c.delete_item("p", "s", polled.causality).await.expect("delete");
    let gone = c.read_item("p", "s").await.expect("a tombstone is read");
    assert_eq!(gone.value, [K2vValue::Tombstone]);

    // Keys that must be encoded, and the longest value.
    let (pk, sk) = ("a/b c?&=%+é🦀", "\u{1}/ +%");
    let large = vec![7; 1 << 20];
    c.insert_item(pk, sk, large.clone(), None).await.expect("odd keys");
    assert_eq!(c.read_item(pk, sk).await.expect("odd keys").value, [K2vValue::Value(large)]);
}

async fn batches(c: &K2vClient) {
    let inserts: Vec<BatchInsertOp> = ["a", "b", "ba", "bb", "c"]
        .iter()
        .map(|sk| BatchInsertOp { partition_key: "batch", sort_key: sk, causality: None, value: value(sk) })
        .collect();
    c.insert_batch(&inserts).await.expect("insert_batch");
    let a = c.read_item("batch", "a").await.expect("read");
    let delete =
        BatchInsertOp { partition_key: "batch", sort_key: "a", causality: Some(a.causality), value: K2vValue::Tombstone };
    let conflict = BatchInsertOp { partition_key: "batch", sort_key: "c", causality: None, value: value("other") };
    c.insert_batch(&[delete, conflict]).await.expect("insert_batch");

    let read = |filter| BatchReadOp { partition_key: "batch", filter, ..BatchReadOp::default() };
    let all = Filter::default;
    let searches = [
        read(all()),
        read(Filter { prefix: Some("b"), limit: Some(2), ..all() }),
        read(Filter { start: Some("bb"), end: Some("b"), reverse: true, ..all() }),
        BatchReadOp { single_item: true, ..read(Filter { start: Some("bb"), ..all() }) },
        BatchReadOp { conflicts_only: true, ..read(all()) },
        BatchReadOp { tombstones: true, ..read(Filter { end: Some("b"), ..all() }) },
    ];
    let found = c.read_batch(&searches).await.expect("read_batch");
    let found_keys: Vec<_> = found.iter().map(keys).collect();
    let wanted: [&[&str]; 6] = [&["b", "ba", "bb", "c"], &["b", "ba"], &["ba", "bb"], &["bb"], &["c"], &["a"]];
    assert_eq!(found_keys, wanted);
    assert_eq!(found[1].next_start.as_deref(), Some("bb"));
    assert_eq!(found[4].items["c"].value.len(), 2);
    assert_eq!(found[5].items["a"].value, [K2vValue::Tombstone]);

    let index = c.read_index(Filter { prefix: Some("ba"), ..all() }).await.expect("read_index");
    assert_eq!(keys(&index), ["batch"]);
    let counted = &index.items["batch"];
    assert_eq!((counted.entries, counted.conflicts, counted.values, counted.bytes), (4, 1, 5, 11));
    let first = c.read_index(Filter { limit: Some(1), ..all() }).await.expect("read_index");
    assert_eq!((first.items.len(), first.next_start.as_deref()), (1, Some("batch")));
    let last = c.read_index(Filter { reverse: true, limit: Some(1), ..all() }).await.expect("read_index");
    assert_eq!(keys(&last), ["batch"]);

    let mut prefix = BatchDeleteOp::new("batch");
    prefix.prefix = Some("b");
    let mut single = BatchDeleteOp::new("batch");
    (single.start, single.single_item) = (Some("c"), true);
    let deleted = c.delete_batch(&[prefix, single, BatchDeleteOp::new("nothing")]).await.expect("delete_batch");
    assert_eq!(deleted, [3, 1, 0]);
}

async fn ranges(c: &K2vClient) {
    let news = |polled: Option<(BTreeMap<String, CausalValue>, String)>| polled.expect("news");
    let (items, marker) = news(c.poll_range("range", None, None, None).await.expect("poll_range"));
    assert!(items.is_empty());
    let poll = c.poll_range("range", None, Some(&marker), Some(Duration::from_secs(30)));
    let write = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        c.insert_item("range", "x", b"news".to_vec(), None).await.expect("insert");
    };
    let (polled, ()) = tokio::join!(poll, write);
    let (items, marker) = news(polled.expect("poll_range"));
    assert_eq!(items["x"].value, [value("news")]);
    let filter = || Some(PollRangeFilter { prefix: Some("y"), ..PollRangeFilter::default() });
    let second = Some(Duration::from_secs(1));
    assert!(c.poll_range("range", filter(), Some(&marker), second).await.expect("poll_range").is_none());
    c.insert_item("range", "y", b"more".to_vec(), None).await.expect("insert");
    let (items, _) = news(c.poll_range("range", filter(), Some(&marker), second).await.expect("poll_range"));
    assert_eq!(items.keys().collect::<Vec<_>>(), ["y"]);
}

#[tokio::main]
async fn main() {
    let c = client();
    items(&c).await;
    batches(&c).await;
    ranges(&c).await;
    println!("all calls answered as they should");
}
"""


@pytest.fixture(scope="module")
def session():
    """The program, built once; its target directory is kept, as it takes minutes from nothing."""
    if not shutil.which("cargo"):
        pytest.skip("cargo is not installed: k2v-client can't be built")
    project = ROOT / "target" / "k2v-client"
    (project / "src").mkdir(parents=True, exist_ok=True)
    for file, text in [(project / "Cargo.toml", MANIFEST), (project / "src" / "main.rs", SESSION)]:
        if not file.exists() or file.read_text() != text:
            file.write_text(text)
    lean = {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "0"}
    env = {**os.environ, **lean, "CARGO_TARGET_DIR": str(project / "target")}
    fetched = subprocess.run(["cargo", "fetch"], cwd=project, env=env, capture_output=True, text=True, timeout=600)
    if fetched.returncode != 0:
        pytest.skip(f"the crate registry can't be reached: {fetched.stderr[-300:]}")
    built = subprocess.run(["cargo", "build"], cwd=project, env=env, capture_output=True, text=True, timeout=1800)
    assert built.returncode == 0, built.stderr[-4000:]
    return project / "target" / "debug" / "k2v-session"


def test_k2v_client_passes_a_session_of_all_its_calls(cluster, bucket, session):
    env = {**cluster.env(), "K2V_ENDPOINT": cluster.info["k2v"]["endpoints"][0], "K2V_BUCKET": bucket}
    env["AWS_REGION"] = cluster.s3["region"]
    result = subprocess.run([session], env=env, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    assert result.stdout == "all calls answered as they should\n"
