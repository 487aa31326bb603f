//! Interprets what `mysql_async` returns, and turns its panics into errors. It panics on some malformed replies,
//! such as an invalid public key.

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use mysql_async::{Conn, Error, Opts, Result};
use mysql_ha_topology::model::message::Message;

const ER_OPTION_PREVENTS_STATEMENT: u16 = 1290;
const ER_READ_ONLY_MODE: u16 = 1836;

thread_local! {
    /// Whether this thread is polling a call inside `catch_panic`.
    static CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a server's error says that the server is read-only.
pub fn is_read_only(code: u16, message: &str) -> bool {
    match code {
        ER_READ_ONLY_MODE => true,
        // This error covers every option that forbids a statement, not just read-only.
        ER_OPTION_PREVENTS_STATEMENT => message.contains("read-only") || message.contains("read_only"),
        _ => false,
    }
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

/// Awaits `call`. Returns an error if it panics.
async fn catch_panic<T>(call: impl Future<Output = T>) -> std::result::Result<T, Message> {
    let mut call = pin!(call);
    poll_fn(|context| {
        let was_catching = CATCHING.replace(true);
        // Unwind safety: the driver marks a connection as disconnected until a command has completed.
        let polled = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(context)));
        CATCHING.set(was_catching);

        match polled {
            Ok(poll) => poll.map(Ok),
            Err(payload) => {
                let message = panic_message(&*payload);
                let text = format!("cannot process the server's reply: {message:.200}");
                Poll::Ready(Err(Message::new(text)))
            }
        }
    })
    .await
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    if let Some(message) = payload.downcast_ref::<String>() {
        return message;
    }
    payload.downcast_ref::<&str>().copied().unwrap_or("panic")
}
