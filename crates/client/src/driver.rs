//! Makes sense of what `mysql_async` returns, and turns its panics into errors. It panics on some malformed replies,
//! such as an invalid public key.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use mysql_async::{Conn, Error, Opts, Result};
use mysql_ha_topology::model::message::Message;

thread_local! {
    static CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a server's error says that the server is read-only.
pub fn is_read_only(code: u16, message: &str) -> bool {
    // Error 1290 covers every option that forbids a statement, not just read-only.
    code == 1836 || (code == 1290 && (message.contains("read-only") || message.contains("read_only")))
}

/// Tells a panic hook whether this thread's panic will be returned as an error.
pub fn catches_panic() -> bool {
    CATCHING.get()
}

/// Logs in. A panic counts as an I/O error, so the search for a server continues.
pub async fn connect(options: Opts) -> Result<Conn> {
    catch_panic(Conn::new(options))
        .await
        .unwrap_or_else(|why| Err(io::Error::other(why).into()))
}

/// Runs a call on an open connection. A panic becomes an error that is never retried.
pub async fn contained<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    catch_panic(call)
        .await
        .unwrap_or_else(|why| Err(Error::Other(why.into())))
}

async fn catch_panic<T>(call: impl Future<Output = T>) -> std::result::Result<T, Message> {
    let mut call = pin!(call);
    // Unwind safety: the driver marks a connection as disconnected until a command has completed.
    poll_fn(|context| {
        let outer = CATCHING.replace(true);
        let polled = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(context)));
        CATCHING.set(outer);
        match polled {
            Ok(poll) => poll.map(Ok),
            Err(panic) => {
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message
                    .or_else(|| panic.downcast_ref::<&str>().copied())
                    .unwrap_or("panic");
                let text = format!("cannot process the server's reply: {message:.200}");
                Poll::Ready(Err(Message::new(text)))
            }
        }
    })
    .await
}
