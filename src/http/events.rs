//! Server-sent events, as defined in the HTML standard.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, unfold};
use hyper::body::{Bytes, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

/// The longest time without data. It lets both sides notice a dead connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The body of a response.
pub(super) enum Body {
    Page(String),
    Events(BoxStream<'static, String>),
}

/// Streams the current value and its changes, and holds `slot` meanwhile. Nothing is queued: a slow client gets only
/// the latest value.
pub(super) fn event_stream(mut values: watch::Receiver<String>, slot: OwnedSemaphorePermit) -> hyper::Response<Body> {
    values.mark_changed();
    let events = unfold((values, slot), |(mut values, slot)| async move {
        let chunk = next_chunk(&mut values).await?;
        Some((chunk, (values, slot)))
    });

    let mut response = hyper::Response::new(Body::Events(events.boxed()));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response
}

/// Waits for the next event, or returns a keep-alive comment if none comes in time. `None` ends the stream.
async fn next_chunk(values: &mut watch::Receiver<String>) -> Option<String> {
    match timeout(KEEP_ALIVE_INTERVAL, values.changed()).await {
        Ok(Ok(())) => Some(format!("data: {}\n\n", *values.borrow_and_update())),
        Ok(Err(_sender_dropped)) => None,
        Err(_elapsed) => Some(": keep-alive\n\n".to_owned()),
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        match self.get_mut() {
            Self::Page(page) => Pin::new(page).poll_frame(context),
            Self::Events(events) => {
                let next = ready!(events.poll_next_unpin(context));
                Poll::Ready(next.map(|chunk| Ok(Frame::data(chunk.into()))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Page(page) if page.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Page(page) => page.size_hint(),
            Self::Events(_) => SizeHint::new(),
        }
    }
}
