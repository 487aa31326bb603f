//! A statement that may outlast the probe or fence that started it.
//!
//! Abandoning a slow statement costs its connection and leaves a thread behind on the server. A busy server may not
//! accept a new login either. A [`Job`] therefore keeps the statement running, and the next caller waits for it again.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A connection `C` with at most one operation in flight, which produces a `T`.
#[derive(Debug)]
pub(crate) struct Job<C, T> {
    connection: Arc<Mutex<C>>,
    running: Option<JoinHandle<T>>,
}

impl<C: Send + 'static, T: Send + 'static> Job<C, T> {
    pub(crate) fn new(connection: C) -> Self {
        Self {
            connection: Arc::new(Mutex::new(connection)),
            running: None,
        }
    }

    /// Whether the result of an operation has yet to be collected.
    pub(crate) fn is_pending(&self) -> bool {
        self.running.is_some()
    }

    /// Whether an operation is pending, and has not returned yet.
    pub(crate) fn is_running(&self) -> bool {
        self.running.as_ref().is_some_and(|task| !task.is_finished())
    }

    /// Returns the connection, unless an operation is pending.
    pub(crate) fn idle(&self) -> Option<MutexGuard<'_, C>> {
        if self.is_pending() {
            return None;
        }
        self.connection.try_lock().ok()
    }

    /// Starts `operation`, unless another one is pending.
    pub(crate) fn start<F>(&mut self, operation: impl FnOnce(OwnedMutexGuard<C>) -> F + Send + 'static)
    where
        F: Future<Output = T> + Send,
    {
        if self.is_pending() {
            return;
        }

        let connection = self.connection.clone();
        let task = tokio::spawn(async move {
            let guard = connection.lock_owned().await;
            operation(guard).await
        });
        self.running = Some(task);
    }

    /// Waits up to `limit` for the pending operation. Returns `None` if there is none, if it is still running, or if it
    /// has panicked. Cancel safe.
    pub(crate) async fn result(&mut self, limit: Duration) -> Option<T> {
        let task = self.running.as_mut()?;
        let joined = timeout(limit, task).await.ok()?;

        self.running = None;
        joined.ok()
    }
}

impl<C, T> Job<C, T> {
    /// Abandons the pending operation. That closes the connection, but does not stop a statement on the server.
    pub(crate) fn abort(&mut self) {
        if let Some(task) = self.running.take() {
            task.abort();
        }
    }
}

impl<C, T> Drop for Job<C, T> {
    fn drop(&mut self) {
        self.abort();
    }
}
