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

    /// Returns the connection, unless an operation is pending.
    pub(crate) fn idle(&self) -> Option<MutexGuard<'_, C>> {
        self.connection.try_lock().ok().filter(|_| !self.is_pending())
    }

    /// Starts `operation`, unless another one is pending.
    pub(crate) fn start<F>(&mut self, operation: impl FnOnce(OwnedMutexGuard<C>) -> F + Send + 'static)
    where
        F: Future<Output = T> + Send,
    {
        if !self.is_pending() {
            let connection = self.connection.clone();
            self.running = Some(tokio::spawn(
                async move { operation(connection.lock_owned().await).await },
            ));
        }
    }

    /// Returns the result of the pending operation if it arrives within `limit`. Cancel safe.
    pub(crate) async fn result(&mut self, limit: Duration) -> Option<T> {
        let result = timeout(limit, self.running.as_mut()?).await.ok()?;
        self.running = None;
        result.ok()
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
