//! A gateway is killed in the middle of a large upload: the old object is intact, and a second gateway serves at
//! once.

use super::args::CrashArgs;
use crate::client::{Content, Payload};
use crate::cluster::Daemon;
use crate::faults::{Fault, heal_until_serving};
use crate::history::Outcome;
use crate::report::duration_text;
use crate::testbed::{Testbed, verify};
use crate::workload::{Keys, Observed, observe, run_concurrently};
use anyhow::{Context as _, Result, bail};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    setup.require_gateways(2).await?;
    let (ctx, prefix) = setup.workload_context("kill-gateway");
    let keys = Keys::new(&prefix, 1);
    let key = keys.name(0);
    let through_second = ctx.with_client(setup.s3.pinned(1));
    let (old, outcome) = through_second.write(&key, 5_000_000, None).await;
    if outcome != Outcome::Acked {
        bail!("the old object could not be written: {:?}", ctx.failures.lock());
    }

    let size = args.transfer_mib << 20;
    let sent = Arc::new(AtomicU64::new(0));
    let upload = {
        let (s3, key, sent) = (setup.s3.pinned(0), key.clone(), Arc::clone(&sent));
        // The history never assigns generation 0, so any read that returns this upload is reported as a violation.
        let content = Content::of(&key, 0, size);
        async move {
            let metadata = [("hayloft-generation", "0")];
            let result =
                s3.put_counted(&key, Payload::whole(content), &metadata, Some(Arc::clone(&sent))).await;
            // Whatever the outcome, the task that kills the gateway must stop waiting for more bytes.
            sent.fetch_max(size, Ordering::Relaxed);
            result
        }
    };
    let env = setup.env.clone();
    let uploading = run_concurrently(&env, "upload", [upload]);
    let killing = async {
        while sent.load(Ordering::Relaxed) < size / 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Fault::Kill(Daemon::gateway(0)).inject(setup).await
    };
    let (uploaded, killed) = futures::future::join(uploading, killing).await;
    killed?;
    match uploaded.into_iter().next().flatten().context("the upload panicked")? {
        Ok(_) => bail!("the upload succeeded although its gateway was killed: make it larger"),
        Err(error) => println!("  upload broken after at least {} bytes: {error}", size / 2),
    }

    let start = ctx.env.now();
    if observe(&through_second, &key).await != Observed::State(old) {
        bail!("the old object is not intact: {:?}, {:?}", ctx.violations.lock(), ctx.failures.lock());
    }
    let took = ctx.env.now().saturating_sub(start);
    through_second.write(&key, 1_000_000, None).await;
    let failures = through_second.failures.lock().clone();
    if !failures.is_empty() {
        bail!("the second gateway failed: {failures:?}");
    }
    heal_until_serving(setup).await?;
    verify(setup, &ctx, &keys, args.monotonic).await?;
    Ok(format!("old object intact, read through the second gateway in {}", duration_text(took)))
}
