//! The task-local scopes that select the key of a routing data source.

use std::future::Future;
use std::sync::Arc;

/// The key of the primary, used outside any scope.
pub(super) const MASTER: &str = "master";

/// The routing context of the calls inside a scope.
pub(super) struct Scope {
    route: Route,
    pub(super) key: Arc<str>,
    /// A transaction is in progress, so the key cannot change.
    pub(super) bound: bool,
    /// The enclosing scope, which may belong to another routing data source.
    outer: Option<Arc<Scope>>,
}

tokio::task_local! {
    static INNERMOST: Option<Arc<Scope>>;
}

/// Returns the innermost scope of any routing data source, or `None` outside all scopes.
fn innermost() -> Option<Arc<Scope>> {
    INNERMOST.try_with(Clone::clone).ok().flatten()
}

/// Runs `work` outside any scope, because a pool's connections are reused by other callers.
pub(super) async fn outside<T>(work: impl Future<Output = T>) -> T {
    INNERMOST.scope(None, work).await
}

/// Identifies a routing data source, so that it sees only its own scopes. Clones share the identity.
#[derive(Clone, Default)]
pub(super) struct Route(Arc<()>);

impl Route {
    /// Runs `work` with the current key pinned by a transaction.
    pub(super) async fn bind<T>(&self, work: impl Future<Output = T>) -> T {
        let key = self.key();
        self.enter(&key, true, work).await
    }

    /// Runs `work` in a new scope with `key`. `bound` says whether a transaction pins that key.
    pub(super) async fn enter<T>(&self, key: &str, bound: bool, work: impl Future<Output = T>) -> T {
        let scope = Scope {
            route: self.clone(),
            key: key.into(),
            bound,
            outer: innermost(),
        };
        INNERMOST.scope(Some(Arc::new(scope)), work).await
    }

    /// Returns the innermost scope of this data source, or `None` outside all its scopes.
    pub(super) fn current(&self) -> Option<Arc<Scope>> {
        let mut scope = innermost()?;
        while !Arc::ptr_eq(&scope.route.0, &self.0) {
            scope = Arc::clone(scope.outer.as_ref()?);
        }
        Some(scope)
    }

    /// Returns the key of the current scope, or `master` outside any scope.
    pub(super) fn key(&self) -> Arc<str> {
        match self.current() {
            Some(scope) => Arc::clone(&scope.key),
            None => MASTER.into(),
        }
    }
}
