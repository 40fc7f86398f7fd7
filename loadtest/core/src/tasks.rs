//! Running the clients of a workload concurrently.

use hayloft_common::env::Env;

/// Runs futures as concurrent tasks, and returns their results in order. `None` marks a task that panicked or whose node crashed.
pub async fn run_concurrently<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    env: &Env,
    name: &'static str,
    work: impl IntoIterator<Item = F>,
) -> Vec<Option<T>> {
    let results: Vec<_> = work
        .into_iter()
        .map(|future| {
            let (send, receive) = tokio::sync::oneshot::channel();
            env.spawn(name, async move {
                // This fails only if the caller was cancelled.
                let _ = send.send(future.await);
            });
            receive
        })
        .collect();
    futures::future::join_all(results).await.into_iter().map(Result::ok).collect()
}
